//! `dvs run` and `dvs exec`.

pub(crate) mod detached;
pub(crate) mod ports;

use crate::arguments::{ExecArguments, RunArguments};
use crate::caller::{caller, engine};
use crate::cluster::bootstrap::Target;
use crate::cluster::ssh;
use crate::failure::{Failure, print_error, print_warning};
use crate::monitor::summary::Summary;
use crate::streams::attach::{self, Signals, Streams};
use dvs_api::protocol::{EXIT_DVS, Ended, EndedHow, Request};
use dvs_daemon::spawn::Ephemeral;
use dvs_engine::line::{self, Line};
use dvs_engine::resolve::{program, shares};
use dvs_engine::syntax::detach_keys::DetachKeys;
use dvs_engine::{Plan, daemons};
use dvs_image::Name;
use dvs_store::folders::Folders;
use std::io::IsTerminal;
use std::path::Path;

/// `dvs run`.
///
/// # Errors
/// When the program did not come to run.
pub(crate) fn run(arguments: &RunArguments) -> Result<u8, Failure> {
    start(arguments).map_err(|failure| suggest_image(arguments, failure))
}

fn start(arguments: &RunArguments) -> Result<u8, Failure> {
    if arguments.life.detach {
        return detached::run(arguments);
    }
    if let Some(keys) = &arguments.life.detach_keys {
        return detached::run_attached(arguments, keys);
    }
    let mut plan = resolve(arguments)?;
    let prepared = engine().prepare_shares(&mut plan).map_err(Failure::from);
    let result = prepared.and_then(|()| in_foreground(arguments, &plan));
    engine().remove_anonymous_volumes(&plan);
    result
}

fn resolve(arguments: &RunArguments) -> Result<Plan, Failure> {
    let plan = engine().resolve(&arguments.spec()?, &caller(arguments.quiet))?;
    plan.warnings.iter().for_each(|warning| print_warning(warning));
    if !plan.withheld.is_empty() && !arguments.quiet && std::io::stderr().is_terminal() {
        let names = plan.withheld.join(", ");
        print_warning(&format!("withheld as secrets: {names}; pass one with -e NAME"));
    }
    Ok(plan)
}

/// Shows the right form to someone who wrote `dvs run IMAGE COMMAND`, as with Docker.
fn suggest_image(arguments: &RunArguments, mut failure: Failure) -> Failure {
    let words = Vec::from_iter(arguments.command.iter().map(|it| it.to_string_lossy()));
    let before_command = std::env::args_os().nth_back(words.len());
    if let Some((image, command)) = words.split_first()
        && (failure.exit == dvs_api::protocol::EXIT_NOT_FOUND
            || failure.message.starts_with(shares::SYSTEM_FOLDER))
        && arguments.image == Path::new("host")
        && before_command.is_some_and(|word| word != "--")
        && Name::parse(image).is_ok()
    {
        let command = shlex::try_join(command.iter().map(|it| &**it)).unwrap_or_default();
        let separator = if command.is_empty() { "" } else { " -- " };
        failure.message += &format!(
            "; if {image} is an image, write: dvs run --image {image}{separator}{command:.200}"
        );
    }
    failure
}

/// Runs a container to its end. `arguments` selects its nodes and its streams.
pub(crate) fn in_foreground(arguments: &RunArguments, plan: &Plan) -> Result<u8, Failure> {
    let mut program = plan.program.clone();
    let stats = arguments.stats;
    let signals = Signals::take()?;
    program.ignored_signals = signals.ignored();
    let streams = Streams::arrange(arguments.program.interactive, arguments.program.tty, None)?;
    program.terminal = streams.terminal();

    let folders = Folders::of_process();
    let remote: Vec<Target> =
        arguments.hosts.iter().map(|word| Target::parse(word)).collect::<Result<_, _>>()?;
    // The hosts of one command are nodes of a session of its own.
    let running = if remote.is_empty() { engine().permanent_nodes()? } else { Vec::new() };
    let mut connections = None;
    let (session, client, available) = match running {
        nodes if !nodes.is_empty() => {
            let (client, info) = daemons::home_among(nodes, &arguments.on)?;
            // Itself and those that it is linked to, on this host and on others.
            let count = u16::try_from(info.linked.len() + 1).unwrap_or(u16::MAX);
            (None, client, count)
        }
        _ => {
            folders.clean_stale();
            daemons::check_machine()?;
            if plan.options.is_limited() || arguments.resources.has_limit() {
                dvs_container::cgroup::unit::request_scope();
            }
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
    daemons::check_node_count(plan.options.nodes.unwrap_or(1), available.into())?;
    engine().check_node(&client, plan)?;
    let request = Request::Run(Box::new(plan.options.clone()), Box::new(program));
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

/// `dvs exec`.
///
/// # Errors
/// When the program did not come to run.
pub(crate) fn exec(arguments: ExecArguments) -> Result<u8, Failure> {
    let mut program = program::exec(&arguments.program.spec(), arguments.command, &caller(true))?;
    let keys = DetachKeys::parse(&arguments.detach_keys)?;
    if arguments.detach {
        return detached::exec(arguments.container, program);
    }
    let signals = Signals::take()?;
    program.ignored_signals = signals.ignored();
    let streams =
        Streams::arrange(arguments.program.interactive, arguments.program.tty, Some(keys))?;
    program.terminal = streams.terminal();
    let mut line = Line::to(engine(), &arguments.container)?;
    let request = Request::Exec(arguments.container, Box::new(program), line::ticket());
    attach::follow(&mut line, request, streams, &signals, || {}).map(|ended| exit_code(&ended))
}

fn exit_code(ended: &Ended) -> u8 {
    if let EndedHow::Lost(why) = &ended.how {
        print_error(why);
        return EXIT_DVS;
    }
    ended.how.exit_code()
}
