//! What the container does for listeners that are passed (`dvs_net::lending`).

use crate::net::socket_proxy::other;
use dvs_carry::{Holders, IdMap};
use dvs_container::Launcher;
use dvs_container::launch::{SocketOwner, SocketRequest};
use dvs_net::lending::{Caller, Finder, Ground};
use dvs_sys::descriptor::peer_credentials;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

pub(super) struct StandIns {
    pub(super) launcher: Launcher,
    /// Its pid: all processes of the container descend from it.
    pub(super) ancestor: u32,
    /// Of users, and of groups.
    pub(super) ids: (IdMap, IdMap),
}

impl Ground for StandIns {
    fn apart(&self, family: i32, beside: Option<BorrowedFd<'_>>) -> Result<Vec<OwnedFd>, i32> {
        self.launcher.sockets(SocketRequest::Apart(family), beside)
    }

    fn udp(&self, family: i32) -> Result<OwnedFd, i32> {
        self.launcher.socket(SocketRequest::Udp(family), None)
    }

    fn listening(&self, kind: i32, name: &[u8]) -> Result<OwnedFd, i32> {
        self.launcher.socket(SocketRequest::Listening { kind, name: name.to_vec().into() }, None)
    }

    fn caller(&self, connection: &OwnedFd) -> Result<Caller, i32> {
        let owner = other(connection, (&self.ids.0, &self.ids.1))?.0.owner;
        Ok(Caller { pid: owner.pid, uid: owner.uid, gid: owner.gid })
    }

    fn enqueue(&self, listener: &OwnedFd, caller: Caller) -> Result<(OwnedFd, i32), i32> {
        let Caller { pid, uid, gid } = caller;
        let request = SocketRequest::Enqueued(SocketOwner { pid, uid, gid, groups: Vec::new() });
        let made = self.launcher.sockets(request, Some(listener.as_fd()))?;
        let [ours, alike] = <[OwnedFd; 2]>::try_from(made).map_err(|_| libc::EPROTO)?;
        Ok((ours, peer_credentials(alike.as_fd()).map_err(|error| error.errno)?.pid))
    }

    fn finder(&self, inode: u64) -> Finder {
        let mut holders = Holders::new(inode, self.ancestor);
        Box::new(move || holders.copy())
    }
}
