//! `dvs node drain` and `resume`: a node is taken out of service without ending anything.

use crate::arguments::ListArguments;
use crate::caller::engine;
use crate::cluster::nodes;
use crate::failure::{Failure, print_error, print_warning};
use dvs_api::client::Client;
use dvs_api::error::reason;
use dvs_api::manage::{ManageRequest, ManageResponse};
use dvs_api::protocol::{EXIT_DVS, NodeInfo, Request, Response};
use dvs_api::replication::ReplicationRequest;
use dvs_store::folders::Folders;
use std::time::Duration;

/// Between two looks whether nodes are empty.
const LOOK_AGAIN: Duration = Duration::from_millis(250);

/// Nodes of the cluster, on any of its hosts.
#[derive(Debug, clap::Args)]
pub(crate) struct NodesArguments {
    /// The nodes.
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
    #[command(flatten)]
    list: ListArguments,
}

/// Arguments of `dvs node drain`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  dvs node drain b\n  dvs node drain --migrate --wait b && ssh b reboot"
)]
pub(crate) struct DrainArguments {
    #[command(flatten)]
    nodes: NodesArguments,
    /// Wait until no container uses the nodes and no connection enters through them.
    #[arg(long)]
    wait: bool,
    /// Move running processes and detached containers to other nodes, and report what cannot move.
    #[arg(long)]
    migrate: bool,
}

/// `dvs node drain`.
///
/// # Errors
/// When a node is not known or not reached.
pub(crate) fn drain(arguments: &DrainArguments) -> Result<u8, Failure> {
    let DrainArguments { nodes: arguments, wait, migrate } = arguments;
    let Some(found) = drain_nodes(&arguments.nodes, *migrate, *wait)? else { return Ok(EXIT_DVS) };
    if *migrate {
        crate::copies::status::warn_of_set_aside(&arguments.nodes);
    }
    nodes::print_nodes(&found, &arguments.list).map(|()| 0)
}

/// `dvs node stop --drain`. The nodes stop in any case, so only an invalid `limit` is an error.
pub(super) fn before_stop(
    folders: &Folders,
    nodes: &[NodeInfo],
    limit: &str,
) -> Result<(), Failure> {
    let timeout = dvs_engine::syntax::times::duration("--drain", limit)?;
    let (state, nodes, (sender, result)) =
        (folders.state.clone(), nodes.to_vec(), std::sync::mpsc::channel());
    let work = move || {
        let (client, _) = dvs_engine::daemons::home(engine().permanent_nodes()?)?;
        let names = Vec::from_iter(nodes.iter().map(|it| it.name.clone()));
        if !client.cluster()?.iter().any(|it| !it.down && !it.drained && !names.contains(&it.name))
        {
            return Ok(());
        }
        for node in nodes.iter().filter(|it| !it.drained) {
            dvs_cluster::eligibility::resume_at_next_start(&state, &node.name).map_err(
                |error| Failure::new(format!("{}: {}", state.display(), reason(&error))),
            )?;
        }
        drain_nodes(&names, true, true).map(drop)
    };
    std::thread::spawn(move || sender.send(work()));
    match result.recv_timeout(timeout) {
        Ok(Ok(())) => {}
        Ok(Err(Failure { message, .. })) => {
            print_warning(&format!("the drain has failed: {message}"));
        }
        Err(_) => print_warning(&format!("the drain has not finished within {limit}")),
    }
    Ok(())
}

/// Drains nodes, and returns them. `None` if something cannot move.
fn drain_nodes(
    names: &[String],
    migrate: bool,
    wait: bool,
) -> Result<Option<Vec<NodeInfo>>, Failure> {
    let client = set(names, true)?;
    let mut reported = 0;
    loop {
        if migrate && !evacuate(&client, &find(&client, names)?)? {
            return Ok(None);
        }
        let found = find(&client, names)?;
        let connections = found.iter().map(relayed_connections).sum::<Result<u64, _>>()?;
        if connections > 0 && std::mem::replace(&mut reported, connections) != connections {
            let waits = if wait { "; waiting for them to close" } else { "" };
            print_warning(&format!(
                "connections of moved containers that still enter at {}: {connections}{waits}",
                names.join(", ")
            ));
        }
        if !wait || connections == 0 && found.iter().all(|node| node.containers == 0) {
            return Ok(Some(found));
        }
        std::thread::sleep(LOOK_AGAIN);
    }
}

/// How many connections of containers that have moved away enter at a node.
fn relayed_connections(node: &NodeInfo) -> Result<u64, Failure> {
    let (client, _) = dvs_engine::daemons::home(engine().permanent_nodes()?)?;
    match client.replication(ReplicationRequest::RelayedConnections(node.name.clone())) {
        // An earlier release relays none, and does not know the request.
        Err(failure) if failure.message.ends_with("dvs node restart --all") => Ok(0),
        count => count,
    }
}

/// Moves all containers off these nodes and prints what stays. Returns whether everything has moved.
fn evacuate(client: &Client, nodes: &[NodeInfo]) -> Result<bool, Failure> {
    client.be_patient()?;
    let mut is_complete = true;
    for node in nodes {
        let answer = client.ask(&Request::Manage(ManageRequest::Evacuate(node.id)))?;
        if let Response::Manage(ManageResponse::Warnings(obstacles)) = answer {
            is_complete &= obstacles.is_empty();
            obstacles.iter().for_each(|obstacle| print_error(obstacle));
        }
    }
    Ok(is_complete)
}

/// `dvs node resume`.
///
/// # Errors
/// As for [`drain`].
pub(crate) fn resume(arguments: &NodesArguments) -> Result<u8, Failure> {
    let client = set(&arguments.nodes, false)?;
    nodes::print_nodes(&find(&client, &arguments.nodes)?, &arguments.list).map(|()| 0)
}

fn set(names: &[String], drained: bool) -> Result<Client, Failure> {
    let (client, _) = dvs_engine::daemons::home(engine().permanent_nodes()?)?;
    for node in find(&client, names)? {
        client.ask(&Request::Drain { node: node.id, drained })?;
    }
    Ok(client)
}

fn find(client: &Client, names: &[String]) -> Result<Vec<NodeInfo>, Failure> {
    let all = client.cluster()?;
    let one = |name: &String| match all.iter().find(|node| node.name == *name) {
        Some(node) if !node.down => Ok(node.clone()),
        Some(_) => Err(Failure::new(format!(
            "node {name} is not reached; start it on its host (dvs node start), or remove it permanently (dvs node rm {name})"
        ))),
        None => Err(Failure::new(format!("no node is called {name}; see: dvs node ls"))),
    };
    names.iter().map(one).collect()
}
