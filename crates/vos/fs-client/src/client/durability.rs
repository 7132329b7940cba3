//! Syncing the tree, and noting what was [lost](crate::losses) before.

use super::{Answer, Client, OWN};
use crate::losses::Losses;
use dvs_fs::messages::{Credentials, InodeId, Operation, Outcome};
use std::sync::MutexGuard;

impl Client {
    pub(crate) fn losses(&self) -> MutexGuard<'_, Losses> {
        self.losses.lock().unwrap()
    }

    /// The server has refused a change that was answered here.
    pub(crate) fn lose(&self, inode: InodeId, errno: i32) {
        if self.losses().add(inode, errno) && !self.is_gone() {
            let error = std::io::Error::from_raw_os_error(errno);
            log::error!("a change of a file that programs take for done has failed: {error}");
        }
    }

    /// Does a write whose caller cannot take a short answer. The rest of one brings the error.
    pub(crate) fn write_whole(&self, who: Credentials, write: Operation) -> Result<Answer, i32> {
        let answer = self.perform(who, write.clone())?;
        let (
            Operation::Write { inode, handle, offset, data, .. },
            &Outcome::Written { length, .. },
        ) = (write, &answer.outcome)
        else {
            return Err(libc::EIO);
        };
        let rest = data.get(length as usize..).ok_or(libc::EIO)?;
        if rest.is_empty() {
            return Ok(answer);
        }
        let (offset, append, kill_privileges) = (offset + u64::from(length), false, false);
        let again = Operation::Write {
            inode,
            handle,
            offset,
            append,
            kill_privileges,
            data: rest.to_vec().into(),
        };
        match self.perform(who, again)?.outcome {
            Outcome::Written { length: more, size } if more as usize == rest.len() => {
                Ok(Answer { outcome: Outcome::Written { length: length + more, size }, ..answer })
            }
            _ => Err(libc::ENOSPC),
        }
    }

    /// An error of [`Client::flush_tree`] or [`Client::sync_tree`] was told to nobody, and is kept for the next one.
    pub fn keep_error(&self, errno: i32) {
        self.losses().add_to_tree(errno);
    }

    /// Has the kernel write back the stores to a mapped file, and waits for that. The next
    /// [`Client::flush_tree`] reports a failure.
    pub fn write_back_mapped(&self, inode: InodeId) {
        for kernel in self.invalidators() {
            kernel.write_back(inode).unwrap_or_else(|errno| self.keep_error(errno));
        }
    }

    /// Gives the server all that was answered here.
    ///
    /// # Errors
    /// errno, positive, of the first change that it has refused since the last call.
    pub fn flush_tree(&self) -> Result<(), i32> {
        self.write_back_all();
        self.losses().at_sync_of_tree()
    }

    /// Has the server put all that it has on stable storage.
    ///
    /// # Errors
    /// errno, positive.
    pub fn sync_tree(&self) -> Result<(), i32> {
        self.perform(OWN, Operation::SyncTree).map(drop)
    }
}
