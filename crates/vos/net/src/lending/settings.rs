//! What a program has set on a socket, for one that is to look like it on another node.

use super::{Lending, errno};
use dvs_sys::error::Result as SysResult;
use dvs_sys::inet::{self, SocketInfo};
use dvs_sys::{descriptor, listener, socket};
use serde::{Deserialize, Serialize};
use std::os::fd::{AsFd, OwnedFd};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Settings {
    nonblocking: bool,
    options: Vec<Option<listener::Value>>,
    buffers: [i32; 2],
}

impl Settings {
    pub(super) fn of(socket: &OwnedFd) -> SysResult<Settings> {
        Ok(Settings {
            nonblocking: descriptor::status_flags(socket.as_fd())? & libc::O_NONBLOCK != 0,
            options: listener::options(socket),
            buffers: socket::buffers(socket)?,
        })
    }

    /// For a socket that is not bound yet.
    pub(super) fn give(&self, socket: &OwnedFd) -> SysResult<()> {
        listener::set_options(socket, &self.options)?;
        socket::set_buffers(socket, self.buffers)?;
        descriptor::set_nonblocking(socket.as_fd(), self.nonblocking)
    }
}

/// A socket of TCP or UDP without a port. It has nothing to share yet, so the receiver gets a new one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unused {
    family: i32,
    is_tcp: bool,
    settings: Settings,
}

impl Unused {
    /// `None` of any other socket.
    #[must_use]
    pub fn of(info: &SocketInfo, socket: &OwnedFd) -> Option<Unused> {
        let is_tcp = info.protocol == libc::IPPROTO_TCP;
        let unused = (is_tcp || info.protocol == libc::IPPROTO_UDP)
            && inet::local_address(socket).ok()?.port() == 0;
        unused.then_some(Unused {
            family: info.family,
            is_tcp,
            settings: Settings::of(socket).ok()?,
        })
    }
}

impl Lending {
    /// The socket for a program here. May wait.
    ///
    /// # Errors
    /// errno.
    pub fn make_unused(
        &self,
        Unused { family, is_tcp, settings }: &Unused,
    ) -> Result<OwnedFd, i32> {
        let socket =
            if *is_tcp { self.member()?.socket(*family) } else { self.ground.udp(*family) }?;
        settings.give(&socket).map_err(errno)?;
        Ok(socket)
    }
}
