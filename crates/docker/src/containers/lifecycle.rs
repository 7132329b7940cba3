//! Starts, stops, changes and removes containers.

use super::spec;
use crate::http::{Problem, Reply, Request, Result};
use crate::{Api, fields, volumes};
use bollard_stubs::models::ContainerUpdateBody;
use dvs_api::Failure;
use dvs_api::manage::{ContainerState, ManageRequest, ManageResponse, NewLimits};
use dvs_api::protocol::{self, EXIT_CANNOT_EXECUTE, EXIT_NOT_FOUND, Response};
use dvs_engine::syntax::named_signals;
use hyper::StatusCode;
use serde_json::{Value, json};

const UNCHANGED: Result<Reply> = Ok(Reply::Status(StatusCode::NOT_MODIFIED));

/// Adds the words by which the docker command chooses the exit code 126 or 127.
pub(super) fn start_failure(Failure { exit, message }: &Failure) -> Option<String> {
    match *exit {
        EXIT_NOT_FOUND => Some(format!("executable file not found: {message}")),
        EXIT_CANNOT_EXECUTE => Some(format!("permission denied: {message}")),
        _ => None,
    }
}

pub(crate) fn start(api: &Api, request: &mut Request, name: &str) -> Result<Reply> {
    request.query.refuse(&["checkpoint", "checkpoint-dir"])?;
    fields::parse::<Value>(&request.json()?, "")?;
    let container = api.container(name)?;
    match container.details.state {
        ContainerState::Paused => {
            return Err(Problem::conflict(format!(
                "container {name} is paused; unpause it instead"
            )));
        }
        ContainerState::Running | ContainerState::Restarting => return UNCHANGED,
        ContainerState::Created | ContainerState::Exited => {}
    }
    let Err(error) = api
        .home(&container)?
        .call(&protocol::Request::Manage(ManageRequest::Start(container.key())))
    else {
        return Reply::DONE;
    };
    // The client waits for this removal.
    if container.details.detached_options.remove_at_end
        && let Err(problem) =
            api.manage(&container, |name| ManageRequest::Remove { name, force: false })
    {
        api.engine.warn(&problem.message);
    }
    Err(start_failure(&error.failure).map_or_else(|| error.into(), Problem::invalid))
}

fn signal(request: &Request) -> Result<Option<i32>> {
    request.query.get("signal").map(named_signals::signal).transpose().map_err(Problem::invalid)
}

pub(crate) fn stop(api: &Api, request: &Request, name: &str, restart: bool) -> Result<Reply> {
    let (signal, seconds) = (signal(request)?, request.query.parsed("t")?.map(spec::stop_seconds));
    let container = api.container(name)?;
    if !restart && !container.is_running() {
        return UNCHANGED;
    }
    api.manage(&container, |name| ManageRequest::Stop { name, signal, seconds, restart })?;
    Reply::DONE
}

pub(crate) fn kill(api: &Api, request: &Request, name: &str) -> Result<Reply> {
    let (signal, container) = (signal(request)?.unwrap_or(libc::SIGKILL), api.container(name)?);
    container.check_running()?;
    api.manage(&container, |name| ManageRequest::Kill { name, signal })?;
    Reply::DONE
}

impl super::Container {
    /// Clients match on the end of this message.
    pub(super) fn check_running(&self) -> Result<()> {
        self.is_running()
            .then_some(())
            .ok_or_else(|| Problem::conflict(format!("container {} is not running", self.name())))
    }
}

pub(crate) fn freeze(api: &Api, name: &str, frozen: bool) -> Result<Reply> {
    api.manage(&api.container(name)?, |name| ManageRequest::Freeze { name, frozen })?;
    Reply::DONE
}

pub(crate) fn rename(api: &Api, request: &Request, name: &str) -> Result<Reply> {
    let (to, container) =
        (request.query.required("name")?.trim_start_matches('/'), api.container(name)?);
    dvs_api::names::check("container", to).map_err(Problem::invalid)?;
    // Its home knows only the names on its own node.
    if api.containers()?.iter().any(|it| it.name() == to) {
        return Err(Problem::conflict(format!("the container name \"/{to}\" is already in use")));
    }
    api.manage(&container, |name| ManageRequest::Rename { name, to: to.into() })?;
    Reply::DONE
}

pub(crate) fn update(api: &Api, request: &mut Request, name: &str) -> Result<Reply> {
    let schema = "Memory MemorySwap NanoCpus CpuQuota CpuPeriod PidsLimit RestartPolicy";
    let body: ContainerUpdateBody = fields::parse(&request.json()?, schema)?;
    let limits = NewLimits {
        millicpus: spec::millicpus(body.nano_cpus, body.cpu_quota, body.cpu_period)?
            .or((body.cpu_quota == Some(-1)).then_some(NewLimits::NO_CPUS)),
        memory: spec::memory(body.memory, body.memory_swap)?,
        pids: body.pids_limit.map(|it| spec::pids(it).unwrap_or(NewLimits::NO_PIDS)),
        restart: spec::restart_policy(body.restart_policy.as_ref())?,
    };
    let warnings =
        match api.manage(&api.container(name)?, |name| ManageRequest::Update { name, limits })? {
            Response::Manage(ManageResponse::Warnings(warnings)) => warnings,
            _ => Vec::new(),
        };
    Reply::json(json!({ "Warnings": warnings }))
}

pub(crate) fn remove(api: &Api, request: &Request, name: &str) -> Result<Reply> {
    request.query.refuse(&["link"])?;
    let (container, force) = (api.container(name)?, request.query.flag("force"));
    if container.is_running() && !force {
        return Err(Problem::conflict(format!(
            "container {name} is running; stop the container before you remove it, or force the removal"
        )));
    }
    api.manage(&container, |name| ManageRequest::Remove { name, force })?;
    for volume in
        container.details.options.anonymous_volumes().iter().filter(|_| request.query.flag("v"))
    {
        let is_left = !volumes::remove_unused(api, volume)? && api.engine.has_volume(volume);
        if is_left && !api.containers()?.iter().any(|it| it.has_volume(api, volume)) {
            return Err(Problem::conflict(format!(
                "container {name} is removed, but its volume {volume} may be in use on another host; see: docker volume rm {volume}"
            )));
        }
    }
    Reply::DONE
}
