//! Descendants that move with their tree have no ghosts. Their pids belong to the new node instead.

use super::Migrations;
use crate::Personality;
use crate::messages::{Note, Request};
use crate::supervisor::DEADLINE;
use std::ops::Range;

impl Migrations {
    /// The node that a pid was relocated to.
    pub(crate) fn relocated_to(&self, pid: u32) -> Option<u16> {
        self.relocated.lock().unwrap().get(&pid).copied()
    }

    /// The pids that were relocated to a node.
    pub(crate) fn relocated_on(&self, node: u16) -> Vec<u32> {
        let relocated = self.relocated.lock().unwrap();
        relocated.iter().filter(|(_, at)| **at == node).map(|(pid, _)| *pid).collect()
    }

    pub(crate) fn relocated_in(&self, pids: Range<u32>) -> Vec<u32> {
        self.relocated.lock().unwrap().keys().copied().filter(|pid| pids.contains(pid)).collect()
    }

    /// Records that processes now run on `node`, or that they have ended there.
    pub(crate) fn relocate(&self, pids: &[u32], node: u16, ended: bool) {
        let mut relocated = self.relocated.lock().unwrap();
        if ended {
            relocated.retain(|pid, owner| *owner != node || !pids.contains(pid));
        } else {
            relocated.extend(pids.iter().map(|pid| (*pid, node)));
        }
    }
}

impl Personality {
    /// Whether a process with a pid of this block has moved to another node and still runs there.
    #[must_use]
    pub fn has_pids_of(&self, block: dvs_pm::blocks::Block) -> bool {
        !self.migrations.relocated_in(block.first..block.end()).is_empty()
    }

    /// Tells all nodes that these pids belong to this node, or no longer do.
    pub(super) fn announce_relocation(&self, pids: Vec<u32>, ended: bool) {
        if !pids.is_empty() {
            self.migrations.relocate(&pids, self.config.node, ended);
            let note = Note::Relocated { pids, ended };
            self.other_nodes().into_iter().for_each(|node| self.post(node, &note));
            self.want_ticks();
        }
    }

    /// Takes over the `pids` of a restored checkpoint, and moves every node's counter past all its `ids`.
    pub(super) fn reserve_pids(&self, mut pids: Vec<u32>, mut ids: Vec<u32>) {
        self.skip_pids(&ids);
        ids.retain(|id| self.foreign_owner(*id).is_some());
        pids.retain(|pid| ids.contains(pid));
        if !ids.is_empty() {
            self.ask_each(&self.other_nodes(), &Request::SkipPids(ids), DEADLINE);
            self.announce_relocation(pids, false);
        }
    }

    /// Moves this node's pid counter past those of the given pids that are in its block. Returns an errno.
    pub(crate) fn skip_pids(&self, pids: &[u32]) -> i32 {
        let _counter = self.migrations.pid_counter();
        let block = self.blocks.lock().unwrap().of_node(self.config.node);
        let highest =
            pids.iter().filter(|pid| block.is_some_and(|block| block.contains(**pid))).max();
        let skip = |pid: &u32| self.launcher.aim_pids(self.launcher.last_pid()?.max(*pid) + 1);
        highest.and_then(|pid| skip(pid).err()).unwrap_or(0)
    }

    /// Returns the pids of ended processes to their blocks. True if this node still has relocated ones.
    pub fn forget_ended_relocations(&self) -> bool {
        let relocated = self.migrations.relocated.lock().unwrap().clone();
        let own =
            relocated.into_iter().filter(|(_, node)| *node == self.config.node).map(|(pid, _)| pid);
        let (alive, ended): (Vec<u32>, Vec<u32>) =
            own.partition(|pid| self.process_of(*pid).is_ok());
        self.announce_relocation(ended, true);
        !alive.is_empty()
    }
}
