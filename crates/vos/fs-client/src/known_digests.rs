//! The digests that a client has of files. Pure. They are part of its [cache](crate::cache), and go stale with it.

use dvs_fs::digests::Digests;
use dvs_fs::messages::{Attributes, Handle, InodeId};
use rustc_hash::FxHashMap;
use std::sync::Arc;

/// Most spans of all files: at most 16 MiB of digests.
const MAX_SPANS: usize = 16_384;

/// The state of a file for which digests were given.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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

/// The server's answer for one span. `None`: the file has no digests.
pub(crate) type Span = Option<Arc<Digests>>;

#[derive(Debug, Default)]
pub(crate) struct KnownDigests {
    files: FxHashMap<InodeId, (Version, FxHashMap<u32, Span>)>,
    spans: usize,
}

impl KnownDigests {
    pub(crate) fn get(&self, version: &Version, span: u32) -> Option<Span> {
        let (_, spans) = self.files.get(&version.inode()).filter(|it| it.0 == *version)?;
        spans.get(&span).cloned()
    }

    /// Whether the server has said that a file has no digests.
    pub(crate) fn is_refused(&self, inode: InodeId) -> bool {
        self.files.get(&inode).is_some_and(|(_, spans)| spans.values().next() == Some(&None))
    }

    pub(crate) fn insert(&mut self, version: Version, span: u32, digests: Span) {
        let inode = version.inode();
        if self.spans >= MAX_SPANS {
            *self = KnownDigests::default();
        } else if self.files.get(&inode).is_some_and(|it| it.0 != version) {
            self.remove(inode);
        }
        let (_, spans) = self.files.entry(inode).or_insert_with(|| (version, FxHashMap::default()));
        self.spans += usize::from(spans.insert(span, digests).is_none());
    }

    pub(crate) fn remove(&mut self, inode: InodeId) {
        self.spans -= self.files.remove(&inode).map_or(0, |(_, spans)| spans.len());
    }
}
