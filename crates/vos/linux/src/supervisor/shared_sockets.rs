//! Sockets that have holders on several nodes.

use super::Personality;
use super::shared::tell;
use dvs_sys::process::{pidfd_open, pidfd_send_signal};
use dvs_sys::seccomp::Notification;
use dvs_sys::task::TaskStatus;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

/// How long `shutdown` waits for output that the socket's peer is not reading. It then completes in the background.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(250);

impl Personality {
    /// The socket of a `shutdown` that could cut off output of other nodes.
    fn shared_socket(&self, call: &Notification) -> Option<OwnedFd> {
        let [number, how] = [0, 1].map(|at| call.arguments[at] as u32 as i32);
        let connections = self.connections.as_ref()?;
        if !matches!(how, libc::SHUT_WR | libc::SHUT_RDWR) {
            return None;
        }
        let socket = self.last_caller.duplicate(call.pid, number)?;
        // Any other file could be in the tree, which this thread must not wait for.
        dvs_sys::inet::protocol(&socket).ok()?;
        let inode = dvs_sys::stat::fstat(&socket).ok()?.inode;
        let is_exported = self.carry.carrier().is_some_and(|it| it.is_exported_socket(inode));
        (is_exported || connections.is_shared(inode)).then_some(socket)
    }

    /// Lets a `shutdown` proceed unless its socket has holders on other nodes.
    pub(crate) fn shutdown_at_once(&self, call: &Notification) -> bool {
        let is_local = self.shared_socket(call).is_none();
        if is_local {
            let _ = self.listener.proceed(call.id);
        }
        is_local
    }

    /// Shuts a socket down after the output of its holders on other nodes.
    pub(crate) fn shutdown(&self, call: &Notification) {
        let is_deferred = self.shared_socket(call).is_some_and(|socket| {
            let inherited = self.carry.carrier().and_then(|it| it.shut_down_after_output(&socket));
            // The carrier itself continues with the nodes to which the socket was passed.
            let done =
                inherited.or_else(|| self.connections.as_ref()?.shut_down_after_output(&socket));
            let is_deferred = done.is_some();
            if is_deferred && call.arguments[1] as u32 as i32 == libc::SHUT_RDWR {
                dvs_sys::socket::end_reading(&socket);
            }
            if let Some(done) = done {
                let _ = done.recv_timeout(SHUTDOWN_TIMEOUT);
            }
            is_deferred
        });
        // Repeating the call could fail with `ENOTCONN`.
        let _ = if is_deferred {
            self.listener.answer(call.id, 0)
        } else {
            self.listener.proceed(call.id)
        };
    }

    /// Reports that two nodes have read the same bytes of a passed connection, and kills the process if it is a holder.
    pub fn report_double_read(&self, process: u32, is_holder: bool) {
        let cause = "programs on two nodes have read the same bytes of a passed connection";
        self.report_failure(process, Some(cause), is_holder);
    }

    /// Names a failure of distribution on a process's standard error, and kills the process if `is_fatal`.
    pub fn report_failure(&self, process: u32, cause: Option<&str>, is_fatal: bool) {
        let (Ok(handle), Ok(status)) = (pidfd_open(process), TaskStatus::read(process)) else {
            return;
        };
        if let Some(cause) = cause {
            tell(&status, format!("dvs: {cause}; run with --place home\n"));
        }
        if is_fatal {
            let _ = pidfd_send_signal(handle.as_fd(), libc::SIGKILL);
        }
    }
}
