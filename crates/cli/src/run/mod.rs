//! `dvs run` and `dvs exec`.

pub(crate) mod detached;
#[path = "../../../engine/src/resolve/environment.rs"]
pub(crate) mod environment;
#[path = "../../../engine/src/resolve/host_view.rs"]
pub(crate) mod host_view;
#[path = "../../../engine/src/resolve/image.rs"]
pub(crate) mod image;
pub(crate) mod ports;
#[path = "../../../engine/src/resolve/sandbox.rs"]
pub(crate) mod sandbox;
#[path = "../../../engine/src/resolve/shares.rs"]
pub(crate) mod shares;
#[path = "../../../engine/src/resolve/stored.rs"]
mod stored;
#[path = "../../../engine/src/resolve/toolchains.rs"]
mod toolchains;

use crate::arguments::mounts::Mount;
use crate::arguments::named_signals;
use crate::arguments::quantities;
use crate::arguments::{ExecArguments, NetworkArgument, ProgramArguments, RunArguments};
use crate::cluster::bootstrap::Target;
use crate::cluster::nodes::{self, Reached};
use crate::cluster::ssh;
use crate::failure::{Failure, print_error, print_warning};
use crate::guests;
use crate::monitor::summary::Summary;
use crate::streams::attach::{self, Signals, Streams};
use crate::streams::detach::DetachKeys;
use crate::streams::line::{self, Line};
use dvs_api::client::Client;
use dvs_api::error::reason;
use dvs_api::manage::UNSEEN_TERMINAL;
use dvs_api::names;
use dvs_api::protocol::{
    ContainerOptions, EXIT_DVS, Ended, EndedHow, NetworkOption, NodeInfo, ProgramOptions, Publish,
    Request, ShareOption, Text,
};
use dvs_api::settings::Settings;
use dvs_daemon::spawn::Ephemeral;
use dvs_store::folders::Folders;
use dvs_sys::process;
use environment::Sources;
use std::os::unix::ffi::OsStringExt;
use std::path::{Component, Path, PathBuf};
use stored::Stored;

/// The programs of an OCI image do not depend on the caller's file creation mask.
pub(crate) const IMAGE_UMASK: u32 = 0o022;

/// `dvs run`.
///
/// # Errors
/// When the program did not come to run.
pub(crate) fn run(arguments: &RunArguments) -> Result<u8, Failure> {
    start(arguments).map_err(|failure| {
        shares::remove_anonymous(&Folders::of_process().state);
        stored::suggest_image(arguments, failure)
    })
}

fn start(arguments: &RunArguments) -> Result<u8, Failure> {
    if arguments.life.detach {
        return detached::run(arguments);
    }
    if let Some(keys) = &arguments.life.detach_keys {
        return detached::run_attached(arguments, keys);
    }
    if arguments.life.restart != "no" || arguments.life.health_cmd.is_some() {
        return Err(Failure::new(
            "--restart and --health-cmd are for containers that their node keeps; add -d",
        ));
    }
    let (mut options, program, _) = options(arguments)?;
    crate::copies::volumes::attach(&mut options)?;
    stored::populate_volumes(&options)?;
    in_foreground(arguments, options, program)
}

/// Runs a container to its end. `arguments` selects its nodes and its streams.
pub(crate) fn in_foreground(
    arguments: &RunArguments,
    options: ContainerOptions,
    mut program: ProgramOptions,
) -> Result<u8, Failure> {
    let stats = arguments.stats;
    let signals = Signals::take()?;
    program.ignored_signals = signals.ignored();
    let streams = Streams::arrange(arguments.program.interactive, arguments.program.tty, None)?;
    program.terminal = streams.terminal();

    shares::create_missing(&options.shares)?;
    let folders = Folders::of_process();
    let remote: Vec<Target> =
        arguments.hosts.iter().map(|word| Target::parse(word)).collect::<Result<_, _>>()?;
    // The hosts of one command are nodes of a session of its own.
    let running = if remote.is_empty() {
        nodes::staying(&folders)?
    } else {
        Reached { nodes: Vec::new(), failures: Vec::new() }
    };
    let mut connections = None;
    let (session, client, available) = match running {
        Reached { nodes, .. } if !nodes.is_empty() => {
            let (client, info) = home_among(nodes, &arguments.on)?;
            // Itself and those that it is linked to, on this host and on others.
            let count = u16::try_from(info.linked.len() + 1).unwrap_or(u16::MAX);
            (None, client, count)
        }
        _ => {
            folders.clean_stale();
            nodes::check_machine()?;
            let count = arguments.nodes.map_or(1, |nodes| nodes.min);
            let (session, client) = Ephemeral::start(&folders, count, &arguments.clock_offset)?;
            match ssh::connect(&remote, &client, session.cluster(), !arguments.ssh_only) {
                Ok(made) => connections = Some(made),
                Err(failure) => {
                    drop(client);
                    session.end();
                    folders.tidy();
                    return Err(failure);
                }
            }
            (Some(session), client, count + u16::try_from(remote.len()).unwrap_or(u16::MAX))
        }
    };
    if let Some(wanted) = options.nodes.filter(|wanted| *wanted > available) {
        return Err(Failure::new(format!(
            "{wanted} nodes are asked for and {available} run; start more: dvs node start --count {}",
            wanted - available
        )));
    }
    warn_of_lowered(&client, arguments.life.ulimit.iter().map(String::as_str));
    Settings::check_support(&client, &options)?;
    let request = Request::Run(Box::new(options), Box::new(program));
    let clean = || {
        // While the daemon works: what killed commands have left.
        if session.is_none() {
            folders.clean_stale();
        }
    };
    let mut line = Line::plain(client)?;
    let began = dvs_sys::clock::real();
    let result = attach::follow(&mut line, request, streams, &signals, clean);
    let summary = stats.map(|form| Summary::collect(form, line.started_in(), began));
    // The end of the connection ends the container, however the program's following ended.
    drop(line);
    shares::remove_anonymous(&folders.state);
    if let Some(session) = session {
        session.end();
        // The streams have ended with the home: what runs at their far ends ends now.
        drop(connections);
        // Of a daemon that was killed meanwhile.
        folders.clean_stale();
        folders.tidy();
    } else if result.is_err() {
        folders.clean_stale();
    }
    let ended = result?;
    if let (Some(summary), Some(statistics)) = (summary, &ended.statistics) {
        summary.print(statistics);
    }
    Ok(exit_code(&ended))
}

/// The daemon that becomes a new container's home. It is one that `--on` names, if there is one.
fn home_among(
    mut running: Vec<(Client, NodeInfo)>,
    on: &[String],
) -> Result<(Client, NodeInfo), Failure> {
    if running.iter().any(|(_, info)| on.contains(&info.name)) {
        running.retain(|(_, info)| on.contains(&info.name));
    }
    nodes::home(running)
}

/// `dvs exec`.
///
/// # Errors
/// When the program did not come to run.
pub(crate) fn exec(arguments: ExecArguments) -> Result<u8, Failure> {
    let mut program = program(&arguments.program, arguments.command, &|_| false, (false, true))?;
    if let Some(directory) = &arguments.program.workdir {
        begin_in(&mut program, Path::new("/").join(directory));
    }
    let keys = DetachKeys::parse(&arguments.detach_keys)?;
    if arguments.detach {
        return detached::exec(arguments.container, program);
    }
    let signals = Signals::take()?;
    program.ignored_signals = signals.ignored();
    let streams =
        Streams::arrange(arguments.program.interactive, arguments.program.tty, Some(keys))?;
    program.terminal = streams.terminal();
    let mut line = Line::to(&arguments.container)?;
    let request = Request::Exec(arguments.container, Box::new(program), line::ticket());
    attach::follow(&mut line, request, streams, &signals, || {}).map(|ended| exit_code(&ended))
}

fn begin_in(program: &mut ProgramOptions, directory: std::path::PathBuf) {
    program.environment.retain(|text| !text.0.starts_with(b"PWD="));
    program.environment.push(Text([b"PWD=", directory.as_os_str().as_encoded_bytes()].concat()));
    program.directory = Some(directory);
}

fn exit_code(ended: &Ended) -> u8 {
    if let EndedHow::Lost(why) = &ended.how {
        print_error(why);
        return EXIT_DVS;
    }
    ended.how.exit_code()
}

/// What a command line asks for.
///
/// # Errors
/// For options that make no sense.
pub(crate) fn options(
    arguments: &RunArguments,
) -> Result<(ContainerOptions, ProgramOptions, Option<Stored>), Failure> {
    let current = std::env::current_dir().map_err(|error| {
        Failure::new(format!("the current folder: {}; change to one that exists", reason(&error)))
    })?;
    if let Some(name) = &arguments.name {
        names::check("container", name)?;
    }
    if let Some(name) = &arguments.hostname {
        names::check("host", name)?;
    }
    let (image, stored) = image::image(arguments, &current)?;
    let default_directory = stored.as_ref().map_or_else(|| current.clone(), Stored::directory);
    let directory = match &arguments.program.workdir {
        Some(directory) => inside(directory, &default_directory)?,
        None => default_directory,
    };
    let shared = all_shares(arguments, &current, stored.as_ref())?;
    shares::check_borrowed(&shared, &Folders::of_process().state)?;
    let mut settings = Settings::default();
    let is_root = |user: &String| user.split(':').all(|it| ["", "0", "root"].contains(&it));
    let needs_users = stored.is_some() || !arguments.program.user.iter().all(is_root);
    settings.subordinate_ids =
        arguments.subordinate_ids.unwrap_or_else(|| needs_users && has_subordinate_ids());
    settings.host_view = host_view::find(arguments, &image, &current, &shared)?;
    arguments.sandbox.apply(&mut settings, &shared)?;
    arguments.resources.apply(&mut settings)?;
    settings.no_balance = arguments.no_balance;
    settings.max_nodes = arguments.nodes.and_then(|nodes| nodes.max);
    settings.on.clone_from(&arguments.on);
    // Toolchains find their files through HOME. Another user has a home of its own.
    let keeps_home = host_view::home().is_some_and(|home| {
        let has_tools = settings.host_view.toolchains.iter().any(|it| it.starts_with(&home));
        has_tools && arguments.program.user.is_none()
            || arguments.home.is_some() && shares::shows(&shared, &home)
    });
    let shows = |home: &Path| keeps_home || shares::shows(&shared, home);
    let mut command = match &stored {
        Some(stored) if arguments.life.entrypoint.is_none() => {
            stored.command(&arguments.command)?
        }
        _ => arguments.command.clone(),
    };
    if let Some(entrypoint) = arguments.life.entrypoint.as_ref().filter(|word| !word.is_empty()) {
        command.insert(0, entrypoint.clone());
    }
    guests::apply(arguments, &current, &shared, (&mut settings, &mut command))?;
    let has_linux_tree = arguments.guest.has_linux_tree();
    let mut program = program(
        &arguments.program,
        command,
        &shows,
        (has_linux_tree && stored.is_none(), arguments.program.tty),
    )?;
    program.terminal = arguments.program.tty.then_some(UNSEEN_TERMINAL);
    for word in &arguments.life.ulimit {
        let limit = named_signals::ulimit(word)?;
        program.limits.retain(|(resource, ..)| *resource != limit.0);
        program.limits.push(limit);
    }
    if has_linux_tree {
        let logical = host_view::logical_directory(&directory).filter(|_| image.folder().is_none());
        begin_in(&mut program, logical.unwrap_or_else(|| directory.clone()));
    }
    program.directory = Some(directory);
    let (network, ports) = network(arguments)?;
    let networks = named_networks(arguments)?;
    let mut options = ContainerOptions {
        name: arguments.name.clone(),
        nodes: arguments.nodes.map(|nodes| nodes.min).or(guests::default_nodes(arguments)),
        placement: arguments.place.map(Into::into).unwrap_or_default(),
        image,
        hostname: arguments.hostname.clone(),
        network,
        network_needed: !arguments.network.is_empty() || !ports.is_empty(),
        networks,
        publish_everywhere: arguments.publish_everywhere,
        trusted_network: arguments.trusted_network,
        aliases: arguments.network_alias.clone(),
        ports,
        millicpus: quantities::initial_limit(arguments.cpus.as_deref(), quantities::millicpus)?,
        memory: quantities::initial_limit(arguments.memory.as_deref(), quantities::memory)?,
        pids: arguments.pids.and_then(|pids| u32::try_from(pids).ok()).filter(|pids| *pids > 0),
        shares: shared,
        labels: detached::labels(&arguments.life)?,
        stop_signal: arguments
            .life
            .stop_signal
            .as_deref()
            .map(named_signals::signal)
            .transpose()?,
        stop_seconds: arguments.life.stop_timeout,
    };
    if let Some(stored) = &stored {
        stored.complete(arguments, (&mut options, &mut settings), &mut program)?;
    }
    settings.copies = arguments.life.copies.filter(|copies| *copies > 1);
    settings.min_copies = arguments.life.min_copies.filter(|copies| *copies > 1);
    crate::copies::check_room(settings.copies)?;
    crate::copies::counts::check(settings.copies, settings.min_copies)?;
    // A program on a second node would end with that node.
    if settings.copies.is_some()
        && arguments.nodes.is_none()
        && arguments.place.is_none()
        && settings.instances.is_none()
    {
        (options.nodes, options.placement) = (
            (!options.publish_everywhere).then_some(1),
            crate::arguments::PlaceArgument::Home.into(),
        );
        settings.no_balance = true;
    }
    Settings::update(&mut options, |it| *it = settings)?;
    dvs_runtime::guest::configure(&mut options, &program)?;
    Ok((options, program, stored))
}

/// Whether the caller is an ordinary user with subordinate ids.
pub(crate) fn has_subordinate_ids() -> bool {
    process::effective_ids().0 != 0 && dvs_sys::subordinate::maps().is_ok()
}

/// The home folder, the working directory, `-v`, `--mount` and the image's volumes.
fn all_shares(
    arguments: &RunArguments,
    current: &Path,
    stored: Option<&Stored>,
) -> Result<Vec<ShareOption>, Failure> {
    let mut shared = Vec::from_iter(host_view::home_share(arguments)?);
    match shares::working_directory(current, arguments.isolated) {
        _ if stored.is_some() => {}
        // Inside a writable home, a second share would make renames out of it fail.
        Ok(share)
            if shared
                .iter()
                .any(|home| home.mode == share.mode && current.starts_with(&home.path)) => {}
        Ok(share) => shared.push(share),
        // With another working directory nothing of the current one was asked for.
        Err(_) if arguments.program.workdir.is_some() => {}
        Err(failure) => return Err(failure),
    }
    let state = Folders::of_process().state;
    for word in &arguments.volume {
        shared.push(shares::volume(word, current, &state)?);
    }
    for mount in &arguments.sandbox.mount {
        let Mount::Share(share) = mount else { continue };
        let target = share.target.clone().unwrap_or_default();
        let failed = |what| Failure::new(format!("the mount at {}: {what}", target.display()));
        shared.push(shares::resolve(share, current, &state).map_err(failed)?);
    }
    if let Some(stored) = stored {
        stored.add_volumes(arguments, &mut shared)?;
    }
    let tmpfs = arguments.sandbox.all_tmpfs();
    if let Some(share) = shared.iter().find(|share| tmpfs.contains_key(share.path.as_path())) {
        return Err(Failure::new(format!(
            "{} is both a tmpfs and a shared folder; move one of them",
            share.path.display()
        )));
    }
    shares::ordered(shared)
}

/// The network, and what is published of it.
fn network(arguments: &RunArguments) -> Result<(NetworkOption, Vec<Publish>), Failure> {
    let mut published = Vec::new();
    for word in &arguments.publish {
        published.extend(ports::publish(word)?);
    }
    match arguments.network.last().unwrap_or(&NetworkArgument::Dc) {
        NetworkArgument::Dc | NetworkArgument::Named(_) => Ok((NetworkOption::Dc, published)),
        NetworkArgument::Host => {
            if !published.is_empty() {
                print_warning(
                    "--publish has no effect with --network host: the ports are the host's",
                );
            }
            Ok((NetworkOption::Host, Vec::new()))
        }
        NetworkArgument::None if published.is_empty() => Ok((NetworkOption::None, published)),
        NetworkArgument::None => Err(Failure::new(
            "--publish: nothing reaches a container with --network none; leave that away",
        )),
    }
}

/// The named networks that a container is in.
fn named_networks(arguments: &RunArguments) -> Result<Vec<String>, Failure> {
    let mut names: Vec<String> = Vec::new();
    for argument in &arguments.network {
        match argument {
            NetworkArgument::Named(name) if !names.contains(name) => names.push(name.clone()),
            NetworkArgument::None | NetworkArgument::Host if arguments.network.len() > 1 => {
                return Err(Failure::new("--network: none and host go with no other network"));
            }
            _ => {}
        }
    }
    for alias in &arguments.network_alias {
        names::check("host", alias)?;
    }
    if names.is_empty() && !arguments.network_alias.is_empty() {
        return Err(Failure::new(
            "--network-alias is a name in a named network; say in which: --network NAME",
        ));
    }
    Ok(names)
}

/// A path inside the container; relative to the current folder, which is at the same path inside.
fn inside(path: &Path, current: &Path) -> Result<PathBuf, Failure> {
    if path.components().any(|part| part == Component::ParentDir) {
        return Err(Failure::new(format!("-w {}: write the path without '..'", path.display())));
    }
    Ok(current.join(path))
}

fn program(
    arguments: &ProgramArguments,
    command: Vec<std::ffi::OsString>,
    shows: &dyn Fn(&Path) -> bool,
    (inherit, passes_term): (bool, bool),
) -> Result<ProgramOptions, Failure> {
    let environment = environment::build(&Sources {
        caller: std::env::vars_os().collect(),
        files: environment::read(&arguments.env_file)?,
        options: &arguments.env,
        directory: None,
        shows,
        inherit,
        passes_term,
    })?;
    Ok(ProgramOptions {
        arguments: command.into_iter().map(|word| Text(word.into_vec())).collect(),
        environment,
        user: arguments.user.clone().filter(|user| !user.is_empty()),
        umask: umask(),
        limits: limits(),
        ..ProgramOptions::default()
    })
}

fn umask() -> u32 {
    let old = process::set_umask(0o077);
    process::set_umask(old);
    old
}

/// Resource limits of the caller that a program inherits natively. Not the number of processes: it
/// counts all of a user, here and inside, and has an option of its own.
fn limits() -> Vec<(u32, u64, u64)> {
    const RESOURCES: [u32; 7] = [
        libc::RLIMIT_NOFILE,
        libc::RLIMIT_STACK,
        libc::RLIMIT_CORE,
        libc::RLIMIT_FSIZE,
        libc::RLIMIT_CPU,
        libc::RLIMIT_AS,
        libc::RLIMIT_DATA,
    ];
    let own = |resource: u32| {
        let (soft, hard) = process::prlimit(0, resource, None).ok()?;
        Some((resource, soft, hard))
    };
    RESOURCES.into_iter().filter_map(own).collect()
}

/// Says which `--ulimit`s are above what a node can give: its own hard limits.
pub(crate) fn warn_of_lowered<'a>(home: &Client, ulimits: impl Iterator<Item = &'a str>) {
    for word in ulimits {
        if let Ok((resource, _, hard)) = named_signals::ulimit(word)
            && let Ok(node) = home.node()
            && let Ok((_, most)) = process::prlimit(node.pid, resource, None)
            && most < hard
        {
            print_warning(&format!(
                "--ulimit {word} is lowered to {most}, the hard limit of node {}",
                node.name
            ));
        }
    }
}
