//! Translates the body of a create request into a [`RunSpec`]. Pure.

use super::labels::{self, Features};
use super::mounts;
use crate::http::{Problem, Result};
use crate::{fields, networks};
use bollard_stubs::models::{self, ContainerCreateBody, HealthConfig, HostConfig};
use dvs_api::guest::Vos;
use dvs_api::manage::{MAX_STOP_SECONDS, RestartPolicy};
use dvs_engine::RunSpec;
use dvs_engine::spec::{HealthSpec, HealthTest, HomeMode, Network, ProgramSpec};
use dvs_engine::syntax::log_options::LogOption;
use dvs_engine::syntax::node_range::NodeRange;
use dvs_engine::syntax::{capabilities, hosts, named_signals, ports, quantities};
use dvs_image::config::Defaults;
use serde_json::{Value, json};
use std::time::Duration;

/// The fields that are honoured. `OnBuild`, `Shell` and `ArgsEscaped` concern builds only, and the `Attach` fields and
/// `ContainerIDFile` the client. Some clients repeat `name`, `platform` and `Runtime` at the top level.
const SCHEMA: &str = "
    Image Entrypoint Cmd Env WorkingDir User Hostname Labels Tty OpenStdin StdinOnce AttachStdin AttachStdout
    AttachStderr ExposedPorts Volumes Healthcheck StopSignal StopTimeout NetworkDisabled OnBuild Shell ArgsEscaped
    name platform Runtime=dvs Runtime=runc
    NetworkingConfig.EndpointsConfig.*.Aliases NetworkingConfig.EndpointsConfig.*.NetworkID
    HostConfig.NetworkMode HostConfig.PortBindings HostConfig.PublishAllPorts HostConfig.ExtraHosts
    HostConfig.RestartPolicy HostConfig.AutoRemove HostConfig.Init HostConfig.ConsoleSize HostConfig.ContainerIDFile
    HostConfig.Annotations HostConfig.CapAdd HostConfig.CapDrop HostConfig.ReadonlyRootfs HostConfig.Ulimits
    HostConfig.Memory HostConfig.MemorySwap HostConfig.MemorySwappiness=-1 HostConfig.NanoCpus HostConfig.CpuQuota
    HostConfig.CpuPeriod HostConfig.CpuShares HostConfig.PidsLimit HostConfig.ShmSize
    HostConfig.LogConfig.Type=json-file HostConfig.LogConfig.Type=local HostConfig.LogConfig.Config
    HostConfig.IpcMode=private HostConfig.IpcMode=shareable HostConfig.CgroupnsMode=private HostConfig.Isolation=default
    HostConfig.Runtime=dvs HostConfig.Runtime=runc
    HostConfig.SecurityOpt.*=label=disable HostConfig.SecurityOpt.*=label:disable
    HostConfig.Binds HostConfig.Tmpfs HostConfig.VolumesFrom HostConfig.VolumeDriver=local
    HostConfig.Mounts.*.Type HostConfig.Mounts.*.Source HostConfig.Mounts.*.Target HostConfig.Mounts.*.ReadOnly
    HostConfig.Mounts.*.Consistency HostConfig.Mounts.*.BindOptions.CreateMountpoint
    HostConfig.Mounts.*.BindOptions.Propagation=private HostConfig.Mounts.*.BindOptions.Propagation=rprivate
    HostConfig.Mounts.*.VolumeOptions.NoCopy HostConfig.Mounts.*.VolumeOptions.Labels
    HostConfig.Mounts.*.VolumeOptions.DriverConfig.Name=local
    HostConfig.Mounts.*.TmpfsOptions.SizeBytes HostConfig.Mounts.*.TmpfsOptions.Mode";

/// The length of a CPU quota's period if none is given, in microseconds.
const DEFAULT_CPU_PERIOD: i64 = 100_000;

pub(super) struct Translation {
    /// Without its name and image. Its named networks may still be ids.
    pub(super) spec: RunSpec,
    /// The two parts of the command line, after the image's defaults.
    pub(super) entrypoint: Vec<String>,
    pub(super) command: Vec<String>,
    pub(super) warnings: Vec<String>,
}

pub(super) fn parse(json: &mut Value) -> Result<ContainerCreateBody> {
    // A command of one word may be a string.
    for key in ["Entrypoint", "Cmd"] {
        if let Some(word @ Value::String(_)) = json.get_mut(key) {
            *word = json!([word]);
        }
    }
    // Zero is a real value of this field.
    if json["HostConfig"]["MemorySwappiness"] == 0 {
        return Err(Problem::unsupported("HostConfig.MemorySwappiness"));
    }
    fields::parse(json, SCHEMA)
}

fn text(value: Option<&String>) -> Option<&str> {
    value.map(String::as_str).filter(|it| !it.is_empty())
}

/// Parses each word of a list, and names the field in errors.
fn each<T, E: ToString>(
    field: &str,
    words: Option<&Vec<String>>,
    parse: impl Fn(&str) -> std::result::Result<T, E>,
) -> Result<Vec<T>> {
    let one =
        |word: &String| parse(word).map_err(Problem::of_field(&format!("{field} {word:.100}")));
    words.into_iter().flatten().map(one).collect()
}

pub(super) fn translate(
    body: &ContainerCreateBody,
    features: &Features,
    image: &Defaults,
) -> Result<Translation> {
    let host = body.host_config.clone().unwrap_or_default();
    let (entrypoint, command) = command_line(body, image);
    if entrypoint.is_empty() && command.is_empty() {
        return Err(Problem::invalid("no command is specified, and the image has none"));
    }
    let is_linux = features.vos == Vos::Linux;
    // An image must not choose how it is run.
    let image_labels = image.labels.clone().into_iter();
    let image_labels = image_labels.filter(|(name, _)| {
        !name.starts_with(labels::PREFIX) && !name.is_empty() && !name.contains('=')
    });
    let stop_signal = text(body.stop_signal.as_ref()).map(named_signals::signal);
    let mut spec = RunSpec {
        hostname: text(body.hostname.as_ref()).map(Into::into),
        labels: image_labels.chain(body.labels.clone().unwrap_or_default()).collect(),
        entrypoint: Some("".into()),
        command: entrypoint.iter().chain(&command).map(Into::into).collect(),
        program: program(body, is_linux)?,
        program_is_init: is_linux && host.init != Some(true),
        minimal_environment: true,
        home: (!is_linux).then_some(HomeMode::None),
        read_only: host.readonly_rootfs == Some(true),
        shm_size: host.shm_size.and_then(|it| u64::try_from(it).ok()).filter(|it| *it > 0),
        cap_add: each(
            "HostConfig.CapAdd",
            host.cap_add.as_ref(),
            capabilities::default_capability,
        )?,
        cap_drop: each("HostConfig.CapDrop", host.cap_drop.as_ref(), capabilities::capability)?,
        extra_hosts: each("HostConfig.ExtraHosts", host.extra_hosts.as_ref(), hosts::entries)?
            .concat(),
        restart: restart_policy(host.restart_policy.as_ref())?.unwrap_or_default(),
        remove_at_end: host.auto_remove == Some(true),
        stop_signal: stop_signal.transpose().map_err(Problem::of_field("StopSignal"))?,
        stop_timeout: body.stop_timeout.map(stop_seconds),
        health: health(&body.healthcheck.clone().unwrap_or_default())?,
        copies: features.copies,
        // A replicated container has one node anyway, and then also keeps its programs at home.
        nodes: features
            .nodes
            .or((features.copies <= Some(1)).then_some(NodeRange { min: 1, max: None })),
        vos: features.vos,
        ..RunSpec::default()
    };
    limit(&host, &mut spec)?;
    connect(body, &host, &mut spec)?;
    mounts::translate(&host, &mut spec)?;
    let log_options = host.log_config.and_then(|it| it.config).unwrap_or_default();
    let mut warnings = Vec::new();
    for (name, value) in std::collections::BTreeMap::from_iter(log_options) {
        let field = format!("HostConfig.LogConfig.Config.{name:.100}");
        if LogOption::NAMES.contains(&name.as_str()) {
            spec.log_options
                .push(format!("{name}={value}").parse().map_err(Problem::of_field(&field))?);
        } else {
            warnings.push(format!("{field} has no effect"));
        }
    }
    Ok(Translation { spec, entrypoint, command, warnings })
}

/// An entrypoint in the request discards the image's command. One empty word only removes the image's entrypoint.
fn command_line(body: &ContainerCreateBody, image: &Defaults) -> (Vec<String>, Vec<String>) {
    let inherits_command = body.entrypoint.as_ref().is_none_or(Vec::is_empty);
    let command = body
        .cmd
        .clone()
        .filter(|it| !it.is_empty())
        .or_else(|| inherits_command.then(|| image.cmd.clone()));
    let entrypoint =
        Some(body.entrypoint.as_ref().unwrap_or(&image.entrypoint)).filter(|it| **it != [""]);
    (entrypoint.cloned().unwrap_or_default(), command.unwrap_or_default())
}

fn program(body: &ContainerCreateBody, has_image: bool) -> Result<ProgramSpec> {
    let workdir = text(body.working_dir.as_ref());
    if workdir.is_some_and(|it| !it.starts_with('/')) {
        return Err(Problem::invalid("WorkingDir must be an absolute path"));
    }
    Ok(ProgramSpec {
        interactive: body.open_stdin == Some(true),
        tty: body.tty == Some(true),
        env: body.env.iter().flatten().filter(|it| it.contains('=')).map(Into::into).collect(),
        env_files: Vec::new(),
        workdir: workdir.or((!has_image).then_some("/")).map(Into::into),
        user: body.user.clone(),
    })
}

/// A negative timeout means no limit.
pub(super) fn stop_seconds(timeout: i64) -> u32 {
    u32::try_from(timeout).map_or(MAX_STOP_SECONDS, |it| it.min(MAX_STOP_SECONDS))
}

pub(super) fn restart_policy(
    policy: Option<&models::RestartPolicy>,
) -> Result<Option<RestartPolicy>> {
    let name = policy.and_then(|it| it.name).map(|it| it.to_string()).filter(|it| !it.is_empty());
    let word = match policy.and_then(|it| it.maximum_retry_count).filter(|it| *it != 0) {
        Some(count) => Some(format!("{}:{count}", name.unwrap_or_default())),
        None => name,
    };
    word.map(|it| it.parse().map_err(Problem::of_field("RestartPolicy"))).transpose()
}

/// A memory limit, which always comes with as much swap.
pub(super) fn memory(bytes: Option<i64>, with_swap: Option<i64>) -> Result<Option<u64>> {
    let bytes = bytes.filter(|it| *it != 0);
    if with_swap.is_some_and(|it| it != 0 && it != bytes.map_or(-1, |it| it.saturating_mul(2))) {
        return Err(Problem::unsupported("a MemorySwap other than twice the Memory"));
    }
    bytes
        .map(|it| quantities::memory_of("Memory", &it.to_string()).map_err(Problem::invalid))
        .transpose()
}

pub(super) fn millicpus(
    nano_cpus: Option<i64>,
    quota: Option<i64>,
    period: Option<i64>,
) -> Result<Option<u32>> {
    let (field, cpus) = match (nano_cpus.filter(|it| *it != 0), quota.filter(|it| *it > 0)) {
        (Some(_), Some(_)) => {
            return Err(Problem::invalid("NanoCpus and CpuQuota exclude each other; give one"));
        }
        (Some(nano_cpus), None) => ("NanoCpus", nano_cpus as f64 / 1e9),
        (None, Some(quota)) => (
            "CpuQuota",
            quota as f64 / period.filter(|it| *it > 0).unwrap_or(DEFAULT_CPU_PERIOD) as f64,
        ),
        (None, None) => return Ok(None),
    };
    quantities::millicpus_of(field, &cpus.to_string()).map(Some).map_err(Problem::invalid)
}

/// Zero and negative numbers mean no limit.
pub(super) fn pids(limit: i64) -> Option<u32> {
    u32::try_from(limit).ok().filter(|it| *it > 0)
}

fn limit(host: &HostConfig, spec: &mut RunSpec) -> Result<()> {
    spec.limits.memory = memory(host.memory, host.memory_swap)?;
    spec.limits.millicpus = millicpus(host.nano_cpus, host.cpu_quota, host.cpu_period)?;
    spec.limits.pids = host.pids_limit.and_then(pids);
    let shares =
        host.cpu_shares.filter(|it| *it != 0).map(|it| quantities::cpu_shares(&it.to_string()));
    spec.limits.cpu_shares =
        shares.transpose().map_err(Problem::of_field("HostConfig.CpuShares"))?;
    for it in host.ulimits.iter().flatten() {
        let word = format!(
            "{}={}:{}",
            it.name.as_deref().unwrap_or_default(),
            it.soft.unwrap_or(0),
            it.hard.unwrap_or(0)
        );
        spec.ulimits
            .push(named_signals::ulimit(&word).map_err(Problem::of_field("HostConfig.Ulimits"))?);
    }
    Ok(())
}

fn health(check: &HealthConfig) -> Result<HealthSpec> {
    // Zero inherits from the image.
    let positive = |value: Option<i64>| {
        value
            .filter(|it| *it != 0)
            .map(u64::try_from)
            .transpose()
            .map_err(|_| Problem::invalid("Healthcheck has a negative number"))
    };
    let time = |nanoseconds| positive(nanoseconds).map(|it| it.map(Duration::from_nanos));
    let test = match check.test.as_deref().unwrap_or_default() {
        [] => None,
        [kind, ..] if kind == "NONE" => Some(HealthTest::Disabled),
        [kind, words @ ..] if kind == "CMD" && !words.is_empty() => {
            Some(HealthTest::Program(words.to_vec()))
        }
        [kind, words @ ..] if kind == "CMD-SHELL" && !words.is_empty() => {
            Some(HealthTest::Shell(words.join(" ")))
        }
        _ => {
            return Err(Problem::invalid(
                "Healthcheck.Test must be NONE, or CMD or CMD-SHELL with a command",
            ));
        }
    };
    Ok(HealthSpec {
        test,
        interval: time(check.interval)?,
        timeout: time(check.timeout)?,
        retries: positive(check.retries)?.map(|it| it.try_into().unwrap_or(u32::MAX)),
        start_period: time(check.start_period)?,
        start_interval: time(check.start_interval)?,
    })
}

/// Fills in the networks and the published ports.
fn connect(body: &ContainerCreateBody, host: &HostConfig, spec: &mut RunSpec) -> Result<()> {
    let endpoints =
        body.networking_config.clone().and_then(|it| it.endpoints_config).unwrap_or_default();
    let mut names =
        Vec::from_iter(endpoints.keys().map(String::as_str).filter(|it| *it != "default"));
    names.sort_unstable();
    match text(host.network_mode.as_ref()).filter(|it| *it != "default") {
        _ if body.network_disabled == Some(true) => names = vec!["none"],
        Some(mode) if mode.contains(':') => {
            return Err(Problem::unsupported(format!("HostConfig.NetworkMode={mode}")));
        }
        Some(mode) => {
            names.retain(|it| *it != mode);
            names.insert(0, mode);
        }
        // Other guests have no network unless one is named.
        None if names.is_empty() && spec.vos == Vos::Linux => names.push(networks::DEFAULT),
        None => {}
    }
    spec.networks = names.into_iter().map(|it| Network::Named(it.into())).collect();
    spec.network_aliases =
        endpoints.values().flat_map(|it| it.aliases.clone().unwrap_or_default()).collect();
    spec.network_aliases.sort();
    spec.network_aliases.dedup();

    let (mut words, bindings) = (Vec::new(), host.port_bindings.clone().unwrap_or_default());
    for (port, bindings) in bindings.iter().filter_map(|(port, it)| Some((port, it.as_ref()?))) {
        words.extend(bindings.is_empty().then(|| port.clone()));
        let part = |value: &Option<String>| value.clone().unwrap_or_default();
        words.extend(
            bindings
                .iter()
                .map(|it| format!("{}:{}:{port}", part(&it.host_ip), part(&it.host_port))),
        );
    }
    spec.publish_all = host.publish_all_ports == Some(true);
    let exposed = body.exposed_ports.iter().flatten();
    words.extend(
        exposed
            .filter(|it| spec.publish_all && bindings.get(*it).is_none_or(Option::is_none))
            .cloned(),
    );
    words.sort();
    spec.ports = each("HostConfig.PortBindings", Some(&words), ports::publish)?.concat();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::prelude::*;

    fn translated(mut json: Value) -> Result<Translation> {
        let image = Defaults {
            entrypoint: vec!["init".into()],
            cmd: vec!["serve".into()],
            ..Defaults::default()
        };
        translate(&parse(&mut json)?, &Features::default(), &image)
    }

    #[test]
    fn the_command_line_inherits_from_the_image_as_in_docker() {
        for (json, expected) in [
            (json!({}), "init serve"),
            (json!({ "Cmd": "a" }), "init a"),
            (json!({ "Entrypoint": ["e"] }), "e"),
            (json!({ "Entrypoint": [] }), "serve"),
            (json!({ "Entrypoint": [""], "Cmd": ["a"] }), "a"),
        ] {
            assert_eq!(translated(json).unwrap().spec.command.join(" ".as_ref()), expected);
        }
        assert!(translated(json!({ "Entrypoint": [""] })).is_err());
    }

    #[test]
    fn what_cannot_be_honoured_is_refused_by_name() {
        for (field, value) in [
            ("Privileged", json!(true)),
            ("PidMode", json!("host")),
            ("NetworkMode", json!("container:db")),
            ("MemorySwap", json!(1 << 30)),
            ("MemorySwappiness", json!(0)),
            ("CapAdd", json!(["SYS_ADMIN"])),
            ("SecurityOpt", json!(["no-new-privileges"])),
            (
                "Mounts",
                json!([{ "Type": "volume", "Target": "/a", "VolumeOptions": { "Subpath": "b" } }]),
            ),
            ("FromTheFuture", json!(1)),
        ] {
            let refusal = translated(json!({ "HostConfig": { field: value } })).err().unwrap();
            assert!(refusal.message.contains(field), "{field}: {refusal:?}");
        }
    }

    /// Puts random values at random places of the schema.
    #[test]
    fn no_body_causes_a_panic() {
        let places =
            Vec::from_iter(SCHEMA.split_whitespace().filter_map(|it| it.split('=').next()));
        let words = [
            "",
            "a",
            "/a",
            "/a:/b:ro",
            "80/tcp",
            ":",
            "bind",
            "tmpfs",
            "volume",
            "CMD",
            "é\0",
            "-1",
            "on-failure",
        ];
        let mut accepted = 0;
        for seed in 0..2000 {
            let (mut random, mut body) = (StdRng::seed_from_u64(seed), json!({}));
            let count = random.random_range(1..4);
            for place in Vec::from_iter(places.choose_multiple(&mut random, count)) {
                let (word, number) = (
                    *words.choose(&mut random).unwrap(),
                    *[i64::MIN, -1, 0, 7, 1 << 30, i64::MAX].choose(&mut random).unwrap(),
                );
                let values = [
                    json!(word),
                    json!(number),
                    json!(true),
                    json!([word, word]),
                    json!({ word: word }),
                    json!({ word: [{ "HostPort": word }] }),
                ];
                let (top, rest) =
                    place.split_once('.').map_or((*place, None), |it| (it.0, Some(it.1)));
                let wrap = |value, key: &str| {
                    if key == "*" { json!([value]) } else { json!({ key: value }) }
                };
                body[top] = rest
                    .into_iter()
                    .flat_map(|it| it.rsplit('.'))
                    .fold(values.choose(&mut random).unwrap().clone(), wrap);
            }
            accepted += usize::from(translated(body).is_ok());
        }
        assert!(accepted > 50, "only {accepted} bodies reached the end");
    }
}
