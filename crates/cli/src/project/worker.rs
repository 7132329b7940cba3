//! Runs `dvs up` in a child process, which can complete or undo a change after the command is killed.
//!
//! The worker ends with the command until it [detaches](Worker::detach).

use crate::failure::{Failure, of_file};
use dvs_api::protocol::EndedHow;
use dvs_sys::error::SysError;
use dvs_sys::{process, signals};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::Command;

/// The worker's `argv[0]` is this, followed by the command's pid.
const NAME_PREFIX: &str = "dvs-worker-";

/// This process as the child of a command.
pub(super) struct Worker {
    command: u32,
}

/// Runs this command line again as a worker, and returns its exit code.
pub(super) fn run() -> Result<u8, Failure> {
    // The worker may start a node, which can use a delegated unit only if no process stays in the unit's own cgroup.
    if let Err(error) = dvs_container::cgroup::unit::vacate() {
        log::warn!("leaving the cgroup of the unit: {error}");
    }
    // An ignored SIGCHLD would discard the exit status.
    signals::set_default(libc::SIGCHLD).map_err(failed)?;
    let status = Command::new("/proc/self/exe")
        .arg0(format!("{NAME_PREFIX}{}", process::id()))
        .args(std::env::args_os().skip(1))
        .status()
        .map_err(of_file("starting the worker process"))?;
    Ok(EndedHow::of_status(status.into_raw()).exit_code())
}

impl Worker {
    /// `None` if this process is the command itself.
    pub(super) fn current() -> Result<Option<Worker>, Failure> {
        let name = std::env::args_os().next().unwrap_or_default();
        let command = name.to_str().and_then(|it| it.strip_prefix(NAME_PREFIX)?.parse().ok());
        let Some(worker) = command.map(|command| Worker { command }) else { return Ok(None) };
        process::set_name(c"dvs-worker").map_err(failed)?;
        process::set_parent_death_signal(libc::SIGTERM).map_err(failed)?;
        if worker.is_orphaned() {
            return Err(Failure::new("the command has ended"));
        }
        Ok(Some(worker))
    }

    /// Lets this process survive the command, its process group and its terminal. Call it once.
    pub(super) fn detach(&self) -> Result<(), Failure> {
        let ignored =
            [libc::SIGTERM, libc::SIGINT, libc::SIGHUP].into_iter().try_for_each(signals::ignore);
        ignored.and_then(|()| process::new_session()).map_err(failed)
    }

    pub(super) fn is_orphaned(&self) -> bool {
        process::parent_id() != self.command
    }
}

fn failed(error: SysError) -> Failure {
    Failure::new(format!("setting up the worker process: {error}"))
}
