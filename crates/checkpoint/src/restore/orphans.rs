//! Recreates a process whose parent has ended, in its former session and process group.
//!
//! A process inherits its session, and gets pid 1 as its parent only by outliving the first one.

use super::{check_pid, clone};
use crate::Sandbox;
use crate::error::Result;
use crate::tracee::{Tracee, syscall};
use serde::{Deserialize, Serialize};

/// The ids of a tree's root that pid 1 has adopted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Orphan {
    /// Its own pid.
    pub pid: u32,
    /// Its process group.
    pub group: u32,
    /// Its session.
    pub session: u32,
}

impl Orphan {
    /// Creates a placeholder for [`crate::Restorer::new`] as a grandchild of `ancestor`.
    ///
    /// `ancestor` is a placeholder in the orphan's session, or in any if the orphan leads it. The process between
    /// them has the free pid `parent`. It creates the orphan's group if that has the same number.
    ///
    /// # Errors
    /// One of the pids is in use, or the group does not exist in the session.
    pub fn create(self, sandbox: &dyn Sandbox, ancestor: &Tracee, parent: u32) -> Result<Tracee> {
        let fork = |from: &Tracee, pid| {
            clone(sandbox, from, 0, pid)?;
            let child = from.adopt_child()?;
            check_pid(child.pid, pid).map(|()| child)
        };
        let between = fork(ancestor, parent)?;
        if parent == self.group {
            syscall!(between, SYS_setpgid, 0, 0)?;
        }
        let orphan = fork(&between, self.pid)?;
        sandbox.finish_choosing_pids();
        if self.session == self.pid {
            syscall!(orphan, SYS_setsid)?;
        } else {
            syscall!(orphan, SYS_setpgid, 0, self.group)?;
        }
        drop(between);
        // An ancestor that ignores SIGCHLD has nothing to reap.
        let _ = syscall!(ancestor, SYS_wait4, parent, 0, libc::__WALL, 0);
        ancestor.take_signal(libc::SIGCHLD as u64)?;
        Ok(orphan)
    }
}
