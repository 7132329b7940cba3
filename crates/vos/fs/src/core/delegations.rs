//! Files whose changes one client may hold back for a moment.
//!
//! Whoever makes a file writes it in pieces and sets its owner, mode and times, and mostly nobody else
//! looks at it meanwhile. So the maker gets the file *delegated*: it may answer its own programs before
//! the server has heard of a change. Before an operation of another client touches such a file, the
//! delegation is recalled, and the operation waits until what was held back is here. Attributes that others
//! see on the way (a lookup, a listing) are answered without a lease, so that their kernels ask for them
//! before they show them.
//!
//! The holder needs no lock of its own to give a delegation back, so nothing can wait in a circle for it.
//! (As the write delegations of NFSv4, RFC 8881, 10.4.)

use super::interest::Instant;
use super::subject::Subject;
use super::{Command, Core, FENCE_AFTER, Recall, Running, Ticket};
use crate::messages::{ClientId, Credentials, InodeId, Notice, Operation, Stale};
use crate::tree::{FileToken, Found, Opened};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// Most files delegated to one client at a time.
pub(super) const MAX_DELEGATIONS: usize = 256;

/// An operation that waits for delegations before the tree does it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Held {
    pub(super) running: Running,
    credentials: Credentials,
    operation: Operation,
    files: [Option<FileToken>; 2],
    recalls: BTreeSet<u64>,
}

/// Who has which file.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Delegations {
    holders: HashMap<InodeId, ClientId>,
    counts: BTreeMap<ClientId, usize>,
}

impl Delegations {
    /// Whether another client than this one has the file.
    pub(super) fn is_elsewhere(&self, client: ClientId, inode: InodeId) -> bool {
        self.holders.get(&inode).is_some_and(|holder| *holder != client)
    }

    /// The client has given it back.
    pub(super) fn end(&mut self, client: ClientId, inode: InodeId) {
        if self.holders.get(&inode) == Some(&client) {
            self.holders.remove(&inode);
            if let Some(count) = self.counts.get_mut(&client) {
                *count -= 1;
            }
        }
    }

    pub(super) fn end_client(&mut self, client: ClientId) {
        self.holders.retain(|_, holder| *holder != client);
        self.counts.remove(&client);
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.holders.len()
    }
}

impl Core {
    /// Whether the client may hold back its changes of the file that it has just made and opened.
    pub(super) fn delegate(
        &mut self,
        now: Instant,
        client: ClientId,
        opened: &Opened,
        flags: u32,
    ) -> bool {
        let Found { attributes, .. } = opened.found;
        let direct = libc::O_SYNC | libc::O_DSYNC | libc::O_DIRECT;
        if !opened.new
            || !opened.roomy
            || flags & libc::O_ACCMODE as u32 == libc::O_RDONLY as u32
            || flags & direct as u32 != 0
            || self.delegations.counts.get(&client).is_some_and(|count| *count >= MAX_DELEGATIONS)
            // Somebody was quick enough to find it.
            || !self.interests.conflicts(&Stale::Content(attributes.inode), client, now).is_empty()
        {
            return false;
        }
        // It may answer reads by itself as well, from which its kernel has pages.
        self.interests.touch_content(client, attributes.inode);
        self.delegations.holders.insert(attributes.inode, client);
        *self.delegations.counts.entry(client).or_default() += 1;
        true
    }

    /// Lets the tree do an operation, now or when the files that it names have been given back.
    pub(super) fn execute(
        &mut self,
        now: Instant,
        running: Running,
        (credentials, operation): (Credentials, Operation),
        files: [Option<FileToken>; 2],
        out: &mut Vec<Command>,
    ) {
        self.next_ticket += 1;
        let ticket = self.next_ticket;
        let recalls = self.recall_delegations(now, ticket, running.client, &operation, out);
        if recalls.is_empty() {
            self.begin(ticket, running, (credentials, operation), files, out);
        } else {
            let held = Held { running, credentials, operation, files, recalls };
            self.held.insert(ticket, held);
        }
    }

    fn recall_delegations(
        &mut self,
        now: Instant,
        ticket: Ticket,
        by: ClientId,
        operation: &Operation,
        out: &mut Vec<Command>,
    ) -> BTreeSet<u64> {
        let mut numbers = BTreeSet::new();
        if self.delegations.holders.is_empty() {
            return numbers;
        }
        for inode in named(operation).into_iter().flatten() {
            let Some(holder) = self.delegations.holders.get(&inode).filter(|it| **it != by) else {
                continue;
            };
            self.next_recall += 1;
            let (client, items) = (*holder, vec![Stale::Delegation(inode)]);
            let needs_lock = vec![false];
            let (number, stale, locked) = (self.next_recall, items.clone(), needs_lock.clone());
            let notice = Notice::Recall { number, stale, locked };
            *self.pending.entry(Stale::Delegation(inode)).or_default() += 1;
            let due = now + FENCE_AFTER;
            let recall = Recall { client, items, needs_lock, due, fence: true, ticket };
            self.recalls.insert(self.next_recall, recall);
            numbers.insert(self.next_recall);
            out.push(Command::Notify(client, notice));
        }
        numbers
    }

    /// A delegation has been given back: what waited only for it goes on.
    pub(super) fn release_held(&mut self, ticket: Ticket, number: u64, out: &mut Vec<Command>) {
        let Some(held) = self.held.get_mut(&ticket) else { return };
        held.recalls.remove(&number);
        if held.recalls.is_empty()
            && let Some(mut held) = self.held.remove(&ticket)
        {
            // What it will say was not true before now.
            held.running.stamp = self.changes;
            let asked = (held.credentials, held.operation);
            self.begin(ticket, held.running, asked, held.files, out);
        }
    }

    fn begin(
        &mut self,
        ticket: Ticket,
        running: Running,
        (credentials, operation): (Credentials, Operation),
        files: [Option<FileToken>; 2],
        out: &mut Vec<Command>,
    ) {
        if let Subject::Read(inode) | Subject::Write(inode) = &running.subject {
            // Not before: what is written back first would have to recall these pages, which are locked.
            self.interests.touch_content(running.client, *inode);
        }
        self.running.insert(ticket, running);
        out.push(Command::Execute { ticket, credentials, operation, files });
    }
}

/// The files whose state an operation shows or changes.
fn named(operation: &Operation) -> [Option<InodeId>; 2] {
    match operation {
        Operation::GetAttributes { inode }
        | Operation::SetAttributes { inode, .. }
        | Operation::Link { inode, .. }
        | Operation::Open { inode, .. }
        | Operation::Read { inode, .. }
        | Operation::Write { inode, .. }
        | Operation::WriteBack { inode, .. }
        | Operation::Fsync { inode, .. }
        | Operation::GetXattr { inode, .. }
        | Operation::ListXattr { inode }
        | Operation::SetXattr { inode, .. }
        | Operation::RemoveXattr { inode, .. }
        | Operation::Allocate { inode, .. }
        | Operation::Seek { inode, .. } => [Some(*inode), None],
        Operation::CopyRange { from, to, .. } => [Some(from.0), (to.0 != from.0).then_some(to.0)],
        _ => [None, None],
    }
}

impl Delegations {
    /// For a state from elsewhere, see [`crate::state`].
    pub(super) fn is_sound(&self) -> bool {
        let mut left = self.counts.clone();
        self.counts.values().all(|count| *count <= MAX_DELEGATIONS)
            && self.holders.values().all(|holder| {
                left.get_mut(holder).filter(|left| **left > 0).map(|left| *left -= 1).is_some()
            })
    }
}

impl Held {
    /// For a state from elsewhere, see [`crate::state`].
    pub(super) fn is_sound(&self) -> bool {
        crate::decode::check(&self.operation).is_ok()
    }
}
