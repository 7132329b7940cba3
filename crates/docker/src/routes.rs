//! Maps methods and paths to handlers.

use crate::containers::{
    archive, attach, create, exec, inspect, lifecycle, list, logs, stats, wait,
};
use crate::http::{Problem, Reply, Request, Result};
use crate::images::{self, build, transfer};
use crate::{Api, events, networks, system, volumes};
use hyper::StatusCode;
use std::sync::Arc;

/// Any version prefix is accepted, and all get the same answers.
fn without_version(path: &str) -> &str {
    let is_version = |it: &str| {
        it.starts_with(|first: char| first.is_ascii_digit()) && it.parse::<f32>().is_ok()
    };
    let versioned = path.strip_prefix("/v").and_then(|rest| rest.split_once('/'));
    versioned.filter(|(version, _)| is_version(version)).map_or(path, |(_, rest)| rest)
}

pub(crate) fn dispatch(api: &Arc<Api>, request: &mut Request) -> Result<Reply> {
    let (method, path) = (request.method.clone(), request.path.clone());
    let segments = Vec::from_iter(without_version(&path).split('/').filter(|it| !it.is_empty()));
    match (method.as_str(), &segments[..]) {
        ("GET" | "HEAD", ["_ping"]) => system::ping(request),
        ("GET", ["version"]) => system::version(),
        ("GET", ["info"]) => system::info(api),
        ("GET", ["system", "df"]) => system::disk_usage(api),
        ("POST", ["auth"]) => transfer::login(request),
        ("GET", ["events"]) => events::stream(api, request),

        ("GET", ["containers", "json"]) => list::list(api, request),
        ("POST", ["containers", "create"]) => create::create(api, request),
        ("POST", ["containers", "prune"]) => list::prune(api, request),
        ("DELETE", ["containers", name]) => lifecycle::remove(api, request, name),
        ("GET", ["containers", name, "json"]) => inspect::inspect(api, request, name),
        ("GET", ["containers", name, "changes"]) => inspect::changes(api, name),
        ("GET", ["containers", name, "top"]) => stats::top(api, request, name),
        ("GET", ["containers", name, "stats"]) => stats::stats(api, request, name),
        ("GET", ["containers", name, "logs"]) => logs::logs(api, request, name),
        ("POST", ["containers", name, "start"]) => lifecycle::start(api, request, name),
        ("POST", ["containers", name, "stop"]) => lifecycle::stop(api, request, name, false),
        ("POST", ["containers", name, "restart"]) => lifecycle::stop(api, request, name, true),
        ("POST", ["containers", name, "kill"]) => lifecycle::kill(api, request, name),
        ("POST", ["containers", name, "pause"]) => lifecycle::freeze(api, name, true),
        ("POST", ["containers", name, "unpause"]) => lifecycle::freeze(api, name, false),
        ("POST", ["containers", name, "rename"]) => lifecycle::rename(api, request, name),
        ("POST", ["containers", name, "update"]) => lifecycle::update(api, request, name),
        ("POST", ["containers", name, "wait"]) => wait::wait(api, request, name),
        ("POST", ["containers", name, "attach"]) => attach::attach(api, request, name),
        ("POST", ["containers", name, "resize"]) => attach::resize(api, request, name),
        ("GET" | "HEAD", ["containers", name, "archive"]) => archive::download(api, request, name),
        ("PUT", ["containers", name, "archive"]) => archive::upload(api, request, name),

        ("POST", ["containers", name, "exec"]) => exec::create(api, request, name),
        ("POST", ["exec", id, "start"]) => exec::start(api, request, id),
        ("POST", ["exec", id, "resize"]) => exec::resize(api, request, id),
        ("GET", ["exec", id, "json"]) => exec::inspect(api, id),

        ("POST", ["build"]) => build::build(api, request),
        ("POST", ["build", "prune"]) => images::prune_build_cache(api, request),
        ("POST", ["commit"]) => images::commit(api, request),
        ("GET", ["images", "json"]) => images::list(api, request),
        ("POST", ["images", "create"]) if request.query.get("fromSrc").is_some() => {
            build::import(api, request)
        }
        ("POST", ["images", "create"]) => transfer::pull(api, request),
        ("POST", ["images", "load"]) => transfer::load(api, request),
        ("POST", ["images", "prune"]) => images::prune(api, request),
        ("GET", ["images", "get"]) => transfer::save(api, request, None),
        ("GET", ["images", name @ .., "get"]) => {
            transfer::save(api, request, Some(&name.join("/")))
        }
        ("GET", ["images", name @ .., "json"]) => images::inspect(api, &name.join("/")),
        ("GET", ["images", name @ .., "history"]) => images::history(api, &name.join("/")),
        ("POST", ["images", name @ .., "tag"]) => images::tag(api, request, &name.join("/")),
        ("POST", ["images", name @ .., "push"]) => transfer::push(api, request, &name.join("/")),
        ("DELETE", ["images", name @ ..]) => images::remove(api, request, &name.join("/")),

        ("GET", ["networks"]) => networks::list(api, request),
        ("POST", ["networks", "create"]) => networks::create(api, request),
        ("POST", ["networks", "prune"]) => networks::prune(api, request),
        ("GET", ["networks", name]) => networks::inspect(api, request, name),
        ("DELETE", ["networks", name]) => networks::remove(api, name),
        ("POST", ["networks", name, "connect"]) => networks::connect(api, request, name),
        ("POST", ["networks", name, "disconnect"]) => networks::disconnect(api, request, name),

        ("GET", ["volumes"]) => volumes::list(api, request),
        ("POST", ["volumes", "create"]) => volumes::create(api, request),
        ("POST", ["volumes", "prune"]) => volumes::prune(api, request),
        ("GET", ["volumes", name]) => volumes::inspect(api, name),
        ("DELETE", ["volumes", name]) => volumes::remove(api, request, name),

        // Clients take this status for a host outside a swarm.
        (_, ["swarm" | "nodes" | "services" | "tasks" | "secrets" | "configs", ..]) => {
            Err(Problem::unavailable(
                "DVS does not serve Swarm's API; use dvs service, dvs secret and dvs node",
            ))
        }
        (_, ["grpc" | "session"]) => {
            Err(Problem::new(StatusCode::NOT_IMPLEMENTED, build::NO_BUILDKIT))
        }
        _ => Err(Problem::new(
            StatusCode::NOT_FOUND,
            format!("DVS does not support {method} {path:.300}"),
        )),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_version_is_stripped() {
        for (path, rest) in
            [("/v1.24/info", "info"), ("/volumes/a", "/volumes/a"), ("/version", "/version")]
        {
            assert_eq!(super::without_version(path), rest);
        }
    }
}
