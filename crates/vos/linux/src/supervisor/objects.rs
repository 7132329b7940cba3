//! Seeing that a node's shared memory, semaphores and queues are gone, so that programs spread again.
//!
//! They go in too many ways for traps: by `IPC_RMID`, with a last detachment, by `unlink`. But the kernel lists
//! them, so a node on which some were used looks now and then, and less often the longer they stay.

use super::Personality;
use super::openings::may_be_in;
use crate::messages::Note;
use std::collections::HashSet;
use std::io::{BufRead, BufReader};
use std::os::fd::AsRawFd;
use std::sync::Arc;

/// Longest time between two looks, milliseconds.
const LATE: u64 = 8000;
/// Most threads that are remembered between two looks; with more, the node's sharing never ends.
const MAX_MAKERS: usize = 65_536;
/// The kernel's list of System V segments: a heading, then a line for each.
const MEMORY: &[u8] = b"/proc/sysvipc/shm";
/// Columns of that one (proc(5)).
const KEY: usize = 0;
const ATTACHED: usize = 6;
/// Calls that make an object.
const MAKING: [i64; 4] = [libc::SYS_shmget, libc::SYS_semget, libc::SYS_msgget, libc::SYS_mq_open];

/// What a node knows of its own objects. Times are milliseconds of [`Personality::now`].
#[derive(Debug, Default)]
pub(crate) struct Objects {
    /// When one was used last; `None`: there is none.
    used: Option<u64>,
    /// Counts uses, so that a look sees whether there was one meanwhile.
    uses: u64,
    /// When to look next; `None`: somebody is looking.
    due: Option<u64>,
    /// Threads that were let into a call that makes one, which may not exist yet.
    makers: HashSet<u32>,
}

impl Objects {
    /// An object is used, or about to be made by a thread.
    pub(crate) fn used(&mut self, maker: Option<u32>, now: u64) {
        if self.used.replace(now).is_none() || self.due.is_some() {
            self.due = Some(now);
        }
        self.uses += 1;
        if self.makers.len() < MAX_MAKERS {
            self.makers.extend(maker);
        }
    }

    /// Whether there may be any.
    pub(crate) fn may_exist(&self) -> bool {
        self.used.is_some()
    }

    /// If it is time for a look, one begins: the number of uses so far. `is_making` tells of a thread.
    fn begin_look(&mut self, now: u64, is_making: impl Fn(u32) -> bool) -> Option<u64> {
        if self.due.is_none_or(|due| now < due) || self.makers.len() >= MAX_MAKERS {
            return None;
        }
        self.makers.retain(|thread| is_making(*thread));
        if !self.makers.is_empty() {
            return None;
        }
        self.due = None;
        Some(self.uses)
    }

    /// The look that began at so many uses has found some, or not. True: there are none.
    fn end_look(&mut self, uses: u64, found: bool, now: u64) -> bool {
        self.used = self.used.filter(|_| found || uses != self.uses);
        self.due = self.used.map(|used| now + (now.saturating_sub(used) / 2).min(LATE));
        self.used.is_none()
    }
}

/// What a look has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Left {
    Nothing,
    /// Only what gathers no other programs: see [`crate::core::sharing`].
    Own,
    Others,
}

fn column(row: &str, column: usize) -> Option<i32> {
    row.split_whitespace().nth(column)?.parse().ok()
}

impl Personality {
    /// Has a look taken if it is time for one. Does not wait.
    pub(crate) fn look_for_objects(self: &Arc<Self>) {
        let is_making = |thread| may_be_in(thread, &MAKING);
        let look = self.objects.lock().unwrap().begin_look(self.now(), is_making);
        let Some(uses) = look else { return };
        let this = Arc::clone(self);
        let job = move || {
            let left = this.objects_left().unwrap_or(Left::Others);
            let (mut sharing, node) = (this.sharing.lock().unwrap(), this.config.node);
            let mut objects = this.objects.lock().unwrap();
            if objects.end_look(uses, left != Left::Nothing, this.now()) {
                sharing.ends(node);
                this.post_to_all(&Note::SharesNoMore);
            } else if left == Left::Own && objects.uses == uses && sharing.ends_but_own(node) {
                this.post_to_all(&Note::SharesOnlyOwn);
            }
        };
        if self.pool.run(job).is_err() {
            self.objects.lock().unwrap().end_look(uses, true, self.now());
        }
    }

    pub(crate) fn rows(
        &self,
        list: &[u8],
    ) -> Option<impl Iterator<Item = std::io::Result<String>>> {
        let file = std::fs::File::from(self.launcher.open(list, libc::O_RDONLY).ok()?);
        Some(BufReader::new(file).lines().skip(1))
    }

    /// Whether a process is attached to the memory with this key; `None`: it cannot be told.
    pub(super) fn is_attached(&self, key: i32) -> Option<bool> {
        for row in self.rows(MEMORY)? {
            let row = row.ok()?;
            if column(&row, KEY)? == key {
                return Some(column(&row, ATTACHED)? > 0);
            }
        }
        Some(false)
    }

    /// `None`: it cannot be told.
    fn objects_left(&self) -> Option<Left> {
        let mut left = Left::Nothing;
        for row in self.rows(MEMORY)? {
            if !self.sharing.lock().unwrap().is_own(column(&row.ok()?, KEY)?) {
                return Some(Left::Others);
            }
            left = Left::Own;
        }
        Some(if self.has_semaphores_or_queues()? { Left::Others } else { left })
    }

    /// `None`: it cannot be told.
    pub(crate) fn has_semaphores_or_queues(&self) -> Option<bool> {
        for list in [b"/proc/sysvipc/sem", b"/proc/sysvipc/msg"] {
            if self.rows(list)?.next().is_some() {
                return Some(true);
            }
        }
        let queues = self.launcher.open(b"/dev/mqueue", libc::O_PATH | libc::O_DIRECTORY).ok()?;
        let mut queues = std::fs::read_dir(format!("/proc/self/fd/{}", queues.as_raw_fd())).ok()?;
        Some(queues.next().is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_gone_only_if_nobody_was_making_or_using_one() {
        let mut objects = Objects::default();
        assert_eq!(objects.begin_look(0, |_| false), None, "there never was any");
        objects.used(Some(7), 0);
        assert_eq!(objects.begin_look(1, |thread| thread == 7), None);
        let uses = objects.begin_look(2, |_| false).unwrap();
        objects.used(None, 3);
        assert_eq!(objects.begin_look(3, |_| false), None, "one look at a time");
        assert!(!objects.end_look(uses, false, 3));
        let uses = objects.begin_look(4, |_| false).unwrap();
        assert!(objects.end_look(uses, false, 4) && !objects.may_exist());
        assert_eq!(objects.begin_look(u64::MAX, |_| false), None);
    }

    #[test]
    fn what_stays_is_looked_for_seldom_and_makers_are_bounded() {
        let mut objects = Objects::default();
        objects.used(None, 0);
        let uses = objects.begin_look(0, |_| false).unwrap();
        assert!(!objects.end_look(uses, true, 10 * LATE));
        assert_eq!(objects.due, Some(11 * LATE));
        (0..=MAX_MAKERS as u32).for_each(|thread| objects.used(Some(thread), 0));
        assert_eq!(objects.makers.len(), MAX_MAKERS);
        assert_eq!(objects.begin_look(u64::MAX, |_| false), None, "one may have been left out");
    }
}
