//! The messages of a stream. Hosts upgrade one at a time, so only append variants.
//!
//! The home sends a frame of concatenated [`Change`]s and waits for a frame with the [`Reply`]. An empty frame ends
//! the stream. Paths are relative to the replicated folder, whose own path is empty.

use crate::dirty::regions::Region;
use dvs_store::replicas::{Position, Trust};
use dvs_sys::hostfile::Status;
use serde::{Deserialize, Serialize};
use serde_bytes::{ByteBuf, Bytes};
use std::collections::{BTreeMap, BTreeSet};

/// The unit in which content is compared.
pub(crate) const CHUNK: u64 = 64 << 10;
/// The bytes of a file that one [`Inspection`] covers.
pub(crate) const WINDOW: u64 = 16 * CHUNK;

/// Seconds and nanoseconds since 1970.
pub(crate) type Time = (i64, u32);
/// The SHA-256 of a chunk; `None` if it has only zeros.
pub(crate) type Hash = Option<ByteBuf>;
/// The answers to a frame's [`Change::Inspect`]s, or why the backup has failed.
pub(crate) type Reply = Result<Vec<Inspection>, String>;

/// The inode number and birth time of a file at the home.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct FileId(pub(crate) u64, pub(crate) Time);

impl From<&Status> for FileId {
    fn from(status: &Status) -> FileId {
        FileId(status.inode, status.born)
    }
}

/// An object without its content.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Object {
    pub(crate) id: FileId,
    /// It has or had several names.
    pub(crate) is_linked: bool,
    pub(crate) mode: u32,
    /// `None` for a rootless daemon, which owns all its files.
    pub(crate) owner: Option<(u32, u32)>,
    /// Of a regular file.
    pub(crate) size: u64,
    pub(crate) accessed: Time,
    pub(crate) modified: Time,
    /// Of a symbolic link.
    pub(crate) target: ByteBuf,
    pub(crate) xattrs: BTreeMap<ByteBuf, ByteBuf>,
}

impl Object {
    pub(crate) fn kind(&self) -> u32 {
        self.mode & libc::S_IFMT
    }
}

/// Names an existing object. The id finds one with several names, and the path any other.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Target<'a> {
    pub(crate) id: FileId,
    #[serde(borrow)]
    pub(crate) path: Option<&'a Bytes>,
}

/// One step for a backup. None of them leaves a half-made object at a name.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Change<'a> {
    /// Starts the staged file.
    Stage,
    /// Writes to the staged file, at an offset.
    WriteStaged(u64, #[serde(borrow)] &'a Bytes),
    /// Puts a new object at a path. A regular file is the staged one.
    Create(#[serde(borrow)] &'a Bytes, Object),
    /// Makes a path mean this object, and keeps the content that is there.
    Ensure(#[serde(borrow)] &'a Bytes, Object),
    Remove(#[serde(borrow)] &'a Bytes),
    /// With the flags of `renameat2`.
    Rename(#[serde(borrow)] &'a Bytes, #[serde(borrow)] &'a Bytes, u32),
    SetAttributes(#[serde(borrow)] Target<'a>, Object),
    /// With the offset, and the modification time afterwards.
    Write(#[serde(borrow)] Target<'a>, u64, #[serde(borrow)] &'a Bytes, Time),
    /// With the mode, offset and length of `fallocate`.
    Allocate(#[serde(borrow)] Target<'a>, u32, u64, u64),
    /// With `true`, only the data.
    Sync(#[serde(borrow)] Target<'a>, bool),
    SyncAll,
    /// Describes a path from an offset on; with `true`, the first chunk's bytes are included.
    Inspect(#[serde(borrow)] &'a Bytes, u64, bool),
    /// The copy is incomplete from now on, and changes of objects that it lacks are ignored.
    BeginResync,
    EndResync,
    /// Ends a frame.
    Reached(Position),
    /// Changes in this region follow. This and the later variants need level 3.
    Mark(#[serde(borrow)] &'a Bytes, Region),
    /// The copy's generation, once the frame's syncs are done.
    Synced(Position),
    /// Raises the generation durably, and passes a checkpoint. With `true`, no absent copy needs old marks.
    Checkpoint(Position, bool),
    /// Whether what the next changes destroy is set aside.
    SetAside(bool),
    /// Raises the copy's trust.
    Trust(Trust),
    /// Answers with the chunk at an offset.
    Read(#[serde(borrow)] &'a Bytes, u64),
    /// Stores a frame of a patch, without applying it.
    Spool(#[serde(borrow)] &'a Bytes),
    /// Applies the stored patch atomically.
    Commit,
    /// Level 7: begins the [savepoint](crate::undo) with the first number, and drops those before the second.
    Savepoint(u64, u64),
}

/// What a copy has at a path.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Inspection {
    pub(crate) object: Option<Object>,
    /// Of a directory, at the offset 0.
    pub(crate) names: BTreeSet<ByteBuf>,
    /// Of the chunks in one [`WINDOW`]. That of an unreadable chunk is empty.
    pub(crate) hashes: Vec<Hash>,
    /// The first chunk after the window that is not a hole.
    pub(crate) next: u64,
    pub(crate) data: ByteBuf,
}

impl Inspection {
    /// What cannot change without replacing the object.
    pub(crate) fn shape(&self) -> Option<(u32, &ByteBuf)> {
        self.object.as_ref().map(|it| (it.kind(), &it.target))
    }

    /// The hash of a chunk in the window. Beyond the end of the file, it is that of zeros.
    pub(crate) fn hash(&self, index: usize) -> &Hash {
        self.hashes.get(index).unwrap_or(&None)
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    // A buffer that grows would copy a large write, and end up twice its size.
    postcard::experimental::serialized_size(value)
        .and_then(|size| postcard::to_extend(value, Vec::with_capacity(size)))
        .expect("plain data can be encoded")
}
