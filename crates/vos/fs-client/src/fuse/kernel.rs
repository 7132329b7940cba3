//! The way back to the kernel: what it keeps and must not any more.

use super::second_root::SECOND_ROOT_ID;
use super::serve::Session;
use crate::notices::Invalidator;
use dvs_fs::messages::InodeId;
use dvs_sys::fuse::Device;
use dvs_sys::fuse::abi::ROOT_ID;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// How long the kernel may take to make the inode of an answer that it has been given.
const INODE_WAIT: Duration = Duration::from_secs(1);
/// Pause between two looks whether it has.
const INODE_PAUSE: Duration = Duration::from_micros(100);

/// The kernel behind a mount. Its methods run on the client's thread for notices. An error means
/// that the kernel does not have what is stale.
pub(super) struct Kernel {
    session: Weak<Session>,
    device: Arc<Device>,
}

impl Kernel {
    pub(super) fn new(session: &Arc<Session>, device: Arc<Device>) -> Kernel {
        Kernel { session: Arc::downgrade(session), device }
    }

    /// The ids under which the kernel may know an object.
    fn ids(&self, inode: InodeId) -> Vec<u64> {
        let session = self.session.upgrade();
        session.map_or_else(Vec::new, |session| session.nodes.lock().unwrap().ids(inode))
    }

    /// Makes an inode's attributes stale, and its pages from `offset` on (none if negative).
    ///
    /// The kernel does not have the inode while the answer that names it for the first time is on its
    /// way, and when it has just dropped it, which it will tell. In the first case the inode would be
    /// made with what is stale; so this waits until it is there, or known to be dropped. (Only for the
    /// object's own id, which comes first: under the others the kernel keeps no attributes.)
    fn inode(&self, inode: InodeId, offset: i64) {
        self.ids(inode).into_iter().for_each(|id| self.invalidate(inode, id, (offset, 0)));
    }

    /// As [`Kernel::inode`], for one id and `length` bytes. Zero means up to the end.
    fn invalidate(&self, inode: InodeId, id: u64, (offset, length): (i64, i64)) {
        let end = Instant::now() + INODE_WAIT;
        let Some(session) = self.session.upgrade() else { return };
        let now = session.client.now();
        let telling = session.node(id, |node| {
            node.refills.was_dropped |= offset >= 0;
            if offset >= 0 { Some(node.shown.tell(now)) } else { node.shown.change(now) }
        });
        let Ok(Some(telling)) = telling else { return };
        if id == ROOT_ID {
            let _ = self.device.invalidate_inode(SECOND_ROOT_ID, offset, length);
        }
        // A thread that waits for a page could not be killed.
        if offset >= 0 && session.lasting.is_some() {
            let _ = self.device.drop_pages_in_child(id).inspect_err(|error| {
                log::error!("stale pages of {inode:?} stay cached: {error}");
            });
        }
        let offset_here = if session.lasting.is_some() { -1 } else { offset };
        while self
            .device
            .invalidate_inode(id, offset_here, length)
            .is_err_and(|error| error.errno == libc::ENOENT)
            && self.ids(inode).first() == Some(&id)
            && Instant::now() < end
        {
            std::thread::sleep(INODE_PAUSE);
        }
        let _ = session.node(id, |node| {
            node.refills.was_dropped |= offset >= 0;
            node.shown.heard(telling);
        });
    }
}

impl Invalidator for Kernel {
    fn hidden(&self, name: &[u8]) {
        let Some(session) = self.session.upgrade() else { return };
        let folder = session.socket_folder.load(std::sync::atomic::Ordering::Relaxed);
        if folder != 0 {
            let _ = self.device.invalidate_entry(folder, name);
        }
    }

    fn spent_names(&self) {
        let Some(session) = self.session.upgrade() else { return };
        for name in session.attached.spent_names() {
            for root in [ROOT_ID, SECOND_ROOT_ID] {
                let _ = self.device.invalidate_entry(root, &name);
            }
        }
    }

    fn settle_releases(&self) {
        if let Some(session) = self.session.upgrade() {
            session.releases.settle(&self.device);
        }
    }

    fn has_record_locks(&self, object: u64) -> bool {
        self.session.upgrade().is_some_and(|session| session.owners.any_of(object))
    }

    fn was_locked(&self, inode: InodeId) -> bool {
        self.session.upgrade().is_some_and(|it| {
            it.nodes
                .lock()
                .unwrap()
                .of(inode)
                .is_some_and(|node| node.locked || node.was_ever_flocked)
        })
    }

    fn knows(&self, inode: InodeId) -> bool {
        !self.ids(inode).is_empty()
    }

    fn adopt(&self, inode: InodeId) -> bool {
        let Some(session) = self.session.upgrade() else { return false };
        session.nodes.lock().unwrap().of(inode).map(|node| node.references += 1).is_some()
    }

    fn attributes(&self, inode: InodeId) {
        // A negative offset: no pages, so nothing to wait for.
        self.inode(inode, -1);
    }

    fn refresh(&self, inode: InodeId) {
        self.attributes(inode);
        let Some(session) = self.session.upgrade() else { return };
        let Ok(root) = session.inode(ROOT_ID) else { return };
        let paths = session.nodes.lock().unwrap().dentries.paths(root, inode);
        for path in paths.into_iter().chain((inode == root).then(Vec::new)) {
            session.hooks.look_up(&[b"/".as_slice(), &path].concat());
        }
    }

    fn content(&self, inode: InodeId) {
        let Some(session) = self.session.upgrade() else { return };
        let began = session.nodes.lock().unwrap().of(inode).map(|node| node.tail.begin());
        self.inode(inode, 0);
        if let (Some(began), Some(node)) = (began, session.nodes.lock().unwrap().of(inode)) {
            node.tail.dropped_all(began, session.client.now());
        }
    }

    fn page_caches(&self, inode: InodeId) -> Vec<u64> {
        self.ids(inode)
    }

    fn drop_pages(&self, inode: InodeId, cache: u64, range: Range<u64>) {
        let Ok(start) = i64::try_from(range.start) else { return };
        let length = i64::try_from(range.end).map_or(0, |end| end - start);
        self.invalidate(inode, cache, (start, length));
    }

    fn all_pages_dropped(&self, inode: InodeId) {
        let Some(session) = self.session.upgrade() else { return };
        let now = session.client.now();
        if let Some(node) = session.nodes.lock().unwrap().of(inode) {
            let began = node.tail.begin();
            node.tail.dropped_all(began, now);
        }
        self.attributes(inode);
    }

    fn write_back(&self, inode: InodeId) -> Result<(), i32> {
        if self.session.upgrade().is_some_and(|session| session.lasting.is_some()) {
            let drop_pages = |id| self.device.drop_pages_in_child(id).map_err(|error| error.errno);
            return self.ids(inode).into_iter().try_for_each(drop_pages);
        }
        self.content(inode);
        Ok(())
    }

    fn takes_for_shorter(&self, inode: InodeId, size: u64) -> bool {
        let Some(session) = self.session.upgrade().filter(|it| !it.alone) else { return false };
        let (now, mut nodes) = (session.client.now(), session.nodes.lock().unwrap());
        nodes.of(inode).is_some_and(|node| node.tail.may_rise_to(size, now))
    }

    fn lengthen(&self, inode: InodeId, size: u64) {
        let Some(session) = self.session.upgrade() else { return };
        let Some(&id) = self.ids(inode).first() else { return };
        let now = session.client.now();
        // It drops attributes that are on their way, as when it is told of pages.
        let Ok(telling) = session.node(id, |node| node.shown.tell(now)) else { return };
        let _ = self.device.lengthen(id, size);
        let _ = self.device.invalidate_inode(id, -1, 0);
        let _ = session.node(id, |node| node.shown.heard(telling));
    }

    fn pages_taken(&self) {
        if let Some(session) = self.session.upgrade() {
            session.hooks.pages_taken();
        }
    }

    fn name(&self, parent: InodeId, name: &[u8]) {
        // Where the kernel keeps no names any more there is nothing to drop.
        let session = self.session.upgrade().filter(|it| !it.client.is_pinned(parent, name));
        let Some(session) = session else { return };
        let until = session.nodes.lock().unwrap().of(parent).map(|directory| directory.keeps_names);
        if until.is_some_and(|until| !session.client.remaining(until).is_zero()) {
            for id in self.ids(parent) {
                let invalidate = match session.lasting {
                    Some(_) => Device::invalidate_entry_in_child,
                    None => Device::invalidate_entry,
                };
                let _ = invalidate(&self.device, id, name);
                if id == ROOT_ID {
                    let _ = invalidate(&self.device, SECOND_ROOT_ID, name);
                }
            }
        }
    }

    fn orphans(&self, orphans: &[InodeId]) {
        if let Some(session) = self.session.upgrade() {
            session.let_go(&self.device, orphans);
        }
    }
}
