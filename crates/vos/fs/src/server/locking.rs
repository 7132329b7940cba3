//! Runs the core's changes of host locks, and journals the lock table of a server that can be taken over.

use super::{FileServer, Shared, decide, lock, step};
use crate::core::locks::SavedLocks;
use crate::core::{Command, Core, Event};
use crate::coverage::Coverage;
use crate::messages::{ClientId, InodeId, LockFamily, Stale};
use crate::tree::Outside;
use dvs_journal::Journal;
use dvs_journal::store::Key;

/// The journal's kind for the locks of one file and family.
const LOCKS: u32 = 10;

pub(super) fn lock_host(
    shared: &Shared,
    (inode, family): (InodeId, LockFamily),
    keep: &Coverage,
    wanted: &Coverage,
) -> Vec<Command> {
    let result = shared.tree.lock_host(inode, family, keep, wanted);
    let _order = lock(&shared.outside_changes);
    let result = result.map(|()| {
        if wanted == keep {
            return Outside::default();
        }
        let (mut core, now) = (lock(&shared.core), shared.clock.monotonic());
        let (leases, cached) = (core.begin_revalidation(now), core.cached_shared_files(now));
        drop(core);
        let mut outside = shared.tree.revalidate(&leases);
        outside.stale.extend(shared.tree.unsettled(&cached).into_iter().map(Stale::Content));
        outside
    });
    decide(shared, Event::HostLocked { inode, family, result })
}

/// Called under the core's lock, before any reply is sent.
pub(super) fn save(core: &mut Core, journal: &Journal) {
    for saved in core.take_unsaved_locks() {
        let key = Key { kind: LOCKS, first: saved.key.0.number, second: saved.key.1 as u64 };
        if saved.locks.is_empty() { journal.remove(key) } else { journal.put(key, &saved) }
    }
}

impl FileServer {
    /// Gives the locks that a predecessor had granted to its client's successor.
    pub(super) fn adopt_locks(&self, client: ClientId) {
        let (Some(journal), Some(tree)) = (self.shared.journal.get(), &self.journaled) else {
            return;
        };
        let all = Vec::from_iter(journal.take::<SavedLocks>(LOCKS).into_iter().map(|it| it.1));
        tree.release_host_locks(|number, family| {
            !all.iter().any(|it| (it.key.0.number, it.key.1) == (number, family))
        });
        lock(&self.shared.core).adopt_locks(self.shared.clock.monotonic(), client, all);
        step(&self.shared, &self.pool, Event::Tick);
    }
}
