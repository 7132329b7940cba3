//! System V objects and POSIX message queues, which exist in one kernel. Only shared memory segments can move.

use crate::Personality;
use crate::core::sharing::Thing;
use crate::messages::Note;
use crate::supervisor::shared::is_among_its_own;
use dvs_checkpoint::{Dumper, Error, Result, Segment};
use dvs_sys::task;

impl Personality {
    pub(super) fn segments(&self) -> Result<Vec<Segment>> {
        let rows = self.rows(b"/proc/sysvipc/shm");
        let segments = rows.and_then(|rows| rows.map(|row| Segment::parse(&row.ok()?)).collect());
        segments.ok_or_else(|| Error::Failed("the System V segments cannot be listed".into()))
    }

    /// Refuses a tree that may need an object which would stay on this node.
    pub(super) fn check_ipc(&self, dumper: &Dumper<'_>) -> Result<()> {
        let (is_bound, has_sockets) = {
            let sharing = self.sharing.lock().unwrap();
            (sharing.together() == Some(self.config.node), sharing.has_local_sockets())
        };
        let refuse =
            |what| Err(Error::Unsupported(format!("the container uses {what} on its node")));
        if !is_bound {
            Ok(())
        } else if has_sockets {
            refuse("sockets or passed descriptors that work only")
        } else if self.has_semaphores_or_queues() != Some(false) {
            refuse("System V IPC semaphores or message queues")
        } else if dumper.segments()?.len() < self.segments()?.len() {
            refuse("System V IPC memory that this tree has not attached,")
        } else {
            Ok(())
        }
    }

    /// Tells all nodes that the segments with these keys have arrived here from `source` with a tree.
    pub(super) fn announce_segments(&self, source: u16, root: u32, keys: &[i32]) {
        if keys.is_empty() {
            return;
        }
        let is_private = task::descendants(vec![root]).any(is_among_its_own);
        let mut sharing = self.sharing.lock().unwrap();
        self.objects.lock().unwrap().used(None, self.now());
        self.want_ticks();
        for &key in keys {
            let thing = match key {
                libc::IPC_PRIVATE => Thing::Unnamed,
                _ if is_private => Thing::OwnMemory(key),
                _ => Thing::Memory(key),
            };
            sharing.moves((source, self.config.node), thing.clone());
            self.post_to_all(&Note::SegmentArrived(source, thing));
        }
    }
}
