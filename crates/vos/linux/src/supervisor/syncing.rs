//! sync(2), syncfs(2) and a sync_file_range(2) that waits. The kernel passes none of them to a FUSE server, so without
//! this they would sync nothing of the tree.

use super::Personality;
use crate::messages::{Answer, Request};
use crate::ports::PeerError;
use dvs_sys::seccomp::Notification;
use dvs_sys::task;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a node may take to write back; longer than one can be silent before it counts as lost.
const DEADLINE: Duration = Duration::from_secs(60);

impl Personality {
    /// Syncs the tree. Then the call goes on, for whatever else it means.
    pub(super) fn sync(&self, call: &Notification) {
        let mut done = self.flush_files();
        for (_, answer) in self.ask_each(&self.other_nodes(), &Request::Flush, DEADLINE) {
            done = done.and(match answer {
                // Its programs are gone with it.
                Ok(Answer::Done(0)) | Err(PeerError::Gone(_)) => Ok(()),
                Ok(Answer::Done(errno)) => Err(errno),
                _ => Err(libc::EIO),
            });
        }
        let _ = match done.and(self.files.sync()) {
            Err(errno) if i64::from(call.number) == libc::SYS_syncfs => {
                self.listener.fail(call.id, errno)
            }
            Err(errno) if i64::from(call.number) == libc::SYS_sync_file_range => {
                // The error may be another file's.
                self.files.keep_error(errno);
                self.listener.fail(call.id, errno)
            }
            // sync(2) tells nothing.
            done => {
                done.err().into_iter().for_each(|errno| self.files.keep_error(errno));
                self.listener.proceed(call.id)
            }
        };
    }

    /// Gives the server all that this node's programs have written, also through shared mappings.
    pub(super) fn flush_files(&self) -> Result<(), i32> {
        for inode in self.shared_mappings().map(|file| file.inode).collect::<BTreeSet<_>>() {
            self.files.write_back_mapped(inode);
        }
        self.files.flush()
    }

    fn shared_mappings(&self) -> impl Iterator<Item = task::MappedFile> {
        let processes = task::descendants(vec![self.init, self.launcher.process()]);
        processes.flat_map(task::mapped_files).filter(|file| file.is_shared)
    }
}
