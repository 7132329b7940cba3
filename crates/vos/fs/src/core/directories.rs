//! Directories in which one client makes, moves and removes names before the server hears of it.
//!
//! A *lease* covers a directory and a range of numbers, which its holder gives to what it makes there and further
//! down. So whatever another client can name of that subtree is known to be leased, also before it exists here; its
//! operation waits until the holder has [committed](super::commits) everything and given the lease back.
//!
//! Nothing that the holder commits waits for another client: a lease is granted only where nobody else keeps a name,
//! and nobody gets one while it lasts. Folders that the host shares are never leased, since the host's programs
//! cannot be made to wait. (After the directory write delegations of CephFS's asynchronous creations.)

use super::interest::Instant;
use super::subject::Subject;
use super::{Command, Core, Waiting};
use crate::batch::{LEASE_NUMBERS, Leased, MAX_LEASES};
use crate::messages::{ClientId, InodeId, Operation, Outcome, Stale};
use std::collections::BTreeMap;

/// Ranges of numbers lie in this many places above [`LOWEST`], and so below 2^53 like all numbers.
const RANGES: u64 = (1 << 52) / LEASE_NUMBERS;
const LOWEST: u64 = 1 << 52;

#[derive(Debug, Clone)]
struct Lease {
    holder: ClientId,
    first: u64,
    /// Numbers below this were used.
    next: u64,
    /// The directory above, and the name there; none of the root. It stays, since a rename ends the lease.
    place: Option<(InodeId, Vec<u8>)>,
}

/// Who has which directory.
#[derive(Debug, Default)]
pub(super) struct Directories {
    leases: BTreeMap<InodeId, Lease>,
    /// The directory of each range, by its first number.
    ranges: BTreeMap<u64, InodeId>,
    granted: u64,
}

impl Directories {
    pub(super) fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// The leased directory that is, or may contain, an object; and who has it.
    pub(super) fn covering(&self, inode: InodeId) -> Option<(InodeId, ClientId)> {
        let first = inode.number - inode.number % LEASE_NUMBERS;
        let directory = self.ranges.get(&first).copied().unwrap_or(inode);
        let own = self.leases.get(&inode).map(|lease| (inode, lease.holder));
        own.or_else(|| Some((directory, self.leases.get(&directory)?.holder)))
    }

    /// Whether a client may make an object with this number in a directory. Each number is good for one.
    pub(super) fn take_number(&mut self, client: ClientId, parent: InodeId, number: u64) -> bool {
        let lease = self.covering(parent).and_then(|(it, _)| self.leases.get_mut(&it));
        let free = |lease: &&mut Lease| (lease.next..lease.first + LEASE_NUMBERS).contains(&number);
        let lease = lease.filter(|lease| lease.holder == client).filter(free);
        lease.map(|lease| lease.next = number + 1).is_some()
    }

    pub(super) fn end(&mut self, client: ClientId, directory: InodeId) {
        if self.leases.get(&directory).is_some_and(|lease| lease.holder == client)
            && let Some(lease) = self.leases.remove(&directory)
        {
            self.ranges.remove(&lease.first);
        }
    }

    pub(super) fn end_client(&mut self, client: ClientId) {
        self.leases.retain(|_, lease| lease.holder != client);
        self.ranges.retain(|_, directory| self.leases.contains_key(directory));
    }
}

impl Core {
    /// Whether a directory could be leased, for all that is known without a look at it.
    pub(super) fn may_lease(&self, now: Instant, client: ClientId, directory: InodeId) -> bool {
        let leases = self.directories.leases.values();
        leases.filter(|lease| lease.holder == client).count() < MAX_LEASES
            && self.directories.covering(directory).is_none()
            // Who watches is to hear of a change before its consequences.
            && !self.watching.any()
            && !self.contention.is_contended(now, directory)
            && !self.interests.others_keep_names(client, directory, now)
            && !self.pending.contains_key(&Stale::Delegation(directory))
    }

    /// The directory was listed, and others have given up its attributes: it is leased if nothing came in between.
    pub(super) fn lease_directory(
        &mut self,
        now: Instant,
        waiting: &Waiting,
        mut leased: Box<Leased>,
        place: Option<(InodeId, Vec<u8>)>,
    ) -> Result<Outcome, i32> {
        let (client, directory) = (waiting.running.client, leased.attributes.inode);
        let attributes = Stale::Attributes(directory);
        // A removal does not say which directory it removes.
        let disturbs = |subject: &Subject| subject.is_about(directory) || subject.removes();
        let first = self.next_range();
        if !self.may_lease(now, client, directory)
            || !self.may_grant(waiting, &attributes)
            || !self.interests.conflicts(&attributes, client, now).is_empty()
            || self.under_way().any(|running| disturbs(&running.subject))
            || self.directories.ranges.contains_key(&first)
        {
            return Err(libc::EAGAIN);
        }
        self.directories.granted += 1;
        self.directories
            .leases
            .insert(directory, Lease { holder: client, first, next: first, place });
        self.directories.ranges.insert(first, directory);
        leased.first_number = first;
        Ok(Outcome::Leased(leased))
    }

    fn next_range(&self) -> u64 {
        LOWEST + self.incarnation.wrapping_add(self.directories.granted) % RANGES * LEASE_NUMBERS
    }

    /// The leased directories that must be given back before an operation, with their holders.
    pub(super) fn leases_in_the_way(
        &self,
        by: ClientId,
        operation: &Operation,
    ) -> Vec<(InodeId, ClientId)> {
        let named = operation.objects().into_iter().flatten();
        let mut found: Vec<_> = named.filter_map(|it| self.directories.covering(it)).collect();
        found.retain(|(_, holder)| *holder != by);
        // Whether a victim is empty may not be known here. It is told by its name, which can have meant another
        // directory when the client looked it up.
        let (places, moves) = match operation {
            Operation::RemoveDirectory { parent, name } => ([Some((parent, name)), None], false),
            Operation::Rename { parent, name, new_parent, new_name, .. } => {
                ([Some((parent, name)), Some((new_parent, new_name))], true)
            }
            _ => ([None, None], false),
        };
        for (parent, name) in places.into_iter().flatten() {
            let is_there = |place: &(InodeId, Vec<u8>)| (&place.0, &place.1) == (parent, name);
            let all = self.directories.leases.iter();
            let there = all.filter(|(_, lease)| lease.place.as_ref().is_some_and(is_there));
            let there = there.map(|(directory, lease)| (*directory, lease.holder));
            found.extend(there.filter(|(_, holder)| moves || *holder != by));
        }
        found.sort();
        found.dedup();
        found
    }

    pub(super) fn return_directory(
        &mut self,
        (client, sequence): (ClientId, u64),
        directory: InodeId,
        out: &mut Vec<Command>,
    ) {
        self.directories.end(client, directory);
        self.reply(client, sequence, Ok(Outcome::Done), true, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::ROOT;

    #[test]
    fn a_leased_directory_is_in_the_way_by_its_name() {
        let [holder, other] = [1, 2].map(|node| ClientId { node, incarnation: 1 });
        let (mut core, directory) = (Core::new(1, None), InodeId { number: 5, generation: 0 });
        let lease = Lease { holder, first: LOWEST, next: LOWEST, place: Some((ROOT, b"x".into())) };
        core.directories.leases.insert(directory, lease);
        let remove = |name: &str| Operation::RemoveDirectory { parent: ROOT, name: name.into() };
        let rename = |name: &str, new_name: &str| {
            let (name, new_name) = (name.into(), new_name.into());
            Operation::Rename { parent: ROOT, name, new_parent: ROOT, new_name, flags: 0 }
        };
        for (by, operation, recalls) in [
            (other, remove("x"), true),
            (other, rename("y", "x"), true),
            (other, rename("x", "y"), true),
            (holder, rename("x", "y"), true),
            (holder, remove("x"), false),
            (other, remove("y"), false),
            (other, rename("y", "z"), false),
        ] {
            let expected = Vec::from_iter(recalls.then_some((directory, holder)));
            assert_eq!(core.leases_in_the_way(by, &operation), expected, "{operation:?}");
        }
    }
}
