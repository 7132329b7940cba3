//! What the container does for the sockets that placed programs inherit: it makes their stand-ins, and passes
//! descriptors as over any other connection between nodes.

use super::socket_proxy::PartDoors;
use dvs_carry::{Maker, SocketHost};
use dvs_container::launch::SocketOwner;
use dvs_net::streams::{Doors, Streams};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};

/// See the module.
pub(crate) struct Inherited {
    pub(crate) doors: Arc<PartDoors>,
    /// Pid 1 of the container, outside.
    pub(crate) init: u32,
    /// Whether the container has the level for `SocketNote::Shutdown`.
    pub(crate) shares_sockets: bool,
    pub(crate) streams: Weak<Streams>,
}

impl SocketHost for Inherited {
    fn pair(&self, Maker { pid, uid, gid }: Maker) -> Result<(OwnedFd, OwnedFd), i32> {
        // Not by the daemon: a socket shows who made it, and leads into the network namespace where that was.
        let owner = SocketOwner { pid, uid, gid, groups: Vec::new() };
        self.doors.launcher.socket_pair(libc::SOCK_STREAM, (Vec::new(), Vec::new()), owner)
    }

    fn reaper(&self) -> u32 {
        self.init
    }

    fn pack(&self, to: u16, descriptors: Vec<OwnedFd>) -> Result<Vec<u8>, String> {
        self.doors.pack(to, descriptors)
    }

    fn pack_peeked(&self, to: u16, descriptors: Vec<OwnedFd>) -> Result<Vec<u8>, String> {
        self.doors.pack_peeked(to, descriptors)
    }

    fn can_request_shutdown(&self) -> bool {
        self.shares_sockets
    }

    fn shut_down(&self, socket: &OwnedFd) {
        if self.streams.upgrade().and_then(|it| it.shut_down_after_output(socket)).is_none() {
            dvs_sys::socket::end_writing(socket);
        }
    }

    fn unpack(&self, from: u16, content: &[u8]) -> Result<Vec<OwnedFd>, i32> {
        self.doors.unpack(from, content)
    }

    fn returned(&self, by: u16, content: &[u8]) {
        self.doors.returned(by, content);
    }

    fn refused(&self, program: u32, why: &str) {
        self.doors.descriptors_refused(program, why);
    }
}
