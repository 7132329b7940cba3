//! The mount's side of [`crate::ahead`]: what the kernel has of the files that are fetched.

use super::convert;
use super::nodes::Node;
use super::serve::Session;
use crate::ahead::Wanted;
use dvs_fs::messages::InodeId;
use dvs_sys::fuse::Header;

impl Session {
    /// A file is about to be opened for reading: its content comes in the same round trip, and so do the next files.
    pub(super) fn fetch_ahead(&self, h: &Header, (node, inode): (u64, InodeId)) {
        let directory = self.node(node, |node| node.directory).ok().flatten();
        let is_local = |file| {
            self.client.find_small_content(convert::credentials(h), directory, file).is_some()
        };
        is_local(inode);
        let Some(mut next) = self.client.files_after(h.pid, directory, inode) else { return };
        next.retain(|file| !is_local(*file));
        let mut nodes = self.nodes.lock().unwrap();
        let doubt = |inode| {
            let has_pages = nodes.of(inode).is_some_and(Node::doubt_pages);
            Wanted { inode, has_pages }
        };
        let wanted: Vec<_> = std::iter::once(inode).chain(next).map(doubt).collect();
        drop(nodes);
        let stale = self.client.fetch_files(convert::credentials(h), &wanted);
        let mut nodes = self.nodes.lock().unwrap();
        for file in wanted.iter().filter(|it| it.has_pages && !stale.contains(&it.inode)) {
            nodes.of(file.inode).into_iter().for_each(Node::trust_pages);
        }
    }
}

impl Node {
    /// The file is opened ahead, and the server may take its pages for dropped by that. Whether there can be any.
    fn doubt_pages(&mut self) -> bool {
        let has_pages = self.paged.meets(&(0..u64::MAX));
        self.doubts = self.doubts.saturating_add(has_pages.into());
        has_pages
    }

    /// It does not.
    fn trust_pages(&mut self) {
        self.doubts = self.doubts.saturating_sub(1);
    }
}
