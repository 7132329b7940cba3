//! What the server has granted to a member: from this a restarted server gets its tables back.
//!
//! A grant counts only if no new server has spoken since it was asked for. Else it may be that of the old one, which the
//! new one has not been told of.

use crate::messages::{Ask, Binding, Holding};
use std::collections::{BTreeMap, BTreeSet};

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Holdings {
    incarnation: u16,
    sockets: BTreeMap<u64, (Binding, bool)>,
    blocks: BTreeSet<u8>,
}

impl Holdings {
    /// The latest incarnation of the server that has spoken; to be noted before asking.
    #[must_use]
    pub fn incarnation(&self) -> u16 {
        self.incarnation
    }

    /// The server has said `Done` to what was `asked` under an incarnation. False: it must be asked again.
    pub fn granted(&mut self, asked: u16, ask: &Ask) -> bool {
        if asked != self.incarnation {
            return false;
        }
        match *ask {
            Ask::Bind { socket, binding } | Ask::Share { socket, binding } => {
                self.sockets.insert(socket, (binding, false));
            }
            Ask::Listen { socket, binding } => drop(self.sockets.insert(socket, (binding, true))),
            Ask::TakeOver { socket, binding } => {
                let listens = binding.protocol == crate::messages::Protocol::Tcp;
                self.sockets.insert(socket, (binding, listens));
            }
            Ask::Lease(block) => drop(self.blocks.insert(block)),
            _ => {}
        }
        true
    }

    /// A socket has no claim any more.
    pub fn release(&mut self, socket: u64) {
        self.sockets.remove(&socket);
    }

    /// A block is about to be returned.
    pub fn give_back(&mut self, block: u8) {
        self.blocks.remove(&block);
    }

    /// A restarted server has spoken: what it is to be told. `None` if it has a successor already.
    pub fn register(&mut self, incarnation: u16) -> Option<Vec<Holding>> {
        if incarnation < self.incarnation {
            return None;
        }
        self.incarnation = incarnation;
        let sockets = self.sockets.iter().map(|(&socket, &(binding, listens))| Holding::Socket {
            socket,
            binding,
            listens,
        });
        Some(sockets.chain(self.blocks.iter().copied().map(Holding::Block)).collect())
    }
}
