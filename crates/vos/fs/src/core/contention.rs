//! Directories in which several clients change names.
//!
//! A client's kernel may keep the names of a directory as long as at most one client changes any there: then
//! nobody who needs that kernel's lock holds a lock that it waits for. Most directories are only read, or
//! written by one node at a time, and there every kernel answers its programs by itself.

use super::interest::Instant;
use crate::messages::{ClientId, InodeId};
use std::collections::HashMap;

/// How long after a change another client's change makes a directory contended, milliseconds.
pub const REMEMBERED: Instant = 2_000;
/// How long a directory stays contended after the last change, milliseconds.
pub const CONTENDED_FOR: Instant = 10_000;
/// Most directories that are remembered. Beyond it all count as contended until some are forgotten.
pub const MAX_DIRECTORIES: usize = 1 << 16;

#[derive(Debug, Clone, Copy)]
struct Changed {
    by: ClientId,
    at: Instant,
    contended: bool,
}

impl Changed {
    fn is_over(&self, now: Instant) -> bool {
        now >= self.at + if self.contended { CONTENDED_FOR } else { REMEMBERED }
    }
}

/// Who has changed names where, lately.
#[derive(Debug, Default)]
pub struct Contention {
    directories: HashMap<InodeId, Changed>,
}

impl Contention {
    /// A client has changed names in a directory.
    pub fn changed(&mut self, now: Instant, directory: InodeId, by: ClientId) {
        if let Some(last) = self.directories.get_mut(&directory) {
            let contended = !last.is_over(now) && (last.contended || last.by != by);
            *last = Changed { by, at: now, contended };
            return;
        }
        if self.directories.len() >= MAX_DIRECTORIES {
            self.expire(now);
        }
        if self.directories.len() < MAX_DIRECTORIES {
            self.directories.insert(directory, Changed { by, at: now, contended: false });
        }
    }

    /// Whether kernels may not keep names of this directory.
    #[must_use]
    pub fn is_contended(&self, now: Instant, directory: InodeId) -> bool {
        self.directories.len() >= MAX_DIRECTORIES
            || self
                .directories
                .get(&directory)
                .is_some_and(|last| last.contended && !last.is_over(now))
    }

    /// Forgets what is over.
    pub fn expire(&mut self, now: Instant) {
        self.directories.retain(|_, last| !last.is_over(now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: ClientId = ClientId { node: 1, incarnation: 1 };
    const TWO: ClientId = ClientId { node: 2, incarnation: 1 };

    fn directory(number: u64) -> InodeId {
        InodeId { number, generation: 0 }
    }

    #[test]
    fn two_who_change_names_contend_until_a_while_after() {
        let mut contention = Contention::default();
        let here = directory(5);
        contention.changed(100, here, ONE);
        contention.changed(200, here, ONE);
        assert!(!contention.is_contended(200, here));
        contention.changed(300, here, TWO);
        assert!(contention.is_contended(300, here));
        assert!(!contention.is_contended(300, directory(6)));
        // It goes on as long as anybody changes names, also one alone.
        contention.changed(300 + CONTENDED_FOR - 1, here, TWO);
        assert!(contention.is_contended(300 + CONTENDED_FOR, here));
        assert!(!contention.is_contended(300 + 2 * CONTENDED_FOR, here));
        contention.changed(300 + 2 * CONTENDED_FOR, here, ONE);
        assert!(!contention.is_contended(300 + 2 * CONTENDED_FOR, here));
    }

    #[test]
    fn one_after_the_other_does_not_contend() {
        let mut contention = Contention::default();
        let here = directory(5);
        contention.changed(0, here, ONE);
        contention.changed(REMEMBERED, here, TWO);
        assert!(!contention.is_contended(REMEMBERED, here));
        contention.expire(2 * REMEMBERED);
        assert!(contention.directories.is_empty());
    }

    #[test]
    fn what_cannot_be_remembered_counts_as_contended() {
        let mut contention = Contention::default();
        for number in 0..MAX_DIRECTORIES as u64 + 10 {
            contention.changed(0, directory(number), ONE);
        }
        assert_eq!(contention.directories.len(), MAX_DIRECTORIES);
        assert!(contention.is_contended(0, directory(1 << 40)));
        contention.changed(REMEMBERED, directory(1 << 40), ONE);
        assert_eq!(contention.directories.len(), 1);
        assert!(!contention.is_contended(REMEMBERED, directory(1 << 40)));
    }
}
