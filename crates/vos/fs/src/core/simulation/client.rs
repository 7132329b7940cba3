//! The simulation's model of a kernel with its client: what it keeps, what it asks, and how it obeys recalls.

use super::leases::Leasing;
use super::mappings::Mapping;
use super::{Thing, World, value_of};
use crate::messages::{
    AttributeChanges, Attributes, ClientId, Entry, Handle, InodeId, Lease, Operation, Outcome,
    ROOT, Reply, Request, Stale, Time, TimeChange,
};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// A request that has no answer yet.
#[derive(Debug, Clone)]
pub(super) struct Asked {
    pub(super) request: Request,
    pub(super) sent: u64,
    /// The client's count of staleness when it was sent.
    pub(super) mark: u64,
    /// Order of the change that it made at the tree.
    pub(super) changed: Vec<(Thing, u64)>,
    /// What follows if this lookup finds something.
    pub(super) then: Option<Operation>,
}

/// A directory and a name in it.
type Place = (InodeId, Vec<u8>);

/// One client and the kernel above it.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) id: ClientId,
    pub(super) sequence: u64,
    pub(super) asked: BTreeMap<u64, Asked>,
    pub(super) welcome: bool,
    /// Cut off: nothing arrives or leaves.
    pub(super) cut: bool,
    /// Name, and until when.
    pub(super) names: HashMap<Place, (Option<InodeId>, u64)>,
    pub(super) known: BTreeSet<InodeId>,
    pub(super) references: HashMap<InodeId, u64>,
    pub(super) mtimes: HashMap<InodeId, (Time, u64)>,
    pub(super) pages: HashMap<InodeId, u64>,
    pub(super) open: Vec<(Handle, InodeId)>,
    pub(super) delegated: HashMap<InodeId, Delegated>,
    /// Staleness by count, to tell late answers.
    pub(super) stale: Vec<Stale>,
    /// Recalls that are not done yet.
    pub(super) recalls: Vec<(u64, Vec<Stale>)>,
    pub(super) leasing: Leasing,
    pub(super) mapping: Mapping,
}

/// A file of which a client may hold writes back.
#[derive(Debug)]
pub(super) struct Delegated {
    pub(super) handle: Handle,
    /// The last value written and held back.
    pub(super) held: Option<u64>,
    /// What was acknowledged before everything that the tree may not have yet.
    pub(super) before: Option<u64>,
}

impl World {
    /// Gives up what is recalled; pages only when no read of them is under way (their lock is held).
    pub(super) fn do_recalls(&mut self, at: usize) {
        let recalls = std::mem::take(&mut self.clients[at].recalls);
        for (number, stale) in recalls {
            for stale in &stale {
                if let Stale::Delegation(inode) = stale {
                    let was_leased = self.clients[at].leasing.end(*inode);
                    self.counts.recalled += usize::from(was_leased);
                    self.write_back(at, *inode);
                    self.commit(at);
                }
            }
            let client = &mut self.clients[at];
            let locked = |stale: &Stale| match stale {
                Stale::Content(inode) => client.asked.values().any(|asked| {
                    matches!(&asked.request.operation,
                        Operation::Read { inode: read, .. } if read == inode)
                }),
                Stale::Name(..) => self.locking_kernels && client.changes_names(),
                Stale::Attributes(_) => false,
                Stale::Delegation(inode) => {
                    client.delegated.get(inode).is_some_and(|file| file.before.is_some())
                        || !client.leasing.is_committed()
                }
            };
            if stale.iter().any(locked) {
                client.recalls.push((number, stale));
                continue;
            }
            for stale in &stale {
                client.give_up(stale);
            }
            self.send(at, Operation::RecallDone { notice: number });
        }
    }

    /// Sends what is held back of a file, if that is not on its way.
    fn write_back(&mut self, at: usize, inode: InodeId) {
        let Some(file) = self.clients[at].delegated.get_mut(&inode) else { return };
        let (handle, Some(value)) = (file.handle, file.held.take()) else { return };
        let data = value.to_le_bytes().to_vec().into();
        let (ranges, changes) = (vec![(0, 8)], AttributeChanges::default());
        self.ask(at, Operation::WriteBack { inode, handle, ranges, data, age: 0, changes });
    }

    /// Holds a write back. False: the file is not delegated, or what was held back is on its way.
    fn hold(&mut self, at: usize, inode: InodeId, value: u64) -> bool {
        let client = &mut self.clients[at];
        let Some(file) = client.delegated.get_mut(&inode) else { return false };
        if file.held.is_none() && file.before.is_some() {
            return true;
        }
        file.held = Some(value);
        let thing = Thing::Content(inode);
        let acknowledged = self.acknowledged.entry(thing.clone()).or_default();
        file.before.get_or_insert(*acknowledged);
        self.last_order += 1;
        *acknowledged = self.last_order;
        self.orders.entry(thing).or_default().insert(value, self.last_order);
        client.give_up(&Stale::Content(inode));
        client.stale.push(Stale::Content(inode));
        true
    }

    pub(super) fn take_reply(&mut self, at: usize, reply: Reply) {
        let Some(asked) = self.clients[at].asked.remove(&reply.sequence) else { return };
        if self.mapping_answered(at, &asked.request.operation, &reply.result) {
            return self.do_recalls(at);
        }
        let client = &mut self.clients[at];
        let fresh =
            |stale: &Stale, client: &Client| !client.stale[asked.mark as usize..].contains(stale);
        let until = |lease: Lease| match lease.milliseconds {
            u32::MAX => u64::MAX,
            length => asked.sent + u64::from(length),
        };
        for (thing, order) in &asked.changed {
            let acknowledged = self.acknowledged.entry(thing.clone()).or_default();
            *acknowledged = (*acknowledged).max(*order);
        }
        let learn = |client: &mut Client, attributes: &Attributes, lease: Lease| {
            let inode = attributes.inode;
            client.known.insert(inode);
            let stale = [Stale::Attributes(inode), Stale::Content(inode)];
            if lease.milliseconds > 0 && stale.iter().all(|stale| fresh(stale, client)) {
                client.mtimes.insert(inode, (attributes.modified, until(lease)));
            }
        };
        let learn_entry = |client: &mut Client, parent: InodeId, name: &[u8], entry: &Entry| {
            if let Some(attributes) = &entry.attributes {
                *client.references.entry(attributes.inode).or_default() += 1;
                learn(client, attributes, entry.attributes_lease);
            }
            let stale = Stale::Name(parent, name.to_vec());
            if entry.name_lease.milliseconds > 0 && fresh(&stale, client) {
                let inode = entry.attributes.map(|attributes| attributes.inode);
                client.names.insert((parent, name.to_vec()), (inode, until(entry.name_lease)));
            }
        };
        let request = &asked.request.operation;
        // What a client changes itself, its kernel knows to be stale, in late answers too.
        let mut own = Vec::new();
        for (thing, _) in &asked.changed {
            let stale = match thing {
                Thing::Name(parent, name) => {
                    // It may have been leased while this was under way.
                    client.leasing.give_back_around(*parent);
                    Stale::Name(*parent, name.clone())
                }
                Thing::Mtime(inode) => Stale::Attributes(*inode),
                Thing::Content(inode) => {
                    // The page holds what was written, unless it is older than what is there now.
                    client.pages.remove(inode);
                    continue;
                }
            };
            client.give_up(&stale);
            own.push(stale);
        }
        let mut then = None;
        match (request, reply.result.clone()) {
            (Operation::Hello { .. }, Ok(Outcome::Welcome { .. })) => client.welcome = true,
            (Operation::Lookup { parent, name }, Ok(Outcome::Entry(entry))) => {
                learn_entry(client, *parent, name, &entry);
                then = entry.attributes.and(asked.then.clone()).filter(|_| !client.changes_names());
            }
            (Operation::MakeDirectory { parent, name, .. }, Ok(Outcome::Entry(entry))) => {
                learn_entry(client, *parent, name, &entry);
                client.leasing.newest = entry.attributes.map(|attributes| attributes.inode);
                then = client.leasing.newest.map(|inode| Operation::LeaseDirectory { inode });
            }
            (Operation::GetAttributes { .. }, Ok(Outcome::Attributes(attributes, lease))) => {
                learn(client, &attributes, lease);
            }
            (
                Operation::Create { parent, name, .. },
                Ok(Outcome::Created { entry, handle, content, delegated, .. }),
            ) => {
                learn_entry(client, *parent, name, &entry);
                if let Some(Attributes { inode, .. }) = entry.attributes {
                    client.open.push((handle, inode));
                    if content.milliseconds == 0 {
                        client.pages.remove(&inode);
                    }
                    if delegated && fresh(&Stale::Delegation(inode), client) {
                        let file = Delegated { handle, held: None, before: None };
                        client.delegated.insert(inode, file);
                    }
                }
            }
            (Operation::WriteBack { inode, .. }, result) => {
                assert!(matches!(result, Ok(Outcome::Attributes(..))), "{result:?}");
                if let Some(file) = client.delegated.get_mut(inode) {
                    file.before = None;
                }
            }
            (Operation::SetAttributes { .. }, Ok(Outcome::Attributes(attributes, lease))) => {
                learn(client, &attributes, lease);
            }
            (Operation::Open { inode, .. }, Ok(Outcome::Opened { handle, content, .. })) => {
                client.open.push((handle, *inode));
                if content.milliseconds == 0 {
                    client.pages.remove(inode);
                }
            }
            (&Operation::Delegate { inode, handle }, Ok(_))
                if fresh(&Stale::Delegation(inode), client) =>
            {
                self.counts.asked_for += 1;
                client.delegated.insert(inode, Delegated { handle, held: None, before: None });
            }
            (Operation::Read { inode, .. }, Ok(Outcome::Data(data))) => {
                client.pages.insert(*inode, value_of(&data));
            }
            (_, Err(libc::ESTALE)) if !matches!(request, Operation::Hello { .. }) => {
                if let Operation::GetAttributes { inode } | Operation::Open { inode, .. } = request
                {
                    client.known.remove(inode);
                }
            }
            _ => {}
        }
        for (attributes, lease) in &reply.directories {
            learn(client, attributes, *lease);
        }
        client.stale.extend(own);
        match (request, reply.result) {
            (Operation::Commit { .. }, result) => self.committed(at, &result),
            (_, Ok(Outcome::Leased(leased))) => self.take_lease(at, &asked, *leased),
            _ => then.into_iter().for_each(|operation| self.ask(at, operation)),
        }
        self.do_recalls(at);
        self.check_all();
    }

    /// A client does something new.
    pub(super) fn act(&mut self, at: usize) {
        let client = &self.clients[at];
        if !client.welcome || !client.leasing.behind.is_empty() {
            return;
        }
        if self.act_under_lease(at) || self.clients[at].asked.len() > 6 {
            return;
        }
        if let Some(inode) = self.mapped.filter(|_| self.random.percent(30)) {
            return self.touch(at, inode);
        }
        let name = self.some_name();
        let parent = if self.leases { self.some_directory(at) } else { ROOT };
        if self.clients[at].is_forgetting(parent) {
            return;
        }
        if self.leases && self.act_on_directories(at, parent, &name) {
            return;
        }
        let client = &self.clients[at];
        let inode = (!client.known.is_empty()).then(|| {
            let which = self.random.below(client.known.len() as u64) as usize;
            *client.known.iter().nth(which).unwrap_or(&ROOT)
        });
        let open = (!client.open.is_empty())
            .then(|| client.open[self.random.below(client.open.len() as u64) as usize]);
        // Nothing is asked about a file of which something is held back.
        let held =
            |inode: &InodeId| client.delegated.get(inode).is_some_and(|it| it.before.is_some());
        let to_write = open;
        let open = open.filter(|(_, inode)| !held(inode));
        let inode = inode.filter(|inode| !held(inode));
        self.value += 1;
        let value = self.value;
        let changes_names = client.changes_names();
        // A page is locked while it is read or written.
        let page_is_free = |inode: InodeId| {
            !client.asked.values().any(|asked| {
                matches!(&asked.request.operation,
                    Operation::Read { inode: i, .. } | Operation::Write { inode: i, .. }
                        | Operation::Delegate { inode: i, .. }
                        if *i == inode)
            })
        };
        let page = open.filter(|(_, inode)| page_is_free(*inode));
        let to_write = to_write.filter(|(_, inode)| page_is_free(*inode));
        // A file in the making is written to again and again.
        let making = client.delegated.keys().min().copied().filter(|inode| page_is_free(*inode));
        if let Some(inode) = making
            && self.random.percent(25)
        {
            self.hold(at, inode, value);
            return;
        }
        // One that was recalled is asked for again.
        if let Some(&(handle, inode)) =
            client.open.last().filter(|(_, it)| !held(it) && page_is_free(*it))
            && self.random.percent(5)
        {
            return self.ask(at, Operation::Delegate { inode, handle });
        }
        let owned = inode.filter(|inode| client.references.contains_key(inode));
        let operation = match self.random.below(18) {
            0..=2 => Operation::Lookup { parent, name },
            3 | 14 | 15 if !changes_names => {
                let flags = (libc::O_RDWR | libc::O_EXCL) as u32;
                Operation::Create { parent, name, mode: 0o644, flags }
            }
            4 | 16 | 17 if !changes_names => Operation::Unlink { parent, name },
            5 if !changes_names => {
                // A directory is not replaced without a lookup.
                let flags = if self.leases { libc::RENAME_NOREPLACE } else { 0 };
                let new_name = self.some_name();
                Operation::Rename { parent, name, new_parent: parent, new_name, flags }
            }
            6 => {
                let Some(inode) = owned else { return };
                let flags = if self.random.percent(50) { libc::O_RDWR } else { libc::O_RDONLY };
                Operation::Open { inode, flags: flags as u32 }
            }
            7..=8 => {
                let Some((handle, inode)) = page else { return };
                Operation::Read { inode, handle, offset: 0, length: 8 }
            }
            9 => {
                if let Some((_, inode)) = to_write {
                    if self.random.percent(30) {
                        return self.write_back(at, inode);
                    }
                    if self.hold(at, inode, value) {
                        return;
                    }
                }
                let Some((handle, inode)) = page else { return };
                let data = value.to_le_bytes().to_vec().into();
                let (append, kill_privileges) = (false, false);
                Operation::Write { inode, handle, offset: 0, append, kill_privileges, data }
            }
            10 => {
                let Some(inode) = owned else { return };
                // Values that no time of day has.
                let seconds = (1 << 40) + value as i64;
                let time = TimeChange::To(Time { seconds, nanoseconds: 0 });
                let changes =
                    AttributeChanges { modified: Some(time), ..AttributeChanges::default() };
                Operation::SetAttributes { inode, handle: None, changes }
            }
            11 => {
                let Some(inode) = owned else { return };
                Operation::GetAttributes { inode }
            }
            12 => {
                let Some((handle, inode)) = open else { return };
                // Not while something is under way on it.
                let busy = client.asked.values().any(|asked| {
                    matches!(&asked.request.operation,
                        Operation::Read { handle: h, .. } | Operation::Write { handle: h, .. }
                            | Operation::Delegate { handle: h, .. }
                            if *h == handle)
                });
                if busy {
                    return;
                }
                let client = &mut self.clients[at];
                client.open.retain(|(other, _)| *other != handle);
                client.delegated.retain(|_, file| file.handle != handle);
                Operation::Release { inode, handle, owner: None }
            }
            _ => {
                // The kernel forgets what it has no file open of, and nothing under way.
                let Some(inode) = owned else { return };
                let client = &mut self.clients[at];
                if client.open.iter().any(|(_, open)| *open == inode)
                    || client.leasing.subtree_of(inode).is_some()
                    || client.asked.values().any(|asked| !is_notice(&asked.request.operation))
                {
                    return;
                }
                let Some(count) = client.references.remove(&inode) else { return };
                client.known.remove(&inode);
                client.mtimes.remove(&inode);
                client.pages.remove(&inode);
                client
                    .names
                    .retain(|(above, _), (named, _)| *named != Some(inode) && *above != inode);
                Operation::Forget { inodes: vec![(inode, count)] }
            }
        };
        self.ask(at, operation);
    }
}

pub(super) fn changes_names(operation: &Operation) -> bool {
    crate::core::Subject::of(operation).changed_directories()[0].is_some()
}

fn is_notice(operation: &Operation) -> bool {
    matches!(operation, Operation::Forget { .. } | Operation::RecallDone { .. })
}

impl Client {
    /// No kernel works in a directory that it has forgotten: the message about that could end a lease that is granted later.
    pub(super) fn is_forgetting(&self, directory: InodeId) -> bool {
        self.asked.values().any(|asked| {
            matches!(&asked.request.operation,
                Operation::Forget { inodes } if inodes.iter().any(|it| it.0 == directory))
        })
    }

    pub(super) fn new(id: ClientId) -> Self {
        Client {
            id,
            sequence: 0,
            asked: BTreeMap::new(),
            welcome: false,
            cut: false,
            names: HashMap::new(),
            known: BTreeSet::new(),
            references: HashMap::new(),
            mtimes: HashMap::new(),
            pages: HashMap::new(),
            open: Vec::new(),
            delegated: HashMap::new(),
            stale: Vec::new(),
            recalls: Vec::new(),
            leasing: Leasing::default(),
            mapping: Mapping::default(),
        }
    }

    /// A kernel changes a directory one name at a time.
    pub(super) fn changes_names(&self) -> bool {
        let asked = self.asked.values().map(|asked| &asked.request.operation);
        asked.chain(&self.leasing.behind).any(changes_names)
    }

    pub(super) fn give_up(&mut self, stale: &Stale) {
        match stale {
            Stale::Name(parent, name) => {
                self.names.remove(&(*parent, name.clone()));
            }
            Stale::Attributes(inode) => {
                self.mtimes.remove(inode);
            }
            Stale::Content(inode) => {
                self.mtimes.remove(inode);
                self.pages.remove(inode);
            }
            Stale::Delegation(inode) => {
                self.delegated.remove(inode);
            }
        }
    }
}
