//! The keeper of a container: a small process outside the guest's pid and user namespaces and outside
//! its cgroup, which builds the container, holds it together, and ends it.
//!
//! It is made in two steps, so that a daemon can have one prepared before anybody asks: [`build`]
//! prepares everything that no wish of the user changes, [`finish`] does the rest at the start.
//!
//! It has one thread and is started from a binary that no guest can change ([`crate::binary`]) with its socket to
//! the daemon as standard input, or forked from a process that was ([`crate::Zygote`]). It ends the container when the
//! daemon says so or is gone, and when pid 1 or the launcher has died. Should the keeper itself be killed,
//! the launcher and pid 1 die with it (parent death signals), and with pid 1 everything in the container.
//!
//! A container that outlives its daemon is handed to the daemon's successor, see [`succession`].
//!
//! ```text
//! daemon -- keeper -- launcher (in the container's namespaces, except that it has no pid there)
//!              |         |-- spawner (only where programs are placed; no pid there either)
//!              |         |-- pid 1 (see `InitRole`)
//!              |         `-- programs
//!              `-- watchdog (only if pid 1 executes something)
//! ```

mod binds;
mod build;
mod cgroupfs;
mod finish;
mod root;
mod succession;
mod tmpfs;
mod watchdog;

use self::succession::Succession;
use crate::InitRole;
use crate::cgroup::{self, Cgroups};
use crate::frame::{self, FrameError};
use crate::fuse::Connection;
use crate::messages::{FromKeeper, ToKeeper};
use crate::network::Handles;
use crate::spec::ContainerSpec;
use crate::zygote;
pub(crate) use build::CAPABILITIES;
use dvs_sys::descriptor::{self, Poll};
use dvs_sys::error::SysError;
use dvs_sys::process::{self, SingleThreaded};
use dvs_sys::signals::SignalFd;
use dvs_sys::task::TaskStat;
use dvs_sys::untrapped::Untrapped;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

/// Longest wait for the first message.
const START_TIMEOUT: u32 = 10_000;
/// After this long without an end the file system is cut off, so that processes that wait for it can
/// die.
const ABORT_AFTER: Duration = Duration::from_millis(300);
/// Longest wait for the processes of a container to end.
const END_LIMIT: Duration = Duration::from_secs(8);
/// Pause between two looks whether a daemon that has files of the tree open is being killed, in
/// milliseconds.
const DAEMON_PAUSE: u32 = 500;
/// Pause between two looks at processes that are ending, where no signal tells.
const END_PAUSE: u32 = 20;

/// A step of the build failed.
#[derive(Debug, Clone)]
pub(crate) struct BuildError {
    /// What was tried.
    pub(crate) step: String,
    /// errno, 0 if none.
    pub(crate) errno: i32,
}

impl BuildError {
    pub(crate) fn new(step: impl Into<String>, errno: i32) -> Self {
        BuildError { step: step.into(), errno }
    }
}

/// Gives a failed call the name of the step that it was part of.
pub(crate) trait Step<T> {
    fn step(self, step: &str) -> Result<T, BuildError>;
}

impl<T> Step<T> for Result<T, SysError> {
    fn step(self, step: &str) -> Result<T, BuildError> {
        self.map_err(|error| BuildError::new(format!("{step}: {}", error.call), error.errno))
    }
}

impl<T> Step<T> for std::io::Result<T> {
    fn step(self, step: &str) -> Result<T, BuildError> {
        self.map_err(|error| BuildError::new(step, error.raw_os_error().unwrap_or(libc::EIO)))
    }
}

impl<T> Step<T> for Result<T, FrameError> {
    fn step(self, step: &str) -> Result<T, BuildError> {
        self.map_err(|error| BuildError::new(format!("{step}: {error}"), 0))
    }
}

/// Runs a keeper whose socket is standard input; returns the exit code of the process.
#[must_use]
pub fn main() -> i32 {
    told(run())
}

/// The exit code for a result, told on standard error if it is a failure.
fn told(result: Result<(), BuildError>) -> i32 {
    match result {
        Ok(()) => 0,
        Err(error) => {
            eprintln!(
                "dvs keeper: {}: {}",
                error.step,
                std::io::Error::from_raw_os_error(error.errno)
            );
            1
        }
    }
}

fn run() -> Result<(), BuildError> {
    let alone = SingleThreaded::check().step("keepers have one thread")?;
    let socket = std::io::stdin().as_fd().try_clone_to_owned().step("take the socket")?;
    let null = std::fs::File::options().read(true).write(true).open("/dev/null");
    let null = null.step("open /dev/null")?;
    descriptor::replace_standard(0, null.as_fd()).step("close standard input")?;
    drop(null);
    process::set_umask(0o022);
    // Nothing but SIGKILL ends a keeper. No filter yet, so no cookie is needed.
    Untrapped { cookie: 0 }.set_signal_mask(u64::MAX).step("block signals")?;
    be_keeper(alone, socket, true)
}

/// The life of one keeper; or, where it `may_fork`, that of the process that others are forked from.
fn be_keeper(alone: SingleThreaded, socket: OwnedFd, may_fork: bool) -> Result<(), BuildError> {
    // A group of its own, so that signals of a terminal do not reach it. EPERM: leads one already.
    let _ = process::new_session();
    let _ = process::set_name(c"dvs-keeper");
    if !descriptor::wait_readable(socket.as_fd(), Some(START_TIMEOUT)).unwrap_or(false) {
        return Err(BuildError::new("no message from the daemon", libc::ETIMEDOUT));
    }
    let (message, descriptors) =
        frame::receive::<ToKeeper>(socket.as_fd()).step("first message")?;
    match message {
        ToKeeper::Prepare(spec) => {
            process::set_child_subreaper().step("become a reaper")?;
            let signals = SignalFd::new(&[libc::SIGCHLD]).step("watch children")?;
            Keeper { alone, socket, signals, succession: Succession::default(), looks_after: None }
                .keep(&spec)
        }
        ToKeeper::Fork if may_fork => {
            let _ = process::set_name(c"dvs-zygote");
            fork_keepers(alone, &socket, descriptors)
        }
        _ => Err(BuildError::new("first message", libc::EPROTO)),
    }
}

/// Forks a keeper for each socket that comes, until the daemon is gone.
fn fork_keepers(
    alone: SingleThreaded,
    daemon: &OwnedFd,
    mut descriptors: Vec<OwnedFd>,
) -> Result<(), BuildError> {
    loop {
        let forked = match descriptors.pop() {
            Some(socket) => zygote::fork_keeper(alone, daemon, socket, |socket| {
                told(be_keeper(alone, socket, false))
            }),
            None => Err(libc::EBADF),
        };
        frame::send(daemon.as_fd(), &FromKeeper::Forked(forked), &[]).step("answer")?;
        descriptors = match frame::receive::<ToKeeper>(daemon.as_fd()) {
            Ok((ToKeeper::Fork, descriptors)) => descriptors,
            Ok(_) => return Err(BuildError::new("a message to a zygote", libc::EPROTO)),
            Err(_) => return Ok(()),
        };
    }
}

/// A container as its keeper knows it.
#[derive(Debug)]
pub(crate) struct Prepared {
    /// pid 1, outside.
    pub(crate) init: u32,
    pub(crate) init_pidfd: OwnedFd,
    pub(crate) init_role: InitRole,
    pub(crate) launcher: u32,
    /// Kept open until the end: with the last one closed, trapped calls would fail with `ENOSYS`
    /// between the death of the daemon and that of the guest.
    pub(crate) listener: OwnedFd,
    /// `/dev/pts/ptmx` of the container, by path only (`O_PATH`).
    pub(crate) multiplexer: OwnedFd,
    /// Its mount namespace, for the daemon alone: see [`crate::Container::release_mounts`].
    pub(crate) mounts: Option<OwnedFd>,
    /// The network of a DC.
    pub(crate) network: Option<Handles>,
    pub(crate) launcher_socket: OwnedFd,
    /// Leads to the launcher, too: by it it is given the socket of another daemon.
    pub(crate) door: OwnedFd,
    /// `/dev/fuse` of the root. Not kept: with its last descriptor a file system must end.
    pub(crate) fuse: Vec<OwnedFd>,
    pub(crate) warnings: Vec<String>,
}

impl Prepared {
    /// Waits for two descriptors and for the end of pid 1, unless the container outlasts that. Returns which are ready.
    fn poll(
        &self,
        others: [BorrowedFd<'_>; 2],
        timeout: Option<u32>,
    ) -> Result<[bool; 3], SysError> {
        let mut entries = [others[0], others[1], self.init_pidfd.as_fd()].map(Poll::readable);
        let count = if self.init_role == InitRole::Program { 2 } else { 3 };
        descriptor::poll(&mut entries[..count], timeout)?;
        Ok(entries.map(|entry| entry.ready != 0))
    }
}

struct Keeper {
    alone: SingleThreaded,
    socket: OwnedFd,
    signals: SignalFd,
    succession: Succession,
    /// The daemon's pid, while it must be looked after; see [`ToKeeper::HoldsFiles`].
    looks_after: Option<u32>,
}

impl Keeper {
    fn keep(&mut self, spec: &ContainerSpec) -> Result<(), BuildError> {
        spec.validate().map_err(|sentence| BuildError::new(sentence, libc::EINVAL))?;
        let cgroups = Cgroups::create(&spec.name, &spec.limits);
        let mut fuse = Vec::new();
        match build::prepare(self.alone, self.socket.as_fd(), spec, &cgroups, &mut fuse) {
            Ok(mut prepared) => {
                let result = self
                    .hand_over(&mut prepared, &cgroups, &fuse)
                    .and_then(|()| self.watch(&mut prepared, spec, &cgroups, &fuse));
                // Before the watchdog is killed.
                let _ = process::pidfd_send_signal(prepared.init_pidfd.as_fd(), libc::SIGKILL);
                // With them /dev/fuse: what waits for a daemon that is gone is let go.
                self.succession = Succession::default();
                let left = self.end(&fuse, &cgroups);
                // Before the daemon waits for the end of its file systems.
                drop(fuse);
                // The daemon may be gone.
                let _ = frame::send(self.socket.as_fd(), &FromKeeper::Ended { left }, &[]);
                result
            }
            Err(error) => {
                let _ = self.end(&fuse, &cgroups);
                let failed = FromKeeper::Failed { step: error.step.clone(), errno: error.errno };
                // Where the daemon is told, it tells the user; else this process does.
                frame::send(self.socket.as_fd(), &failed, &[]).map_err(|_| error)
            }
        }
    }

    fn hand_over(
        &self,
        prepared: &mut Prepared,
        cgroups: &Cgroups,
        connections: &[Connection],
    ) -> Result<(), BuildError> {
        let message = FromKeeper::Prepared {
            init: prepared.init,
            launcher: prepared.launcher,
            warnings: cgroups.warnings.iter().chain(&prepared.warnings).cloned().collect(),
            cgroups: cgroups.paths(),
        };
        let fuse = std::mem::take(&mut prepared.fuse);
        let mounts = prepared.mounts.take();
        let mut descriptors: Vec<BorrowedFd<'_>> = vec![
            prepared.listener.as_fd(),
            prepared.launcher_socket.as_fd(),
            prepared.init_pidfd.as_fd(),
            prepared.multiplexer.as_fd(),
        ];
        descriptors.extend(mounts.iter().map(AsFd::as_fd));
        descriptors.extend(prepared.network.iter().flat_map(Handles::borrow));
        descriptors.extend(fuse.iter().map(AsFd::as_fd));
        descriptors.extend(connections.iter().map(|it| it.root.as_fd()));
        frame::send(self.socket.as_fd(), &message, &descriptors).step("hand the container over")
    }

    /// Waits until the container is to be ended.
    fn watch(
        &mut self,
        prepared: &mut Prepared,
        spec: &ContainerSpec,
        cgroups: &Cgroups,
        fuse: &[Connection],
    ) -> Result<(), BuildError> {
        loop {
            // Pid 1 is a child of the launcher, so no signal tells of its end.
            let pause = self.looks_after.map(|_| DAEMON_PAUSE);
            let [socket, signals, init] =
                prepared.poll([self.socket.as_fd(), self.signals.as_fd()], pause).step("wait")?;
            if self.looks_after.is_some_and(|pid| TaskStat::read(pid).is_ok_and(|it| it.exiting)) {
                self.looks_after = None;
                abort_all(fuse);
            }
            // A waiting message may give pid 1 a role in which its end is expected.
            if init && !socket || signals && self.launcher_has_ended(prepared) {
                return Ok(());
            }
            if socket {
                match frame::receive::<ToKeeper>(self.socket.as_fd()) {
                    Ok((ToKeeper::Freeze(frozen), _)) => {
                        let errno = cgroups.freeze(frozen).err().unwrap_or(0);
                        // A daemon that has died meanwhile is no reason to end.
                        let _ = frame::send(self.socket.as_fd(), &FromKeeper::Frozen(errno), &[]);
                    }
                    Ok((ToKeeper::Keep { kind, number }, descriptors)) => {
                        self.succession.keep(kind, number, descriptors);
                    }
                    Ok((ToKeeper::Release { kind, number }, _)) => {
                        self.succession.release(kind, number);
                    }
                    Ok((ToKeeper::HoldsFiles, _)) => {
                        let daemon = descriptor::peer_credentials(self.socket.as_fd());
                        self.looks_after = daemon.ok().and_then(|it| u32::try_from(it.pid).ok());
                    }
                    Ok((ToKeeper::Outlive { socket, patience }, _)) => {
                        let patience = Duration::from_millis(patience.into());
                        let errno = self.succession.open_door(&socket, patience);
                        // A daemon that has died meanwhile is no reason to end.
                        let _ = frame::send(self.socket.as_fd(), &FromKeeper::Outlives(errno), &[]);
                    }
                    Ok((ToKeeper::InitRole(role), _)) => {
                        prepared.init_role = role;
                        watchdog::start(self.alone, prepared.init_pidfd.as_fd())?;
                    }
                    Ok((ToKeeper::End, _)) => return Ok(()),
                    Err(_) => {
                        let over = |prepared: &Prepared| self.launcher_has_ended(prepared);
                        let (made_of, signals) = ((spec, cgroups), self.signals.as_fd());
                        match self.succession.next_daemon(prepared, made_of, over, signals) {
                            Some(socket) => self.socket = socket,
                            None => return Ok(()),
                        }
                    }
                    Ok((ToKeeper::Prepare(_) | ToKeeper::Fork, _)) => {}
                }
            }
        }
    }

    /// Takes the ends of children; whether the launcher was among them.
    fn launcher_has_ended(&self, prepared: &Prepared) -> bool {
        while matches!(self.signals.take(), Ok(Some(_))) {}
        let mut ended = false;
        while let Ok(Some(waited)) = process::wait(-1, libc::WNOHANG | libc::__WALL, 0) {
            ended |= waited.pid == prepared.launcher;
        }
        ended
    }

    /// Ends all children (pid 1 takes the whole container with it) and removes the cgroups. What is
    /// left, one sentence each.
    fn end(&self, fuse: &[Connection], cgroups: &Cgroups) -> Vec<String> {
        let begin = Instant::now();
        let _ = cgroups.freeze(false);
        let mut aborted = false;
        let mut left = Vec::new();
        loop {
            // The launcher first by being our child; pid 1 and the rest when they have become so.
            for child in children() {
                let _ = process::kill(child as i32, libc::SIGKILL);
            }
            match process::wait(-1, libc::WNOHANG | libc::__WALL, 0) {
                Ok(Some(_)) => continue,
                Ok(None) => {}
                // No children: all gone.
                Err(_) => break,
            }
            if begin.elapsed() > ABORT_AFTER && !aborted {
                aborted = true;
                abort_all(fuse);
            }
            if begin.elapsed() > END_LIMIT {
                left.push(
                    "processes of the container do not end (a file system or device holds them)"
                        .to_owned(),
                );
                break;
            }
            let _ = descriptor::wait_readable(self.signals.as_fd(), Some(END_PAUSE));
            while matches!(self.signals.take(), Ok(Some(_))) {}
        }
        left.extend(cgroup::remove(&cgroups.paths()));
        left
    }
}

/// Where that cannot be done, [`END_LIMIT`] tells.
fn abort_all(connections: &[Connection]) {
    connections.iter().for_each(|it| _ = crate::fuse::abort(it.minor));
}

/// The children of this process.
fn children() -> Vec<u32> {
    let own = process::id();
    let text = std::fs::read_to_string(format!("/proc/{own}/task/{own}/children"));
    text.unwrap_or_default().split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}
