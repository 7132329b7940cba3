//! Makes the kernel let go of objects that were removed elsewhere, so that their room is free.
//!
//! It forgets an object when it looks its names up again, whose leases are over. Telling it would not do:
//! `FUSE_NOTIFY_INVAL_ENTRY` drops a name whatever that means by then, so that `getcwd` fails in a new directory of an
//! old name, and `FUSE_NOTIFY_PRUNE` (Linux 6.18) passes over what is open or has names in it.

use super::serve::Session;
use dvs_fs::messages::InodeId;
use dvs_sys::fuse::abi::ROOT_ID;

impl Session {
    /// Has each name of an orphan looked up.
    pub(super) fn let_go(&self, orphan: InodeId) {
        let Ok(root) = self.inode(ROOT_ID) else { return };
        let mount = self.client.part.get().filter(|_| self.unopened.is_some()).unwrap_or(&"/");
        let paths = self.nodes.lock().unwrap().dentries.paths(root, orphan);
        for path in paths {
            self.hooks.look_up(&[mount.as_bytes(), &path].concat());
        }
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
