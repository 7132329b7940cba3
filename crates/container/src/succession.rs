//! The daemon's side of a container that outlives it: what it has kept, and how its successor takes the
//! container over. The other side is the keeper's ([`crate::keeper`]).

use crate::container::{Container, StartError};
use crate::frame;
use crate::handle::{EventSink, Launcher};
use crate::launch::{LaunchId, LauncherEvent};
use crate::messages::{FromKeeper, ToKeeper, VERSION};
use crate::network::Handles;
use crate::prepared::{BUILD_TIMEOUT, Keeper, lost, receive};
use crate::spec::ContainerSpec;
use dvs_sys::{clock, descriptor};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, Mutex};

/// Keeps descriptors at the keeper of a container, from where a successor of this daemon gets them. Cheap
/// to clone. Nothing is waited for: what was sent is kept, also when this process dies at once.
#[derive(Debug, Clone)]
pub struct DescriptorStore(Arc<OwnedFd>);

impl DescriptorStore {
    pub(crate) fn new(socket: OwnedFd) -> DescriptorStore {
        DescriptorStore(Arc::new(socket))
    }

    /// Keeps some under a kind and a number, in place of what was kept there.
    pub fn keep(&self, kind: u32, number: u64, descriptors: &[BorrowedFd<'_>]) {
        // A keeper that is gone has ended the container.
        let _ = frame::send(self.0.as_fd(), &ToKeeper::Keep { kind, number }, descriptors);
    }

    /// Keeps the container's network.
    pub fn keep_network(&self, network: &Handles) {
        self.keep(NETWORK, 0, &network.borrow());
    }

    /// Keeps them no longer.
    pub fn release(&self, kind: u32, number: u64) {
        let _ = frame::send(self.0.as_fd(), &ToKeeper::Release { kind, number }, &[]);
    }
}

/// Kind of the network's descriptors; others are free for the daemon.
const NETWORK: u32 = u32::MAX;

/// Descriptors that a predecessor had kept, with kind and number.
pub type Kept = (u32, u64, Vec<OwnedFd>);

/// A container whose daemon has died.
#[derive(Debug)]
pub struct Orphan {
    /// What it was prepared as.
    pub spec: ContainerSpec,
    /// What its daemon had kept.
    pub kept: Vec<Kept>,
    /// The highest number that a program has had.
    last: LaunchId,
    /// Programs that run: number, pid inside, pid outside. `None`: the launcher is frozen with them, and tells
    /// by the event `Resumed` when it is thawed.
    pub running: Option<Vec<(LaunchId, u32, u32)>>,
    /// `Exited` of programs, which the old daemon may not have heard.
    pub ended: Vec<LauncherEvent>,
    keeper: Keeper,
    launcher: OwnedFd,
    listener: OwnedFd,
    init_pidfd: OwnedFd,
    multiplexer: OwnedFd,
    network: Option<Handles>,
    init: u32,
    launcher_pid: u32,
    cgroups: Vec<String>,
}

/// Takes over the container whose keeper waits at a socket. Its programs go on as soon as its file system
/// and its trapped calls are served.
///
/// # Errors
/// [`StartError::Keeper`]: nobody waits there. The container ends if it fails later.
pub fn take_over(socket: &Path) -> Result<Orphan, StartError> {
    let stream = UnixStream::connect(socket).map_err(StartError::Keeper)?;
    let peer = descriptor::peer_credentials(stream.as_fd()).map_err(lost)?;
    let socket = OwnedFd::from(stream);
    let (message, descriptors) = receive::<FromKeeper>(socket.as_fd(), BUILD_TIMEOUT)?;
    let FromKeeper::Handover { version, spec, init, launcher: launcher_pid, cgroups } = message
    else {
        return Err(lost("unexpected message"));
    };
    // From here on a failure ends the container at once.
    let keeper = Keeper::at(socket, u32::try_from(peer.pid).unwrap_or(0));
    if version != VERSION {
        return Err(lost("it was made by another version of dvs"));
    }
    let mut descriptors = descriptors.into_iter();
    let mut next = || descriptors.next().ok_or_else(|| lost("a descriptor is missing"));
    let (listener, launcher, init_pidfd, multiplexer) = (next()?, next()?, next()?, next()?);
    let (mut kept, mut network) = (Vec::new(), None);
    loop {
        match receive(keeper.socket.as_fd(), BUILD_TIMEOUT)? {
            (FromKeeper::Kept { kind: NETWORK, .. }, descriptors) => {
                network = Handles::from(&mut descriptors.into_iter());
            }
            (FromKeeper::Kept { kind, number }, descriptors) => {
                kept.push((kind, number, descriptors));
            }
            (FromKeeper::AllKept, _) => break,
            _ => return Err(lost("unexpected message")),
        }
    }
    let (last, running, ended) = if crate::cgroup::is_frozen(&cgroups) {
        // No daemon has counted as far as the nanoseconds of the clock.
        (LaunchId(clock::real().unsigned_abs()), None, Vec::new())
    } else {
        match receive(launcher.as_fd(), BUILD_TIMEOUT)?.0 {
            LauncherEvent::Resumed { last, running, ended } => (last, Some(running), ended),
            _ => return Err(lost("unexpected event")),
        }
    };
    Ok(Orphan {
        spec: *spec,
        kept,
        last,
        running,
        ended,
        keeper,
        launcher,
        listener,
        init_pidfd,
        multiplexer,
        network,
        init,
        launcher_pid,
        cgroups,
    })
}

impl Orphan {
    /// Keeps descriptors for the next successor.
    ///
    /// # Errors
    /// When there is no descriptor for it.
    pub fn store(&self) -> std::io::Result<DescriptorStore> {
        Ok(DescriptorStore::new(self.keeper.socket.try_clone()?))
    }

    /// Makes it a container of this daemon; see [`Container::start`].
    ///
    /// # Errors
    /// When there is no thread.
    pub fn adopt(mut self, events: EventSink) -> Result<Container, StartError> {
        let (launcher, reader) =
            Launcher::new(self.launcher, self.last, (self.init, self.launcher_pid), events)
                .map_err(StartError::Keeper)?;
        self.keeper.reader = Some(reader);
        if let Some(network) = &self.network {
            network.forget_answers().map_err(lost)?;
        }
        Ok(Container {
            listener: self.listener.into(),
            launcher,
            init_pidfd: self.init_pidfd,
            multiplexer: self.multiplexer,
            mounts: Mutex::default(),
            attach: None,
            network: self.network,
            init: self.init,
            init_role: crate::InitRole::Idle,
            launcher_pid: self.launcher_pid,
            warnings: Vec::new(),
            cgroups: self.cgroups,
            keeper: Mutex::new(self.keeper),
        })
    }
}
