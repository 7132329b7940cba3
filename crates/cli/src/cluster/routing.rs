//! Decides which host a container command is for.
//!
//! Most commands reach `NODE/NAME` through a tunnelled control connection. Those that pass descriptors or read the
//! home's state folder are forwarded, and run there as a whole.

use super::forward::{self, Invocation};
use crate::arguments::networks::NetworkCommand;
use crate::arguments::verbs::{ContainerCommand, Verb};
use crate::arguments::{Command, FsCommand, InternalCommand};
use crate::caller::{caller, engine};
use crate::containers::checkpoints::CheckpointCommand;
use crate::containers::of_node;
use crate::containers::snapshots::SnapshotCommand;
use crate::failure::{Failure, print_warning};
use dvs_engine::daemons::Daemon;
use dvs_engine::resolve::program;
use std::io::IsTerminal;
use std::slice::from_mut;

/// Qualifies the bare names of reading commands, and forwards the command if it must run elsewhere. Returns the exit
/// code of a forwarded command.
pub(crate) fn route(command: &mut Command) -> Result<Option<u8>, Failure> {
    let mut invocation = Invocation::default();
    let name = match command {
        Command::Verb(verb) | Command::Container(ContainerCommand::Verb(verb)) => match verb {
            Verb::Logs(logs) => return locate_all(from_mut(&mut logs.container)),
            Verb::Port(port) => return locate_all(from_mut(&mut port.container)),
            Verb::Inspect(names) | Verb::Wait(names) => return locate_all(&mut names.containers),
            Verb::Stats(stats) if !stats.cluster => return locate_all(&mut stats.containers),
            Verb::Top { container, .. } => return locate_all(container.as_mut_slice()),
            Verb::Exec(exec) => {
                match forward::received_environment() {
                    Some(variables) => {
                        (exec.program.env, exec.program.env_file) = (variables, Vec::new());
                    }
                    None => locate(&mut exec.container)?,
                }
                if remote_node(&exec.container).is_some() {
                    let spec =
                        dvs_engine::spec::ProgramSpec { workdir: None, ..exec.program.spec() };
                    invocation.environment =
                        program::exec(&spec, Vec::new(), &caller(true))?.environment;
                }
                invocation.input = exec.program.interactive;
                invocation.terminal =
                    exec.program.tty && !exec.detach && std::io::stdin().is_terminal();
                &mut exec.container
            }
            Verb::Attach(attach) => {
                (invocation.input, invocation.terminal) =
                    (!attach.no_stdin, std::io::stdin().is_terminal());
                &mut attach.container
            }
            Verb::Commit(commit) => &mut commit.container,
            Verb::Rename { container, .. } => container,
            _ => return Ok(None),
        },
        Command::Ps(ps) => return locate_all(ps.container.as_mut_slice()),
        Command::Fs(FsCommand::Check(names)) => return locate_all(&mut names.containers),
        Command::Internal(InternalCommand::Look { container, .. })
        | Command::Snapshot(SnapshotCommand::Create { container, .. })
        | Command::Checkpoint(CheckpointCommand::Create { container, .. })
        | Command::Network(
            NetworkCommand::Connect { container, .. }
            | NetworkCommand::Disconnect { container, .. },
        ) => container,
        _ => return Ok(None),
    };
    let Some(node) = split(name)? else { return Ok(None) };
    invocation.words = std::env::args_os().skip(1).collect();
    forward::run_attached(&node, &invocation).map(Some)
}

/// The other member that a name refers to.
pub(crate) fn remote_node(name: &str) -> Option<&str> {
    let (node, _) = name.split_once('/')?;
    matches!(engine().daemon(node), Daemon::Member(_)).then_some(node)
}

/// Checks that a `NODE/NAME` exists, and leaves only `NAME`. Returns the node if it is another member.
pub(crate) fn split(name: &mut String) -> Result<Option<String>, Failure> {
    if !name.contains('/') && engine().replicated_home(name)?.is_none() {
        return Ok(None);
    }
    let (client, found) = engine().find(name)?;
    *name = found.info.name;
    Ok(client.remote().map(str::to_owned))
}

fn locate_all(names: &mut [String]) -> Result<Option<u8>, Failure> {
    names.iter_mut().try_for_each(locate).map(|()| None)
}

/// Turns a bare name into `NODE/NAME` if this host has no such container and exactly one other member has.
pub(crate) fn locate(name: &mut String) -> Result<(), Failure> {
    let others = engine().other_members();
    if others.is_empty() || name.contains(['/', ':']) || !engine().is_absent(name) {
        return Ok(());
    }
    if let Some(home) = engine().replicated_home(name)? {
        name.insert_str(0, &format!("{home}/"));
        return Ok(());
    }
    let (mut found, failures) = engine().collect(&others, |client| of_node(client, true));
    failures.iter().for_each(|failure| print_warning(&format!("not searched: {failure}")));
    found.retain(|(_, container)| container.info.name == *name || container.has_id(name));
    let mut names: Vec<String> =
        found.iter().map(|(node, container)| format!("{node}/{}", container.info.name)).collect();
    if names.len() > 1 {
        return Err(Failure::new(format!(
            "several hosts have a container called {name}; choose one: {}",
            names.join(", ")
        )));
    }
    if let Some(qualified) = names.pop() {
        *name = qualified;
    }
    Ok(())
}
