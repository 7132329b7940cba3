//! What is held back for a moment (see [`crate::gather`]) where it must not be lost with this process.
//!
//! Each write and change stands in the journal before it is answered, and leaves it when it has been
//! written back. A successor does what it finds there once more, which changes nothing where it was done;
//! but not what belongs to a request that was not answered, since it will do that itself.

use crate::client::{Client, OWN};
use dvs_fs::messages::{AttributeChanges, InodeId, Operation, Outcome};
use dvs_journal::Journal;
use dvs_journal::store::Key;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Kind of it in the journal: by the file's number and its place in the order of what is held back of it.
const HELD: u32 = 19;

/// One answer that was given without the server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Held {
    /// Offset and bytes.
    Write(u64, #[serde(with = "serde_bytes")] Vec<u8>),
    /// Mode and times.
    Change(AttributeChanges),
}

/// What a predecessor has left, with the requests that it belongs to.
#[derive(Debug)]
pub(crate) struct Left(Vec<(Key, (u64, Held))>);

impl Left {
    /// `unanswered`: requests that will be served again.
    pub(crate) fn take(journal: &Journal, unanswered: &[u64]) -> Left {
        let mut all = journal.take::<(u64, Held)>(HELD);
        all.sort_by_key(|(key, _)| *key);
        let (again, rest): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|(_, (request, _))| unanswered.contains(request));
        again.into_iter().for_each(|(key, _)| journal.remove(key));
        Left(rest)
    }

    /// It cannot be written back.
    pub(crate) fn give_up(self, client: &Client, journal: &Journal) {
        for (key, _) in self.0 {
            log::warn!("a change of file {} is lost", key.first);
            client.lose(InodeId { number: key.first, generation: 0 }, libc::EIO);
            journal.remove(key);
        }
    }
}

impl Client {
    /// From now on what is held back outlives this process.
    pub(crate) fn outlive(&self, journal: &Arc<Journal>) {
        let _ = self.journal.set(Arc::clone(journal));
    }

    /// Writes back what a predecessor held back. What remains is of files that were not found, or have failed.
    pub(crate) fn write_back_left(&self, journal: &Journal, left: Left) -> Left {
        let mut rest: Vec<(Key, (u64, Held))> = Vec::new();
        for (key, (request, held)) in left.0 {
            let inode = InodeId { number: key.first, generation: 0 };
            // Nothing overtakes what came before it.
            let waits = rest.last().is_some_and(|(before, _)| before.first == key.first);
            if waits || self.do_held(inode, held.clone()).is_err() {
                rest.push((key, (request, held)));
            } else {
                journal.remove(key);
            }
        }
        Left(rest)
    }

    fn do_held(&self, inode: InodeId, held: Held) -> Result<(), i32> {
        let (offset, data) = match held {
            Held::Change(changes) => {
                let operation = Operation::SetAttributes { inode, handle: None, changes };
                return self.perform(OWN, operation).map(drop);
            }
            Held::Write(offset, data) => (offset, data.into()),
        };
        let flags = libc::O_WRONLY.cast_unsigned();
        let opened = self.perform(OWN, Operation::Open { inode, flags })?;
        let Outcome::Opened { handle, .. } = opened.outcome else { return Err(libc::EIO) };
        let (append, kill_privileges) = (false, false);
        let write = Operation::Write { inode, handle, offset, append, kill_privileges, data };
        let wrote = self.write_whole(OWN, write);
        self.perform(OWN, Operation::Release { inode, handle, owner: None })?;
        wrote.map(drop)
    }

    /// Something is about to be answered here; `count`: how much of this file is held back already.
    pub(crate) fn keep_held(&self, inode: InodeId, count: &mut u32, held: impl FnOnce() -> Held) {
        if let Some(journal) = self.journal.get() {
            let key = Key { kind: HELD, first: inode.number, second: u64::from(*count) };
            journal.put(key, &(Journal::served(), held()));
            *count += 1;
        }
    }

    /// All that was held back of a file is written back.
    pub(crate) fn drop_held(&self, inode: InodeId, count: &mut u32) {
        if let Some(journal) = self.journal.get() {
            for number in 0..std::mem::take(count) {
                let key = Key { kind: HELD, first: inode.number, second: u64::from(number) };
                journal.remove(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;

    #[test]
    fn what_belongs_to_an_unanswered_request_is_left_to_that() {
        let journal = Journal::new().unwrap();
        let key = |number| Key { kind: HELD, first: 7, second: number };
        for number in [1, 0, 2] {
            journal.put(key(number), &(40 + number, Held::Write(number, vec![1])));
        }
        let memory = journal.as_fd().try_clone_to_owned().unwrap();
        drop(journal);
        let left = Left::take(&Journal::open(memory).unwrap(), &[41]);
        let kept: Vec<_> = left.0.into_iter().map(|(key, (_, held))| (key.second, held)).collect();
        assert_eq!(kept, [(0, Held::Write(0, vec![1])), (2, Held::Write(2, vec![1]))]);
    }
}
