//! `dvs run -d`: a container that its node keeps.

use crate::arguments::RunArguments;
use crate::caller::engine;
use crate::failure::Failure;
use crate::output;
use crate::streams::detach::DetachKeys;
use crate::streams::line::ticket;
use crate::streams::{attached, terminal};
use dvs_api::protocol::{Request, Response};
use dvs_engine::Plan;
use std::io::IsTerminal;
use std::os::fd::AsFd;

/// Runs it and prints its name.
///
/// # Errors
/// When its program did not come to run.
pub(super) fn run(arguments: &RunArguments) -> Result<u8, Failure> {
    if arguments.stats.is_some() {
        return Err(Failure::new(
            "--stats tells at the end, which -d does not wait for; see: dvs stats",
        ));
    }
    let name = start(arguments, super::resolve(arguments)?)?;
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
    let mut plan = super::resolve(arguments)?;
    plan.program.terminal = terminal::size().or(plan.program.terminal);
    attached::follow(&start(arguments, plan)?, Some(0), Some(keys))
}

fn start(arguments: &RunArguments, plan: Plan) -> Result<String, Failure> {
    let home =
        engine().ensure_nodes(arguments.nodes.map_or(1, |nodes| nodes.min), &arguments.on)?;
    Ok(engine().start(&home, plan)?)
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
    let client = engine().home_of(&container)?;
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
