//! Makes the kernel let go of objects that were removed elsewhere, so that their room is free.
//!
//! It forgets an object when its names are dropped. (`FUSE_NOTIFY_PRUNE` needs Linux 6.18, and passes over open files
//! and over directories in which it knows absent names.) But it drops a name whatever that means by then, and a new
//! directory of an old name must keep it, or `getcwd` fails in there. So no answer gives a name while it is being dropped.

use super::dentries::Name;
use super::serve::Session;
use dvs_fs::messages::InodeId;
use std::time::Duration;

/// Longest wait of a lookup for the dropping of its name, which needs a lock that the caller may hold.
const PATIENCE: Duration = Duration::from_millis(20);

/// A name that the kernel is dropping.
#[derive(Debug)]
pub(super) struct Dropping {
    name: Name,
    /// Whether a call has had to begin anew for it.
    has_refused: bool,
}

impl Session {
    /// Has `drop_name` drop each name of an orphan.
    pub(super) fn let_go(&self, orphan: InodeId, drop_name: impl Fn(InodeId, &[u8])) {
        let mut nodes = self.nodes.lock().unwrap();
        while let Some(name) = nodes.dentries.take(orphan) {
            nodes.dropping.push(Dropping { name: name.clone(), has_refused: false });
            drop(nodes);
            drop_name(name.0, &name.1);
            nodes = self.nodes.lock().unwrap();
            nodes.dropping.retain(|it| it.name != name);
            self.dropped.notify_all();
        }
    }

    /// The kernel is about to be told what a name means.
    pub(super) fn note_name(&self, parent: InodeId, name: &[u8], object: Option<InodeId>) {
        if self.alone {
            return;
        }
        let name: Name = (parent, name.into());
        let mut nodes = self.nodes.lock().unwrap();
        nodes.dentries.set(name.clone(), object);
        drop(self.dropped.wait_timeout_while(nodes, PATIENCE, |nodes| {
            nodes.dropping.iter().any(|it| it.name == name)
        }));
    }

    /// The kernel is about to move a name, with these flags of `renameat2`.
    pub(super) fn note_rename(&self, from: (InodeId, &[u8]), to: (InodeId, &[u8]), flags: u32) {
        let [from, to] = [from, to].map(|(parent, name)| (parent, name.into()));
        self.nodes.lock().unwrap().dentries.rename(from, to, flags & libc::RENAME_EXCHANGE != 0);
    }

    /// Before `open`, `mkdir` or `rename` makes a name. They hold the lock for which a dropping waits; `ESTALE` makes
    /// the kernel give it up and begin the call anew, once.
    pub(super) fn give_way(&self, directory: u64, name: &[u8]) -> Result<(), i32> {
        let mut nodes = self.nodes.lock().unwrap();
        let parent = nodes.get(directory).and_then(|node| node.inode);
        let is_it = |it: &&mut Dropping| Some(it.name.0) == parent && *it.name.1 == *name;
        let dropping = nodes.dropping.iter_mut().find(is_it);
        let is_first = dropping.is_some_and(|it| !std::mem::replace(&mut it.has_refused, true));
        if is_first { Err(libc::ESTALE) } else { Ok(()) }
    }
}
