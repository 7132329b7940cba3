//! Pid 1, where it is more than an idle process of each node.

use super::Personality;
use dvs_container::view::ViewRequest;
use dvs_sys::process;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// Who the container's pid 1 is.
#[derive(Debug)]
pub(crate) enum Init {
    /// The first program, with its pidfd. It runs on this node and stays here.
    Program(OwnedFd),
    /// Pid 1 of this other node.
    Remote(u16),
}

impl Personality {
    /// Pid 1 of this node is the container's first program.
    pub fn set_init_program(&self, pidfd: OwnedFd) {
        let _ = self.shared_init.set(Init::Program(pidfd));
    }

    /// The container's pid 1 is that of another node: signals go there, and `/proc/1` shows it.
    pub fn set_init_node(self: &Arc<Self>, node: u16) {
        let _ = self.shared_init.set(Init::Remote(node));
        // At once, because a symbolic link can lead there unnoticed.
        if self.mount_view()
            && let Err(errno) = self.launcher.view(ViewRequest::Init)
        {
            let error = std::io::Error::from_raw_os_error(errno);
            log::warn!("/proc/1 shows the idle pid 1 of node {}: {error}", self.config.node);
        }
    }

    /// The other node that has the container's pid 1.
    pub(crate) fn init_node(&self) -> Option<u16> {
        match self.shared_init.get()? {
            Init::Remote(node) => Some(*node),
            Init::Program(_) => None,
        }
    }

    pub(crate) fn init_is_program(&self) -> bool {
        matches!(self.shared_init.get(), Some(Init::Program(_)))
    }

    /// Whether a pid is that of a pid 1 which is no program of the user.
    pub(crate) fn is_builtin_init(&self, pid: u32) -> bool {
        pid == 1 && !self.init_is_program()
    }

    /// Signals a program that is pid 1, or its group. This is done from outside the pid namespace, because inside it
    /// `SIGKILL` and `SIGSTOP` have no effect on pid 1, and `kill` cannot name group 1.
    pub(super) fn signal_init(&self, signal: i32, group: bool) -> Result<(), i32> {
        let Some(Init::Program(pidfd)) = self.shared_init.get() else { return Err(libc::ESRCH) };
        let sent = if group {
            // As long as pid 1 exists, no other group has its number.
            process::pidfd_send_signal(pidfd.as_fd(), 0)
                .and_then(|()| process::kill(-self.init.cast_signed(), signal))
        } else {
            process::pidfd_send_signal(pidfd.as_fd(), signal)
        };
        sent.map_err(|error| error.errno)
    }
}
