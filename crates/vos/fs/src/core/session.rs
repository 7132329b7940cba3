//! What the server knows of one client's life: its requests, references and open files.

use crate::messages::{Handle, InodeId, Outcome, Reply};
use crate::tree::{FileToken, Life};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// Most replies that are kept for repeated requests; the oldest are dropped first.
pub const MAX_REPLIES: usize = 1024;
/// Most words, of 64 numbers each, that tell whose replies were dropped. A request that is overtaken by still more
/// counts as old.
const MAX_DROPPED: usize = 16_384;
/// Most requests of one client under way; more are refused with `EBUSY`.
pub const MAX_RUNNING: usize = 8192;
/// Most open files of one client; more are refused with `ENFILE`.
pub const MAX_OPEN: usize = 65536;

/// An open file of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Open {
    /// The object.
    pub inode: InodeId,
    /// At the tree.
    pub file: FileToken,
    /// Whether it is a directory.
    pub directory: bool,
    /// Whether it is a file that can be read.
    pub reads: bool,
    /// Whether it can write.
    pub writes: bool,
    /// How the object can change.
    pub life: Life,
}

/// How a request with some number is to be taken.
#[derive(Debug, PartialEq, Eq)]
pub enum Admission {
    /// For the first time.
    New,
    /// Once more, while it is under way: its answer will come.
    UnderWay,
    /// Once more: this was the answer.
    Answered(Box<Reply>),
    /// So old that its answer has been confirmed or dropped: nobody can wait for it.
    Old,
    /// Too many are under way.
    Full,
}

/// One client's life.
#[derive(Debug, Default)]
pub struct Session {
    /// References of its kernel to objects.
    pub references: HashMap<InodeId, u64>,
    /// Its open files.
    pub open: HashMap<Handle, Open>,
    next_handle: u64,
    running: BTreeSet<u64>,
    replies: BTreeMap<u64, Reply>,
    /// A bit for each request whose reply was dropped, by its number over 64. Those between may still come: one
    /// connection can stand still while the other brings thousands.
    dropped: BTreeMap<u64, u64>,
    /// Everything up to here has been answered and confirmed, or dropped.
    settled: u64,
}

impl Session {
    /// Takes a request's number, and the number up to which the client has its answers.
    pub fn admit(&mut self, sequence: u64, answered: u64) -> Admission {
        if answered > self.settled {
            self.settled = answered;
            self.replies = self.replies.split_off(&answered.saturating_add(1));
            self.dropped = self.dropped.split_off(&(answered / 64));
        }
        if let Some(reply) = self.replies.get(&sequence) {
            Admission::Answered(Box::new(reply.clone()))
        } else if self.running.contains(&sequence) {
            Admission::UnderWay
        } else if sequence <= self.settled
            || self
                .dropped
                .get(&(sequence / 64))
                .is_some_and(|word| word >> (sequence % 64) & 1 == 1)
        {
            Admission::Old
        } else if self.running.len() >= MAX_RUNNING {
            Admission::Full
        } else {
            self.running.insert(sequence);
            Admission::New
        }
    }

    /// The request has its answer. `keep`: it must not run twice.
    pub fn answer(&mut self, reply: &Reply, keep: bool) {
        self.running.remove(&reply.sequence);
        if keep && reply.sequence > self.settled {
            self.replies.insert(reply.sequence, reply.clone());
            if self.replies.len() > MAX_REPLIES
                && let Some((oldest, _)) = self.replies.pop_first()
            {
                *self.dropped.entry(oldest / 64).or_default() |= 1 << (oldest % 64);
            }
            if self.dropped.len() > MAX_DROPPED
                && let Some((oldest, _)) = self.dropped.pop_first()
            {
                self.settled = self.settled.max(oldest << 6 | 63);
            }
        }
    }

    /// The open file that a handle means, which may be a [promised](Handle::promised_by) one.
    #[must_use]
    pub fn resolve(&self, handle: Handle) -> Handle {
        match handle.promise().and_then(|sequence| self.replies.get(&sequence)) {
            Some(Reply { result: Ok(Outcome::Opened { handle, .. }), .. }) => *handle,
            _ => handle,
        }
    }

    /// The request needs no answer and may come again.
    pub fn drop_request(&mut self, sequence: u64) {
        self.running.remove(&sequence);
    }

    /// Handles up to this one are those of an earlier server.
    pub fn count_handles_from(&mut self, last: u64) {
        self.next_handle = self.next_handle.max(last);
    }

    /// A new open file, if there is room; under the handle that the client has `chosen`, if it has.
    pub fn add_open(&mut self, open: Open, chosen: Option<Handle>) -> Option<Handle> {
        if self.open.len() >= MAX_OPEN {
            return None;
        }
        self.next_handle += 1;
        let handle = chosen.unwrap_or(Handle(self.next_handle));
        self.open.insert(handle, open);
        Some(handle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Request 1 is held up on its way, and so many others are answered.
    fn overtaken_by(others: usize) -> Session {
        let mut session = Session::default();
        for sequence in (2..).take(others) {
            assert_eq!(session.admit(sequence, 0), Admission::New);
            session.answer(&Reply::new(sequence, Err(libc::EEXIST)), true);
        }
        assert!(session.running.len() <= MAX_RUNNING && session.replies.len() <= MAX_REPLIES);
        assert!(session.dropped.len() <= MAX_DROPPED);
        session
    }

    #[test]
    fn a_request_that_thousands_have_overtaken_is_done_and_none_of_these_twice() {
        let mut session = overtaken_by(5 * MAX_REPLIES);
        assert_eq!(session.admit(1, 0), Admission::New);
        assert!((2..).take(5 * MAX_REPLIES).all(|it| session.admit(it, 0) != Admission::New));
        session.admit(u64::MAX, u64::MAX);
        assert!(session.dropped.is_empty());
    }

    #[test]
    fn beyond_the_bound_it_is_old() {
        let mut session = overtaken_by(64 * MAX_DROPPED + 2 * MAX_REPLIES);
        assert!((1..10_000).all(|it| session.admit(it, 0) == Admission::Old));
    }
}
