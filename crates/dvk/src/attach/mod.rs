//! Ordinary processes attached to their node's daemon.
//!
//! ```no_run
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//! let dc = dvs_dvk::attach("/dev/dvk")?;
//! let server = dc.resolve("counter", Duration::from_secs(5))?;
//! let answer = dc.endpoint()?.call(&server, b"add".to_vec(), Duration::from_secs(5))?;
//! # Ok(()) }
//! ```
//! An attached process has an exchange of its own, and so everything that a daemon's endpoints have.
//! It is one more *life* on its node ([`crate::core::life`]): who sends to it from elsewhere needs to
//! know nothing of that. Frames go by rings of shared memory ([`channel`]): one to the daemon, which
//! passes on what is for other nodes ([`daemon`]), and one to each process of the same node and
//! container that it speaks with, which the daemon makes when they first do ([`hub`]).
//!
//! Nobody trusts an attached process: the ring says who it is, its container is compared with every
//! frame, what it sends is bounded and checked as what comes from another host, and the daemon never
//! waits for it.

pub(crate) mod channel;
pub(crate) mod daemon;
mod detours;
pub(crate) mod hub;
mod protocol;
mod role;
mod watch;

use crate::dc::Dc;
use crate::ids::Address;
use crate::node::{Node, NodeConfig};
use channel::Channel;
use dvs_sys::close_on_fork::CloseOnFork;
use dvs_sys::descriptor::{Poll, poll};
use dvs_sys::memory::SharedMemory;
use dvs_sys::poll::EventFd;
use hub::Hub;
use protocol::Control;
use std::io::{Error, ErrorKind};
use std::ops::Deref;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The daemon has so long to say welcome.
const WELCOME: Duration = Duration::from_secs(10);

/// Why a process was not attached.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    /// Nobody listens there.
    #[error("{path}: {error}; is the node's daemon running, and is this its socket?")]
    Connect {
        /// Where it was tried.
        path: String,
        /// What the system said.
        error: Error,
    },
    /// The container has as many processes as it may.
    #[error("as many processes are attached to the container as may be")]
    Full,
    /// What is at the other end did not say welcome.
    #[error("the daemon did not say welcome: {0}")]
    Refused(Error),
}

/// Where a process attaches: the path of a socket, or a connection that it was given.
#[derive(Debug)]
pub enum AttachPoint {
    /// The path of the daemon's socket.
    Path(PathBuf),
    /// A connection that somebody else has made.
    Connection(OwnedFd),
}

impl From<OwnedFd> for AttachPoint {
    fn from(connection: OwnedFd) -> Self {
        AttachPoint::Connection(connection)
    }
}

impl<P: AsRef<Path> + ?Sized> From<&P> for AttachPoint {
    fn from(path: &P) -> Self {
        AttachPoint::Path(path.as_ref().to_owned())
    }
}

/// The container that this process is attached to; everything that a [`Dc`] can do. The process
/// detaches, and its endpoints end, when this is dropped; that waits up to two seconds for receivers to make room for
/// what was posted.
///
/// A process may attach more than once, and to several containers. After `fork` only the parent may
/// use it: a child attaches itself.
#[derive(Debug)]
pub struct Attached {
    node: Node,
    dc: Dc,
}

impl Deref for Attached {
    type Target = Dc;

    fn deref(&self) -> &Dc {
        &self.dc
    }
}

impl Drop for Attached {
    fn drop(&mut self) {
        let shared = self.node.shared();
        if let Some(hub) = &shared.hub {
            hub.linger(shared);
        }
        self.node.close();
    }
}

/// Attaches this process to its node's daemon.
///
/// # Errors
/// When there is no daemon, or it does not take one more process.
pub fn attach(to: impl Into<AttachPoint>) -> Result<Attached, AttachError> {
    let control = match to.into() {
        AttachPoint::Connection(connection) => UnixStream::from(connection),
        AttachPoint::Path(path) => UnixStream::connect(&path)
            .map_err(|error| AttachError::Connect { path: path.display().to_string(), error })?,
    };
    // Its end is that of this process, whatever children it leaves.
    let control = CloseOnFork::from(control);
    let refused = AttachError::Refused;
    control.set_read_timeout(Some(WELCOME)).map_err(refused)?;
    let ended = || refused(Error::new(ErrorKind::UnexpectedEof, "it closed the connection"));
    let (welcome, memory) = Control::receive(&control, 0).map_err(refused)?.ok_or_else(ended)?;
    let Control::Welcome { node, home, node_life, life, dc } = welcome else {
        return Err(AttachError::Full);
    };
    let broken = || refused(ErrorKind::InvalidData.into());
    let memory = memory.ok_or_else(broken)?;
    let channel = Channel::join(memory.as_fd()).ok_or_else(broken)?;
    control.set_read_timeout(None).map_err(refused)?;
    let hub = Hub::new((node, node_life), channel, control);
    let node = Node::attached(NodeConfig::new(node, [0; 16], life), hub);
    let shared = node.shared();
    let reserve = EventFd::new().ok();
    shared.spawn("dvk-attached", move |shared| listen(shared, reserve));
    shared.spawn("dvk-drive", |shared| {
        if let Some(hub) = &shared.hub {
            hub.run_background(shared);
        }
    });
    let dc = node.dc(dc, home);
    Ok(Attached { node, dc })
}

/// Takes rings to other processes, until the daemon is gone.
fn listen(shared: &std::sync::Arc<crate::node::Shared>, mut reserve: Option<EventFd>) {
    let Some(hub) = &shared.hub else { return };
    // Memory is only mapped, so one free number does: it is kept for that while nothing comes.
    let mut next = || {
        let reserve = reserve.take().or_else(|| EventFd::new().ok());
        while let Ok(0) = poll(&mut [Poll::readable(hub.control.as_fd())], None) {}
        drop(reserve);
        Control::receive_patiently(&hub.control)
    };
    while let Ok(Some((message, memory))) = next() {
        match (message, memory) {
            (Control::Ring { life }, Some(memory)) => {
                match daemon::ring_side(life, shared.config.incarnation, memory.as_fd()) {
                    Some(channel) => hub.add_ring(life, channel),
                    None => hub.no_ring(life),
                }
            }
            (Control::NoRing { life } | Control::Ring { life }, _) => hub.no_ring(life),
            (Control::Shared { region, taken }, _) => hub.shared(region, taken),
            (Control::Mapped { length }, memory) => {
                let length = usize::try_from(length).unwrap_or(0);
                hub.got_memory(
                    memory.and_then(|memory| SharedMemory::map(memory.as_fd(), length).ok()),
                );
            }
            (Control::Unmap { life, endpoint, region }, _) => {
                let NodeConfig { id: node, .. } = shared.config;
                for dc in shared.dcs.lock().unwrap().keys() {
                    let endpoint = Address { dc: *dc, node, incarnation: life, number: endpoint };
                    hub.mapped.remove(endpoint, region);
                }
            }
            _ => break,
        }
    }
    // Without its daemon a process reaches nobody: whoever waits hears that its node is closed.
    shared.close();
}
