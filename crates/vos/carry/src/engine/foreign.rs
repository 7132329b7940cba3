//! Files from outside the tree that were carried here, such as the one that `dvs run` writes its output to.
//!
//! A program here can hand one on to a third node like any file. But our mount tells nobody outside the container
//! about it, so who wants its attributes, its holes or another length is sent on to the node that it came from.

use std::sync::{Arc, Weak};

use super::Engine;
use crate::classify::{FOREIGN_INODE, access};
use crate::description::SharedDescription;
use crate::messages::FileAttributes;

/// One such file.
pub(super) struct Foreign {
    shared: Weak<SharedDescription>,
    /// As they were when it came.
    attributes: FileAttributes,
    access: i32,
}

impl Engine {
    /// One has come, open with these flags.
    pub(crate) fn note_foreign(
        &self,
        shared: &Arc<SharedDescription>,
        attributes: FileAttributes,
        flags: i32,
    ) {
        let foreign = Foreign { shared: Arc::downgrade(shared), attributes, access: access(flags) };
        self.locked(|state, _| {
            state.away.foreign.insert((shared.home(), shared.description), foreign)
        });
    }

    /// A description of the file that shows this inode number, open for the same. `None` also where files of two
    /// devices have the number.
    pub(crate) fn foreign_file(
        &self,
        inode: u64,
        flags: i32,
    ) -> Option<(Arc<SharedDescription>, FileAttributes)> {
        self.locked(|state, _| {
            let shows_it = |it: &&Foreign| it.attributes.inode | FOREIGN_INODE == inode;
            let mut all = state.away.foreign.values().filter(shows_it);
            let device = all.clone().next()?.attributes.device;
            if all.clone().any(|it| it.attributes.device != device) {
                return None;
            }
            all.find_map(|it| {
                (it.access == access(flags)).then(|| Some((it.shared.upgrade()?, it.attributes)))?
            })
        })
    }
}
