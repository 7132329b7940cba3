//! Names that are made, moved and removed without a message.
//!
//! A client that keeps making names in a directory asks for its lease (`dvs_fs::core`). Then it knows all names there
//! and in the directories that it makes, and answers for the server (`table`): each change becomes a *step*, and steps
//! are committed together
//!
//! - before the server is asked anything that could depend on them, or from which others could conclude them;
//! - when the lease is recalled, and before a program's end is shown;
//! - when there are many, and within 10 ms in any case.
//!
//! What could fail by itself goes to the server as ever. Files that come and go in between are left out (`transient`).

mod table;
#[cfg(test)]
mod tests;
mod transient;

use crate::client::{Client, OWN};
use dvs_fs::batch::{self, Step};
use dvs_fs::messages::{Credentials, InodeId, Operation, Outcome, Reply, Stale};
use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Mutex, MutexGuard};
use table::{Table, Way};

/// A directory is asked for when so many names were made in it; after a refusal or a recall, when so many more were.
const MAKES: u32 = 4;
const MAKES_AGAIN: u32 = 256;
/// Most directories whose new names are counted.
const MAX_COUNTED: usize = 4096;

/// The leased directories of a client.
#[derive(Debug, Default)]
pub(crate) struct Leasing {
    table: Mutex<Table>,
    /// There was a lease; until then the table is not looked at.
    used: AtomicBool,
    /// Names to be made in a directory until it is asked for.
    counts: Mutex<HashMap<InodeId, u32>>,
    /// Held while steps are on their way, so that they stay in their order.
    committing: Mutex<()>,
}

impl Leasing {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap()
    }

    /// One more name is made in a directory. Whether to ask for it.
    fn is_worth_asking(&self, directory: InodeId) -> bool {
        let mut counts = self.counts.lock().unwrap();
        if counts.len() >= MAX_COUNTED {
            counts.clear();
        }
        let left = counts.entry(directory).or_insert(MAKES);
        *left -= 1;
        let asks = *left == 0;
        if asks {
            *left = MAKES_AGAIN;
        }
        asks
    }

    /// Whether the server has done all that was answered here.
    pub(crate) fn is_committed(&self) -> bool {
        !self.used.load(SeqCst) || self.table().is_committed()
    }
}

impl Client {
    /// Whether nobody else changes a directory without asking for it here.
    pub(crate) fn has_leased(&self, directory: InodeId) -> bool {
        self.leasing.used.load(SeqCst) && self.leasing.table().is_leased(directory)
    }

    /// Answers an operation for the server. `None`: it goes there, and what must be there before it is.
    pub(crate) fn answer_leased(
        &self,
        credentials: Credentials,
        operation: &Operation,
    ) -> Option<Reply> {
        if !self.leasing.used.load(SeqCst) || self.is_gone() {
            return None;
        }
        loop {
            let way = self.leasing.table().way(self.microseconds(), credentials, operation);
            match way {
                Way::Here(reply) => {
                    self.watch_gathered();
                    return Some(*reply);
                }
                Way::Full => self.commit(),
                Way::Behind => break self.commit(),
                Way::Free => break,
            }
        }
        None
    }

    /// Fails the renaming of a file whose content the server has refused after its closing was answered here: who writes
    /// a file anew and moves it over the old one must keep that.
    pub(crate) fn refuse_lost(&self, operation: &Operation) -> Result<(), i32> {
        let Operation::Rename { parent, name, .. } = operation else { return Ok(()) };
        let moved = self.cache().last_known(*parent, name).flatten();
        moved.map_or(Ok(()), |inode| self.losses().at_rename(inode))
    }

    /// The server has done an operation. If names are made in one place, that is asked for.
    pub(crate) fn lease_after(&self, operation: &Operation) {
        let (Operation::Create { parent, .. } | Operation::MakeDirectory { parent, .. }) =
            operation
        else {
            return;
        };
        if !self.options.leases
            || self.leasing.table().is_leased(*parent)
            || !self.leasing.is_worth_asking(*parent)
            || !self.start_gathering()
        {
            return;
        }
        self.leasing.used.store(true, SeqCst);
        self.leasing.table().make_room();
        self.commit();
        let (mark, asked, inode) = (self.mark(), self.microseconds(), *parent);
        let reply = self.exchange(self.open_number(), OWN, &Operation::LeaseDirectory { inode });
        let Ok(Reply { result: Ok(Outcome::Leased(leased)), .. }) = reply else { return };
        let mut table = self.leasing.table();
        table.add(asked, *leased);
        // From now on a recall finds it. One that came before did not; and another thread's change may not be listed.
        let cache = self.cache();
        if cache.delegation_is_over(mark, inode) || cache.attributes_are_stale(mark, inode) {
            table.give_back(inode);
        } else {
            self.leasing.counts.lock().unwrap().remove(&inode);
        }
        drop((cache, table));
        self.watch_gathered();
    }

    /// The server has answered an operation, which it has `done` or refused.
    pub(crate) fn note_for_leases(&self, operation: &Operation, done: bool) {
        if !self.leasing.used.load(SeqCst) {
            return;
        }
        let mut table = self.leasing.table();
        table.leave_to_server(self.microseconds(), operation);
        // The kernel has the directory locked, so nobody here has made that name again.
        if let (Operation::Unlink { parent, name }, true) = (operation, done) {
            table.removed(*parent, name);
        }
    }

    /// The last reference to an object is gone. Whether the server has none to be given back, and never will.
    pub(crate) fn leave_out(&self, (inode, references): (InodeId, u64)) -> bool {
        references == 1 && self.leasing.used.load(SeqCst) && self.leasing.table().leave_out(inode)
    }

    /// The server wants a directory back, or a file.
    pub(crate) fn end_lease(&self, inode: InodeId) {
        if self.leasing.table().end(inode) {
            self.leasing.counts.lock().unwrap().insert(inode, MAKES_AGAIN);
        }
        self.commit();
    }

    /// Gives back what is not used, and commits. Whether there were steps, and whether there are leases left.
    pub(crate) fn look_after_leases(&self) -> (bool, bool) {
        let (now, mut table) = (self.microseconds(), self.leasing.table());
        let unused_for = u64::try_from(self.options.new_for.as_micros()).unwrap_or(u64::MAX);
        if let Some(since) = now.checked_sub(unused_for) {
            table.give_back_unused(since);
        }
        let found = (!table.is_committed(), table.has_leases());
        drop(table);
        self.commit();
        found
    }

    /// Returns when the server has done all that was answered here until now.
    pub(crate) fn commit(&self) {
        if !self.leasing.used.load(SeqCst) {
            return;
        }
        let _alone = self.leasing.committing.lock().unwrap();
        let steps = self.leasing.table().steps();
        if steps.is_empty() {
            return;
        }
        let commit = Operation::Commit { steps: batch::encode(&steps) };
        let reply = self.exchange(self.open_number(), OWN, &commit);
        let (failed, roomy) = match reply.map(|reply| reply.result) {
            Ok(Ok(Outcome::Committed { failed, roomy })) => (failed, roomy),
            _ => ((0..).zip(&steps).map(|(index, _)| (index, libc::EIO)).collect(), false),
        };
        for (index, errno) in &failed {
            steps.get(*index as usize).into_iter().for_each(|step| self.step_failed(step, *errno));
        }
        let mut table = self.leasing.table();
        table.done();
        if !roomy || !failed.is_empty() {
            table.give_back_unused(u64::MAX);
        }
        drop(table);
        self.drop_predictions(&steps);
    }

    /// Directories have the server's times and sizes now.
    fn drop_predictions(&self, steps: &[Step]) {
        let mut directories = BTreeSet::new();
        for Step { operation, number, .. } in steps {
            use Operation::{Backdate, Release, WriteBack};
            if !matches!(operation, WriteBack { .. } | Release { .. } | Backdate { .. }) {
                directories.extend(operation.objects().into_iter().flatten());
            }
            if let (Operation::MakeDirectory { .. }, Some(number)) = (operation, *number) {
                directories.insert(InodeId { number, generation: 0 });
            }
        }
        for directory in directories {
            self.note_stale(Stale::Attributes(directory));
            self.invalidators().iter().for_each(|kernel| kernel.attributes(directory));
        }
    }

    fn step_failed(&self, step: &Step, errno: i32) {
        let made = step.number.map(|number| InodeId { number, generation: 0 });
        for inode in step.operation.objects().into_iter().chain([made]).flatten() {
            self.lose(inode, errno);
        }
        if let Operation::WriteBack { inode, .. } = step.operation {
            self.losses().after_close(inode);
        }
        if let Operation::Create { parent, name, .. }
        | Operation::MakeDirectory { parent, name, .. } = &step.operation
        {
            self.note_stale(Stale::Name(*parent, name.clone()));
        }
    }
}
