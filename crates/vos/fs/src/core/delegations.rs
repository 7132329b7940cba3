//! Files whose changes one client may hold back for a moment.
//!
//! Whoever makes a file writes it in pieces and sets its owner, mode and times, and mostly nobody else
//! looks at it meanwhile. So the maker gets the file *delegated*: it may answer its own programs before
//! the server has heard of a change. Before an operation of another client touches such a file, the
//! delegation is recalled, and the operation waits until what was held back is here. Attributes that others
//! see on the way (a lookup, a listing) are answered without a lease, so that their kernels ask for them
//! before they show them.
//!
//! A client can ask for any other file that it has open once, and keeps writing to.
//!
//! The holder needs no lock of its own to give a delegation back, so nothing can wait in a circle for it.
//! (As the write delegations of NFSv4, RFC 8881, 10.4.)

use super::interest::Instant;
use super::subject::Subject;
use super::{Command, Core, FENCE_AFTER, Recall, Running, Ticket, Waiting};
use crate::messages::{ClientId, Credentials, InodeId, Notice, Operation, Stale};
use crate::tree::{FileToken, Found, Life, Opened};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// Most files delegated to one client at a time, but for those that it has made in leased directories.
pub(super) const MAX_DELEGATIONS: usize = 256;

/// An operation that waits for delegations or a page token before the tree does it.
#[derive(Debug)]
pub(super) struct Held {
    pub(super) running: Running,
    credentials: Credentials,
    pub(super) operation: Operation,
    files: [Option<FileToken>; 2],
    recalls: BTreeSet<u64>,
}

/// Who has which file.
#[derive(Debug, Default)]
pub(super) struct Delegations {
    holders: HashMap<InodeId, ClientId>,
    counts: BTreeMap<ClientId, usize>,
    /// Those that are not new. The holder's own programs can reach these before it has heard that it has them.
    old: BTreeSet<InodeId>,
    /// Those in the host's folders.
    shared: BTreeSet<InodeId>,
}

impl Delegations {
    /// The client has given it back.
    pub(super) fn end(&mut self, client: ClientId, inode: InodeId) {
        if self.holders.get(&inode) == Some(&client) {
            self.holders.remove(&inode);
            self.old.remove(&inode);
            self.shared.remove(&inode);
            if let Some(count) = self.counts.get_mut(&client) {
                *count -= 1;
            }
        }
    }

    pub(super) fn end_client(&mut self, client: ClientId) {
        self.holders.retain(|_, holder| *holder != client);
        self.old.retain(|inode| self.holders.contains_key(inode));
        self.shared.retain(|inode| self.holders.contains_key(inode));
        self.counts.remove(&client);
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.holders.len()
    }
}

impl Core {
    /// Whether another client than this one may have changed an object without saying so yet.
    pub(super) fn is_elsewhere(&self, client: ClientId, inode: InodeId) -> bool {
        let is_other = |holder: ClientId| holder != client;
        self.delegations.holders.get(&inode).copied().is_some_and(is_other)
            || self.directories.covering(inode).is_some_and(|(_, holder)| is_other(holder))
    }

    /// Whether the client may hold back its changes of the file that it has just made and opened.
    pub(super) fn delegate(
        &mut self,
        now: Instant,
        client: ClientId,
        opened: &Opened,
        flags: u32,
    ) -> bool {
        let Found { attributes, life } = opened.found;
        let direct = libc::O_SYNC | libc::O_DSYNC | libc::O_DIRECT;
        // Programs of the host may append to it, too, and only the host knows where its end is then.
        let shares_end = life == Life::Shared && flags & libc::O_APPEND as u32 != 0;
        opened.new
            && opened.roomy
            && !shares_end
            && flags & libc::O_ACCMODE as u32 != libc::O_RDONLY as u32
            && flags & direct as u32 == 0
            && self.try_delegation(now, client, attributes.inode, life)
    }

    /// As [`Core::delegate`], of a file that it has asked for.
    pub(super) fn delegate_old(
        &mut self,
        now: Instant,
        waiting: &Waiting,
        Found { attributes, life }: &Found,
    ) -> bool {
        let (client, inode) = (waiting.running.client, attributes.inode);
        let concerns = |subject: &Subject| {
            subject.is_about(inode)
                || matches!(subject, Subject::Open(it, _) | Subject::Write(it) | Subject::Link(it, ..) if *it == inode)
        };
        let delegated = attributes.links <= 1
            && self.may_grant(waiting, &Stale::Attributes(inode))
            && !self.pending.contains_key(&Stale::Delegation(inode))
            && !self.under_way().any(|running| concerns(&running.subject))
            && self.try_delegation(now, client, inode, *life);
        if delegated {
            self.delegations.old.insert(inode);
        }
        delegated
    }

    fn try_delegation(
        &mut self,
        now: Instant,
        client: ClientId,
        inode: InodeId,
        life: Life,
    ) -> bool {
        let delegated = self.delegations.counts.get(&client).is_none_or(|count| *count < MAX_DELEGATIONS)
            // Somebody may have been quick enough to find it, also on the same node.
            && self.interests.opens(client, inode) == 1
            // Who has it mapped would not ask before it looks at what was appended.
            && !self.readers.has_other(client, inode)
            && self.interests.conflicts(&Stale::Content(inode), client, now).is_empty();
        if delegated {
            self.note_delegation(client, inode);
            self.delegations.shared.extend(life.is_shared().then_some(inode));
        }
        delegated
    }

    /// The client has a file that it has open.
    pub(super) fn note_delegation(&mut self, client: ClientId, inode: InodeId) {
        // It may answer reads by itself as well, from which its kernel has pages.
        self.interests.touch_content(client, inode);
        self.delegations.end(client, inode);
        self.delegations.holders.insert(inode, client);
        *self.delegations.counts.entry(client).or_default() += 1;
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
        let held = Held { running, credentials, operation, files, recalls: BTreeSet::new() };
        self.resume(now, (self.next_ticket, held), None, out);
    }

    /// Starts an operation, unless a token or a delegation is in its way. `waited_for`: see [`Core::block_on_token`].
    pub(super) fn resume(
        &mut self,
        now: Instant,
        (ticket, held): (Ticket, Held),
        waited_for: Option<InodeId>,
        out: &mut Vec<Command>,
    ) {
        let Some(mut held) = self.block_on_token(now, (ticket, held), waited_for) else { return };
        // What it will say was not true before now.
        held.running.stamp = self.changes;
        held.recalls = self.recall_delegations(now, ticket, &held.running, &held.operation, out);
        if held.recalls.is_empty() {
            self.begin(ticket, held.running, (held.credentials, held.operation), held.files, out);
        } else {
            self.held.insert(ticket, held);
        }
    }

    fn recall_delegations(
        &mut self,
        now: Instant,
        ticket: Ticket,
        running: &Running,
        operation: &Operation,
        out: &mut Vec<Command>,
    ) -> BTreeSet<u64> {
        let by = running.client;
        if self.delegations.holders.is_empty() && self.directories.is_empty()
            || self.commits.contains_key(&(by, running.sequence))
        {
            return BTreeSet::new();
        }
        let holder = |inode| Some((inode, *self.delegations.holders.get(&inode)?));
        let files = operation.objects().into_iter().flatten().filter_map(holder);
        let goes_around = matches!(
            operation,
            Operation::Open { .. }
                | Operation::SetAttributes { handle: None, .. }
                | Operation::SetXattr { .. }
                | Operation::Link { .. }
        );
        let is_in_the_way = |(inode, holder): &(InodeId, ClientId)| {
            *holder != by || goes_around && self.delegations.old.contains(inode)
        };
        let mut wanted: Vec<_> = files.filter(is_in_the_way).collect();
        wanted.extend(self.leases_in_the_way(by, operation));
        wanted.into_iter().map(|it| self.recall_delegation(now, ticket, it, out)).collect()
    }

    /// Recalls the delegations of files that outsiders can see.
    pub(super) fn recall_shared_delegations(
        &mut self,
        now: Instant,
        out: &mut Vec<Command>,
    ) -> BTreeSet<u64> {
        let holder = |inode: &InodeId| Some((*inode, *self.delegations.holders.get(inode)?));
        let all = Vec::from_iter(self.delegations.shared.iter().filter_map(holder));
        // No operation has ticket 0.
        all.into_iter().map(|it| self.recall_delegation(now, 0, it, out)).collect()
    }

    fn recall_delegation(
        &mut self,
        now: Instant,
        ticket: Ticket,
        (inode, client): (InodeId, ClientId),
        out: &mut Vec<Command>,
    ) -> u64 {
        self.next_recall += 1;
        let items = vec![Stale::Delegation(inode)];
        let needs_lock = vec![false];
        let (number, stale, locked) = (self.next_recall, items.clone(), needs_lock.clone());
        *self.pending.entry(Stale::Delegation(inode)).or_default() += 1;
        let due = now + FENCE_AFTER;
        self.recalls.insert(number, Recall { client, items, needs_lock, due, fence: true, ticket });
        out.push(Command::Notify(client, Notice::Recall { number, stale, locked, grown: None }));
        number
    }

    /// A delegation has been given back: what waited only for it goes on.
    pub(super) fn release_held(
        &mut self,
        now: Instant,
        ticket: Ticket,
        number: u64,
        out: &mut Vec<Command>,
    ) {
        let Some(held) = self.held.get_mut(&ticket) else { return };
        held.recalls.remove(&number);
        if held.recalls.is_empty()
            && let Some(held) = self.held.remove(&ticket)
        {
            // A file that came with a leased directory is delegated only now.
            self.resume(now, (ticket, held), None, out);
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
        let commit = self.commits.get(&(running.client, running.sequence));
        let (number, promised) = (commit.and_then(|it| it.number), commit.is_some());
        self.running.insert(ticket, running);
        out.push(Command::Execute { ticket, credentials, operation, files, number, promised });
    }
}
