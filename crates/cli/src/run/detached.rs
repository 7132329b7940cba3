//! `dvs run -d`: a container that its node keeps.

use crate::arguments::RunArguments;
use crate::arguments::containers::LifeArguments;
use crate::arguments::quantities;
use crate::arguments::times;
use crate::cluster::nodes;
use crate::failure::{Failure, print_warning};
use crate::output;
use crate::run;
use crate::streams::detach::DetachKeys;
use crate::streams::line::ticket;
use crate::streams::{attached, terminal};
use dvs_api::client::Client;
use dvs_api::error::reason;
use dvs_api::manage::{DetachedOptions, HealthOptions, ManageRequest, RestartPolicy};
use dvs_api::protocol::{Request, Response};
use dvs_api::settings::Settings;
use dvs_daemon::spawn;
use dvs_store::folders::Folders;
use std::io::IsTerminal;
use std::os::fd::AsFd;

/// Runs it and prints its name.
///
/// # Errors
/// When its program did not come to run.
pub(crate) fn run(arguments: &RunArguments) -> Result<u8, Failure> {
    let (options, program, detached) = request(arguments)?;
    dvs_runtime::preflight::preflight(&Folders::of_process().state, &options, &program)?;
    let client = node(arguments)?;
    run::warn_of_lowered(&client, arguments.life.ulimit.iter().map(String::as_str));
    let name = start(&client, options, program, detached)?;
    if !arguments.life.json {
        output::print_line(&name)?;
    }
    output::done(arguments.life.json, &serde_json::json!({ "container": name }))
}

/// `dvs run -it --detach-keys`: the same, and attached from its first output on.
///
/// # Errors
/// When its program did not come to run.
pub(super) fn run_attached(arguments: &RunArguments, keys: &str) -> Result<u8, Failure> {
    let keys = DetachKeys::parse(keys)?;
    if !std::io::stdin().is_terminal() {
        return Err(Failure::new("--detach-keys needs a terminal as standard input; use -d"));
    }
    let (options, mut program, detached) = request(arguments)?;
    program.terminal = terminal::size().or(program.terminal);
    let client = node(arguments)?;
    run::warn_of_lowered(&client, arguments.life.ulimit.iter().map(String::as_str));
    let name = start(&client, options, program, detached)?;
    attached::follow(&name, Some(0), Some(keys))
}

/// What is asked of the node.
pub(crate) type Parts =
    (dvs_api::protocol::ContainerOptions, dvs_api::protocol::ProgramOptions, DetachedOptions);

/// What the command line asks for.
///
/// # Errors
/// For options that make no sense.
pub(crate) fn request(arguments: &RunArguments) -> Result<Parts, Failure> {
    if arguments.stats.is_some() {
        return Err(Failure::new(
            "--stats tells at the end, which -d does not wait for; see: dvs stats",
        ));
    }
    if !arguments.hosts.is_empty() {
        return Err(Failure::new(
            "the nodes of --hosts end with their command, and -d waits for none; make a cluster that stays: dvs node add HOST",
        ));
    }
    let (mut options, program, stored) = run::options(arguments)?;
    let restart = quantities::restart(&arguments.life.restart)?;
    if arguments.life.rm && restart != RestartPolicy::No {
        return Err(Failure::new(format!(
            "--rm and --restart {restart} exclude each other: leave one away"
        )));
    }
    let image = stored.map(|it| it.defaults).unwrap_or_default();
    let detached = DetachedOptions {
        restart,
        remove_at_end: arguments.life.rm,
        open_input: arguments.program.interactive,
        health: health(&arguments.life, &image, &mut options)?,
    };
    Ok((options, program, detached))
}

/// Variables of the caller that a service gets although it does not name them.
pub(crate) const BASE: [&str; 5] = ["PATH", "HOME", "PWD", "LANG", "TERM"];

/// Drops the variables that were inherited without being named, so that a service does not depend on who starts it.
pub(crate) fn forget_caller<'a>(
    options: &dvs_api::protocol::ContainerOptions,
    program: &mut dvs_api::protocol::ProgramOptions,
    named: impl Iterator<Item = &'a str>,
) -> Result<(), Failure> {
    if Settings::of(options)?.image.is_none() {
        let names: std::collections::HashSet<&[u8]> =
            named.chain(BASE).map(str::as_bytes).collect();
        program.environment.retain(|text| {
            text.0.split(|byte| *byte == b'=').next().is_some_and(|it| names.contains(it))
        });
    }
    Ok(())
}

/// Has a node make the container; its name.
///
/// # Errors
/// When its program did not come to run.
pub(crate) fn start(
    client: &Client,
    mut options: dvs_api::protocol::ContainerOptions,
    program: dvs_api::protocol::ProgramOptions,
    detached: DetachedOptions,
) -> Result<String, Failure> {
    Settings::check_support(client, &options)?;
    crate::copies::volumes::attach(&mut options)?;
    let stays_down = Settings::of(&options)?.copies.is_some()
        && detached.restart == RestartPolicy::No
        && !detached.remove_at_end;
    run::shares::create_missing(&options.shares)?;
    run::stored::populate_volumes(&options)?;
    client.be_patient()?;
    let request = ManageRequest::Run(Box::new(options), Box::new(program), Box::new(detached));
    match client.ask(&Request::Manage(request))? {
        Response::Started { container, warnings, .. } => {
            warnings.iter().for_each(|warning| print_warning(warning));
            if stays_down {
                print_warning(&format!(
                    "{container} keeps its files but stays stopped if its home is lost; to have it start: dvs update --restart unless-stopped {container}"
                ));
            }
            Ok(container)
        }
        other => Err(client.unexpected(&other)),
    }
}

/// A node that stays; with none running they are started, and that is said.
fn node(arguments: &RunArguments) -> Result<Client, Failure> {
    staying_node(arguments.nodes.map_or(1, |nodes| nodes.min), &arguments.on)
}

/// The first node that stays, of so many at least; with none running they are started, and that is
/// said.
///
/// # Errors
/// When there are too few, or none can be started.
pub(crate) fn staying_node(wanted: u16, on: &[String]) -> Result<Client, Failure> {
    let folders = Folders::of_process();
    folders.clean_stale();
    let mut running = nodes::staying(&folders)?.nodes;
    if running.is_empty() {
        nodes::check_machine()?;
        let names = spawn::free_names(&[], wanted, None)?;
        spawn::start_staying(&folders, &names, &[], 0)?;
        print_warning(&format!(
            "{wanted} node{} started to keep the container; to end all: dvs node stop --all --force",
            if wanted == 1 { " was" } else { "s were" }
        ));
        running = nodes::staying(&folders)?.nodes;
    }
    let (client, info) = super::home_among(running, on)?;
    // Itself and those that it is linked to, on this host and on others.
    let count = info.linked.len() + 1;
    if count < usize::from(wanted) {
        return Err(Failure::new(format!(
            "{wanted} nodes are asked for and {count} run; start more: dvs node start --count {}",
            usize::from(wanted) - count
        )));
    }
    Ok(client)
}

/// `--label` and `--label-file`; of one name the last wins.
///
/// # Errors
/// For a label without a name, or a file that cannot be read.
pub(crate) fn labels(arguments: &LifeArguments) -> Result<Vec<(String, String)>, Failure> {
    let mut words = Vec::new();
    for path in &arguments.label_file {
        let text =
            std::fs::File::open(path).and_then(crate::text_file::read_text).map_err(|error| {
                Failure::new(format!("--label-file {}: {}", path.display(), reason(&error)))
            })?;
        let lines = text.lines().map(str::trim);
        words.extend(
            lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned),
        );
    }
    words.extend(arguments.label.iter().cloned());
    let mut labels: Vec<(String, String)> = Vec::new();
    for word in words {
        let (name, value) = word.split_once('=').unwrap_or((&word, ""));
        if name.is_empty() {
            return Err(Failure::new(format!("--label {word}: write NAME or NAME=VALUE")));
        }
        labels.retain(|(other, _)| other != name);
        labels.push((name.to_owned(), value.to_owned()));
    }
    Ok(labels)
}

fn milliseconds(option: &str, word: &str) -> Result<u64, Failure> {
    times::duration(option, word).map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

/// The health check of the command line or the image. What [`HealthOptions`] lacks goes into the settings.
fn health(
    arguments: &LifeArguments,
    image: &dvs_image::config::Defaults,
    options: &mut dvs_api::protocol::ContainerOptions,
) -> Result<Option<HealthOptions>, Failure> {
    let check = &image.healthcheck;
    let time = |name: &str, word: &Option<String>, nanoseconds: u64, default| match word {
        Some(word) => milliseconds(&format!("--health-{name}"), word),
        None => Ok(if nanoseconds == 0 { default } else { nanoseconds.div_ceil(1_000_000) }),
    };
    let start_interval =
        time("start-interval", &arguments.health_start_interval, check.start_interval, 0)?;
    let words = match check.test.split_first() {
        _ if arguments.no_healthcheck || arguments.health_cmd.is_some() => Vec::new(),
        Some((kind, words)) if kind == "CMD" => words.to_vec(),
        Some((kind, words)) if kind == "CMD-SHELL" => image.in_shell(&words.join(" ")),
        _ => Vec::new(),
    };
    let of_image =
        shlex::try_join(words.iter().map(String::as_str)).ok().filter(|it| !it.is_empty());
    Settings::update(options, |it| {
        it.health_start_interval = (start_interval > 0).then_some(start_interval);
        it.health_arguments = words;
    })?;
    let Some(command) = arguments.health_cmd.clone().or(of_image) else { return Ok(None) };
    let interval = time("interval", &arguments.health_interval, check.interval, 30_000)?;
    let timeout = time("timeout", &arguments.health_timeout, check.timeout, 30_000)?;
    if interval == 0 || timeout == 0 {
        return Err(Failure::new("--health-interval and --health-timeout must be above 0"));
    }
    Ok(Some(HealthOptions {
        command,
        interval,
        timeout,
        retries: arguments.health_retries.unwrap_or(if check.retries == 0 {
            3
        } else {
            check.retries
        }),
        start_period: time("start-period", &arguments.health_start_period, check.start_period, 0)?,
    }))
}

/// `dvs exec -d`.
///
/// # Errors
/// When the program did not come to run.
pub(super) fn exec(
    container: String,
    program: dvs_api::protocol::ProgramOptions,
) -> Result<u8, Failure> {
    let null = std::fs::File::options().read(true).write(true).open("/dev/null");
    let null = null.map_err(|error| Failure::new(format!("/dev/null: {error}")))?;
    let client = crate::containers::home_of(&container)?;
    client.be_patient()?;
    client.send(&Request::Exec(container, Box::new(program), ticket()), &[null.as_fd(); 3])?;
    loop {
        match client.receive()?.0 {
            Response::Started { .. } => client.send(&Request::Detach, &[])?,
            Response::Heard | Response::Ended(_) => return Ok(0),
            other => return Err(client.unexpected(&other)),
        }
    }
}
