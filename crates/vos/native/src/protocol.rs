//! The calls from a native guest to its gateway.
//!
//! Guests are linked statically and outlive releases, so the encoding is stable: only append variants.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// The guest's inherited connection to the DVK.
pub(crate) const DVK_DESCRIPTOR: i32 = 3;
/// The environment variable that holds the name of the gateway's endpoint.
pub(crate) const GATEWAY_VARIABLE: &str = "DVS_GATEWAY";
/// Most bytes of one read, write or directory listing.
pub(crate) const MAX_DATA: usize = 1 << 20;

/// An open file, listener or connection at the gateway.
pub(crate) type Handle = u64;

/// How a file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum OpenMode {
    /// For reading.
    Read,
    /// For writing. The file is created or truncated.
    Create,
    /// For writing at its end. The file is created if it is missing.
    Append,
    /// For reading and writing. The file is created if it is missing.
    Update,
}

/// The attributes of a file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Metadata {
    /// Its size in bytes.
    pub length: u64,
    /// Whether it is a directory.
    pub is_directory: bool,
    /// The time of its last change, in seconds since 1970.
    pub modified: i64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    Open(ByteBuf, OpenMode),
    Metadata(ByteBuf),
    List(ByteBuf),
    CreateDirectory(ByteBuf),
    Remove(ByteBuf),
    Rename(ByteBuf, ByteBuf),
    Listen(u16),
    Connect(String, u16),
    Accept(Handle),
    Read(Handle, u32),
    Write(Handle, ByteBuf),
    Seek(Handle, Position),
    Sync(Handle),
    /// Copies at most so many bytes from a file's position to a connection.
    SendFile {
        file: Handle,
        stream: Handle,
        length: u64,
    },
    Shutdown(Handle),
    Close(Handle),
}

/// [`std::io::SeekFrom`], encodable.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Position {
    Start(u64),
    Current(i64),
    End(i64),
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// An errno.
    Failed(i32),
    /// A handle, a count or a position; 0 if the call has no result.
    Number(u64),
    Data(ByteBuf),
    Metadata(Metadata),
    Names(Vec<ByteBuf>),
}
