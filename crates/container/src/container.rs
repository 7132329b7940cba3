//! The daemon's end of a container: starting it, what it consists of, ending it.

use crate::frame;
use crate::handle::{EventSink, Launcher};
use crate::messages::{FromKeeper, ToKeeper};
use crate::network::Handles;
use crate::prepared::{END_TIMEOUT, Keeper, Prepared, wait_for_end};
use crate::spec::ContainerSpec;
use crate::zygote::Zygote;
use dvs_sys::process;
use dvs_sys::seccomp::Listener;
use std::collections::BTreeSet;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

/// How a keeper is run.
#[derive(Debug, Clone)]
pub struct KeeperProgram {
    /// Its binary, which no program of a container can change: see [`crate::binary`].
    pub binary: Arc<OwnedFd>,
    /// Arguments after the program's name.
    pub arguments: Vec<String>,
    /// Its whole environment.
    pub environment: Vec<(String, String)>,
    /// Where keepers are forked; without one each is executed.
    pub zygote: Option<Arc<Zygote>>,
}

/// The binary of the running program, found once per process.
static BINARY: OnceLock<Arc<OwnedFd>> = OnceLock::new();

impl KeeperProgram {
    /// Takes what another process has got by [`crate::binary::own`] for the binary of this one, if it has
    /// none yet: daemons that are forked together need only one.
    pub fn adopt(binary: OwnedFd) {
        let _ = BINARY.set(Arc::new(binary));
    }

    /// The running program itself, out of the guests' reach ([`crate::binary::own`]), as `dvs internal keeper`.
    ///
    /// # Errors
    /// What reading the own binary and writing memory give.
    pub fn own() -> std::io::Result<Self> {
        let binary = match BINARY.get() {
            Some(binary) => Arc::clone(binary),
            None => {
                let binary = Arc::new(crate::binary::own()?);
                Arc::clone(BINARY.get_or_init(|| binary))
            }
        };
        Ok(KeeperProgram {
            binary,
            arguments: vec!["internal".to_owned(), "keeper".to_owned()],
            environment: Vec::new(),
            zygote: None,
        })
    }
}

/// A container could not be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The description is wrong.
    #[error("{0}")]
    Spec(String),
    /// The keeper could not be run.
    #[error("cannot start or reach the container's keeper: {0}")]
    Keeper(std::io::Error),
    /// A step of the build failed; nothing is left.
    #[error("cannot build the container ({step}): {}", std::io::Error::from_raw_os_error(*errno))]
    Build {
        /// What was tried.
        step: String,
        /// errno.
        errno: i32,
    },
    /// The keeper went away or spoke nonsense.
    #[error("the keeper of the container is gone: {0}")]
    Lost(String),
    /// The keeper did not answer within so many seconds.
    #[error(
        "building the container timed out after {0} s; the host may be overloaded, so try again"
    )]
    TimedOut(u64),
}

/// A container could not be ended completely.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the container has not ended completely: {}", left.join("; "))]
pub struct EndError {
    /// What is left, one sentence each.
    pub left: Vec<String>,
}

/// A running container. Ends when dropped.
#[derive(Debug)]
pub struct Container {
    /// Where trapped calls are reported.
    pub listener: Listener,
    /// Starts programs.
    pub launcher: Launcher,
    /// Names pid 1; readable when the container has ended.
    pub init_pidfd: OwnedFd,
    /// `/dev/pts/ptmx` of the container, by path only: to be opened anew as `/proc/self/fd/N`.
    pub multiplexer: OwnedFd,
    /// The socket that listens at `/dev/dvk`.
    pub attach: Option<OwnedFd>,
    /// Its part of the DC's network, if it has one.
    pub network: Option<Handles>,
    /// Pid of pid 1 outside.
    pub init: u32,
    /// What pid 1 is. After a takeover, the successor sets it.
    pub init_role: crate::InitRole,
    /// Pid of the launcher.
    pub launcher_pid: u32,
    /// What could not be set up, and what that means for the user.
    pub warnings: Vec<String>,
    /// Cgroup folders of the container.
    pub cgroups: Vec<String>,
    pub(crate) keeper: Mutex<Keeper>,
    /// The root of its FUSE mount and its mount namespace; empty if only its processes hold them.
    pub(crate) mounts: Mutex<Vec<OwnedFd>>,
}

impl Container {
    /// Starts a container. With a FUSE root `serve_fuse` is called before anything looks into it, and
    /// must serve the descriptor on other threads; with a bound root it is not called. `events` is
    /// called by a thread of the container.
    ///
    /// # Errors
    /// See [`StartError`]; nothing is left then.
    pub fn start(
        spec: &ContainerSpec,
        program: &KeeperProgram,
        serve_fuse: impl FnOnce(OwnedFd),
        events: EventSink,
    ) -> Result<Container, StartError> {
        Prepared::new(spec, program)?.finish(spec, serve_fuse, events)
    }

    /// Ends the container: all its processes, mounts and cgroups. Repeated calls give the first
    /// answer. Bounded, also when a process of the guest hangs in its file system.
    ///
    /// # Errors
    /// What is left.
    pub fn end(&self) -> Result<(), EndError> {
        let result = self.end_processes();
        self.release_mounts();
        result
    }

    /// Its user namespace. After a takeover only its programs lead to it, since our own processes are not dumpable.
    #[must_use]
    pub fn user_namespace(&self) -> Option<std::fs::File> {
        use dvs_sys::guest_file::{namespace_of, owner_of};
        match self.mounts.lock().unwrap().last() {
            Some(mounts) => owner_of(mounts.as_fd()).ok(),
            None => dvs_sys::task::descendants(vec![self.init, self.launcher_pid])
                .find_map(|it| namespace_of(it).ok()),
        }
    }

    /// Lets the mounts of an ended container go. They take the kernel longer than all the rest, and who ends last
    /// has to wait for it; so it need not be one of the container's processes, for which everybody waits.
    pub fn release_mounts(&self) {
        let mounts = std::mem::take(&mut *self.mounts.lock().unwrap());
        drop(mounts);
    }

    /// As [`Container::end`], but for the mounts. Nobody sees these any more.
    ///
    /// # Errors
    /// What is left.
    pub fn end_processes(&self) -> Result<(), EndError> {
        let mut keeper = self.keeper.lock().unwrap();
        if let Some(result) = &keeper.ended {
            return result.clone();
        }
        // Its end takes longest, so it begins while the keeper is being told.
        let _ = process::pidfd_send_signal(self.init_pidfd.as_fd(), libc::SIGKILL);
        let mut left = keeper.end();
        // The keeper may have been killed: make sure from here.
        if !wait_for_end(&self.init_pidfd, Duration::ZERO) {
            let _ = process::pidfd_send_signal(self.init_pidfd.as_fd(), libc::SIGKILL);
            crate::cgroup::thaw(&self.cgroups);
            if !wait_for_end(&self.init_pidfd, END_TIMEOUT) {
                left.push(format!("pid 1 of the container (process {}) does not end", self.init));
            }
        }
        left.extend(crate::cgroup::remove(&self.cgroups));
        self.launcher.close();
        // The thread that calls the event sink cannot wait for itself.
        if let Some(reader) = keeper.reader.take()
            && reader.thread().id() != std::thread::current().id()
        {
            let _ = reader.join();
        }
        keeper.stop();
        let result = if left.is_empty() { Ok(()) } else { Err(EndError { left }) };
        keeper.ended = Some(result.clone());
        result
    }

    /// This daemon may have files of the container's own tree open from now on. Without this it could not
    /// be killed then.
    pub fn holds_files(&self) {
        let keeper = self.keeper.lock().unwrap();
        // A keeper that is gone has ended the container.
        let _ = frame::send(keeper.socket.as_fd(), &ToKeeper::HoldsFiles, &[]);
    }

    /// The FUSE connections of its tree, for [`crate::fuse::abort`]. They stay its own until its mounts are released.
    #[must_use]
    pub fn connections(&self) -> BTreeSet<u32> {
        let table = std::fs::read(format!("/proc/{}/mountinfo", self.init)).unwrap_or_default();
        let table = String::from_utf8_lossy(&table);
        crate::fuse::minor_of(&table, Path::new("/")).into_iter().collect()
    }

    /// From now on the container outlives this daemon: when it has died the keeper waits so long at this
    /// socket, which it makes, for a successor ([`crate::succession::take_over`]).
    ///
    /// # Errors
    /// errno of making the socket; `ESHUTDOWN` when the container has ended.
    pub fn outlive(&self, socket: &Path, patience: Duration) -> Result<(), i32> {
        let keeper = self.keeper.lock().unwrap();
        if keeper.ended.is_some() {
            return Err(libc::ESHUTDOWN);
        }
        let patience = u32::try_from(patience.as_millis()).unwrap_or(u32::MAX);
        let request = ToKeeper::Outlive { socket: socket.to_owned(), patience };
        frame::send(keeper.socket.as_fd(), &request, &[]).map_err(|_| libc::ESHUTDOWN)?;
        match keeper.receive(END_TIMEOUT) {
            Ok(FromKeeper::Outlives(0)) => Ok(()),
            Ok(FromKeeper::Outlives(errno)) => Err(errno),
            _ => Err(libc::ESHUTDOWN),
        }
    }

    /// Whether pid 1 still runs.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        !wait_for_end(&self.init_pidfd, Duration::ZERO)
    }

    /// Stops everything in the container, or lets it go on: by its cgroup freezer (launcher included;
    /// the guest sees nothing), or, in a container that has none, by `SIGSTOP` and
    /// `SIGCONT` to all processes of the guest.
    ///
    /// # Errors
    /// errno; `ESHUTDOWN` when the container has ended.
    pub fn freeze(&self, frozen: bool) -> Result<(), i32> {
        match self.freeze_by_cgroup(frozen) {
            Err(libc::EOPNOTSUPP) => {
                let signal = if frozen { libc::SIGSTOP } else { libc::SIGCONT };
                // No signal from inside stops pid 1. It stops first, so that it starts no process meanwhile.
                if self.init_role == crate::InitRole::Program {
                    let _ = process::pidfd_send_signal(self.init_pidfd.as_fd(), signal);
                }
                match self.launcher.signal(-1, signal, None) {
                    // Nobody there to be stopped.
                    Err(libc::ESRCH) => Ok(()),
                    result => result,
                }
            }
            result => result,
        }
    }

    fn freeze_by_cgroup(&self, frozen: bool) -> Result<(), i32> {
        let keeper = self.keeper.lock().unwrap();
        if keeper.ended.is_some() {
            return Err(libc::ESHUTDOWN);
        }
        if self.cgroups.is_empty() {
            return Err(libc::EOPNOTSUPP);
        }
        frame::send(keeper.socket.as_fd(), &ToKeeper::Freeze(frozen), &[])
            .map_err(|_| libc::ESHUTDOWN)?;
        match keeper.receive(END_TIMEOUT) {
            Ok(FromKeeper::Frozen(0)) => Ok(()),
            Ok(FromKeeper::Frozen(errno)) => Err(errno),
            _ => Err(libc::ESHUTDOWN),
        }
    }

    /// The processes of the container, pid 1 included: (pid outside, pid inside).
    ///
    /// # Errors
    /// What reading `/proc` says.
    pub fn processes(&self) -> std::io::Result<Vec<(u32, u32)>> {
        crate::pids::of_container(self.init, self.launcher_pid)
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let _ = self.end();
    }
}
