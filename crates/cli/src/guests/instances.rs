//! The starter of `--instances`: the container's first program, which runs the copies and stands for them.

use crate::failure::{Failure, print_error};
use dvs_api::error::reason;
use dvs_api::protocol::{EXIT_CANNOT_EXECUTE, EXIT_NOT_FOUND};
use dvs_runtime::guest::{COUNT_VARIABLE, RANK_VARIABLE};
use dvs_sys::process::{self, WaitState};
use dvs_sys::runner::{self, Session};
use dvs_sys::signals::SignalFd;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// How long the other instances get to end after one has failed.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Runs `count` copies of a command. Returns 0, or the exit code of the first one that failed.
pub(super) fn run(count: u16, words: &[OsString]) -> Result<u8, Failure> {
    let (program, arguments) =
        words.split_first().ok_or_else(|| Failure::new("no program was given"))?;
    let instance = |rank: u16| {
        let mut command = Command::new(program);
        command
            .args(arguments)
            .env(RANK_VARIABLE, rank.to_string())
            .env(COUNT_VARIABLE, count.to_string());
        command
    };
    let not_started = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => Failure {
            exit: EXIT_NOT_FOUND,
            message: format!("{}: command not found", program.display()),
        },
        _ => Failure {
            exit: EXIT_CANNOT_EXECUTE,
            message: format!("{}: {}", program.display(), reason(&error)),
        },
    };
    if count == 1 {
        return Err(not_started(instance(0).exec()));
    }
    let failed =
        |error: io::Error| Failure::new(format!("waiting for the instances: {}", reason(&error)));
    let signals = runner::take_forwardable_signals().map_err(|error| failed(error.into()))?;
    let mut ranks = BTreeMap::new();
    for rank in 0..count {
        let mut command = instance(rank);
        // In a group of its own, so that a signal to the starter's group arrives once.
        runner::set_up_child(command.process_group(0), Session::Inherited);
        if rank > 0 {
            command.stdin(Stdio::null());
        }
        ranks.insert(command.spawn().map_err(not_started)?.id(), rank);
    }
    supervise(ranks, &signals).map_err(failed)
}

/// Forwards signals until all instances have ended. `ranks` is by pid.
fn supervise(mut ranks: BTreeMap<u32, u16>, signals: &SignalFd) -> io::Result<u8> {
    let send = |ranks: &BTreeMap<u32, u16>, signal| {
        for pid in ranks.keys() {
            let _ = process::kill(runner::forwarding_target(*pid, signal), signal);
        }
    };
    let (mut exit, mut is_stopping, mut deadline) = (0, false, None);
    // The end of the container kills those that are left after the deadline.
    while !ranks.is_empty() && deadline.is_none_or(|deadline| Instant::now() < deadline) {
        dvs_sys::descriptor::wait_readable(signals.as_fd(), deadline.map(|_| 100))?;
        while let Some(taken) = signals.take()? {
            if taken.signal != libc::SIGCHLD {
                is_stopping |= [libc::SIGTERM, libc::SIGINT].contains(&taken.signal);
                send(&ranks, taken.signal);
            }
        }
        while let Ok(Some(waited)) = process::wait(-1, libc::WNOHANG, 0) {
            let code = match waited.state {
                WaitState::Exited(code) => code as u8,
                WaitState::Killed(signal, _) => 128 + signal as u8,
                WaitState::Stopped(..) | WaitState::Continued => continue,
            };
            let Some(rank) = ranks.remove(&waited.pid).filter(|_| exit == 0 && code != 0) else {
                continue;
            };
            exit = code;
            if !is_stopping && !ranks.is_empty() {
                print_error(&format!(
                    "instance {rank} ended with status {code}; stopping the others"
                ));
                send(&ranks, libc::SIGTERM);
                deadline = Some(Instant::now() + GRACE_PERIOD);
            }
        }
    }
    Ok(exit)
}
