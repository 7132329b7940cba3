//! Describes a container in Docker's terms.

use super::{Container, mounts};
use crate::http::{Problem, Reply, Request, Result};
use crate::{Api, networks};
use dvs_api::manage::{ContainerDetails, ContainerState, Health, OUT_OF_MEMORY, RestartPolicy};
use dvs_api::protocol::{Published, Text};
use dvs_engine::syntax::times;
use dvs_image::config::Defaults;
use dvs_image::diff::{Change, diff};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

/// How Go writes a time that is not set.
const NEVER: &str = "0001-01-01T00:00:00Z";

fn time(seconds: Option<u64>) -> String {
    seconds.map_or(NEVER.into(), times::shown_seconds)
}

fn texts(words: &[Text]) -> Vec<String> {
    words.iter().map(|it| String::from_utf8_lossy(&it.0).into()).collect()
}

/// Copies the fields of one object into another.
fn merge(into: &mut Value, from: Value) {
    if let (Value::Object(into), Value::Object(from)) = (into, from) {
        into.extend(from);
    }
}

impl Container {
    /// The defaults of its image, and the image's size.
    pub(super) fn image(&self, api: &Api) -> (Defaults, u64) {
        let image = api.engine.images().find(&self.image_id()).ok().flatten();
        image.map(|it| (it.configuration.config.clone(), it.size())).unwrap_or_default()
    }

    /// The ports that are published now, at the addresses that were asked for.
    pub(super) fn published(&self) -> impl Iterator<Item = Published> {
        let ports = self.details.info.ports.iter().zip(&self.details.options.ports);
        ports.map(|(port, wanted)| Published {
            address: wanted.address.unwrap_or(port.at().ip()),
            ..*port
        })
    }

    /// The ports that its image, its request or its published ports name, as `PORT/PROTOCOL`.
    pub(super) fn exposed(&self, image: &Defaults) -> BTreeSet<String> {
        let requested = self.request()["ExposedPorts"].as_object().cloned().unwrap_or_default();
        let named = image.exposed_ports.keys().chain(requested.keys());
        let named = named.map(|it| if it.contains('/') { it.clone() } else { format!("{it}/tcp") });
        named
            .chain(
                self.details.options.ports.iter().map(|it| format!("{}/{}", it.port, it.protocol)),
            )
            .collect()
    }

    pub(super) fn network_mode(&self) -> String {
        let requested = self.request()["HostConfig"]["NetworkMode"]
            .as_str()
            .filter(|it| *it != "default")
            .map(str::to_owned);
        requested.or(self.networks().into_iter().next()).unwrap_or("default".into())
    }

    /// Its place in each network.
    pub(super) fn endpoints(&self) -> Value {
        let endpoint = |name: String| {
            let aliases = &self.details.options.aliases;
            let endpoint = json!({
                "NetworkID": networks::id_of(&name),
                "Aliases": aliases,
                "DNSNames": Vec::from_iter(aliases.iter().map(String::as_str).chain([self.name()])),
                "IPAddress": self.address().unwrap_or_default(),
                "IPPrefixLen": self.address().map_or(0, |_| networks::PREFIX_LENGTH),
                "Gateway": "",
                "MacAddress": "",
            });
            (name, endpoint)
        };
        self.networks().into_iter().map(endpoint).collect()
    }
}

fn state(container: &Container) -> Value {
    let ContainerDetails {
        state, exit, error, started, finished, health, detached_options, ..
    } = &container.details;
    let start_time = container
        .details
        .options
        .label(ContainerDetails::START_LABEL)
        .and_then(|it| it.parse().ok());
    let is_oom_killed = error.as_deref() == Some(OUT_OF_MEMORY);
    let mut described = json!({
        "Status": state.word(),
        "Running": container.is_running(),
        "Paused": *state == ContainerState::Paused,
        "Restarting": *state == ContainerState::Restarting,
        "OOMKilled": is_oom_killed,
        "Dead": false,
        // Clients take this for a pid of the host. The program may run on any node.
        "Pid": 0,
        "ExitCode": exit.unwrap_or(0),
        "Error": error.as_deref().filter(|_| !is_oom_killed).unwrap_or_default(),
        // Compose asks for the logs since this time.
        "StartedAt": start_time.map_or_else(|| time(*started), times::shown),
        "FinishedAt": time(*finished),
    });
    if detached_options.health.is_some() && started.is_some() {
        let status = if *health == Health::None { Health::Unhealthy } else { *health };
        described["Health"] = json!({ "Status": status.word(), "Log": [] });
    }
    described
}

fn config(container: &Container, image: &Defaults) -> Value {
    let (ContainerDetails { options, detached_options, program, .. }, request) =
        (&container.details, container.request());
    let (program, settings) = (program.clone().unwrap_or_default(), container.settings());
    let mut environment = texts(&program.environment);
    // A client that copies the variables to a new container must not copy this one.
    environment.retain(|it| !it.starts_with("HOSTNAME="));
    environment.extend(
        request["Env"].as_array().into_iter().flatten().filter_map(|it| Some(it.as_str()?.into())),
    );
    let mut volumes = Value::Object(image.volumes.clone());
    merge(&mut volumes, request["Volumes"].clone());
    let mut config = json!({
        "Hostname": options.hostname.as_deref().unwrap_or(container.name()),
        "Domainname": "",
        "User": program.user.unwrap_or_default(),
        "AttachStdin": request["AttachStdin"] == true,
        "AttachStdout": request["AttachStdout"] == true,
        "AttachStderr": request["AttachStderr"] == true,
        "Tty": program.terminal.is_some(),
        "OpenStdin": detached_options.open_input,
        "StdinOnce": settings.input_once,
        "Env": environment,
        "Entrypoint": request["Entrypoint"],
        "Cmd": if request.is_null() { json!(texts(&program.arguments)) } else { request["Cmd"].clone() },
        "Image": container.details.info.image,
        "WorkingDir": program.directory.unwrap_or_default().to_string_lossy(),
        "ExposedPorts": Map::from_iter(container.exposed(image).into_iter().map(|it| (it, json!({})))),
        "Volumes": volumes,
        "Labels": container.labels(),
    });
    options.stop_seconds.iter().for_each(|it| config["StopTimeout"] = json!(it));
    if let Some(signal) = options.stop_signal {
        config["StopSignal"] =
            request["StopSignal"].as_str().map_or(signal.to_string(), Into::into).into();
    }
    if let Some(check) = &detached_options.health {
        let test = match &settings.health_arguments[..] {
            [] => vec!["CMD-SHELL".into(), check.command.clone()],
            words => [&["CMD".to_owned()], words].concat(),
        };
        let nanoseconds = |milliseconds: u64| milliseconds.saturating_mul(1_000_000);
        config["Healthcheck"] = json!({
            "Test": test,
            "Interval": nanoseconds(check.interval),
            "Timeout": nanoseconds(check.timeout),
            "StartPeriod": nanoseconds(check.start_period),
            "StartInterval": nanoseconds(settings.health_start_interval.unwrap_or(0)),
            "Retries": check.retries,
        });
    }
    config
}

/// What a commit takes from the container's configuration, besides its variables, user and directory.
pub(crate) fn image_settings(api: &Api, container: &Container) -> Map<String, Value> {
    let mut config = config(container, &container.image(api).0);
    if container.request()["Healthcheck"]["Test"][0] == "NONE" {
        config["Healthcheck"] = json!({ "Test": ["NONE"] });
    }
    // Only the request knows which words are the entrypoint.
    let command = ["Entrypoint", "Cmd"].into_iter().filter(|_| !container.request().is_null());
    let keys = ["Labels", "ExposedPorts", "Volumes", "Healthcheck", "StopSignal"]
        .into_iter()
        .chain(command);
    keys.filter_map(|key| Some((key.to_owned(), config.get(key)?.clone()))).collect()
}

/// The request's `HostConfig`, with the values that can change taken from the container.
fn host_config(container: &Container) -> Value {
    let ContainerDetails { options, detached_options, .. } = &container.details;
    let mut host = json!({ "Binds": null, "PortBindings": {}, "Privileged": false, "PublishAllPorts": false, "IpcMode": "private" });
    merge(&mut host, container.request()["HostConfig"].take());
    let log_options = host["LogConfig"]["Config"].as_object().cloned().unwrap_or_default();
    let (policy, retries) = match detached_options.restart {
        RestartPolicy::OnFailure(retries) => (RestartPolicy::OnFailure(None), retries),
        other => (other, None),
    };
    let current = json!({
        "NetworkMode": container.network_mode(),
        "RestartPolicy": { "Name": policy.to_string(), "MaximumRetryCount": retries.unwrap_or(0) },
        "AutoRemove": detached_options.remove_at_end,
        "ReadonlyRootfs": container.settings().read_only,
        "LogConfig": { "Type": "json-file", "Config": log_options },
        "Memory": options.memory.unwrap_or(0),
        "MemorySwap": options.memory.unwrap_or(0).saturating_mul(2),
        "NanoCpus": u64::from(options.millicpus.unwrap_or(0)) * 1_000_000,
        "CpuQuota": 0,
        "CpuPeriod": 0,
        "PidsLimit": options.pids,
    });
    merge(&mut host, current);
    host
}

fn network_settings(container: &Container, image: &Defaults) -> Value {
    let bindings = |port: String| {
        let published =
            container.published().filter(|it| format!("{}/{}", it.port, it.protocol) == port);
        let bindings = Vec::from_iter(
            published.map(|it| json!({ "HostIp": it.address, "HostPort": it.host.to_string() })),
        );
        (port, json!(Some(bindings).filter(|it| !it.is_empty())))
    };
    let is_in_default = container.networks().iter().any(|it| it == networks::DEFAULT);
    json!({
        "Ports": Map::from_iter(container.exposed(image).into_iter().filter(|_| container.is_running()).map(bindings)),
        "IPAddress": container.address().filter(|_| is_in_default).unwrap_or_default(),
        "Gateway": "",
        "MacAddress": "",
        "Networks": container.endpoints(),
    })
}

pub(crate) fn inspect(api: &Api, request: &Request, name: &str) -> Result<Reply> {
    let container = api.container(name)?;
    let (details, (image, image_size)) = (&container.details, container.image(api));
    let words = details
        .program
        .as_ref()
        .map_or_else(|| vec![details.info.command.clone()], |it| texts(&it.arguments));
    let mut described = json!({
        "Id": container.id,
        "Name": format!("/{}", container.name()),
        "Created": times::shown(container.created()),
        "Path": words.first(),
        "Args": words.get(1..),
        "State": state(&container),
        "Image": container.image_id(),
        "RestartCount": details.restarts,
        "Driver": "dvs",
        "Platform": "linux",
        "Config": config(&container, &image),
        "HostConfig": host_config(&container),
        "Mounts": mounts::describe(api, &container),
        "NetworkSettings": network_settings(&container, &image),
    });
    if request.query.flag("size") {
        let size = container.size(api);
        (described["SizeRw"], described["SizeRootFs"]) = (size.into(), (size + image_size).into());
    }
    Reply::json(described)
}

pub(crate) fn changes(api: &Api, name: &str) -> Result<Reply> {
    let container = api.container(name)?;
    api.local_home(&container, "a list of its changes")?;
    if container.image_id().is_empty() {
        return Err(Problem::conflict(format!(
            "container {name} has no OCI image to compare with"
        )));
    }
    // A container that has never run has no writable layer yet.
    let changes =
        container.files(api).map(|tree| diff(&tree, container.details.options.image.layers()));
    let describe = |(path, change): (std::path::PathBuf, Change)| {
        let kind = match change {
            Change::Modified => 0,
            Change::Added => 1,
            Change::Deleted => 2,
        };
        json!({ "Path": path.to_string_lossy(), "Kind": kind })
    };
    Reply::json(Value::from_iter(
        changes.transpose()?.unwrap_or_default().into_iter().map(describe),
    ))
}
