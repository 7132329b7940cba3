//! A container that is made except for what only its user decides, and the process that keeps it.
//!
//! Most of the time of a start goes into namespaces, mounts and the exec of the keeper, which are the
//! same for every container. A daemon that stays does them before anybody asks and finishes one when
//! somebody does; a container with wishes of its own is prepared and finished in one go.

use crate::container::{Container, EndError, KeeperProgram, StartError};
use crate::frame;
use crate::handle::{EventSink, Launcher};
use crate::init::InitRole;
use crate::keeper::BuildError;
use crate::launch::{Bytes, LaunchId};
use crate::messages::{Bind, Finish, Finished, FromKeeper, ToKeeper, ToPrepared};
use crate::network::Handles;
use crate::options::SandboxOptions;
use crate::spec::{ContainerSpec, Network};
use crate::succession::DescriptorStore;
use crate::zygote;
use dvs_sys::descriptor;
use dvs_sys::process;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Longest wait for each message of a keeper or launcher while it builds.
pub(crate) const BUILD_TIMEOUT: Duration = Duration::from_secs(20);
/// Longest wait for a keeper to end its container; then it is ended from here.
pub(crate) const END_TIMEOUT: Duration = Duration::from_secs(10);

/// A prepared container. Nothing is left of it when it is dropped.
#[derive(Debug)]
pub struct Prepared {
    spec: ContainerSpec,
    listener: OwnedFd,
    launcher: OwnedFd,
    init_pidfd: OwnedFd,
    multiplexer: OwnedFd,
    mounts: OwnedFd,
    network: Option<Handles>,
    /// `/dev/fuse` of a FUSE root.
    fuse: Option<OwnedFd>,
    /// That root. Holding it reserves its minor number, even after an unmount.
    fuse_root: Option<OwnedFd>,
    shares_memory: bool,
    binds: Vec<Bind>,
    options: SandboxOptions,
    host_mounts: Vec<(Bytes, OwnedFd)>,
    init: u32,
    init_role: InitRole,
    launcher_pid: u32,
    warnings: Vec<String>,
    cgroups: Vec<String>,
    keeper: Keeper,
}

impl Prepared {
    /// Prepares a container. What [`Prepared::finish`] may still change counts only as a guess.
    ///
    /// # Errors
    /// See [`StartError`]; nothing is left then.
    pub fn new(spec: &ContainerSpec, program: &KeeperProgram) -> Result<Prepared, StartError> {
        spec.validate().map_err(StartError::Spec)?;
        let keeper = Keeper::spawn(program)?;
        let start = ToKeeper::Prepare(Box::new(spec.clone()));
        frame::send(keeper.socket.as_fd(), &start, &[]).map_err(lost)?;
        let (message, descriptors) = receive(keeper.socket.as_fd(), BUILD_TIMEOUT)?;
        let (init, launcher_pid, warnings, cgroups) = match message {
            FromKeeper::Prepared { init, launcher, warnings, cgroups } => {
                (init, launcher, warnings, cgroups)
            }
            FromKeeper::Failed { step, errno } => return Err(StartError::Build { step, errno }),
            _ => return Err(lost("unexpected message")),
        };
        let mut descriptors = descriptors.into_iter();
        let mut next = || descriptors.next().ok_or_else(|| lost("a descriptor is missing"));
        Ok(Prepared {
            spec: spec.clone(),
            listener: next()?,
            launcher: next()?,
            init_pidfd: next()?,
            multiplexer: next()?,
            mounts: next()?,
            network: match spec.network {
                Network::Dc(_) => {
                    let handles = Handles::from(&mut descriptors);
                    Some(handles.ok_or_else(|| lost("a descriptor is missing"))?)
                }
                Network::Loopback | Network::Host => None,
            },
            fuse: descriptors.next(),
            fuse_root: descriptors.next(),
            shares_memory: true,
            binds: Vec::new(),
            options: SandboxOptions::default(),
            host_mounts: Vec::new(),
            init,
            init_role: InitRole::Idle,
            launcher_pid,
            warnings,
            cgroups,
            keeper,
        })
    }

    /// What it was prepared for.
    #[must_use]
    pub fn spec(&self) -> &ContainerSpec {
        &self.spec
    }

    /// Whether it can become this container: they differ only in host name, clocks, first pid, and,
    /// without limits, in the name; and the network of one node can get others.
    #[must_use]
    pub fn fits(&self, wanted: &ContainerSpec) -> bool {
        let own = ContainerSpec {
            hostname: wanted.hostname.clone(),
            clocks: wanted.clocks,
            first_pid: wanted.first_pid,
            network: match (&self.spec.network, &wanted.network) {
                (Network::Dc(own), Network::Dc(other)) if own.can_become(other) => {
                    wanted.network.clone()
                }
                (own, _) => own.clone(),
            },
            // Only cgroups are named by it.
            name: if self.cgroups.is_empty() { &wanted.name } else { &self.spec.name }.clone(),
            ..self.spec.clone()
        };
        // Nobody has chosen the pids of one that was prepared without.
        own == *wanted && (wanted.first_pid.is_some() || self.spec.first_pid.is_none())
    }

    /// Whether it still waits: its processes can be killed like any others.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        !wait_for_end(&self.init_pidfd, Duration::ZERO)
    }

    /// Its processes: keeper, launcher, pid 1, by their pids outside.
    #[must_use]
    pub fn processes(&self) -> [u32; 3] {
        [self.keeper.pid, self.launcher_pid, self.init]
    }

    /// Keeps descriptors for a successor of this daemon.
    ///
    /// # Errors
    /// When there is no descriptor for it.
    pub fn store(&self) -> std::io::Result<DescriptorStore> {
        Ok(DescriptorStore::new(self.keeper.socket.try_clone()?))
    }

    /// No other node is to see its `/dev/shm`: that is in memory then, and not the root's.
    pub fn keep_memory(&mut self) {
        self.shares_memory = false;
    }

    /// Has these mounts made in its root when it is finished.
    pub fn bind(&mut self, binds: Vec<Bind>) {
        self.binds = binds;
    }

    /// Has a detached mount attached at a directory when it is finished.
    pub fn add_host_mount(&mut self, path: Bytes, mount: OwnedFd) {
        self.host_mounts.push((path, mount));
    }

    /// Its user namespace.
    ///
    /// # Errors
    /// No descriptor is free.
    pub fn user_namespace(&self) -> std::io::Result<std::fs::File> {
        dvs_sys::guest_file::owner_of(self.mounts.as_fd())
    }

    /// Sets the options that are applied when it is finished.
    pub fn set_options(&mut self, options: SandboxOptions) {
        self.options = options;
    }

    /// Sets what pid 1 becomes. Unless it is idle, it must be launched before any other program.
    pub fn set_init_role(&mut self, role: InitRole) {
        self.init_role = role;
    }

    /// Has its FUSE root served from now on, by `serve`, and these files in it opened and read, until the
    /// container is wanted: its programs find them with the kernel.
    ///
    /// # Errors
    /// It is lost.
    pub fn look_ahead(
        &mut self,
        serve: impl FnOnce(OwnedFd),
        paths: Vec<Vec<u8>>,
    ) -> Result<(), StartError> {
        if let Some(fuse) = self.fuse.take() {
            serve(fuse);
        }
        let paths = paths.into_iter().map(Bytes::from).collect();
        let look = ToPrepared::Look { paths };
        frame::send(self.launcher.as_fd(), &look, &[]).map_err(lost)
    }

    /// Makes it the container that is wanted, which must fit; see [`Container::start`].
    ///
    /// # Errors
    /// See [`StartError`]; nothing is left then.
    pub fn finish(
        mut self,
        wanted: &ContainerSpec,
        serve_fuse: impl FnOnce(OwnedFd),
        events: EventSink,
    ) -> Result<Container, StartError> {
        wanted.validate().map_err(StartError::Spec)?;
        if !self.fits(wanted) {
            return Err(StartError::Spec("the container was prepared for another one".into()));
        }
        let finish = Finish {
            hostname: wanted.hostname.clone(),
            clocks: wanted.clocks,
            first_pid: wanted.first_pid,
            shares_memory: self.shares_memory,
            binds: std::mem::take(&mut self.binds),
        };
        let options = (self.options != SandboxOptions::default()).then_some(self.options);
        let mounts = std::mem::take(&mut self.host_mounts).into_iter();
        let mounts = mounts.map(|(path, mount)| (ToPrepared::HostMount(path), Some(mount)));
        let reserve = (!self.init_role.is_idle()).then_some(ToPrepared::ReserveInit);
        if reserve.is_some() {
            let role = ToKeeper::InitRole(self.init_role);
            frame::send(self.keeper.socket.as_fd(), &role, &[]).map_err(lost)?;
        }
        let others = [options.map(ToPrepared::Options), reserve, Some(ToPrepared::Finish(finish))];
        let others = others.into_iter().flatten();
        let send = |(message, fd): (ToPrepared, Option<OwnedFd>)| {
            frame::send(self.launcher.as_fd(), &message, fd.as_ref().map(AsFd::as_fd).as_slice())
        };
        let finished = mounts.chain(others.map(|it| (it, None))).try_for_each(send).map_err(lost);
        // Served while the launcher works: its looks into the file system wait for that.
        if let Some(fuse) = self.fuse.take() {
            serve_fuse(fuse);
        }
        // While the launcher works, too.
        let met = match (&self.network, &wanted.network) {
            (Some(handles), Network::Dc(network)) if self.spec.network != wanted.network => {
                handles.meet(network)
            }
            _ => Ok(()),
        };
        let finished = finished.and_then(|()| receive(self.launcher.as_fd(), BUILD_TIMEOUT));
        let mut attach = None;
        let failed = match finished {
            Ok((Finished::Done(more), descriptors)) => {
                self.warnings.extend(more);
                attach = descriptors.into_iter().next();
                met.err().map(|BuildError { step, errno }| StartError::Build { step, errno })
            }
            Ok((Finished::Failed { step, errno }, _)) => Some(StartError::Build { step, errno }),
            Err(error) => Some(error),
        };
        if let Some(error) = failed {
            self.keeper.end();
            return Err(error);
        }
        let (launcher, reader) =
            Launcher::new(self.launcher, LaunchId(0), (self.init, self.launcher_pid), events)
                .map_err(StartError::Keeper)?;
        self.keeper.reader = Some(reader);
        Ok(Container {
            listener: self.listener.into(),
            launcher,
            init_pidfd: self.init_pidfd,
            multiplexer: self.multiplexer,
            mounts: Mutex::new(self.fuse_root.into_iter().chain([self.mounts]).collect()),
            attach,
            network: self.network,
            init: self.init,
            init_role: self.init_role,
            launcher_pid: self.launcher_pid,
            warnings: self.warnings,
            cgroups: self.cgroups,
            keeper: Mutex::new(self.keeper),
        })
    }
}

pub(crate) fn wait_for_end(pidfd: &OwnedFd, limit: Duration) -> bool {
    descriptor::wait_readable(pidfd.as_fd(), Some(milliseconds(limit))).unwrap_or(false)
}

fn milliseconds(limit: Duration) -> u32 {
    u32::try_from(limit.as_millis()).unwrap_or(u32::MAX)
}

pub(crate) fn lost(why: impl std::fmt::Display) -> StartError {
    StartError::Lost(why.to_string())
}

pub(crate) fn receive<T: serde::de::DeserializeOwned>(
    socket: BorrowedFd<'_>,
    limit: Duration,
) -> Result<(T, Vec<OwnedFd>), StartError> {
    match descriptor::wait_readable(socket, Some(milliseconds(limit))) {
        Ok(true) => frame::receive(socket).map_err(lost),
        Ok(false) => Err(StartError::TimedOut(limit.as_secs())),
        Err(error) => Err(lost(error)),
    }
}

/// The process that keeps a container together. Ends, with all of its container, when dropped.
#[derive(Debug)]
pub(crate) struct Keeper {
    pub(crate) socket: OwnedFd,
    pid: u32,
    pub(crate) reader: Option<std::thread::JoinHandle<()>>,
    /// The result of the container's end.
    pub(crate) ended: Option<Result<(), EndError>>,
    stopped: bool,
}

impl Keeper {
    fn spawn(program: &KeeperProgram) -> Result<Keeper, StartError> {
        let (socket, pid) = match &program.zygote {
            Some(zygote) => zygote.fork(program)?,
            None => zygote::execute(program).map(|(socket, child)| (socket, child.id()))?,
        };
        Ok(Keeper::at(socket, pid))
    }

    /// One that is there; also one that a predecessor of this daemon has made.
    pub(crate) fn at(socket: OwnedFd, pid: u32) -> Keeper {
        Keeper { socket, pid, reader: None, ended: None, stopped: false }
    }

    /// The next answer of the keeper.
    pub(crate) fn receive(&self, limit: Duration) -> Result<FromKeeper, StartError> {
        receive(self.socket.as_fd(), limit).map(|(message, _)| message)
    }

    /// Asks the keeper to end the container and waits for it; what it says is left. The keeper itself ends
    /// then, which [`Keeper::stop`] waits for.
    pub(crate) fn end(&mut self) -> Vec<String> {
        let mut left = Vec::new();
        if frame::send(self.socket.as_fd(), &ToKeeper::End, &[]).is_ok() {
            let deadline = Instant::now() + END_TIMEOUT;
            while let Some(limit) = deadline.checked_duration_since(Instant::now()) {
                match self.receive(limit) {
                    Ok(FromKeeper::Ended { left: theirs }) => {
                        left = theirs;
                        break;
                    }
                    Ok(_) => {}
                    Err(_) => break,
                }
            }
        }
        descriptor::shut_down(self.socket.as_fd());
        left
    }

    /// Ends the keeper itself: closes its connection, and kills it if that does not help.
    pub(crate) fn stop(&mut self) {
        self.stopped = true;
        descriptor::shut_down(self.socket.as_fd());
        end_process(self.pid);
    }
}

/// Waits for a process that is about to end, and kills it if it does not. Most are children of this one; keepers
/// that a predecessor has made are not.
pub(crate) fn end_process(pid: u32) {
    if pid == 0 {
        // Nobody knows it; to wait(2) that would mean any child.
        return;
    }
    if let Ok(pidfd) = process::pidfd_open(pid)
        && !wait_for_end(&pidfd, END_TIMEOUT)
    {
        let _ = process::pidfd_send_signal(pidfd.as_fd(), libc::SIGKILL);
    }
    // A signal may interrupt it.
    while let Ok(None) = process::wait(pid as i32, libc::__WALL, 0) {}
}

impl Drop for Keeper {
    fn drop(&mut self) {
        if !self.stopped {
            // One that outlives its daemon would take the end of the connection for no order.
            self.end();
            self.stop();
        }
    }
}
