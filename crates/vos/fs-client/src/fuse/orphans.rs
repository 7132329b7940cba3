//! Makes the kernel let go of objects that were removed elsewhere, so that their room is free.
//!
//! It forgets an object when it looks its names up again, whose leases are over. Telling it would not do:
//! `FUSE_NOTIFY_INVAL_ENTRY` drops a name whatever that means by then, so that `getcwd` fails in a new directory of an
//! old name, and `FUSE_NOTIFY_PRUNE` (Linux 6.18) passes over what is open or has names in it.

use super::serve::Session;
use dvs_fs::messages::InodeId;
use dvs_sys::fuse::Device;
use dvs_sys::fuse::abi::ROOT_ID;
use std::sync::Arc;

impl Session {
    /// Takes each name of these orphans from the kernel.
    pub(super) fn let_go(&self, device: &Device, orphans: &[InodeId]) {
        let Ok(root) = self.inode(ROOT_ID) else { return };
        for orphan in orphans {
            if let Some(node) = self.nodes.lock().unwrap().of(*orphan) {
                node.is_orphan = true;
            }
        }
        for orphan in orphans {
            // No path leads into a removed directory, but nothing is made in there either.
            for (directory, name) in self.names_in_orphans(*orphan) {
                let _ = device.invalidate_entry(directory, &name);
            }
            let paths = self.nodes.lock().unwrap().dentries.paths(root, *orphan);
            for path in paths {
                self.hooks.look_up(&[b"/".as_slice(), &path].concat());
            }
        }
    }

    /// The names of an object in directories that are removed, with the ids of these.
    fn names_in_orphans(&self, object: InodeId) -> Vec<(u64, Arc<[u8]>)> {
        let mut nodes = self.nodes.lock().unwrap();
        let mut names = nodes.dentries.names(object).to_vec();
        names.retain(|(parent, _)| nodes.of(*parent).is_some_and(|it| it.is_orphan));
        names
            .into_iter()
            .filter_map(|(parent, name)| Some((*nodes.ids(parent).first()?, name)))
            .collect()
    }

    /// The kernel is about to be told what a name means.
    pub(super) fn note_name(&self, parent: InodeId, name: &[u8], object: Option<InodeId>) {
        if !self.alone {
            self.nodes.lock().unwrap().dentries.set((parent, name.into()), object);
        }
    }

    /// The kernel is about to move a name, with these flags of `renameat2`.
    pub(super) fn note_rename(&self, from: (InodeId, &[u8]), to: (InodeId, &[u8]), flags: u32) {
        let [from, to] = [from, to].map(|(parent, name)| (parent, name.into()));
        self.nodes.lock().unwrap().dentries.rename(from, to, flags & libc::RENAME_EXCHANGE != 0);
    }
}
