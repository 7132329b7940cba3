//! `dvs lock`: runs a command while holding a cluster-wide lock, and ends it before the lock can expire.

use crate::caller::engine;
use crate::cluster::remote::exit_code;
use crate::failure::Failure;
use dvs_api::coordination::operator_transport;
use dvs_api::error::reason;
use dvs_api::protocol::{EXIT_CANNOT_EXECUTE, EXIT_NOT_FOUND};
use dvs_dvk::coordination::protocol::Request;
use dvs_dvk::coordination::{Client, Error, Lock};
use dvs_engine::syntax::times;
use dvs_sys::descriptor::wait_readable;
use dvs_sys::process;
use dvs_sys::runner::{Session, end_with_parent, set_up_child};
use dvs_sys::signals::{self, SignalFd};
use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::Duration;

const TOKEN_VARIABLE: &str = "DVS_LOCK_TOKEN";
const SIGNALS: [i32; 5] = [libc::SIGINT, libc::SIGTERM, libc::SIGHUP, libc::SIGQUIT, libc::SIGCHLD];
/// How often signals and the lease are checked, in milliseconds.
const POLL: u32 = 50;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dvs lock deploy -- ./deploy.sh
  dvs lock --timeout 0 nightly -- ./backup.sh     give up if another host has it

The command runs on this host, with a fencing token in DVS_LOCK_TOKEN. If the lock cannot be renewed, the
command is ended before the lock expires.

Exit code: the command's; 1 after --timeout; 125 if the lock was lost.")]
pub(crate) struct LockArguments {
    /// Give up after waiting this long [default: wait for ever].
    #[arg(short = 'w', long, value_name = "TIME")]
    timeout: Option<String>,
    /// How long the lock outlasts a holder that dies.
    #[arg(long, value_name = "TIME", default_value = "10s")]
    ttl: String,
    /// The lock's name.
    name: String,
    /// The program and its arguments.
    #[arg(required = true, trailing_var_arg = true, value_name = "CMD")]
    command: Vec<OsString>,
}

pub(crate) fn execute(arguments: &LockArguments) -> Result<u8, Failure> {
    let LockArguments { name, command, .. } = arguments;
    let ttl = times::duration("--ttl", &arguments.ttl)?;
    let timeout = arguments
        .timeout
        .as_ref()
        .map_or(Ok(Duration::MAX), |time| times::duration("--timeout", time))?;
    let failed = |error: io::Error| Failure::new(format!("lock {name}: {}", reason(&error)));
    let signals = Arc::new(take_signals().map_err(failed)?);
    let lock = match interruptible_client(Arc::clone(&signals))?.lock(name, ttl, timeout) {
        Ok(lock) => lock,
        Err(Error::TimedOut) => match signals.take() {
            Ok(Some(taken)) => return Ok(128 + taken.signal as u8),
            _ => {
                return Err(Failure {
                    exit: 1,
                    message: format!("lock {name} is held by another command"),
                });
            }
        },
        Err(error) => return Err(Failure::new(format!("lock {name}: {error}"))),
    };
    let lost = |consequence| {
        Failure::new(format!(
            "lock {name} could not be renewed, so the command {consequence}; see: dvs cluster status"
        ))
    };
    if lock.remaining() < ttl / 4 {
        return Err(lost("was not started"));
    }
    supervise(spawn(command, &lock)?, &lock, ttl, &signals)
        .map_err(failed)?
        .ok_or_else(|| lost("was ended"))
}

fn take_signals() -> io::Result<SignalFd> {
    signals::set_default(libc::SIGCHLD)?;
    let wanted: Vec<i32> =
        SIGNALS.into_iter().filter(|signal| signals::is_ignored(*signal) != Ok(true)).collect();
    signals::block(&wanted)?;
    Ok(SignalFd::new(&wanted)?)
}

/// A client whose waits time out on a signal, so that an interrupted command leaves the queue at once.
fn interruptible_client(signals: Arc<SignalFd>) -> Result<Client, Failure> {
    let transport = operator_transport(engine().daemon_folder()?);
    Ok(Client::over(move |request| {
        let mut request = request.clone();
        if let Request::Watch { wait, .. } = &mut request {
            if wait_readable(signals.as_fd(), Some(0)) == Ok(true) {
                return Err(Error::TimedOut);
            }
            *wait = Duration::from_millis((5 * POLL).into()).min(*wait);
        }
        transport(&request)
    }))
}

fn spawn(words: &[OsString], lock: &Lock) -> Result<Child, Failure> {
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).env(TOKEN_VARIABLE, lock.token().to_string());
    set_up_child(&mut command, Session::Inherited);
    end_with_parent(&mut command);
    command.spawn().map_err(|error| Failure {
        exit: if error.kind() == io::ErrorKind::NotFound {
            EXIT_NOT_FOUND
        } else {
            EXIT_CANNOT_EXECUTE
        },
        message: format!("{}: {}", words[0].display(), reason(&error)),
    })
}

/// Waits for the command's exit code; `None` if it had to be ended.
fn supervise(
    mut child: Child,
    lock: &Lock,
    ttl: Duration,
    signals: &SignalFd,
) -> io::Result<Option<u8>> {
    let pid = child.id().cast_signed();
    while lock.remaining() >= ttl / 4 {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(exit_code(status)));
        }
        wait_readable(signals.as_fd(), Some(POLL))?;
        // A terminal's signals reach the command by themselves.
        if let Some(taken) = signals
            .take()?
            .filter(|taken| taken.signal != libc::SIGCHLD && taken.code != libc::SI_KERNEL)
        {
            process::kill(pid, taken.signal)?;
        }
    }
    process::set_child_subreaper()?;
    process::kill(pid, libc::SIGTERM)?;
    let grace =
        lock.remaining().saturating_sub(ttl / 10).as_millis().try_into().unwrap_or(u32::MAX);
    wait_readable(process::pidfd_open(child.id())?.as_fd(), Some(grace))?;
    child.kill()?;
    child.wait()?;
    kill_orphans().map(|()| None)
}

/// Kills the command's descendants, which this process adopts as their parents die.
fn kill_orphans() -> io::Result<()> {
    while let Some(Ok(pid)) = std::fs::read_to_string("/proc/thread-self/children")?
        .split_whitespace()
        .next()
        .map(str::parse)
    {
        process::kill(pid, libc::SIGKILL)?;
        process::wait(pid, 0, 0)?;
    }
    Ok(())
}
