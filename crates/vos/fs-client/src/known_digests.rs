//! The digests that a client has of files. Pure. They are part of its [cache](crate::cache), and go stale with it.

use dvs_fs::digests::Digests;
use dvs_fs::messages::{Attributes, Handle, InodeId};
use rustc_hash::FxHashMap;
use std::sync::Arc;

/// Most spans of all files: at most 16 MiB of digests.
const MAX_SPANS: usize = 16_384;
/// Most open files that are remembered for one file.
const MAX_HANDLES: usize = 16;

/// The server's answer for one span. `None`: the file has no digests.
pub(crate) type Span = Option<Arc<Digests>>;

/// A file as one reader has it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Version {
    attributes: Attributes,
    /// The server recalls pages only of an open file that has asked for digests. `None` for an image's file, whose
    /// pages it recalls until the client forgets the file.
    handle: Option<Handle>,
}

impl Version {
    pub(crate) fn new(attributes: &Attributes, handle: Option<Handle>) -> Version {
        // Reading changes the access time.
        Version { attributes: Attributes { accessed: attributes.changed, ..*attributes }, handle }
    }

    pub(crate) fn inode(&self) -> InodeId {
        self.attributes.inode
    }
}

#[derive(Debug)]
struct File {
    attributes: Attributes,
    /// Those that have asked, the oldest first.
    handles: Vec<Option<Handle>>,
    spans: FxHashMap<u32, Span>,
}

#[derive(Debug, Default)]
pub(crate) struct KnownDigests {
    files: FxHashMap<InodeId, File>,
    spans: usize,
}

impl KnownDigests {
    pub(crate) fn get(&self, version: &Version, span: u32) -> Option<Span> {
        let file = self.files.get(&version.inode())?;
        (file.attributes == version.attributes && file.handles.contains(&version.handle))
            .then(|| file.spans.get(&span).cloned())?
    }

    /// Whether the server has said that a file has no digests.
    pub(crate) fn is_refused(&self, inode: InodeId) -> bool {
        self.files.get(&inode).is_some_and(|file| file.spans.values().next() == Some(&None))
    }

    pub(crate) fn insert(&mut self, version: Version, span: u32, digests: Span) {
        let Version { attributes, handle } = version;
        if self.spans >= MAX_SPANS {
            *self = KnownDigests::default();
        } else if self.files.get(&attributes.inode).is_some_and(|it| it.attributes != attributes) {
            self.remove(attributes.inode);
        }
        let new = || File { attributes, handles: Vec::new(), spans: FxHashMap::default() };
        let file = self.files.entry(attributes.inode).or_insert_with(new);
        file.handles.retain(|it| *it != handle);
        file.handles.drain(..file.handles.len().saturating_sub(MAX_HANDLES - 1));
        file.handles.push(handle);
        self.spans += usize::from(file.spans.insert(span, digests).is_none());
    }

    pub(crate) fn remove(&mut self, inode: InodeId) {
        self.spans -= self.files.remove(&inode).map_or(0, |file| file.spans.len());
    }
}
