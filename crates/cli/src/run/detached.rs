//! `dvs run -d`: a container that its node keeps.

use crate::arguments::RunArguments;
use crate::caller::engine;
use crate::failure::Failure;
use crate::output;
use crate::streams::{attached, terminal};
use dvs_api::Error;
use dvs_api::client::Client;
use dvs_api::protocol::{Request, Response};
use dvs_engine::line::ticket;
use dvs_engine::syntax::detach_keys::DetachKeys;
use dvs_engine::{Engine, Plan};
use std::io::IsTerminal;
use std::os::fd::AsFd;

/// Runs it and prints its name.
///
/// # Errors
/// When its program did not come to run.
pub(super) fn run(arguments: &RunArguments) -> Result<u8, Failure> {
    launch(arguments, Engine::start)
}

/// `dvs create`.
pub(crate) fn create(arguments: &RunArguments) -> Result<u8, Failure> {
    launch(arguments, Engine::create)
}

fn launch(
    arguments: &RunArguments,
    how: fn(&Engine, &Client, Plan) -> Result<String, Error>,
) -> Result<u8, Failure> {
    if arguments.stats.is_some() {
        return Err(Failure::new(
            "--stats reports when the container exits, which -d does not wait for; see: dvs stats",
        ));
    }
    let plan = super::resolve(arguments)?;
    let name = how(engine(), &home(arguments)?, plan)?;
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
    attached::follow(&engine().start(&home(arguments)?, plan)?, Some(0), Some(keys))
}

fn home(arguments: &RunArguments) -> Result<Client, Error> {
    engine().ensure_nodes(arguments.nodes.map_or(1, |nodes| nodes.min), &arguments.on)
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
