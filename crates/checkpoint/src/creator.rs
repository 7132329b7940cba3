//! Finds a process with the pid that `SO_PEERCRED` showed, if the connection's creator is not being restored.

use crate::Sandbox;
use crate::error::{Error, Result, busy};
use crate::tracee::{Tracee, syscall};
use dvs_sys::task::TaskStatus;

/// A stopped process that makes one call in the creator's name.
pub(crate) struct Creator<'a> {
    tracee: Option<Tracee>,
    /// For a temporary process: its parent, and its pid.
    parent: Option<(&'a Tracee, u32)>,
}

impl<'a> Creator<'a> {
    /// Stops the process that has `pid` here. If there is none, `parent` gets a temporary child with that pid.
    pub(crate) fn new(sandbox: &dyn Sandbox, parent: &'a Tracee, pid: u32) -> Result<Self> {
        sandbox.free_pid(pid);
        let mut all = sandbox.processes().into_iter().filter_map(|it| TaskStatus::read(it).ok());
        let (mut tracee, parent) = if let Some(status) = all.find(|it| it.inner_process() == pid) {
            let seized = sandbox
                .admit(status.process, &status)
                .and_then(|()| Tracee::seize(status.process, sandbox.cookie()));
            let refuse = |why: Error| {
                busy(format!(
                    "process {pid} made one of its Unix connections, and must repeat that: {why}"
                ))
            };
            (seized.or_else(refuse)?, None)
        } else {
            // It shares the memory, so nothing is copied, and it sends no signal when it ends.
            let child = crate::restore::create_child(sandbox, parent, libc::CLONE_VM, pid);
            sandbox.finish_choosing_pids();
            (child?, Some((parent, pid)))
        };
        let opened = tracee.open_channel(0);
        let creator = Creator { tracee: Some(tracee), parent };
        opened.map(|()| creator)
    }

    pub(crate) fn tracee(&self) -> Option<&Tracee> {
        self.tracee.as_ref()
    }
}

impl Drop for Creator<'_> {
    fn drop(&mut self) {
        // Both fail only if the process has been killed.
        if let Some(mut tracee) = self.tracee.take() {
            let _ = tracee.close_channel();
        }
        if let Some((parent, pid)) = self.parent {
            let _ = syscall!(parent, SYS_wait4, pid, 0, libc::__WALL, 0);
        }
    }
}
