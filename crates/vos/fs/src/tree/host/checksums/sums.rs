//! The checksums of one version of one file: a CRC-32 for each chunk.

use crate::tree::Result;
use crate::tree::host::files::read_range;
use crate::tree::host::nodes::Key;
use dvs_sys::hostfile::Status;
use serde::{Deserialize, Serialize};
use std::os::fd::BorrowedFd;

/// Bytes of a chunk: what one flipped bit makes unreadable, and the least that a read verifies.
pub(crate) const CHUNK: usize = 64 << 10;

/// A file by its inode and birth. Its device may have another number after a reboot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct FileId(pub(super) u64, pub(super) (i64, u32));

impl From<Key> for FileId {
    fn from(key: Key) -> Self {
        FileId(key.inode, key.born)
    }
}

impl From<&Status> for FileId {
    fn from(status: &Status) -> Self {
        Key::from(status).into()
    }
}

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sums {
    /// Size and time of modification. What an operator or an older dvs has changed has another, and is not damaged.
    version: (u64, (i64, u32)),
    chunks: Vec<u32>,
}

impl Sums {
    /// Reads a whole file; `goes_on` is asked before each chunk.
    pub(super) fn compute(
        file: BorrowedFd<'_>,
        status: &Status,
        goes_on: impl Fn() -> bool,
    ) -> Result<Sums> {
        let chunks = (0..status.size).step_by(CHUNK).take_while(|_| goes_on());
        let chunks = chunks.map(|at| Ok(crc32fast::hash(&read_range(file, at, CHUNK)?)));
        Ok(Sums { version: (status.size, status.modified), chunks: chunks.collect::<Result<_>>()? })
    }

    /// Whether they are of the file as it is now.
    pub(super) fn describe(&self, status: &Status) -> bool {
        self.version == (status.size, status.modified)
    }

    /// Whether the chunk at an offset is what it was.
    pub(super) fn is_intact(&self, offset: u64, chunk: &[u8]) -> bool {
        self.chunks.get(offset as usize / CHUNK) == Some(&crc32fast::hash(chunk))
    }

    /// Reads a range; `None` if a chunk that it touches is not what it was.
    pub(super) fn read(
        &self,
        file: BorrowedFd<'_>,
        offset: u64,
        length: usize,
    ) -> Result<Option<Vec<u8>>> {
        let (first, before) = (offset as usize / CHUNK, offset as usize % CHUNK);
        let whole = (before + length).next_multiple_of(CHUNK);
        let mut data = read_range(file, offset - before as u64, whole)?;
        let expected = self.chunks.iter().copied().skip(first).take(whole / CHUNK);
        if !data.chunks(CHUNK).map(crc32fast::hash).eq(expected) {
            return Ok(None);
        }
        data.truncate(before + length);
        data.drain(..before.min(data.len()));
        Ok(Some(data))
    }
}
