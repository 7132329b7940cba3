//! `/v1/containers` and `/v1/processes`.

use super::workload::Workload;
use super::{
    Answer, Caller, Created, Engine, blocking, check_name, created, done, listed, manage, ok,
};
use crate::collector::Collector;
use crate::error::{Kind, Problem};
use crate::model::{Container, Process};
use axum::extract::{Json, Path, Query};
use dvs_api::client::Client;
use dvs_api::manage::{ManageRequest, ManageResponse};
use dvs_api::migration::MigrationRequest;
use dvs_api::replication::{self, ReplicationRequest};
use dvs_engine::containers::{of_node, processes};
use dvs_engine::daemons::Daemon;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Place {
    /// The container's home. Needed only if several hosts have a container of this name.
    home: Option<String>,
}

/// A connection to a container's home, and that node's name.
pub(super) fn find(
    engine: &Engine,
    name: &str,
    home: Option<String>,
) -> Result<(Client, String), Problem> {
    check_name("container", name)?;
    let home = home
        .map_or_else(|| engine.replicated_home(name), |it| Ok(Some(it)))
        .map_err(|failure| Kind::Unavailable.problem(failure))?;
    let daemons = Vec::from_iter(
        engine
            .daemons(true)
            .into_iter()
            .filter(|it| home.as_ref().is_none_or(|home| *home == it.name())),
    );
    let (mut found, mut failure) = (Vec::new(), None);
    let answers = dvs_pool::each(&daemons, |daemon: &Daemon| {
        engine.ask_daemon(daemon, |client| of_node(client, true))
    });
    for (daemon, answer) in daemons.iter().zip(answers) {
        match answer {
            Ok((client, all)) => found
                .extend(all.iter().any(|it| it.info.name == name).then(|| (client, daemon.name()))),
            Err(error) => {
                failure = Some(
                    Kind::Unavailable.problem(format!("cannot look for container {name}: {error}")),
                );
            }
        }
    }
    if let [(_, one), (_, other), ..] = &*found {
        return Err(Kind::Conflict.problem(format!(
            "{one} and {other} both have a container called {name}; choose one with ?home=NODE"
        )));
    }
    found.pop().ok_or_else(|| failure.unwrap_or_else(|| not_found(name)))
}

fn not_found(name: &str) -> Problem {
    Kind::NotFound.problem(format!("no container is called {name}; see /v1/containers"))
}

/// List the containers of all hosts, ended ones too
#[utoipa::path(get, path = "/v1/containers", responses((status = 200, body = [Container])))]
pub(super) async fn list_containers(engine: Engine) -> Answer {
    blocking(move || {
        let collector = Collector::new(&engine, false);
        listed(&collector, &collector.snapshot().containers)
    })
    .await
}

/// Create and start a detached container, with this host as its home
#[utoipa::path(post, path = "/v1/containers", responses((status = 201, body = Created)))]
pub(super) async fn create_container(
    engine: Engine,
    caller: Caller,
    Json(workload): Json<Workload>,
) -> Answer {
    blocking(move || {
        engine.first_daemon()?;
        if let Some(name) = &workload.name
            && (!engine.is_absent(name) || engine.replicated_home(name) != Ok(None))
        {
            return Err(Kind::Conflict.problem(format!(
                "a container called {name} exists already; choose another name"
            )));
        }
        let spec = workload.container()?;
        let plan = engine.resolve(&spec, &caller)?;
        let home = engine.ensure_nodes(spec.nodes.map_or(1, |nodes| nodes.min), &[])?;
        created(engine.start(&home, plan)?)
    })
    .await
}

/// Describe a container
#[utoipa::path(get, path = "/v1/containers/{name}", params(("name" = String, Path, example = "job"), Place), responses((status = 200, body = Container)))]
pub(super) async fn get_container(
    engine: Engine,
    Path(name): Path<String>,
    Query(place): Query<Place>,
) -> Answer {
    blocking(move || {
        let ((_, home), all) = (
            find(&engine, &name, place.home)?,
            Collector::new(&engine, false).snapshot().containers,
        );
        ok(all
            .iter()
            .find(|it| it.name == name && it.home == home)
            .ok_or_else(|| not_found(&name))?)
    })
    .await
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Removal {
    /// The container's home.
    home: Option<String>,
    /// Kill it if it runs.
    force: Option<bool>,
}

/// Remove a container with its files
#[utoipa::path(delete, path = "/v1/containers/{name}", params(("name" = String, Path, example = "job"), Removal), responses((status = 204)))]
pub(super) async fn remove_container(
    engine: Engine,
    Path(name): Path<String>,
    Query(query): Query<Removal>,
) -> Answer {
    blocking(move || {
        manage(
            &find(&engine, &name, query.home)?.0,
            ManageRequest::Remove { name, force: query.force == Some(true) },
        )
        .and_then(|_| done())
    })
    .await
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Stop {
    /// The container's home.
    home: Option<String>,
    /// Seconds from the stop signal until it is killed; by default the container's.
    timeout: Option<u32>,
}

/// Stop a container
#[utoipa::path(post, path = "/v1/containers/{name}/stop", params(("name" = String, Path, example = "job"), Stop), responses((status = 204)))]
pub(super) async fn stop_container(
    engine: Engine,
    Path(name): Path<String>,
    Query(query): Query<Stop>,
) -> Answer {
    blocking(move || {
        manage(
            &find(&engine, &name, query.home)?.0,
            ManageRequest::Stop { name, signal: None, seconds: query.timeout, restart: false },
        )
        .and_then(|_| done())
    })
    .await
}

/// Start a container that has ended
#[utoipa::path(post, path = "/v1/containers/{name}/start", params(("name" = String, Path, example = "job"), Place), responses((status = 204)))]
pub(super) async fn start_container(
    engine: Engine,
    Path(name): Path<String>,
    Query(place): Query<Place>,
) -> Answer {
    blocking(move || {
        manage(&find(&engine, &name, place.home)?.0, ManageRequest::Start(name))
            .and_then(|_| done())
    })
    .await
}

/// What moves, and where.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Move {
    /// The destination node.
    to: String,
    /// Without a process the whole container moves.
    pid: Option<u32>,
    /// Also move the descendants of the process.
    tree: Option<bool>,
}

/// A completed migration.
#[derive(Serialize, ToSchema)]
struct Moved {
    from: String,
    to: String,
    processes: u32,
    bytes: u64,
    freeze_microseconds: u64,
}

/// Move a process, or the container's home, to another node
#[utoipa::path(post, path = "/v1/containers/{name}/migrate", params(("name" = String, Path, example = "job"), Place), responses((status = 200, body = Moved)))]
pub(super) async fn migrate(
    engine: Engine,
    Path(name): Path<String>,
    Query(place): Query<Place>,
    Json(body): Json<Move>,
) -> Answer {
    blocking(move || {
        let ((client, _), Move { to, pid, tree }) = (find(&engine, &name, place.home)?, body);
        let Some(pid) = pid else {
            client.be_patient()?;
            let replication::Moved { from, processes, bytes, freeze } =
                client.call_replication(ReplicationRequest::Move(name, to.clone()))?;
            return ok(&Moved {
                from,
                to,
                processes,
                bytes,
                freeze_microseconds: freeze.as_micros() as u64,
            });
        };
        let mut request = MigrationRequest::Start { pid, to, tree: tree == Some(true) };
        while let Some(ManageResponse::Migration(it)) =
            manage(&client, ManageRequest::Migrate(name.clone(), request))?
        {
            if it.done {
                return ok(&Moved {
                    from: it.from,
                    to: it.to,
                    processes: it.processes,
                    bytes: it.bytes,
                    freeze_microseconds: it.freeze_microseconds,
                });
            }
            request = MigrationRequest::Poll(it.id);
        }
        Err(Kind::Internal
            .problem("the node gave an unexpected answer; restart it: dvs node restart"))
    })
    .await
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Selection {
    /// Only this container's.
    container: Option<String>,
    /// Only those of containers with this home.
    home: Option<String>,
}

/// List processes, with the reason for each one's node
#[utoipa::path(get, path = "/v1/processes", params(Selection), responses((status = 200, body = [Process])))]
pub(super) async fn list_processes(engine: Engine, Query(query): Query<Selection>) -> Answer {
    blocking(move || {
        if let Some(name) = query.container {
            let (client, home) = find(&engine, &name, query.home)?;
            return ok(&Vec::from_iter(
                processes(&client, Some(name))?.into_iter().map(|it| Process::new(&home, it)),
            ));
        }
        let collector = Collector::new(&engine, true);
        let hosts = collector
            .hosts
            .iter()
            .filter(|(daemon, _)| query.home.as_ref().is_none_or(|home| *home == daemon.name()));
        listed(
            &collector,
            &Vec::from_iter(hosts.flat_map(|(daemon, host)| {
                host.load.value.1.iter().map(|it| Process::new(&daemon.name(), it.clone()))
            })),
        )
    })
    .await
}
