//! What a `dvs.yaml` (or the common part of a compose file) asks for. Pure: text in, services out.
//!
//! A service becomes the words of a `dvs run -d`, so that every option means and checks the same in both
//! places. What compose knows and we do not have is warned about where the services still make sense
//! without it, and refused where they do not.

use crate::failure::Failure;
use crate::project::dotenv;
use crate::project::interpolation::{Variable, interpolate};
use dvs_node::protocol::ImageOption;
use serde_norway::{Mapping, Value};
use std::collections::{BTreeMap, BTreeSet};

/// Most services of one file.
const MAX_SERVICES: usize = 256;
/// Most bytes of a file.
pub(crate) const MAX_FILE: u64 = 1 << 20;

/// Label with the project's name.
pub(crate) const PROJECT: &str = "dvs.project";
/// Label with the service's name.
pub(crate) const SERVICE: &str = "dvs.service";
/// Label with a mark of what the service was made from.
pub(crate) const MARK: &str = "dvs.mark";

/// The network of services that name none.
const DEFAULT: &str = "default";
/// Keys of compose's services that are warned about.
const WITHOUT_EFFECT: &str = "annotations attach blkio_config cgroup cgroup_parent configs cpu_count \
    cpu_percent cpu_period cpu_quota cpu_rt_period cpu_rt_runtime cpu_shares cpuset credential_spec \
    develop dns dns_opt dns_search domainname external_links extra_hosts group_add ipc isolation \
    label_file links logging mac_address mem_reservation mem_swappiness memswap_limit \
    oom_kill_disable oom_score_adj pid platform post_start pre_stop profiles pull_policy scale \
    secrets shm_size storage_opt sysctls tmpfs userns_mode uts";
/// Why others are refused.
const WEAKER: &str = "not built yet, and without it there is less confinement than the file asks for; leave it away if that will do";
const INCOMPLETE: &str = "not built yet; write here what it would bring in";

/// A file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Project {
    /// Its name.
    pub(crate) name: String,
    /// How many nodes it wants to run.
    pub(crate) nodes: Option<u16>,
    /// In the order in which they are started.
    pub(crate) services: Vec<Service>,
    /// What is not done, a sentence each.
    pub(crate) warnings: Vec<String>,
}

/// A service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Service {
    /// Its name in the file.
    pub(crate) name: String,
    /// Its container's name.
    pub(crate) container: String,
    /// Arguments of `dvs run -d`, name and labels included.
    pub(crate) words: Vec<String>,
    /// Variables that are its own, as `NAME`.
    pub(crate) variables: Vec<String>,
    /// Shared folders of the host that are made if nothing is there.
    pub(crate) folders: Vec<String>,
    /// Changes when the words do.
    pub(crate) mark: String,
    /// What must be so with other services before it starts.
    pub(crate) awaits: Vec<(String, Condition)>,
}

/// What a service waits for at another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    /// It was started.
    Started,
    /// Its health check has succeeded.
    Healthy,
    /// It has ended with 0.
    Completed,
}

/// What a file is read in.
#[derive(Clone, Copy)]
pub(crate) struct Surroundings<'a> {
    /// The name of the folder that it is in.
    pub(crate) folder: &'a str,
    /// The project's name, if the command line says it.
    pub(crate) name: Option<&'a str>,
    /// The caller's environment.
    pub(crate) variable: Variable<'a>,
    /// The text of another file, if there is one.
    pub(crate) file: &'a dyn Fn(&str) -> Result<Option<String>, Failure>,
}

impl Surroundings<'_> {
    /// The variables of a file, if there is one.
    fn variables(
        &self,
        path: &str,
        warnings: &mut Vec<String>,
    ) -> Result<Option<Vec<(String, String)>>, Failure> {
        let Some(text) = (self.file)(path)? else { return Ok(None) };
        let mut unset = Vec::new();
        let all = dotenv::parse(&text, self.variable, &mut unset)
            .map_err(|failure| Failure::new(format!("{path}, {}", failure.message)))?;
        warn_unset(unset, warnings);
        Ok(Some(all))
    }
}

fn warn_unset(names: Vec<String>, warnings: &mut Vec<String>) {
    for name in BTreeSet::from_iter(names) {
        warnings.push(format!("the variable {name} is not set; it is taken as empty"));
    }
}

/// Reads a file.
///
/// # Errors
/// A sentence that names the place in the file.
pub(crate) fn parse(text: &str, around: Surroundings<'_>) -> Result<Project, Failure> {
    let mut warnings = Vec::new();
    let beside = around.variables(".env", &mut warnings)?.unwrap_or_default();
    let variable = |name: &str| (around.variable)(name).or_else(|| dotenv::last(&beside, name));
    let around = Surroundings { variable: &variable, ..around };
    let mut root: Value = serde_norway::from_str(text)
        .map_err(|error| Failure::new(crate::failure::one_line(&error.to_string())))?;
    root.apply_merge().map_err(|error| Failure::new(error.to_string()))?;
    let mut unset = Vec::new();
    interpolate(&mut root, &variable, &mut unset)?;
    warn_unset(unset, &mut warnings);
    let root = mapping(&root, "the file")?;
    let mut name = None;
    let mut nodes = None;
    let mut found = None;
    let (mut networks, mut volumes) = (Outside::default(), Outside::default());
    for (key, value) in root {
        match word(key, "the file")?.as_str() {
            "name" => name = Some(word(value, "name")?),
            "nodes" => nodes = Some(count(value, "nodes")?),
            "services" => found = Some(mapping(value, "services")?),
            // Of old compose files; says nothing.
            "version" => {}
            key if key.starts_with("x-") => {}
            key @ "networks" => networks = Outside::read(value, key, &mut warnings)?,
            key @ "volumes" => volumes = Outside::read(value, key, &mut warnings)?,
            "secrets" | "configs" => warnings.push(format!(
                "{}: not built yet; services that need it will not find it",
                word(key, "the file")?
            )),
            "include" => return Err(Failure::new(format!("include: {INCOMPLETE}"))),
            other => return Err(unknown("the file", other, &["name", "nodes", "services"])),
        }
    }
    let given = around.name.map(str::to_owned).or_else(|| variable("COMPOSE_PROJECT_NAME"));
    let name = given.filter(|name| !name.is_empty()).or(name);
    let name = name.unwrap_or_else(|| plain_name(around.folder));
    dvs_node::names::check("project", &name)?;
    networks.0.entry(DEFAULT.to_owned()).or_insert_with(|| name.clone());
    let found = found.ok_or_else(|| Failure::new("services: missing"))?;
    if found.len() > MAX_SERVICES {
        return Err(Failure::new(format!("services: more than {MAX_SERVICES}")));
    }
    let mut services = BTreeMap::new();
    let mut after = BTreeMap::new();
    for (key, value) in found {
        let service = word(key, "services")?;
        dvs_node::names::check("service", &service)?;
        let (made, behind) =
            one((&name, &networks, &volumes), around, &service, value, &mut warnings)?;
        services.insert(service.clone(), made);
        after.insert(service, behind.into_iter().map(|(name, _)| name).collect());
    }
    Ok(Project { name, nodes, services: ordered(services, &after)?, warnings })
}

/// Letters, digits, `_`, `.`, `-` of a folder's name.
fn plain_name(folder: &str) -> String {
    let fits = |c: &char| c.is_ascii_alphanumeric() || "_.-".contains(*c);
    let name: String = folder.chars().filter(fits).collect();
    let name = name.trim_start_matches(['_', '.', '-']).to_ascii_lowercase();
    if name.is_empty() { "project".to_owned() } else { name }
}

/// One service: itself, and those it starts after.
fn one(
    (project, networks, volumes): (&str, &Outside, &Outside),
    around: Surroundings<'_>,
    name: &str,
    value: &Value,
    warnings: &mut Vec<String>,
) -> Result<(Service, Vec<(String, Condition)>), Failure> {
    let at = |key: &str| format!("services.{name}.{key}");
    let mut container = format!("{project}-{name}");
    let mut words: Vec<String> = Vec::new();
    let mut command = Vec::new();
    let mut after = Vec::new();
    let (mut from_files, mut variables) = (Vec::new(), Vec::new());
    let mut folders = Vec::new();
    let mut flags = Vec::new();
    // What follows an entrypoint comes before the command.
    let mut before = Vec::new();
    let mut own_network = false;
    let mut option = |name: &str, value: String| words.push(format!("{name}={value}"));
    for (key, value) in mapping(value, &format!("services.{name}"))? {
        let key = word(key, &format!("services.{name}"))?;
        let at = at(&key);
        match key.as_str() {
            "command" => command = command_words(value, &at)?,
            "entrypoint" => {
                let mut all = command_words(value, &at)?.into_iter();
                if let Some(first) = all.next() {
                    option("--entrypoint", first);
                    before = all.collect();
                }
            }
            "container_name" => container = word(value, &at)?,
            "image" => option("--image", image(&word(value, &at)?, &at)?),
            "volumes" => {
                for share in list(value, &at)? {
                    let (source, rest, made) = volume(share, &at)?;
                    let source = match source.strip_prefix('~') {
                        Some(below) => in_home(below, around.variable, &at)?,
                        None if source.starts_with(['.', '/']) || rest.is_empty() => source,
                        None => volumes.called(project, &source),
                    };
                    option("--volume", format!("{source}{rest}"));
                    if made && source.starts_with(['.', '/']) {
                        folders.push(source);
                    }
                }
            }
            "environment" => {
                for (name, value) in pairs(value, &at)? {
                    variables.push(name.clone());
                    let value = value.or_else(|| (around.variable)(&name));
                    option("--env", value.map_or(name.clone(), |value| format!("{name}={value}")));
                }
            }
            "env_file" => from_files = env_files(value, &at, around, warnings)?,
            "labels" => {
                for (name, value) in pairs(value, &at)? {
                    option("--label", format!("{name}={}", value.unwrap_or_default()));
                }
            }
            "working_dir" => option("--workdir", word(value, &at)?),
            "user" => option("--user", word(value, &at)?),
            "hostname" => option("--hostname", word(value, &at)?),
            "restart" => option("--restart", restart(&word(value, &at)?)),
            "cpus" => option("--cpus", word(value, &at)?),
            "memory" | "mem_limit" => option("--memory", word(value, &at)?),
            "pids" | "pids_limit" => option("--pids", word(value, &at)?),
            "nodes" => option("--nodes", count(value, &at)?.to_string()),
            "place" => option("--place", word(value, &at)?),
            "network" | "network_mode" => {
                option("--network", word(value, &at)?);
                own_network = true;
            }
            "networks" => {
                for (network, aliases) in memberships(value, &at, warnings)? {
                    option("--network", networks.called(project, &network));
                    aliases.into_iter().for_each(|alias| option("--network-alias", alias));
                    own_network = true;
                }
            }
            "stop_signal" => option("--stop-signal", word(value, &at)?),
            "stop_grace_period" => {
                let time = crate::arguments::times::duration(&at, &word(value, &at)?)?;
                option("--stop-timeout", time.as_secs().to_string());
            }
            "ulimits" => {
                for (name, value) in mapping(value, &at)? {
                    let name = word(name, &at)?;
                    option("--ulimit", format!("{name}={}", ulimit(value, &at)?));
                }
            }
            "healthcheck" => {
                for (name, value) in health(value, &at, warnings)? {
                    option(&name, value);
                }
            }
            "deploy" => {
                for (name, value) in deploy(value, &at, warnings)? {
                    option(&name, value);
                }
            }
            "isolated" | "tty" | "stdin_open" | "init" => {
                if flag(value, &at)? {
                    let name = if key == "stdin_open" { "interactive" } else { &key };
                    flags.push(format!("--{name}"));
                }
            }
            "depends_on" => after = depends(value, &at)?,
            "build" => {
                return Err(Failure::new(format!(
                    "{at}: images are not built by dvs; name a folder with a root file system as image, or leave it away for the host's files"
                )));
            }
            "ports" => {
                for port in list(value, &at)? {
                    option("--publish", published(port, &at)?);
                }
            }
            // Its neighbours reach every port.
            "expose" => {}
            key if WITHOUT_EFFECT.split_whitespace().any(|known| known == key) => {
                warnings.push(format!("{at}: not built yet; it has no effect"));
            }
            "privileged" | "read_only" if !flag(value, &at)? => {}
            "read_only" | "cap_drop" | "security_opt" | "runtime" => {
                return Err(Failure::new(format!("{at}: {WEAKER}")));
            }
            "extends" | "volumes_from" => return Err(Failure::new(format!("{at}: {INCOMPLETE}"))),
            "privileged" | "cap_add" | "devices" | "device_cgroup_rules" | "gpus" => {
                return Err(Failure::new(format!(
                    "{at}: a container never gets a privilege of the host; leave it away"
                )));
            }
            key if key.starts_with("x-") => {}
            other => return Err(unknown(&format!("services.{name}"), other, &KNOWN)),
        }
    }
    if command.is_empty() && !words.iter().any(|word| word.starts_with("--entrypoint=")) {
        return Err(Failure::new(format!(
            "services.{name}: no command; without an image from a registry it has to be said"
        )));
    }
    // Services find each other by their names.
    if !own_network {
        words.push(format!("--network={}", networks.called(project, DEFAULT)));
    }
    // As words they count for the mark; `environment` comes later, and so wins.
    words.splice(..0, from_files.iter().map(|(name, value)| format!("--env={name}={value}")));
    variables.extend(from_files.into_iter().map(|(name, _)| name));
    if words.iter().any(|word| is_named_network(word)) {
        words.push(format!("--network-alias={name}"));
    }
    words.extend(flags);
    words.push("--".to_owned());
    words.extend(before);
    words.extend(command);
    let mark = mark(&words, &container);
    let labels = [(PROJECT, project), (SERVICE, name), (MARK, &mark)];
    let mut all = vec!["--detach".to_owned(), format!("--name={container}")];
    all.extend(labels.map(|(label, value)| format!("--label={label}={value}")));
    all.extend(words);
    let service = Service {
        name: name.to_owned(),
        container,
        words: all,
        variables,
        folders,
        mark,
        awaits: after.clone(),
    };
    Ok((service, after))
}

/// Whether an argument of `dvs run` names a network that has other containers in it.
fn is_named_network(word: &str) -> bool {
    let network = word.strip_prefix("--network=");
    network.is_some_and(|network| !["dc", "none", "host"].contains(&network))
}

/// What networks or volumes of the file are called outside, where that is not said by the project's name.
#[derive(Debug, Default)]
struct Outside(BTreeMap<String, String>);

impl Outside {
    fn called(&self, project: &str, name: &str) -> String {
        self.0.get(name).cloned().unwrap_or_else(|| format!("{project}_{name}"))
    }

    fn read(value: &Value, kind: &str, warnings: &mut Vec<String>) -> Result<Outside, Failure> {
        let mut named = BTreeMap::new();
        if value.is_null() {
            return Ok(Outside(named));
        }
        for (key, value) in mapping(value, kind)? {
            let key = word(key, kind)?;
            let at = format!("{kind}.{key}");
            if value.is_null() {
                continue;
            }
            for (option, value) in mapping(value, &at)? {
                match word(option, &at)?.as_str() {
                    "name" => drop(named.insert(key.clone(), word(value, &at)?)),
                    "external" if flag(value, &at)? => {
                        named.entry(key.clone()).or_insert_with(|| key.clone());
                    }
                    "internal" if flag(value, &at)? => {
                        return Err(Failure::new(format!("{at}.internal: {WEAKER}")));
                    }
                    "external" | "internal" => {}
                    other => warnings.push(format!("{at}.{other}: it has no effect")),
                }
            }
        }
        Ok(Outside(named))
    }
}

/// The networks of a service, each with the names that it has there.
fn memberships(
    value: &Value,
    at: &str,
    warnings: &mut Vec<String>,
) -> Result<Vec<(String, Vec<String>)>, Failure> {
    let Some(long) = value.as_mapping() else {
        return list(value, at)?.iter().map(|name| Ok((word(name, at)?, Vec::new()))).collect();
    };
    let mut all = Vec::new();
    for (name, value) in long {
        let (name, mut aliases) = (word(name, at)?, Vec::new());
        for (option, value) in value.as_mapping().into_iter().flatten() {
            match word(option, at)?.as_str() {
                "aliases" => {
                    for alias in list(value, at)? {
                        aliases.push(word(alias, at)?);
                    }
                }
                other => warnings.push(format!("{at}.{name}.{other}: it has no effect")),
            }
        }
        all.push((name, aliases));
    }
    Ok(all)
}

/// One of `ports`, short or long, as `--publish` has it.
fn published(value: &Value, at: &str) -> Result<String, Failure> {
    let Some(long) = value.as_mapping() else { return word(value, at) };
    let (mut address, mut host, mut port) = (String::new(), String::new(), None);
    let mut protocol = "tcp".to_owned();
    for (key, value) in long {
        match word(key, at)?.as_str() {
            "target" => port = Some(word(value, at)?),
            "published" => host = word(value, at)?,
            "protocol" => protocol = word(value, at)?,
            "host_ip" => address = format!("{}:", word(value, at)?),
            // Every port is published at the host on which the container was started.
            "mode" | "name" | "app_protocol" => {}
            other => return Err(unknown(at, other, &["target", "published", "protocol"])),
        }
    }
    let port =
        port.ok_or_else(|| Failure::new(format!("{at}: target, the port inside, is missing")))?;
    Ok(format!("{address}{host}:{port}/{protocol}"))
}

/// Keys that are not in every compose file; for the message about a wrong one.
const KNOWN: [&str; 8] =
    ["command", "image", "volumes", "environment", "restart", "nodes", "place", "depends_on"];

fn unknown(place: &str, key: &str, known: &[&str]) -> Failure {
    Failure::new(format!("{place}: '{key}' is not known; there are {}, ...", known.join(", ")))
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

/// Each after those that it depends on; by name where that does not matter.
fn ordered(
    mut services: BTreeMap<String, Service>,
    after: &BTreeMap<String, Vec<String>>,
) -> Result<Vec<Service>, Failure> {
    for (name, behind) in after {
        if let Some(missing) = behind.iter().find(|other| !services.contains_key(*other)) {
            return Err(Failure::new(format!(
                "services.{name}.depends_on: no service is called {missing}"
            )));
        }
    }
    let mut order: Vec<Service> = Vec::new();
    while !services.is_empty() {
        let free = services.keys().find(|name| {
            let behind = after.get(*name).into_iter().flatten();
            behind.clone().all(|other| !services.contains_key(other))
        });
        let Some(free) = free.cloned() else {
            let circle: Vec<&str> = services.keys().map(String::as_str).collect();
            return Err(Failure::new(format!(
                "depends_on: {} wait for each other",
                circle.join(", ")
            )));
        };
        order.extend(services.remove(&free));
    }
    Ok(order)
}

fn mapping<'a>(value: &'a Value, at: &str) -> Result<&'a Mapping, Failure> {
    value
        .as_mapping()
        .ok_or_else(|| Failure::new(format!("{at}: a mapping is expected (NAME: ...)")))
}

fn list<'a>(value: &'a Value, at: &str) -> Result<&'a Vec<Value>, Failure> {
    value.as_sequence().ok_or_else(|| Failure::new(format!("{at}: a list is expected")))
}

/// A scalar as text.
fn word(value: &Value, at: &str) -> Result<String, Failure> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Number(number) => Ok(number.to_string()),
        Value::Bool(flag) => Ok(flag.to_string()),
        _ => Err(Failure::new(format!("{at}: a word or number is expected"))),
    }
}

fn flag(value: &Value, at: &str) -> Result<bool, Failure> {
    // What a variable has filled in is text.
    let flag = word(value, at).ok().and_then(|word| word.parse().ok());
    flag.ok_or_else(|| Failure::new(format!("{at}: true or false is expected")))
}

fn count(value: &Value, at: &str) -> Result<u16, Failure> {
    let number = word(value, at).ok().and_then(|word| word.parse().ok());
    number
        .filter(|number| (1..=64).contains(number))
        .ok_or_else(|| Failure::new(format!("{at}: a number from 1 to 64 is expected")))
}

fn one_or_list(value: &Value, at: &str) -> Result<Vec<String>, Failure> {
    match value {
        Value::Sequence(all) => all.iter().map(|value| word(value, at)).collect(),
        one => Ok(vec![word(one, at)?]),
    }
}

/// `{NAME: VALUE}` or `[NAME=VALUE, NAME]`.
fn pairs(value: &Value, at: &str) -> Result<Vec<(String, Option<String>)>, Failure> {
    if let Value::Sequence(all) = value {
        let pair = |value: &Value| {
            let text = word(value, at)?;
            Ok(match text.split_once('=') {
                Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
                None => (text, None),
            })
        };
        return all.iter().map(pair).collect();
    }
    let pair = |(name, value): (&Value, &Value)| {
        let value = if value.is_null() { None } else { Some(word(value, at)?) };
        Ok((word(name, at)?, value))
    };
    mapping(value, at)?.iter().map(pair).collect()
}

/// A list as it is; a text is split as a shell does.
fn command_words(value: &Value, at: &str) -> Result<Vec<String>, Failure> {
    match value {
        Value::Sequence(all) => all.iter().map(|value| word(value, at)).collect(),
        Value::Null => Ok(Vec::new()),
        text => split(&word(text, at)?)
            .ok_or_else(|| Failure::new(format!("{at}: a quotation mark is not closed"))),
    }
}

/// Splits at spaces outside of quotation marks; a backslash takes the next character as it is. `None`:
/// a mark is open.
fn split(text: &str) -> Option<Vec<String>> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            c if c.is_whitespace() => words.extend(word.take()),
            '\'' => {
                let word = word.get_or_insert_default();
                loop {
                    match characters.next()? {
                        '\'' => break,
                        c => word.push(c),
                    }
                }
            }
            '"' => {
                let word = word.get_or_insert_default();
                loop {
                    match characters.next()? {
                        '"' => break,
                        '\\' => match characters.next()? {
                            c @ ('"' | '\\' | '$' | '`') => word.push(c),
                            c => word.extend(['\\', c]),
                        },
                        c => word.push(c),
                    }
                }
            }
            '\\' => word.get_or_insert_default().push(characters.next()?),
            c => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    Some(words)
}

/// A path stays one; anything else would be an image of a registry.
fn image(word: &str, at: &str) -> Result<String, Failure> {
    if word == "host" || word.starts_with(ImageOption::SNAPSHOT) || word.starts_with(['.', '/']) {
        return Ok(word.to_owned());
    }
    Err(Failure::new(format!(
        "{at}: images from registries are not built yet ('{word}'); give host, or a folder with a root file system as ./FOLDER"
    )))
}

/// The variables of `env_file`: one or a list of `PATH` or `{path: PATH, required: false}`.
fn env_files(
    value: &Value,
    at: &str,
    around: Surroundings<'_>,
    warnings: &mut Vec<String>,
) -> Result<Vec<(String, String)>, Failure> {
    let mut all = Vec::new();
    for file in value.as_sequence().map_or(std::slice::from_ref(value), Vec::as_slice) {
        let path = word(file.get("path").unwrap_or(file), at)?;
        let required = file.get("required").map_or(Ok(true), |value| flag(value, at))?;
        if file.get("format").is_some() {
            warnings.push(format!("{at}.format: not built yet; it has no effect"));
        }
        match around.variables(&path, warnings)? {
            None if required => return Err(Failure::new(format!("{at}: there is no {path}"))),
            found => all.extend(found.unwrap_or_default()),
        }
    }
    Ok(all)
}

/// One of `volumes`, short or long: its source, what follows that in `--volume`, and whether a missing
/// folder is made.
fn volume(value: &Value, at: &str) -> Result<(String, String, bool), Failure> {
    let Some(long) = value.as_mapping() else {
        let word = word(value, at)?;
        let (source, rest) = word.split_at(word.find(':').unwrap_or(word.len()));
        return Ok((source.to_owned(), rest.to_owned(), !rest.is_empty()));
    };
    let (mut source, mut target, mut mode, mut made) = (None, None, "", false);
    for (key, value) in long {
        match (word(key, at)?.as_str(), value.get("create_host_path")) {
            ("source" | "src", _) => source = Some(word(value, at)?),
            ("target" | "destination" | "dst", _) => target = Some(word(value, at)?),
            ("read_only", _) => mode = if flag(value, at)? { ":ro" } else { "" },
            ("type", _) if ["bind", "volume"].contains(&word(value, at)?.as_str()) => {}
            ("type", _) => {
                return Err(Failure::new(format!("{at}.type: there are bind and volume")));
            }
            ("bind", Some(create)) => made = flag(create, at)?,
            // Of docker on other systems.
            ("consistency", _) => {}
            (other, _) => {
                return Err(unknown(at, other, &["type", "source", "target", "read_only"]));
            }
        }
    }
    match (source, target) {
        (Some(source), Some(target)) => Ok((source, format!(":{target}{mode}"), made)),
        _ => Err(Failure::new(format!("{at}: source and target are needed"))),
    }
}

/// The path of which `below` follows a `~`.
fn in_home(below: &str, variable: Variable<'_>, at: &str) -> Result<String, Failure> {
    let home = variable("HOME").filter(|home| home.starts_with('/'));
    match home.filter(|_| below.is_empty() || below.starts_with('/')) {
        Some(home) => Ok(home + below),
        None => Err(Failure::new(format!("{at}: ~{below} is not known; write the whole path"))),
    }
}

/// YAML reads `no` of a compose file as false.
fn restart(word: &str) -> String {
    if word == "false" { "no".to_owned() } else { word.to_owned() }
}

fn ulimit(value: &Value, at: &str) -> Result<String, Failure> {
    let Some(both) = value.as_mapping() else { return word(value, at) };
    let part =
        |name: &str| both.get(name).ok_or_else(|| Failure::new(format!("{at}: {name} is missing")));
    Ok(format!("{}:{}", word(part("soft")?, at)?, word(part("hard")?, at)?))
}

fn health(
    value: &Value,
    at: &str,
    warnings: &mut Vec<String>,
) -> Result<Vec<(String, String)>, Failure> {
    let mut options = Vec::new();
    for (key, value) in mapping(value, at)? {
        let key = word(key, at)?;
        let name = match key.as_str() {
            "test" => {
                let words = match value {
                    Value::Sequence(all) => {
                        all.iter().map(|value| word(value, at)).collect::<Result<Vec<_>, _>>()?
                    }
                    text => vec!["CMD-SHELL".to_owned(), word(text, at)?],
                };
                let command = match words.split_first() {
                    Some((first, rest)) if first == "CMD-SHELL" => rest.join(" "),
                    Some((first, rest)) if first == "CMD" => {
                        let quoted =
                            rest.iter().map(|word| format!("'{}'", word.replace('\'', "'\\''")));
                        quoted.collect::<Vec<_>>().join(" ")
                    }
                    Some((first, _)) if first == "NONE" => return Ok(Vec::new()),
                    _ => {
                        return Err(Failure::new(format!(
                            "{at}.test: begin the list with CMD, CMD-SHELL or NONE"
                        )));
                    }
                };
                options.push(("--health-cmd".to_owned(), command));
                continue;
            }
            "disable" if flag(value, at)? => return Ok(Vec::new()),
            "disable" => continue,
            "start_interval" => {
                warnings.push(format!("{at}.{key}: not built yet; it has no effect"));
                continue;
            }
            "interval" => "--health-interval",
            "timeout" => "--health-timeout",
            "retries" => "--health-retries",
            "start_period" => "--health-start-period",
            other => {
                return Err(unknown(
                    at,
                    other,
                    &["test", "interval", "timeout", "retries", "start_period"],
                ));
            }
        };
        options.push((name.to_owned(), word(value, at)?));
    }
    Ok(options)
}

fn deploy(
    value: &Value,
    at: &str,
    warnings: &mut Vec<String>,
) -> Result<Vec<(String, String)>, Failure> {
    let mut options = Vec::new();
    for (key, value) in mapping(value, at)? {
        let key = word(key, at)?;
        let limits = value.as_mapping().and_then(|resources| resources.get("limits"));
        match (key.as_str(), limits) {
            ("resources", Some(limits)) => {
                for (name, value) in mapping(limits, at)? {
                    let name = word(name, at)?;
                    if !["cpus", "memory", "pids"].contains(&name.as_str()) {
                        return Err(unknown(at, &name, &["cpus", "memory", "pids"]));
                    }
                    options.push((format!("--{name}"), word(value, at)?));
                }
            }
            _ => warnings.push(format!("{at}.{key}: not built yet; it has no effect")),
        }
    }
    Ok(options)
}

fn depends(value: &Value, at: &str) -> Result<Vec<(String, Condition)>, Failure> {
    let Some(all) = value.as_mapping() else {
        let names = one_or_list(value, at)?.into_iter();
        return Ok(names.map(|name| (name, Condition::Started)).collect());
    };
    let mut names = Vec::new();
    for (name, value) in all {
        let name = word(name, at)?;
        let condition = value.as_mapping().and_then(|value| value.get("condition"));
        let condition = match condition.map(Value::as_str) {
            None | Some(Some("service_started")) => Condition::Started,
            Some(Some("service_healthy")) => Condition::Healthy,
            Some(Some("service_completed_successfully")) => Condition::Completed,
            Some(_) => {
                return Err(Failure::new(format!(
                    "{at}.{name}.condition: there are service_started, service_healthy and service_completed_successfully"
                )));
            }
        };
        names.push((name, condition));
    }
    Ok(names)
}

#[cfg(test)]
mod tests;
