//! The kernel's node ids and the objects they stand for. Pure.
//!
//! An id is never used for another object, so the generation that the kernel wants beside it is always 0.
//! In a mount that outlives this process the id of an object is its number in the tree.

use super::borrowing::Lent;
use super::bypass::{Paged, Refills};
use super::dentries::Dentries;
use super::lasting::NODE;
use super::pieces::Pieces;
use super::second_root::SECOND_ROOT_ID;
use super::shown::Shown;
use super::sockets::Room;
use super::tail::Tail;
use crate::cache::Until;
use dvs_fs::messages::{InodeId, ROOT};
use dvs_journal::Journal;
use dvs_journal::store::Key;
use dvs_sys::fuse::abi::ROOT_ID;
use rustc_hash::FxHashMap;
use std::sync::Arc;

/// Where in the tree an object was looked up, as far as that matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    Root,
    Dev,
    /// `/dev/shm` and all below.
    SharedMemory,
    Elsewhere,
    /// `/usr` and all below, whose directories are prefetched.
    Usr,
}

impl Place {
    /// The place of `name` in a directory that is here.
    pub(super) fn below(self, name: &[u8]) -> Place {
        match (self, name) {
            (Place::Root, b"dev") => Place::Dev,
            (Place::Dev, b"shm") | (Place::SharedMemory, _) => Place::SharedMemory,
            (Place::Root, b"usr") | (Place::Usr, _) => Place::Usr,
            _ => Place::Elsewhere,
        }
    }
}

/// What the kernel knows under one id.
#[derive(Debug, Clone)]
pub(super) struct Node {
    /// The object; `None`: an attached description outside the tree.
    pub(super) inode: Option<InodeId>,
    /// Whether it stands for an attached description.
    pub(super) attached: bool,
    /// The kernel may not cache its attributes, so every cached `read` begins with a request that can be refused.
    pub(super) always_revalidates: bool,
    /// Whether it is the writers' end of a FIFO.
    pub(super) writers: bool,
    /// Whether it only stands for something while a change is repeated: for a directory?
    pub(super) stand_in: Option<bool>,
    /// Whether it is a hidden folder, for stand-ins of sockets.
    pub(super) room: Option<Room>,
    /// Whether it is a socket that programs here reach, if anybody can.
    pub(super) met: bool,
    /// Whether the server has said that it has no name any more.
    pub(super) is_orphan: bool,
    /// The kernel's references.
    pub(super) lookups: u64,
    /// The server's count of this client's references.
    pub(super) references: u64,
    /// Where it was looked up.
    pub(super) place: Place,
    /// The directory in which that was, the last time.
    pub(super) directory: Option<InodeId>,
    /// Whether a record lock was ever asked for here; closing then must be told to the server.
    pub(super) locked: bool,
    /// A program of this node has called `flock` on it.
    pub(super) was_ever_flocked: bool,
    /// Lookups in this directory that were answered from names which the kernel may not cache.
    pub(super) uncached_lookups: u32,
    /// Until when the kernel may keep names of this directory.
    pub(super) keeps_names: Until,
    /// Until when all names of the last listing with attributes are kept, here or by the kernel.
    pub(super) listed: Until,
    /// What the kernel has of its attributes.
    pub(super) shown: Shown,
    /// Whether it was ever shown with a set-id bit, or may have been by an earlier daemon.
    pub(super) had_set_id: bool,
    /// Where it may have pages.
    pub(super) paged: Paged,
    pub(super) refills: Refills,
    /// Reasons to drop these at the next opening, see [`super::ahead`].
    pub(super) doubts: u32,
    /// What it has of the file's end.
    pub(super) tail: Tail,
    /// How it is written.
    pub(super) pieces: Pieces,
    /// The offset that was lent last.
    pub(super) lent: Option<Lent>,
}

/// The table.
#[derive(Debug)]
pub(super) struct Nodes {
    by_id: FxHashMap<u64, Node>,
    by_inode: FxHashMap<InodeId, u64>,
    attached: FxHashMap<InodeId, Vec<u64>>,
    /// Writers' ends of FIFOs.
    writers: FxHashMap<InodeId, u64>,
    pub(super) dentries: Dentries,
    last: u64,
    /// Where the kernel's references are counted for a successor.
    journal: Option<Arc<Journal>>,
}

impl Nodes {
    /// With the tree's root alone.
    pub(super) fn new() -> Nodes {
        let root = Node::new(Some(ROOT), Place::Root);
        Nodes {
            by_id: FxHashMap::from_iter([(ROOT_ID, root)]),
            by_inode: FxHashMap::from_iter([(ROOT, ROOT_ID)]),
            attached: FxHashMap::default(),
            writers: FxHashMap::default(),
            dentries: Dentries::default(),
            last: ROOT_ID,
            journal: None,
        }
    }

    /// Of a mount that outlives this process, with the objects that the kernel knows already and its
    /// references to each. The server has counted one.
    pub(super) fn lasting(journal: Arc<Journal>, known: impl Iterator<Item = (u64, u64)>) -> Nodes {
        // Other ids follow this one, which is above all numbers of objects.
        let mut nodes = Nodes { last: SECOND_ROOT_ID, journal: Some(journal), ..Nodes::new() };
        for (id, lookups) in known.filter(|(id, _)| *id != ROOT_ID) {
            let inode = InodeId { number: id, generation: 0 };
            let mut node = Node::new(Some(inode), Place::Elsewhere);
            // The kernel's size is not known.
            node.tail.resized(0);
            let node =
                Node { lookups, references: 1, shown: Shown::unknown(), had_set_id: true, ..node };
            nodes.by_id.insert(id, node);
            nodes.by_inode.insert(inode, id);
        }
        nodes
    }

    fn count(&self, id: u64, lookups: u64) {
        match &self.journal {
            Some(journal) if lookups > 0 => journal.put(Key::new(NODE, id), &lookups),
            Some(journal) => journal.remove(Key::new(NODE, id)),
            None => {}
        }
    }

    /// The object of an id that a request named.
    pub(super) fn get(&mut self, id: u64) -> Option<&mut Node> {
        self.by_id.get_mut(&id)
    }

    /// The ids of an object: its own, and those of attached descriptions of it.
    pub(super) fn ids(&self, inode: InodeId) -> Vec<u64> {
        let attached = self.attached.get(&inode).into_iter().flatten();
        let own = self.by_inode.get(&inode).into_iter().chain(self.writers.get(&inode));
        own.chain(attached).copied().collect()
    }

    /// The node of an object, without the kernel having named it.
    pub(super) fn of(&mut self, inode: InodeId) -> Option<&mut Node> {
        self.by_id.get_mut(self.by_inode.get(&inode)?)
    }

    /// The kernel gets a reference to an object; `counted`: the server has counted one too. Without
    /// that the object must be known here already (`None` otherwise).
    pub(super) fn enter(&mut self, inode: InodeId, place: Place, counted: bool) -> Option<u64> {
        let id = match self.by_inode.get(&inode) {
            Some(id) => *id,
            None if counted => self.insert(Node::new(Some(inode), place)),
            None => return None,
        };
        let node = self.by_id.get_mut(&id)?;
        node.lookups += 1;
        node.references += u64::from(counted);
        // Two ways to one object: the one that matters wins.
        if place == Place::SharedMemory {
            node.place = place;
        }
        let lookups = node.lookups;
        self.count(id, lookups);
        Some(id)
    }

    /// Enters a shared memory file for which the server has counted no reference. Opening it keeps it alive.
    pub(super) fn enter_unnamed(&mut self, inode: InodeId, place: Place) -> Option<u64> {
        if !self.by_inode.contains_key(&inode) {
            self.insert(Node::new(Some(inode), place));
        }
        self.enter(inode, place, false)
    }

    /// An id of its own for an attached description, whether its file is in the tree or not: so it
    /// can be opened with the rights of the description, not of the file.
    pub(super) fn enter_attached(&mut self, inode: Option<InodeId>) -> u64 {
        self.last += 1;
        let node = Node { lookups: 1, attached: true, ..Node::new(inode, Place::Elsewhere) };
        self.by_id.insert(self.last, node);
        if let Some(inode) = inode {
            self.attached.entry(inode).or_default().push(self.last);
        }
        self.last
    }

    /// The kernel gets one more reference to an object that it knows by its own id, if it does.
    pub(super) fn enter_again(&mut self, inode: InodeId) -> Option<u64> {
        let place = self.of(inode)?.place;
        self.enter(inode, place, false)
    }

    /// An id of its own for what stands for a file or a directory.
    pub(super) fn enter_stand_in(&mut self, directory: bool) -> u64 {
        self.last += 1;
        let node = Node::new(None, Place::Elsewhere);
        let node = Node { lookups: 1, stand_in: Some(directory), ..node };
        self.by_id.insert(self.last, node);
        self.last
    }

    /// The kernel gets a reference to an object that the server has not counted one for; somebody else has.
    pub(super) fn enter_uncounted(&mut self, inode: InodeId) -> u64 {
        let id = match self.by_inode.get(&inode) {
            Some(id) => *id,
            None => self.insert(Node::new(Some(inode), Place::Elsewhere)),
        };
        if let Some(node) = self.by_id.get_mut(&id) {
            node.lookups += 1;
        }
        id
    }

    /// An id of its own for a hidden folder.
    pub(super) fn enter_room(&mut self, room: Room) -> u64 {
        self.last += 1;
        let node = Node::new(None, Place::Elsewhere);
        self.by_id.insert(self.last, Node { lookups: 1, room: Some(room), ..node });
        self.last
    }

    /// The kernel gets a reference to the writers' end of a FIFO; as [`Nodes::enter`].
    pub(super) fn enter_writers(&mut self, inode: InodeId, counted: bool) -> Option<u64> {
        let id = match self.writers.get(&inode) {
            Some(id) => *id,
            None if counted => {
                self.last += 1;
                let node = Node { writers: true, ..Node::new(Some(inode), Place::Elsewhere) };
                self.by_id.insert(self.last, node);
                self.writers.insert(inode, self.last);
                self.last
            }
            None => return None,
        };
        let node = self.by_id.get_mut(&id)?;
        node.lookups += 1;
        node.references += u64::from(counted);
        Some(id)
    }

    /// The kernel drops references. The answer: the object, if that was the last of them, and how
    /// many references the server has counted.
    pub(super) fn forget(&mut self, id: u64, count: u64) -> Option<(InodeId, u64)> {
        if id == ROOT_ID {
            return None;
        }
        let node = self.by_id.get_mut(&id)?;
        node.lookups = node.lookups.saturating_sub(count);
        let lookups = node.lookups;
        self.count(id, lookups);
        if lookups > 0 {
            return None;
        }
        let node = self.by_id.remove(&id)?;
        let inode = node.inode?;
        if node.attached {
            if let Some(ids) = self.attached.get_mut(&inode) {
                ids.retain(|other| *other != id);
                if ids.is_empty() {
                    self.attached.remove(&inode);
                }
            }
            return None;
        }
        let ids = if node.writers { &mut self.writers } else { &mut self.by_inode };
        ids.remove(&inode);
        if !self.by_inode.contains_key(&inode) && !self.writers.contains_key(&inode) {
            self.dentries.forget(inode);
        }
        (node.references > 0).then_some((inode, node.references))
    }

    fn insert(&mut self, node: Node) -> u64 {
        let id = match node.inode {
            Some(inode) if self.journal.is_some() => inode.number,
            _ => {
                self.last += 1;
                self.last
            }
        };
        if let Some(inode) = node.inode {
            self.by_inode.insert(inode, id);
        }
        self.by_id.insert(id, node);
        id
    }
}

impl Node {
    fn new(inode: Option<InodeId>, place: Place) -> Node {
        Node {
            inode,
            attached: false,
            always_revalidates: false,
            uncached_lookups: 0,
            writers: false,
            stand_in: None,
            room: None,
            met: false,
            is_orphan: false,
            lookups: 0,
            references: 0,
            place,
            directory: None,
            paged: Paged::default(),
            refills: Refills::default(),
            doubts: 0,
            tail: Tail::default(),
            pieces: Pieces::default(),
            lent: None,
            locked: false,
            was_ever_flocked: false,
            had_set_id: false,
            keeps_names: Until::Never,
            listed: Until::Never,
            shown: Shown::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inode(number: u64) -> InodeId {
        InodeId { number, generation: 0 }
    }

    #[test]
    fn references_of_kernel_and_server_are_counted_apart() {
        let mut nodes = Nodes::new();
        assert_eq!(nodes.enter(inode(5), Place::Elsewhere, false), None);
        let id = nodes.enter(inode(5), Place::Elsewhere, true).unwrap();
        assert_eq!(nodes.enter(inode(5), Place::Elsewhere, false), Some(id));
        assert_eq!(nodes.enter(inode(5), Place::Elsewhere, true), Some(id));
        assert_eq!(nodes.forget(id, 2), None);
        assert_eq!(nodes.forget(id, 1), Some((inode(5), 2)));
        assert!(nodes.ids(inode(5)).is_empty());
        let again = nodes.enter(inode(5), Place::Elsewhere, true).unwrap();
        assert_ne!(again, id, "an id is never used twice");
    }

    #[test]
    fn forgetting_too_much_or_the_root_does_no_harm() {
        let mut nodes = Nodes::new();
        assert_eq!(nodes.forget(ROOT_ID, u64::MAX), None);
        assert_eq!(nodes.ids(ROOT), [ROOT_ID]);
        let id = nodes.enter(inode(5), Place::Elsewhere, true).unwrap();
        assert_eq!(nodes.forget(id, u64::MAX), Some((inode(5), 1)));
        assert_eq!(nodes.forget(id, 1), None);
        let foreign = nodes.enter_attached(None);
        assert_eq!(nodes.forget(foreign, 1), None);
        assert!(nodes.get(foreign).is_none());
    }

    #[test]
    fn an_attached_description_has_an_id_of_its_own() {
        let mut nodes = Nodes::new();
        let id = nodes.enter(inode(5), Place::Elsewhere, true).unwrap();
        let attached = nodes.enter_attached(Some(inode(5)));
        assert_eq!(nodes.ids(inode(5)), [id, attached]);
        assert_eq!(nodes.forget(attached, 1), None, "the server has counted nothing");
        assert_eq!(nodes.ids(inode(5)), [id]);
        assert_eq!(nodes.enter(inode(5), Place::Elsewhere, false), Some(id));
    }

    #[test]
    fn the_writers_end_of_a_fifo_is_a_node_of_its_own() {
        let mut nodes = Nodes::new();
        let id = nodes.enter(inode(5), Place::Elsewhere, true).unwrap();
        assert_eq!(nodes.enter_writers(inode(5), false), None, "it holds its own reference");
        let writers = nodes.enter_writers(inode(5), true).unwrap();
        assert_eq!(nodes.enter_writers(inode(5), false), Some(writers));
        assert_eq!(nodes.ids(inode(5)), [id, writers]);
        assert_eq!(nodes.forget(id, 1), Some((inode(5), 1)));
        assert_eq!(nodes.forget(writers, 2), Some((inode(5), 1)));
        assert!(nodes.ids(inode(5)).is_empty());
    }

    #[test]
    fn shared_memory_is_known_by_its_path() {
        let shm = Place::Root.below(b"dev").below(b"shm");
        assert_eq!(shm, Place::SharedMemory);
        assert_eq!(shm.below(b"segment"), Place::SharedMemory);
        assert_eq!(Place::Root.below(b"shm"), Place::Elsewhere);
        assert_eq!(Place::Elsewhere.below(b"dev").below(b"shm"), Place::Elsewhere);
    }
}
