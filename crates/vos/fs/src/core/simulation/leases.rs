//! Clients of the simulation that lease directories: what they do there is acknowledged at once, and committed later.
//! If one dies before, it is as if it had not been done.
//!
//! - *Alone*: the tree does nothing for another client in what one has leased, or has not committed yet.
//! - *Known*: when all is committed, the holder knows exactly the names that the tree has.
//! - *Sure*: the steps of a living holder are done once, in their order, and none fails.

use super::client::{Asked, Delegated};
use super::{CREDENTIALS, NAMES, Thing, World};
use crate::batch::{self, LEASE_NUMBERS, Leased, Step, handle_of};
use crate::core::{Done, PRIVATE_LEASE};
use crate::messages::{InodeId, Operation, Outcome, ROOT, Stale};
use crate::tree::Tree;
use std::collections::{BTreeMap, VecDeque};

/// Clients use so many of the directories that were made last, as if they were told of them.
const NEWEST: usize = 6;
/// Most steps that a client holds back.
const MAX_STEPS: usize = 12;

type Names = BTreeMap<Vec<u8>, Option<InodeId>>;

/// A leased directory.
#[derive(Debug)]
struct Subtree {
    first: u64,
    next: u64,
    /// It, and those made in it. A name has its file if that was made here.
    directories: BTreeMap<InodeId, Names>,
}

/// What a client has of leases.
#[derive(Debug, Default)]
pub(super) struct Leasing {
    subtrees: BTreeMap<InodeId, Subtree>,
    /// Not committed, each with what had been acknowledged before it.
    steps: Vec<(Step, Vec<(Thing, u64)>)>,
    /// So many of them are on their way.
    sent: usize,
    /// Those of these that the tree has still to do.
    expected: VecDeque<Operation>,
    /// What is asked when all is committed.
    pub(super) behind: Vec<Operation>,
    /// The directory that it has made last.
    pub(super) newest: Option<InodeId>,
}

impl Leasing {
    pub(super) fn is_committed(&self) -> bool {
        self.steps.is_empty()
    }

    /// The leased directory that is, or contains, an object.
    pub(super) fn subtree_of(&self, inode: InodeId) -> Option<InodeId> {
        let covers = |(top, it): &(&InodeId, &Subtree)| {
            **top == inode || (it.first..it.first + LEASE_NUMBERS).contains(&inode.number)
        };
        self.subtrees.iter().find(covers).map(|(top, _)| *top)
    }

    fn names(&mut self, directory: InodeId) -> Option<&mut Names> {
        self.subtrees.values_mut().find_map(|it| it.directories.get_mut(&directory))
    }

    /// Nothing more is answered below a directory.
    pub(super) fn end(&mut self, directory: InodeId) -> bool {
        self.subtrees.remove(&directory).is_some()
    }

    /// Ends the lease that covers an object, where the server has not asked for that.
    pub(super) fn give_back_around(&mut self, inode: InodeId) {
        if let Some(inode) = self.subtree_of(inode) {
            self.end(inode);
            self.take(None, Operation::ReturnDirectory { inode }, Vec::new());
        }
    }

    pub(super) fn take(
        &mut self,
        number: Option<u64>,
        operation: Operation,
        before: Vec<(Thing, u64)>,
    ) {
        self.steps.push((Step { credentials: CREDENTIALS, number, operation }, before));
    }

    /// What is acknowledged after the client's death.
    pub(super) fn undone(&mut self) -> impl Iterator<Item = (Thing, u64)> {
        self.steps.drain(..).rev().flat_map(|(_, before)| before.into_iter().rev())
    }
}

impl World {
    /// Sends the steps, unless some are on their way.
    pub(super) fn commit(&mut self, at: usize) {
        let leasing = &mut self.clients[at].leasing;
        if leasing.sent > 0 || leasing.is_committed() {
            return;
        }
        let steps: Vec<Step> = leasing.steps.iter().map(|(step, _)| step.clone()).collect();
        let for_the_tree = |it: &Operation| {
            !matches!(it, Operation::Release { .. } | Operation::ReturnDirectory { .. })
        };
        leasing.sent = steps.len();
        leasing.expected =
            steps.iter().map(|it| it.operation.clone()).filter(for_the_tree).collect();
        self.send(at, Operation::Commit { steps: batch::encode(&steps) });
    }

    /// A directory to do something in: mostly one of the client's own.
    pub(super) fn some_directory(&mut self, at: usize) -> InodeId {
        let leasing = &self.clients[at].leasing;
        let leased = leasing.subtrees.values().flat_map(|it| it.directories.keys());
        let mut all: Vec<InodeId> = leased.copied().chain(leasing.newest).collect();
        if all.is_empty() || self.random.percent(25) {
            all = self.directories.iter().rev().take(NEWEST).map(|it| it.0).collect();
            all.push(ROOT);
        }
        all[self.random.below(all.len() as u64) as usize]
    }

    /// A client does something in what it has leased. False: it has not.
    pub(super) fn act_under_lease(&mut self, at: usize) -> bool {
        let client = &self.clients[at];
        if client.leasing.subtrees.is_empty() || self.random.percent(20) {
            return false;
        }
        let is_stuck = client.leasing.steps.len() >= MAX_STEPS || client.changes_names();
        let (parent, name) = (self.some_directory(at), self.some_name());
        let leasing = &mut self.clients[at].leasing;
        match self.random.below(100) {
            0 => leasing.give_back_around(parent),
            10.. if !is_stuck && leasing.subtree_of(parent).is_some() => {
                self.change_here(at, parent, name);
            }
            _ => self.commit(at),
        }
        true
    }

    /// A client asks the server something about directories. False: it has not.
    pub(super) fn act_on_directories(&mut self, at: usize, parent: InodeId, name: &[u8]) -> bool {
        let (client, name) = (&self.clients[at], name.to_vec());
        if client.changes_names() || client.leasing.subtree_of(parent).is_some() {
            return false;
        }
        match self.random.below(100) {
            0..=9 => self.ask(at, Operation::LeaseDirectory { inode: parent }),
            10..=54 => self.ask(at, Operation::MakeDirectory { parent, name, mode: 0o755 }),
            55..=69 if client.leasing.is_committed() && !self.directories.is_empty() => {
                // A kernel looks up what it removes.
                let which = self.random.below(NEWEST.min(self.directories.len()) as u64) as usize;
                let (_, parent, name) =
                    self.directories[self.directories.len() - 1 - which].clone();
                if client.is_forgetting(parent) {
                    return false;
                }
                self.ask(at, Operation::Lookup { parent, name: name.clone() });
                let then = if self.random.percent(60) {
                    Operation::RemoveDirectory { parent, name }
                } else {
                    let (new_name, name) = (name, self.some_name());
                    Operation::Rename { parent, name, new_parent: parent, new_name, flags: 0 }
                };
                self.clients[at].asked.last_entry().unwrap().get_mut().then = Some(then);
            }
            _ => return false,
        }
        true
    }

    /// Makes, moves or removes a name in a leased directory, if that is sure to succeed.
    fn change_here(&mut self, at: usize, parent: InodeId, name: Vec<u8>) {
        let (new_parent, new_name) = (self.some_directory(at), self.some_name());
        let (what, client) = (self.random.below(10), &mut self.clients[at]);
        let leasing = &mut client.leasing;
        let top = leasing.subtree_of(parent).unwrap();
        let is_near = leasing.subtree_of(new_parent) == Some(top);
        let target = leasing.names(new_parent).map(|names| names.get(&new_name).copied());
        let (is_committed, names) = (leasing.is_committed(), leasing.names(parent).unwrap());
        for name in NAMES.iter().filter(|_| is_committed) {
            let found = self.tree.lookup(parent, name).expect("a leased directory").found;
            found.inspect(|found| self.tree.forget(found.attributes.inode, 1));
            assert_eq!(names.contains_key(*name), found.is_some(), "{name:?} in {parent:?}");
        }
        let mut changes = vec![(parent, name.clone(), None)];
        let (number, operation) = match names.get(&name).copied() {
            None => {
                let subtree = leasing.subtrees.get_mut(&top).unwrap();
                let inode = InodeId { number: subtree.next, generation: 0 };
                subtree.next += 1;
                changes[0].2 = Some(inode);
                client.known.insert(inode);
                client.references.insert(inode, 1);
                let operation = if what < 2 {
                    subtree.directories.insert(inode, Names::new());
                    self.directories.push((inode, parent, name.clone()));
                    Operation::MakeDirectory { parent, name, mode: 0o755 }
                } else {
                    let handle = handle_of(inode.number);
                    client.open.push((handle, inode));
                    client.delegated.insert(inode, Delegated { handle, held: None, before: None });
                    let flags = (libc::O_RDWR | libc::O_EXCL) as u32;
                    Operation::Create { parent, name, mode: 0o644, flags }
                };
                (Some(inode.number), operation)
            }
            Some(Some(_)) if what < 5 => (None, Operation::Unlink { parent, name }),
            Some(Some(file))
                if is_near && ![Some(None), Some(Some(file))].contains(&target.unwrap()) =>
            {
                changes.push((new_parent, new_name.clone(), Some(file)));
                (None, Operation::Rename { parent, name, new_parent, new_name, flags: 0 })
            }
            Some(_) => return,
        };
        let mut before = Vec::new();
        let is_file = !matches!(operation, Operation::MakeDirectory { .. });
        for (parent, name, inode) in changes {
            let client = &mut self.clients[at];
            let names = client.leasing.names(parent).unwrap();
            match inode {
                Some(inode) => names.insert(name.clone(), is_file.then_some(inode)),
                None => names.remove(&name),
            };
            for stale in [Stale::Name(parent, name.clone()), Stale::Attributes(parent)] {
                client.give_up(&stale);
                client.stale.push(stale);
            }
            if inode.is_some() {
                let until = self.now + u64::from(PRIVATE_LEASE);
                client.names.insert((parent, name.clone()), (inode, until));
            }
            self.last_order += 1;
            let (thing, value) = (Thing::Name(parent, name), inode.map_or(0, |it| it.number));
            self.orders.entry(thing.clone()).or_default().insert(value, self.last_order);
            for thing in [thing, Thing::Mtime(parent)] {
                let old = self.acknowledged.insert(thing.clone(), self.last_order);
                before.push((thing, old.unwrap_or(0)));
            }
        }
        self.clients[at].leasing.take(number, operation, before);
        self.counts.steps += 1;
        self.check_all();
    }

    /// A client is granted a directory.
    pub(super) fn take_lease(&mut self, at: usize, asked: &Asked, leased: Leased) {
        let (client, inode) = (&mut self.clients[at], leased.attributes.inode);
        let names = leased.names.into_iter().map(|name| (name, None)).collect();
        let (first, directories) = (leased.first_number, BTreeMap::from([(inode, names)]));
        // A grant that was recalled can come after the next one, which is given back with it.
        client.leasing.subtrees.insert(inode, Subtree { first, next: first, directories });
        let since = &client.stale[asked.mark as usize..];
        if since.contains(&Stale::Delegation(inode)) || since.contains(&Stale::Attributes(inode)) {
            client.leasing.give_back_around(inode);
        }
    }

    /// A client hears that its steps are done.
    pub(super) fn committed(&mut self, at: usize, result: &Result<Outcome, i32>) {
        let client = &mut self.clients[at];
        let leasing = &mut client.leasing;
        let is_whole = matches!(result, Ok(Outcome::Committed { failed, .. }) if failed.is_empty());
        assert!(is_whole && leasing.expected.is_empty(), "{result:?} for {:?}", leasing.steps);
        for (step, _) in leasing.steps.drain(..std::mem::take(&mut leasing.sent)) {
            if let Operation::WriteBack { inode, .. } = step.operation
                && let Some(file) = client.delegated.get_mut(&inode)
            {
                file.before = None;
            }
        }
        for operation in std::mem::take(&mut leasing.behind) {
            self.ask(at, operation);
        }
    }

    /// The tree has done an operation for a client, as a step or not.
    pub(super) fn check_leases(
        &mut self,
        (by, is_step): (Option<usize>, bool),
        operation: &Operation,
        result: &Result<Done, i32>,
    ) {
        if let (Some(at), true) = (by, is_step) {
            assert_eq!(self.clients[at].leasing.expected.pop_front().as_ref(), Some(operation));
        }
        let victim = match (operation, result) {
            (Operation::RemoveDirectory { .. }, Ok(Done::Removed(victim))) => *victim,
            (_, Ok(Done::Renamed(renamed))) if renamed.other != renamed.moved => renamed.other,
            // That is refused afterwards.
            (Operation::LeaseDirectory { .. }, _) => return,
            // The opening of a directory shows nothing of it, and the others fail.
            (
                Operation::Open { inode, .. }
                | Operation::Read { inode, .. }
                | Operation::Write { inode, .. }
                | Operation::Delegate { inode, .. },
                _,
            ) if self.directories.iter().any(|it| it.0 == *inode) => return,
            _ => None,
        };
        let named: Vec<_> = operation.objects().into_iter().chain([victim]).flatten().collect();
        for (at, client) in self.clients.iter_mut().enumerate() {
            let leasing = &mut client.leasing;
            if Some(at) == by {
                // Its kernel knows what it has removed, also if the lease of that is still on its way.
                client.stale.extend(victim.map(Stale::Attributes));
                victim
                    .filter(|it| leasing.subtrees.contains_key(it))
                    .inspect(|it| leasing.give_back_around(*it));
                continue;
            }
            let unsent = leasing.steps[leasing.sent..].iter().map(|(step, _)| &step.operation);
            let undone = unsent.chain(&leasing.expected).flat_map(Operation::objects).flatten();
            let leased = leasing.subtrees.values().flat_map(|it| it.directories.keys().copied());
            let met = undone.chain(leased).find(|it| named.contains(it));
            assert_eq!(met, None, "{operation:?} was done in what {:?} has", client.id);
        }
    }
}
