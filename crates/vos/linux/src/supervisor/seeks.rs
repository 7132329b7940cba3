//! `lseek` of programs that share a file offset with another node, and the calls that read at that offset in the kernel.
//!
//! Only those programs and their descendants trap all of them. Their filter has a listener of its own. Other programs
//! trap `sendfile` and `splice` without an offset, because they may have received an unseekable proxy.

use super::Personality;
use dvs_carry::{Carried, CarriedDescriptor};
use dvs_container::launch::LaunchId;
use dvs_sys::seccomp::{Listener, Notification};
use dvs_sys::task;

/// Whether a program gets a proxy for a regular file.
pub(crate) fn shares_offset(descriptors: &[CarriedDescriptor]) -> bool {
    descriptors.iter().any(|it| matches!(it.what, Carried::Description { .. }))
}

/// The descriptor that a call seeks or reads.
fn source(call: &Notification) -> i32 {
    call.arguments[usize::from(i64::from(call.number) == libc::SYS_sendfile)] as i32
}

pub(super) fn is_proxy(thread: u32, descriptor: i32) -> bool {
    task::link(thread, &format!("fd/{descriptor}"))
        .is_ok_and(|link| dvs_fs_client::is_attached_link(&link))
}

impl Personality {
    /// Makes the launch with this number trap `lseek`. The first call waits for the launcher.
    pub(crate) fn trap_seeks(&self, id: LaunchId) -> Result<(), i32> {
        if self.listener.second().is_none() {
            let listener = Listener::from(self.launcher.seek_listener()?);
            // Before Linux 6.6 the answers are only slower.
            let _ = listener.set_sync_wake_up();
            self.listener.attach(listener);
            self.wake_reception();
        }
        self.launcher.trap_seeks(id);
        Ok(())
    }

    /// Lets the call proceed unless its descriptor is a proxy file; false if it is.
    pub(super) fn seek_at_once(&self, call: &Notification) -> bool {
        if is_proxy(call.pid, source(call)) {
            return false;
        }
        let _ = self.listener.proceed(call.id);
        true
    }

    pub(super) fn seek(&self, call: &Notification) {
        let [_, offset, whence, ..] = call.arguments;
        let file = self.last_caller.duplicate(call.pid, source(call));
        let result = file.filter(|_| self.listener.is_valid(call.id)).and_then(|file| {
            let carrier = self.carry.carrier()?;
            if i64::from(call.number) != libc::SYS_lseek {
                carrier.refresh_proxy(file.into());
                return None;
            }
            carrier.seek_shared(file.into(), offset.cast_signed(), whence as i32)
        });
        let _ = match result {
            Some(Ok(offset)) => self.listener.answer(call.id, offset.cast_signed()),
            Some(Err(errno)) => self.listener.fail(call.id, errno),
            None => self.listener.proceed(call.id),
        };
    }
}
