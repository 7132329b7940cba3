//! What the two nodes say about one inherited socket, and how it is described to the other one.

use serde::{Deserialize, Serialize};

/// Most bytes of one [`SocketNote::Data`]: the kernel takes so many in one step or not at all, so that no other
/// writer comes between them.
pub const MAX_SOCKET_DATA: usize = 32 << 10;

/// Who made a pair of sockets, as `SO_PEERCRED` tells it, in the container's numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Maker {
    /// Process; 0: it is gone.
    pub pid: u32,
    /// Effective user.
    pub uid: u32,
    /// Effective group.
    pub gid: u32,
}

/// What a program can see of its socket from the beginning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketLooks {
    /// `O_NONBLOCK`.
    pub nonblocking: bool,
    /// Writing fails already.
    pub broken: bool,
    /// `SO_SNDBUF` and `SO_RCVBUF`.
    pub buffers: [i32; 2],
    /// Who made it.
    pub maker: Maker,
}

/// Descriptors that were passed with some bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parcel(#[serde(with = "serde_bytes")] pub Vec<u8>);

/// One note. Totals count the bytes of one direction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SocketNote {
    /// Away to home: the stand-in exists.
    Ready,
    /// Output, or copies of input.
    Data {
        /// At most [`MAX_SOCKET_DATA`].
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
        /// What was passed with the first.
        parcel: Option<Parcel>,
    },
    /// So much output is written at home; so much input was read away.
    Taken(u64),
    /// Home to away: input that was not read is to be dropped.
    Recall,
    /// Away to home: that was done, and so much was read.
    Recalled(u64),
    /// The sender's direction is shut down.
    End,
    /// The sender's side reads nothing any more.
    Broken {
        /// It was closed with something unread.
        reset: bool,
    },
    /// Away to home: a signal has ended the program. Its end is shown at once, and not when the personality has
    /// lost patience with the reader.
    Killed,
    /// The sender has forgotten it; away, nobody has the socket any more.
    Closed,
    /// A parcel was not opened: what was kept for it is not needed.
    Returned {
        /// Which.
        parcel: Parcel,
        /// It could not be, and the connection ends for that.
        failed: bool,
    },
    /// Origin to target: another holder shuts the socket down. Further writes fail, and `End` follows the output.
    Shutdown,
    /// Target to origin: asks for `Flushed` once so much output has reached the real socket.
    Flush(u64),
    /// Origin to target: it has.
    Flushed(u64),
}
