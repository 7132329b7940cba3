//! Translates one service to the engine's named options.
//!
//! The service's mark is a hash of these options, and `dvs up` replaces a container whose mark differs. So their
//! spelling and order must stay the same between releases.

use super::{Context, Failure, Field, INCOMPLETE, MARK, PROJECT, SERVICE, Service, WEAKER};
use super::{expand_home, images, secrets, unset_warnings, volumes};
use crate::dotenv::Variables;
use dvs_engine::images::OCI_PREFIX;
use dvs_engine::syntax::log_options::LogOption;
use dvs_engine::syntax::ports;
use dvs_engine::syntax::times;
use std::collections::{HashMap, HashSet};

/// The network of services that name none.
const DEFAULT: &str = "default";
/// Keys of compose's services that are warned about.
const WITHOUT_EFFECT: &str = "annotations attach blkio_config cgroup cgroup_parent cpu_count \
    cpu_percent cpu_period cpu_quota cpu_rt_period cpu_rt_runtime cpuset credential_spec \
    develop dns dns_opt dns_search domainname external_links group_add ipc isolation \
    label_file links mac_address mem_reservation mem_swappiness memswap_limit \
    oom_kill_disable oom_score_adj pid platform post_start pre_stop pull_policy scale \
    storage_opt sysctls userns_mode uts";
/// Keys whose value is that of a flag.
const SCALARS: [(&str, &str); 25] = [
    ("checkpoint_every", "--checkpoint-every"),
    ("rollback", "--rollback"),
    ("copies", "--copies"),
    ("min_copies", "--min-copies"),
    ("vos", "--vos"),
    ("instances", "--instances"),
    ("kernel", "--kernel"),
    ("working_dir", "--workdir"),
    ("user", "--user"),
    ("hostname", "--hostname"),
    ("cpus", "--cpus"),
    ("memory", "--memory"),
    ("mem_limit", "--memory"),
    ("pids", "--pids"),
    ("pids_limit", "--pids"),
    ("cpu_shares", "--cpu-shares"),
    ("total_cpus", "--total-cpus"),
    ("total_memory", "--total-memory"),
    ("total_pids", "--total-pids"),
    ("view", "--view"),
    ("place", "--place"),
    ("home", "--home"),
    ("shm_size", "--shm-size"),
    ("stop_signal", "--stop-signal"),
    ("restart", "--restart"),
];

struct Translator<'a> {
    context: &'a Context<'a>,
    warnings: &'a mut Vec<String>,
    service: Service,
    /// Flags without a value.
    switches: Vec<String>,
    /// The entrypoint's arguments, which come before the command.
    entrypoint: Option<Vec<String>>,
    command: Vec<String>,
    /// `None` unsets a variable.
    environment: HashMap<String, Option<String>>,
}

pub(super) fn translate(
    context: &Context<'_>,
    name: &str,
    field: &Field<'_>,
    warnings: &mut Vec<String>,
) -> Result<Service, Failure> {
    dvs_api::names::check("service", name)?;
    let service = Service {
        name: name.to_owned(),
        container: format!("{}-{name}", context.project),
        image: images::translate(context, name, field, warnings)?,
        ..Service::default()
    };
    let (switches, entrypoint, command, environment) = Default::default();
    let mut translator =
        Translator { context, warnings, service, switches, entrypoint, command, environment };
    for (key, option) in field.options()? {
        translator.key(field, key, &option)?;
    }
    if let Some(policy) = field.get("deploy").and_then(|deploy| deploy.get("restart_policy")) {
        translator.restart_policy(&policy)?;
    }
    if let Some(files) = field.get("env_file") {
        translator.env_files(&files)?;
    }
    if let Some(image) = &translator.service.image {
        translator.add("--image", format!("{OCI_PREFIX}{}", image.name));
        let is_empty =
            |it: Field<'_>| it.value == "" || it.texts().is_ok_and(|words| words.is_empty());
        if field.get("entrypoint").is_some_and(is_empty) {
            translator.add("--entrypoint", "");
        }
    } else if translator.command.is_empty() && translator.entrypoint.is_none() {
        return Err(field.error("no command; give one, or an image that has one"));
    }
    Ok(translator.finish())
}

impl Translator<'_> {
    fn add(&mut self, flag: &str, value: impl std::fmt::Display) {
        self.service.words.push(format!("{flag}={value}"));
    }

    /// Adds a flag that can appear only once.
    fn set(&mut self, flag: &str, value: impl std::fmt::Display) {
        self.service.words.retain(|word| word.split('=').next() != Some(flag));
        self.add(flag, value);
    }

    fn ignore(&mut self, field: &Field<'_>) {
        self.warnings.push(field.error("not supported yet; it has no effect").message);
    }

    fn key(&mut self, service: &Field<'_>, key: &str, field: &Field<'_>) -> Result<(), Failure> {
        let same_name = || format!("--{}", key.replace('_', "-"));
        match key {
            "command" => self.command = self.command_words(field)?,
            "entrypoint" => {
                if let Some((program, arguments)) = self.command_words(field)?.split_first() {
                    self.add("--entrypoint", program);
                    self.entrypoint = Some(arguments.to_vec());
                }
            }
            "container_name" => self.service.container = field.text()?,
            "image" | "build" | "pull_policy" | "platform" if self.service.image.is_some() => {}
            "image" => self.add("--image", field.text()?),
            "secrets" | "configs" => {
                for item in field.items()? {
                    match secrets::translate(self.context, key, &item) {
                        Ok(secret) => self.service.secrets.push(secret),
                        Err(failure) if self.service.image.is_some() => {
                            self.service.secret_error = Some(failure);
                        }
                        Err(failure) => self.warnings.push(failure.message),
                    }
                }
            }
            "volumes" => {
                for entry in volumes::translate(self.context, field)? {
                    self.service.words.push(entry.word);
                    self.service.no_copy.extend(entry.target.filter(|_| entry.no_copy));
                    self.service.folders.extend(entry.folder);
                    self.service.volumes.extend(entry.volume);
                }
            }
            "environment" => self.environment(field)?,
            "labels" => {
                for (name, value) in pairs(field)? {
                    self.add("--label", format!("{name}={}", value.unwrap_or_default()));
                }
            }
            "restart" if field.value == "false" => self.add("--restart", "no"),
            "nodes" => self.add("--nodes", field.node_count()?),
            "network" | "network_mode" => self.add("--network", field.text()?),
            "networks" => self.networks(field)?,
            "ports" => self.ports(field)?,
            "extra_hosts" => self.extra_hosts(field)?,
            "stop_grace_period" => {
                self.add("--stop-timeout", times::duration(&field.path, &field.text()?)?.as_secs());
            }
            "ulimits" => {
                for (name, limit) in field.entries()? {
                    self.add("--ulimit", format!("{name}={}", ulimit(&limit)?));
                }
            }
            "healthcheck" => self.health_check(field)?,
            "logging" => self.logging(field)?,
            "deploy" => self.deploy(field)?,
            "tmpfs" | "cap_drop" | "cap_add" => {
                field.texts()?.iter().for_each(|it| self.add(&same_name(), it));
            }
            "disks" => field.texts()?.iter().for_each(|disk| self.add("--disk", disk)),
            "init" if !field.flag()? => self.service.program_is_init = true,
            "isolated" | "tty" | "init" | "read_only" | "file_server" | "publish_everywhere" => {
                self.switches.extend(field.flag()?.then(same_name));
            }
            "stdin_open" => self.switches.extend(field.flag()?.then(|| "--interactive".into())),
            // Neighbours reach every port; the others are read elsewhere.
            "expose" | "depends_on" | "profiles" | "env_file" => {}
            _ if WITHOUT_EFFECT.split_whitespace().any(|known| known == key) => self.ignore(field),
            "privileged" if !field.flag()? => {}
            _ => match SCALARS.iter().find(|(known, _)| *known == key) {
                Some((_, flag)) => self.set(flag, field.text()?),
                None => return Err(refusal(service, key, field)),
            },
        }
        Ok(())
    }

    fn finish(mut self) -> Service {
        let networks = self.service.words.iter().filter_map(|word| word.strip_prefix("--network="));
        let is_named: Vec<bool> =
            networks.map(|name| !["dc", "none", "host"].contains(&name)).collect();
        if is_named.is_empty() {
            self.add("--network", self.network_name(DEFAULT));
        }
        if is_named.is_empty() || is_named.contains(&true) {
            self.add("--network-alias", self.service.name.clone());
        }
        let mut service = self.service;
        service.words.extend(
            [self.switches, vec!["--".into()], self.entrypoint.unwrap_or_default(), self.command]
                .concat(),
        );
        service.mark = mark(&service.words, &service.container);
        let labels =
            [(PROJECT, self.context.project), (SERVICE, &service.name), (MARK, &service.mark)];
        let labels = labels.map(|(label, value)| format!("--label={label}={value}"));
        service.words.splice(
            ..0,
            ["--detach".to_owned(), format!("--name={}", service.container)]
                .into_iter()
                .chain(labels),
        );
        service
    }

    /// A list is taken as it is; a string is split as a shell would.
    fn command_words(&mut self, field: &Field<'_>) -> Result<Vec<String>, Failure> {
        if field.value.is_sequence() {
            return field.texts();
        }
        let words = shlex::split(&field.text()?)
            .ok_or_else(|| field.error("a quotation mark is not closed"))?;
        if let Some(operator) =
            words.iter().find(|word| ["&&", "||", "|", ">", ">>"].contains(&word.as_str()))
        {
            self.warnings.push(
                field
                    .error(format!(
                        "no shell runs this, so {operator} is an argument; write sh -c '...'"
                    ))
                    .message,
            );
        }
        Ok(words)
    }

    fn environment(&mut self, field: &Field<'_>) -> Result<(), Failure> {
        for (name, value) in pairs(field)? {
            let value = value.or_else(|| (self.context.around.variable)(&name));
            self.add(
                "--env",
                value.as_ref().map_or(name.clone(), |value| format!("{name}={value}")),
            );
            self.environment.insert(name, value);
        }
        Ok(())
    }

    /// Must follow [`Translator::environment`], whose variables the files can use and cannot override.
    fn env_files(&mut self, field: &Field<'_>) -> Result<(), Failure> {
        let around = self.context.around;
        let outer =
            |name: &str| (around.variable)(name).or_else(|| self.environment.get(name)?.clone());
        let (mut variables, mut seen) = (Variables::default(), HashSet::new());
        for file in field.items()? {
            if file.value.is_mapping() {
                file.check_keys("path, required, format")?;
            }
            let path = expand_home(
                &file.get("path").as_ref().unwrap_or(&file).text()?,
                field,
                around.variable,
            )?;
            let raw = match file.text_of("format")?.as_str() {
                "" | "dotenv" => false,
                "raw" => true,
                other => return Err(file.unknown(other, "the formats raw and dotenv")),
            };
            if !seen.insert(path.clone()) {
                continue;
            }
            match (around.file)(&path)? {
                Some(text) => variables
                    .parse(&text, &outer, raw)
                    .map_err(|it| field.error(format!("{path}, {it}")))?,
                None if file.flag_of("required", true)? => {
                    return Err(field
                        .error(format!("there is no {path}; create it, or set required: false")));
                }
                None => {}
            }
        }
        self.warnings.extend(unset_warnings(variables.unset));
        let kept = variables
            .assignments
            .iter()
            .filter(|(name, _)| self.environment.get(name) != Some(&None));
        self.service.words.splice(..0, kept.map(|(name, value)| format!("--env={name}={value}")));
        Ok(())
    }

    fn network_name(&self, key: &str) -> String {
        let Context { networks, project, .. } = self.context;
        match networks.explicit_name(key) {
            None if key == DEFAULT => (*project).to_owned(),
            _ => networks.get(project, key).name,
        }
    }

    fn networks(&mut self, field: &Field<'_>) -> Result<(), Failure> {
        for (key, network) in field.entries()? {
            if key != DEFAULT && self.context.networks.omits(key) {
                return Err(
                    field.error(format!("{key} is not declared; add it to the top-level networks"))
                );
            }
            self.add("--network", self.network_name(key));
            for (option, field) in network.options()? {
                match option {
                    "aliases" => {
                        field.texts()?.iter().for_each(|alias| self.add("--network-alias", alias));
                    }
                    _ => self.ignore(&field),
                }
            }
        }
        Ok(())
    }

    /// An override file may repeat a port, in either form.
    fn ports(&mut self, field: &Field<'_>) -> Result<(), Failure> {
        let mut seen = HashSet::new();
        for item in field.items()? {
            let word = if item.value.is_mapping() { long_port(&item)? } else { item.text()? };
            let ports = ports::publish(&word).map_err(|failure| field.error(failure))?;
            let new =
                ports.iter().filter(|it| seen.insert((it.address, it.host, it.port, it.protocol)));
            if new.count() > 0 {
                self.add("--publish", word);
            }
            if seen.len() > u16::MAX.into() {
                return Err(field.error("too many ports; publish fewer"));
            }
        }
        Ok(())
    }

    fn extra_hosts(&mut self, field: &Field<'_>) -> Result<(), Failure> {
        for item in field.items()? {
            if !item.value.is_mapping() {
                self.add("--add-host", item.text()?);
                continue;
            }
            for (name, addresses) in item.entries()? {
                let addresses = if addresses.value.is_sequence() {
                    addresses.texts()?.join(",")
                } else {
                    addresses.text()?
                };
                self.add("--add-host", format!("{name}={addresses}"));
            }
        }
        Ok(())
    }

    /// Every log is stored as Docker's `json-file` and `local` drivers store it.
    fn logging(&mut self, field: &Field<'_>) -> Result<(), Failure> {
        field.check_keys("driver, options")?;
        if !["", "json-file", "local"].contains(&field.text_of("driver")?.as_str()) {
            self.ignore(field);
            return Ok(());
        }
        let Some(options) = field.get("options") else { return Ok(()) };
        for (name, value) in options.options()? {
            if LogOption::NAMES.contains(&name) {
                self.add("--log-opt", format!("{name}={}", value.text()?));
            } else {
                self.ignore(&value);
            }
        }
        Ok(())
    }

    fn health_check(&mut self, field: &Field<'_>) -> Result<(), Failure> {
        field.check_keys(
            "test, interval, timeout, retries, start_period, start_interval, disable",
        )?;
        let test = match field.get("test") {
            _ if field.flag_of("disable", false)? => vec!["NONE".to_owned()],
            Some(test) if test.value.is_sequence() => test.texts()?,
            Some(test) => vec!["CMD-SHELL".to_owned(), test.text()?],
            None => Vec::new(),
        };
        let command = match test.split_first().map(|(kind, words)| (kind.as_str(), words)) {
            Some(("NONE", _)) => {
                self.switches
                    .extend(self.service.image.is_some().then(|| "--no-healthcheck".into()));
                return Ok(());
            }
            None => None,
            Some(("CMD-SHELL", words)) => Some(words.join(" ")),
            Some(("CMD", words @ [_, ..])) => {
                self.service.health_arguments = words.to_vec();
                Some(dvs_engine::resolve::health::quoted(words))
            }
            _ => {
                return Err(field
                    .error("write the test as [CMD, PROGRAM, ...], [CMD-SHELL, TEXT] or [NONE]"));
            }
        };
        for (key, option) in field.options()? {
            match key {
                "test" => command.iter().for_each(|command| self.add("--health-cmd", command)),
                "disable" => {}
                // Zero means the default.
                "retries" if option.value == "0" => {}
                "interval" | "timeout"
                    if times::duration(&option.path, &option.text()?)?.is_zero() => {}
                _ => self.add(&format!("--health-{}", key.replace('_', "-")), option.text()?),
            }
        }
        Ok(())
    }

    fn deploy(&mut self, field: &Field<'_>) -> Result<(), Failure> {
        field.options()?;
        if let Some(limits) = field.get("resources").and_then(|it| it.get("limits")) {
            limits.check_keys("cpus, memory, pids")?;
            for (name, limit) in limits.options()? {
                self.set(&format!("--{name}"), limit.text()?);
            }
        }
        // A mistake here must not prevent `dvs down`.
        self.service.deployment_error =
            super::deploy::translate(field, "", &mut self.service.deployment, self.warnings).err();
        Ok(())
    }

    /// Overrides `restart`.
    fn restart_policy(&mut self, field: &Field<'_>) -> Result<(), Failure> {
        field.check_keys("condition, max_attempts, delay, window")?;
        let policy = match (field.text_of("condition")?.as_str(), field.get("max_attempts")) {
            ("on-failure", Some(most)) => format!("on-failure:{}", most.text()?),
            (condition, most) => {
                most.inspect(|it| self.ignore(it));
                match condition {
                    "none" => "no".to_owned(),
                    "" | "any" => "always".to_owned(),
                    other => other.to_owned(),
                }
            }
        };
        ["delay", "window"]
            .into_iter()
            .filter_map(|key| field.get(key))
            .for_each(|it| self.ignore(&it));
        self.set("--restart", policy);
        Ok(())
    }
}

fn refusal(service: &Field<'_>, key: &str, field: &Field<'_>) -> Failure {
    match key {
        "security_opt" | "runtime" => field.error(WEAKER),
        "extends" | "volumes_from" => field.error(INCOMPLETE),
        "privileged" | "devices" | "device_cgroup_rules" | "gpus" => {
            field.error("a container never gets a privilege of the host; remove the key")
        }
        _ => service.unknown(
            key,
            "command, image, volumes, environment, restart, nodes, place, depends_on, ...",
        ),
    }
}

/// The names and values of `environment` or `labels`.
pub(super) fn pairs(field: &Field<'_>) -> Result<Vec<(String, Option<String>)>, Failure> {
    let entries =
        field.entries().map_err(|_| field.error("write NAME: VALUE, or a list of NAME=VALUE"))?;
    let value = |field: Field<'_>| (!field.value.is_null()).then(|| field.text()).transpose();
    entries.into_iter().map(|(name, field)| Ok((name.to_owned(), value(field)?))).collect()
}

fn long_port(field: &Field<'_>) -> Result<String, Failure> {
    field.check_keys("target, published, protocol, host_ip, mode, name, app_protocol")?;
    let (address, host, protocol) =
        (field.text_of("host_ip")?, field.text_of("published")?, field.text_of("protocol")?);
    let colon = if address.is_empty() { "" } else { ":" };
    let protocol = if protocol.is_empty() { "tcp" } else { &protocol };
    Ok(format!("{address}{colon}{host}:{}/{protocol}", field.require("target")?.text()?))
}

fn ulimit(field: &Field<'_>) -> Result<String, Failure> {
    if !field.value.is_mapping() {
        return field.text();
    }
    Ok(format!("{}:{}", field.require("soft")?.text()?, field.require("hard")?.text()?))
}

/// FNV-1a over the words and the container's name; it only has to change when they do.
fn mark(words: &[String], container: &str) -> String {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for word in words.iter().map(String::as_str).chain([container]) {
        for byte in word.bytes().chain([0]) {
            hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
    format!("{hash:016x}")
}
