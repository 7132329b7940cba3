//! What keeps programs together: things that programs of one machine share and that do not reach over
//! nodes yet.
//!
//! The first node on which a program begins to share something by name becomes the node on which all
//! later programs run that could find it; a program that reaches for a thing that lives on another
//! node is ended with a sentence rather than left to wait for ever or to find something else.
//!
//! Shared memory, semaphores and queues can be listed, so their node sees when the last one is gone, and programs
//! spread again. What was begun by a socket lasts as long as its node.
//!
//! PostgreSQL's memory is for its own forks, and for a second server to see that a first one has not gone. So it gathers
//! nobody, and a server on another node may have its key as soon as no process is attached to it.

use crate::quirks::Quirk;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Most things that are remembered; beyond that programs are kept together, but not ended.
pub const MAX_THINGS: usize = 65_536;
/// Longest name of a thing.
pub const MAX_NAME: usize = 256;

/// Whether a program of this name shares its memory with its own forks alone.
#[must_use]
pub fn keeps_to_itself(name: &[u8]) -> bool {
    Quirk::PrivateMemory.applies_to(name)
}

/// Whether a name below `/dev/shm` is of such a program.
#[must_use]
pub fn is_own_file(name: &[u8]) -> bool {
    Quirk::PrivateMemoryFile.applies_to(name)
}

/// Whether a process that maps this file below `/dev/shm` keeps the programs that it starts on its node.
/// Semaphores, which glibc names `sem.*`, do not.
#[must_use]
pub fn gathers(name: &[u8], _is_new: bool) -> bool {
    !name.starts_with(b"sem.") && !is_own_file(name)
}

/// Something that programs share.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Thing {
    /// An object of System V without a key.
    Unnamed,
    /// A socket that does not reach over nodes, or not with what it passes.
    Socket,
    /// A TCP port of the loopback addresses.
    Tcp(u16),
    /// A UDP port of the loopback addresses.
    Udp(u16),
    /// A unix socket; the abstract ones begin with NUL.
    Unix(Vec<u8>),
    /// System V shared memory.
    Memory(i32),
    /// A System V set of semaphores.
    Semaphores(i32),
    /// A System V message queue.
    Messages(i32),
    /// A POSIX message queue.
    Queue(Vec<u8>),
    /// [`Thing::Memory`] of a program that [keeps to itself](keeps_to_itself).
    OwnMemory(i32),
}

impl Thing {
    /// Whether its node can see that it is gone.
    #[must_use]
    pub fn can_end(&self) -> bool {
        !matches!(self, Thing::Socket | Thing::Tcp(_) | Thing::Udp(_) | Thing::Unix(_))
    }
}

impl std::fmt::Display for Thing {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let text = |name: &[u8]| {
            let shown: Vec<u8> = name.iter().map(|b| if *b == 0 { b'@' } else { *b }).collect();
            String::from_utf8_lossy(&shown).into_owned()
        };
        match self {
            Thing::Unnamed => formatter.write_str("shared memory"),
            Thing::Socket => formatter.write_str("a socket"),
            Thing::Tcp(port) => write!(formatter, "TCP port {port} of localhost"),
            Thing::Udp(port) => write!(formatter, "UDP port {port} of localhost"),
            Thing::Unix(name) => write!(formatter, "the unix socket {}", text(name)),
            Thing::Memory(key) | Thing::OwnMemory(key) => {
                write!(formatter, "the shared memory with key {key:#x}")
            }
            Thing::Semaphores(key) => write!(formatter, "the semaphores with key {key:#x}"),
            Thing::Messages(key) => write!(formatter, "the message queue with key {key:#x}"),
            Thing::Queue(name) => write!(formatter, "the message queue {}", text(name)),
        }
    }
}

/// Where a thing is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found {
    /// Here, or nowhere.
    Here,
    /// On another node.
    Elsewhere(u16),
}

/// What one node knows of the sharing of its DC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sharing {
    here: u16,
    /// The nodes on which something is shared, and whether all of it can end.
    nodes: BTreeMap<u16, bool>,
    things: BTreeMap<Thing, u16>,
    /// Node and key of each [`Thing::OwnMemory`] that no other program has used.
    own: BTreeSet<(u16, i32)>,
}

impl Sharing {
    /// Nothing is shared.
    #[must_use]
    pub fn new(here: u16) -> Self {
        Sharing { here, nodes: BTreeMap::new(), things: BTreeMap::new(), own: BTreeSet::new() }
    }

    /// A program of a node begins to share something; true if that is new.
    pub fn begins(&mut self, node: u16, thing: Thing) -> bool {
        if let Thing::OwnMemory(key) = thing {
            if self.own.len().max(self.things.len()) >= MAX_THINGS {
                return self.begins(node, Thing::Memory(key));
            }
            let moved = self.things.insert(Thing::Memory(key), node) != Some(node);
            return self.own.insert((node, key)) || moved;
        }
        let was_own = matches!(thing, Thing::Memory(key) if self.own.remove(&(node, key)));
        let can_end = thing.can_end() && self.nodes.get(&node) != Some(&false);
        let changed = self.nodes.insert(node, can_end) != Some(can_end) || was_own;
        if matches!(thing, Thing::Unnamed | Thing::Socket) || self.things.contains_key(&thing) {
            return changed;
        }
        if self.things.len() < MAX_THINGS {
            self.things.insert(thing, node);
        }
        true
    }

    /// A segment has moved to a node. It leaves the node on which programs are kept together only with all other objects.
    pub fn moves(&mut self, (source, node): (u16, u16), thing: Thing) {
        if !matches!(thing, Thing::OwnMemory(_))
            && self.nodes.first_key_value() == Some((&source, &true))
        {
            self.nodes.remove(&source);
        }
        if let Thing::Memory(key) | Thing::OwnMemory(key) = thing {
            self.things.remove(&Thing::Memory(key));
            self.own.retain(|(_, own)| *own != key);
        }
        self.begins(node, thing);
    }

    /// Whether this node shares something that lasts as long as it does.
    #[must_use]
    pub fn has_local_sockets(&self) -> bool {
        self.nodes.get(&self.here) == Some(&false)
    }

    /// A program of this node reaches for a thing.
    #[must_use]
    pub fn find(&self, thing: &Thing) -> Found {
        match self.things.get(thing) {
            Some(node) if *node != self.here => Found::Elsewhere(*node),
            _ => Found::Here,
        }
    }

    /// Whether a thing of another node is known.
    #[must_use]
    pub fn is_elsewhere(&self) -> bool {
        self.things.values().any(|node| *node != self.here)
    }

    /// The node on which programs are kept together. Two that begin at the same time agree on the lower one.
    #[must_use]
    pub fn together(&self) -> Option<u16> {
        self.nodes.keys().next().copied()
    }

    /// What is shared on this node, as [`Sharing::begins`] must hear it on a node that joins.
    #[must_use]
    pub fn shared_here(&self) -> Vec<Thing> {
        let can_end = self.nodes.get(&self.here);
        let unnamed = can_end.map(|can_end| if *can_end { Thing::Unnamed } else { Thing::Socket });
        let here = self.things.iter().filter(|(_, node)| **node == self.here);
        let named = here.map(|(thing, _)| match thing {
            Thing::Memory(key) if self.is_own(*key) => Thing::OwnMemory(*key),
            other => other.clone(),
        });
        named.chain(unnamed).collect()
    }

    /// The other nodes that have, or had, a [`Thing::OwnMemory`] with this key.
    #[must_use]
    pub fn others_with_own(&self, key: i32) -> Vec<u16> {
        let others = self.own.iter().filter(|(node, its)| *its == key && *node != self.here);
        others.map(|(node, _)| *node).collect()
    }

    /// Whether the memory with this key is here, and a [`Thing::OwnMemory`].
    #[must_use]
    pub fn is_own(&self, key: i32) -> bool {
        self.own.contains(&(self.here, key))
    }

    /// A node has nothing any more of all that can end.
    pub fn ends(&mut self, node: u16) {
        self.own.retain(|(owner, _)| *owner != node);
        self.ends_but_own(node);
    }

    /// The same, except for each [`Thing::OwnMemory`]. True if that is new.
    pub fn ends_but_own(&mut self, node: u16) -> bool {
        let is_own =
            |thing: &Thing| matches!(thing, Thing::Memory(key) if self.own.contains(&(node, *key)));
        self.things.retain(|thing, owner| *owner != node || !thing.can_end() || is_own(thing));
        self.nodes.get(&node) == Some(&true) && self.nodes.remove(&node).is_some()
    }

    /// A node is lost, with all that was shared there.
    pub fn node_lost(&mut self, node: u16) {
        self.things.retain(|_, owner| *owner != node);
        self.nodes.remove(&node);
        self.own.retain(|(owner, _)| *owner != node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_to_share_gathers_the_others() {
        let mut sharing = Sharing::new(1);
        assert_eq!(sharing.together(), None);
        assert!(sharing.begins(2, Thing::Tcp(80)));
        assert!(!sharing.begins(2, Thing::Tcp(80)));
        assert_eq!(sharing.together(), Some(2));
        assert_eq!(sharing.find(&Thing::Tcp(80)), Found::Elsewhere(2));
        assert_eq!(sharing.find(&Thing::Udp(80)), Found::Here);
        assert!(sharing.begins(1, Thing::Unnamed), "both at once: the lower node");
        assert_eq!(sharing.together(), Some(1));
    }

    #[test]
    fn programs_gather_where_the_segments_have_moved() {
        let mut sharing = Sharing::new(2);
        sharing.begins(1, Thing::Memory(7));
        sharing.moves((1, 3), Thing::OwnMemory(8));
        assert_eq!(sharing.together(), Some(1));
        sharing.moves((1, 2), Thing::Memory(7));
        assert_eq!((sharing.together(), sharing.find(&Thing::Memory(7))), (Some(2), Found::Here));
    }

    #[test]
    fn what_a_lost_node_shared_is_gone() {
        let mut sharing = Sharing::new(1);
        sharing.begins(2, Thing::Memory(7));
        sharing.begins(3, Thing::Queue(b"q".to_vec()));
        sharing.node_lost(2);
        assert_eq!(sharing.find(&Thing::Memory(7)), Found::Here);
        assert_eq!(sharing.together(), Some(3));
        sharing.node_lost(3);
        assert_eq!(sharing.together(), None);
    }

    #[test]
    fn programs_spread_again_when_nothing_is_shared_any_more() {
        let mut sharing = Sharing::new(1);
        sharing.begins(2, Thing::Memory(7));
        sharing.begins(3, Thing::Unnamed);
        sharing.ends(2);
        assert_eq!((sharing.find(&Thing::Memory(7)), sharing.together()), (Found::Here, Some(3)));
        sharing.ends(3);
        assert_eq!(sharing.together(), None);
        assert!(sharing.begins(3, Thing::Unnamed) && sharing.begins(3, Thing::Socket));
        assert!(!sharing.begins(3, Thing::Unnamed));
        sharing.ends(3);
        assert_eq!(sharing.together(), Some(3), "nobody sees the socket go");
    }

    #[test]
    fn memory_of_a_program_that_keeps_to_itself_gathers_no_others() {
        let mut sharing = Sharing::new(1);
        assert!(sharing.begins(2, Thing::OwnMemory(7)) && !sharing.begins(2, Thing::OwnMemory(7)));
        assert_eq!((sharing.together(), sharing.others_with_own(7)), (None, vec![2]));
        assert_eq!(sharing.find(&Thing::Memory(7)), Found::Elsewhere(2));
        let alone = sharing.clone();
        sharing.begins(2, Thing::Memory(8));
        assert!(sharing.ends_but_own(2) && !sharing.ends_but_own(2));
        assert_eq!(sharing, alone);
        assert!(sharing.begins(2, Thing::Memory(7)), "another program uses it after all");
        assert_eq!(sharing.together(), Some(2));
        sharing.ends(2);
        assert_eq!(sharing, Sharing::new(1));
        assert!([3, 2, 3].into_iter().all(|node| sharing.begins(node, Thing::OwnMemory(7))));
        sharing.ends(2);
        assert_eq!(sharing.find(&Thing::Memory(7)), Found::Elsewhere(3), "the last one has it");
        sharing.node_lost(3);
        assert_eq!(sharing, Sharing::new(1));
    }

    #[test]
    fn a_semaphore_gathers_by_its_true_name() {
        assert!(!gathers(b"sem.jobs", false) && !gathers(b"PostgreSQL.1", false));
        assert!(gathers(b"ring", false));
    }

    #[test]
    fn the_table_is_bounded() {
        let mut sharing = Sharing::new(1);
        for key in 0..(MAX_THINGS as i32 + 5) {
            sharing.begins(2, Thing::Memory(key));
            sharing.begins(2, Thing::OwnMemory(-key));
        }
        assert_eq!(sharing.things.len(), MAX_THINGS);
    }
}
