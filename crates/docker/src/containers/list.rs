//! Lists and prunes containers.

use super::{Container, mounts, position};
use crate::filters::Filters;
use crate::http::{Problem, Reply, Request, Result};
use crate::{Api, networks};
use dvs_api::manage::{ContainerDetails, ContainerState, Health, ManageRequest};
use dvs_engine::syntax::ports;
use hyper::StatusCode;
use serde_json::{Value, json};

const FILTERS: [&str; 13] = [
    "id", "name", "label", "status", "exited", "health", "ancestor", "network", "volume", "before",
    "since", "publish", "is-task",
];

/// How long ago something happened, in the largest unit that fits twice.
fn age(since: Option<u64>) -> String {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let seconds = now.saturating_sub(since.unwrap_or(now));
    let units = [(86_400, "days"), (3_600, "hours"), (60, "minutes"), (1, "seconds")];
    let unit = units.into_iter().find(|(length, _)| seconds >= 2 * length);
    unit.map_or("1 second".into(), |(length, name)| format!("{} {name}", seconds / length))
}

/// The text of the column `STATUS`.
fn status(
    ContainerDetails { state, health, started, finished, exit, .. }: &ContainerDetails,
) -> String {
    let ended = |word| format!("{word} ({}) {} ago", exit.unwrap_or(0), age(*finished));
    match (state, health) {
        (ContainerState::Created, _) => "Created".into(),
        (ContainerState::Exited, _) => ended("Exited"),
        (ContainerState::Restarting, _) => ended("Restarting"),
        (ContainerState::Paused, _) => format!("Up {} (Paused)", age(*started)),
        (_, Health::None) => format!("Up {}", age(*started)),
        (_, Health::Starting) => format!("Up {} (health: starting)", age(*started)),
        (_, health) => format!("Up {} ({})", age(*started), health.word()),
    }
}

pub(crate) fn summary(api: &Api, container: &Container, with_size: bool) -> Value {
    let (details, (image, image_size)) = (&container.details, container.image(api));
    let mut ports = Vec::from_iter(container.published().map(|it| {
        json!({ "IP": it.address, "PublicPort": it.host, "PrivatePort": it.port, "Type": it.protocol.to_string() })
    }));
    for (port, protocol) in container.exposed(&image).iter().flat_map(|it| ports::port(it)) {
        if container.is_running()
            && container.published().all(|it| (it.port, it.protocol) != (port, protocol))
        {
            ports.push(json!({ "PrivatePort": port, "Type": protocol.to_string() }));
        }
    }
    let mut summary = json!({
        "Id": container.id,
        "Names": [format!("/{}", container.name())],
        "Image": details.info.image,
        "ImageID": container.image_id(),
        "Command": details.info.command,
        "Created": details.info.created,
        "Ports": ports,
        "Labels": container.labels(),
        "State": details.state.word(),
        "Status": status(details),
        "HostConfig": { "NetworkMode": container.network_mode() },
        "NetworkSettings": { "Networks": container.endpoints() },
        "Mounts": mounts::describe(api, container),
    });
    if with_size {
        let size = container.size(api);
        (summary["SizeRw"], summary["SizeRootFs"]) = (size.into(), (size + image_size).into());
    }
    summary
}

/// Whether a container has this image, or one that is built on it.
fn descends_from(api: &Api, container: &Container, word: &str) -> bool {
    let Ok(Some(image)) = api.engine.images().find(word) else { return false };
    let layers = api.engine.images().folders(&image);
    container.image_id() == image.id().to_string()
        || !layers.layers().is_empty()
            && container.details.options.image.layers().starts_with(layers.layers())
}

pub(crate) fn list(api: &Api, request: &Request) -> Result<Reply> {
    let (query, mut containers) = (&request.query, api.containers()?);
    let filters = Filters::of(query, &FILTERS)?;
    let (has_name, is_task) = (filters.pattern("name")?, filters.flag("is-task")?);
    containers.sort_by_cached_key(|it| std::cmp::Reverse(it.created()));
    let mut range = 0..containers.len();
    for (name, is_before) in [("before", true), ("since", false)] {
        for word in filters.values(name).iter().map(String::as_str).chain(query.get(name)) {
            let index =
                position(&containers, word)?.ok_or_else(|| Problem::no_such("container", word))?;
            range = if is_before {
                range.start.max(index + 1)..range.end
            } else {
                range.start..range.end.min(index)
            };
        }
    }
    let limit =
        query.parsed::<i64>("limit")?.and_then(|it| usize::try_from(it).ok()).filter(|it| *it > 0);
    let shows_all = query.flag("all") || limit.is_some() || !filters.values("status").is_empty();
    let passes = |it: &&Container| {
        let ContainerDetails { state, exit, health, options, .. } = &it.details;
        let has_share = |word: &str| {
            it.has_volume(api, word)
                || options
                    .shares
                    .iter()
                    .any(|share| share.path.as_os_str() == word || share.host.as_os_str() == word)
        };
        (shows_all || it.is_running())
            && filters.any("id", |id| it.id.starts_with(id))
            && (has_name(it.name()) || has_name(&format!("/{}", it.name())))
            && filters.passes_labels(&it.labels())
            && filters.is("status", state.word())
            && filters.any("exited", |code| {
                *state == ContainerState::Exited && code.parse().ok() == *exit
            })
            && filters.is("health", health.word())
            && filters.any("ancestor", |word| descends_from(api, it, word))
            && filters.any("network", |word| {
                it.networks()
                    .iter()
                    .any(|name| name == word || networks::id_of(name).starts_with(word))
            })
            && filters.any("volume", has_share)
            && filters.any("publish", |word| {
                it.published().any(|port| ports::port(word) == Ok((port.host, port.protocol)))
            })
            && is_task != Some(true)
    };
    let listed = containers
        .get(range)
        .unwrap_or_default()
        .iter()
        .filter(passes)
        .take(limit.unwrap_or(usize::MAX));
    Reply::json(Value::from_iter(listed.map(|it| summary(api, it, query.flag("size")))))
}

pub(crate) fn prune(api: &Api, request: &Request) -> Result<Reply> {
    let filters = Filters::of(&request.query, &["label", "label!", "until"])?;
    let (until, mut removed, mut bytes) = (filters.until()?, Vec::new(), 0);
    api.engine.daemon_folder().map_err(Problem::unavailable)?;
    let containers =
        Vec::from_iter(api.engine.prunable_containers().into_iter().map(Container::new));
    for container in &containers {
        api.subjects.remember(container);
        if container.details.info.created.cast_signed() < until
            && filters.passes_labels(&container.labels())
        {
            let size = container.size(api);
            match api.manage(container, |name| ManageRequest::Remove { name, force: false }) {
                // It was started or removed meanwhile.
                Err(problem)
                    if matches!(problem.status, StatusCode::CONFLICT | StatusCode::NOT_FOUND) =>
                {
                    continue;
                }
                result => result?,
            };
            bytes += size;
            removed.push(&container.id);
        }
    }
    Reply::json(json!({ "ContainersDeleted": removed, "SpaceReclaimed": bytes }))
}
