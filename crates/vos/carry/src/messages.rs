//! What the carriers of two nodes say to each other.
//!
//! *Home* is the node where a program was asked for, *away* the node where its body runs. Every
//! total is absolute (bytes since the stream began), so a repeated message changes nothing. Messages
//! of one pair of nodes arrive in the order in which they were posted, or the peer is gone.

use crate::fifo::{FifoId, FifoMessage};
use crate::sockets::{MAX_SOCKET_DATA, SocketNote};
use serde::{Deserialize, Serialize};

/// A flag of [`DescriptionOperation::Seek`].
pub const SEEK_SHARED: u32 = 1 << 31;
/// A `whence` for [`SEEK_SHARED`]: like `SEEK_CUR`, but fails with `EXDEV` if the description has `O_APPEND`.
pub(crate) const SEEK_RESERVE: i32 = 1 << 8;
/// Version of this protocol; leads every encoded message.
pub const PROTOCOL: u8 = 10;
/// Most payload bytes of one [`CarryMessage::StreamData`] and of one read or write of a description.
pub const MAX_PAYLOAD: usize = 1 << 20;
/// Bytes of stream data that one message carries at most; small, so that streams take turns.
pub const MAX_STREAM_DATA: usize = 64 << 10;
/// Bytes of one record: what a pipe writes atomically (`PIPE_BUF`).
pub const MAX_RECORD: usize = 4096;
/// Most records of one message.
pub const MAX_RECORDS: usize = 4096;
/// Most bytes of an encoded message.
pub const MAX_MESSAGE: usize = MAX_PAYLOAD + (64 << 10);

/// A program that was placed: unique among its home node's programs, for ever.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProgramKey {
    /// Home node.
    pub home: u16,
    /// The home's number of this placement.
    pub number: u64,
}

/// A byte stream between a pipe or terminal at home and its stand-in away; the home's number.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize,
)]
pub struct StreamId(pub u64);

impl StreamId {
    /// The bits below those that say which node has given a number.
    pub(crate) const OWN_BITS: u32 = 48;

    /// The node that has given it.
    pub(crate) fn node(self) -> u16 {
        (self.0 >> Self::OWN_BITS) as u16
    }
}

/// An open file description kept at home; the home's number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DescriptionId(pub u64);

/// Terminal attributes, as `struct termios`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TerminalAttributes {
    /// `c_iflag`.
    pub input: u32,
    /// `c_oflag`.
    pub output: u32,
    /// `c_cflag`.
    pub control: u32,
    /// `c_lflag`.
    pub local: u32,
    /// Line discipline.
    pub line: u8,
    /// `c_cc`.
    pub characters: [u8; 32],
}

/// Terminal size in characters and pixels, as `struct winsize`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TerminalSize {
    /// Rows.
    pub rows: u16,
    /// Columns.
    pub columns: u16,
    /// Pixels across.
    pub width: u16,
    /// Pixels down.
    pub height: u16,
}

/// What `fstat` says about a shared description, ids and inode as the home's kernel gives them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FileAttributes {
    /// `st_dev`.
    pub device: u64,
    /// `st_ino`.
    pub inode: u64,
    /// Type and permission bits.
    pub mode: u32,
    /// Number of names.
    pub links: u64,
    /// Owner; in the DC's ids where the exporter was given a map.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// `st_rdev`.
    pub rdev: u64,
    /// Bytes.
    pub size: u64,
    /// 512-byte blocks.
    pub blocks: u64,
    /// Access, modification, change: seconds and nanoseconds.
    pub times: [(i64, u32); 3],
}

/// Where a read or write of a shared description happens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Position {
    /// At the description's own position, which it moves (`read`, `write`; `O_APPEND` as it is).
    Sequential,
    /// The description's position is set to this first (`lseek`).
    At(u64),
    /// There, and the description's position stays (`pread`, `pwrite`).
    Apart(u64),
}

/// An operation on a shared description.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DescriptionOperation {
    /// Answer: `Data`.
    Read {
        /// Where.
        position: Position,
        /// At most [`MAX_PAYLOAD`] bytes.
        length: u32,
    },
    /// Answer: `Written`.
    Write {
        /// Where.
        position: Position,
        /// At most [`MAX_PAYLOAD`] bytes.
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
    },
    /// A write to the file that the description's position and `O_APPEND` have no part in. Answer: `Written`.
    WriteAside {
        /// `None`: at the end.
        offset: Option<u64>,
        /// At most [`MAX_PAYLOAD`] bytes.
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
    },
    /// Sets or clears `O_APPEND`. Answer: `Done`.
    SetAppend(bool),
    /// Answer: `Attributes`.
    Attributes,
    /// `ftruncate`. Answer: `Done`.
    Truncate {
        /// New length.
        length: u64,
    },
    /// `fsync` or `fdatasync`. Answer: `Done`.
    Sync {
        /// `fdatasync`.
        data_only: bool,
    },
    /// `flock`. Without `LOCK_NB` the answer waits for the lock. Answer: `Done`.
    Lock {
        /// `LOCK_SH`, `LOCK_EX` or `LOCK_UN`, with `LOCK_NB`.
        operation: i32,
    },
    /// `read` of a pipe. Answer: `Data`, empty at the end.
    Receive {
        /// At most [`MAX_PAYLOAD`] bytes.
        length: u32,
        /// The answer waits for bytes; otherwise `EAGAIN` where there are none.
        wait: bool,
    },
    /// `write` of a FIFO that is open for both. Answer: `Written`.
    Send {
        /// At most [`MAX_PAYLOAD`] bytes.
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
        /// The answer waits for room for all; otherwise `EAGAIN` where there is none.
        wait: bool,
    },
    /// Whether a FIFO has a writer, or has had one since it was opened. Answer: `Done`, else `EAGAIN`.
    FindWriter,
    /// `poll` of a pipe. Answer: `Ready`.
    Poll {
        /// What is asked for.
        events: u32,
        /// If nothing of it is so, [`CarryMessage::DescriptionReady`] follows when it may be.
        notify: bool,
    },
    /// `lseek(SEEK_DATA | SEEK_HOLE)` without moving the position for good. Answer: `Offset`.
    ///
    /// With [`SEEK_SHARED`] in `whence`, any `lseek` that does move it. That fails with `ERANGE` in place of `EINVAL`,
    /// which is the answer of a release that does not know the flag.
    Seek {
        /// From where.
        offset: u64,
        /// `SEEK_DATA` or `SEEK_HOLE`.
        whence: u32,
    },
    /// The file has grown past the home's kernel, which is to ask for its size. Answer: `Done`.
    LearnSize,
    /// Nobody else can use the position until it is returned. Answer: `Offset`.
    BorrowOffset,
    /// Answer: `Done`.
    ReturnOffset {
        /// Where it is now.
        position: u64,
    },
}

/// The answer to a [`DescriptionOperation`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DescriptionOutcome {
    /// Bytes read (none: the end), and the position afterwards.
    Data {
        /// Bytes.
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
        /// Position of the description now; 0 where it has none.
        position: u64,
    },
    /// Bytes taken, and the position afterwards.
    Written {
        /// How many.
        length: u32,
        /// Position of the description now.
        position: u64,
    },
    /// What `fstat` says.
    Attributes(FileAttributes),
    /// An offset.
    Offset(u64),
    /// `poll(2)` events.
    Ready(u32),
    /// Nothing more to say.
    Done,
}

/// One message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CarryMessage {
    /// Away to home: the stand-in exists. An input stream may begin; of an output stream the credit is said again.
    StreamReady {
        /// Which.
        stream: StreamId,
    },
    /// Sender to receiver: bytes. Output goes from away to home, input from home to away.
    StreamData {
        /// Which.
        stream: StreamId,
        /// Lengths of the writes that the bytes were made by; empty: not known (input). Their sum is
        /// the number of bytes and each is at most [`MAX_RECORD`].
        records: Vec<u16>,
        /// At most [`MAX_STREAM_DATA`] bytes.
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
    },
    /// Receiver to sender: as many bytes may be sent in all.
    StreamCredit {
        /// Which.
        stream: StreamId,
        /// Absolute.
        total: u64,
    },
    /// Sender to receiver: nothing follows (end of file).
    StreamEnd {
        /// Which.
        stream: StreamId,
    },
    /// Receiver to sender: nobody reads any more.
    StreamBroken {
        /// Which.
        stream: StreamId,
        /// Bytes that were really read before (input only).
        consumed: u64,
    },
    /// Away to home: so many bytes of an input stream have really been read by the body.
    Consumed {
        /// Which.
        stream: StreamId,
        /// Absolute.
        total: u64,
    },
    /// Home to away: somebody else wants to read the pipe; whatever of an input stream the body has
    /// not read is to be dropped there.
    StreamRecall {
        /// Which.
        stream: StreamId,
    },
    /// Away to home: that was done.
    StreamRecalled {
        /// Which.
        stream: StreamId,
        /// Bytes that the body has really read, in all.
        total: u64,
    },
    /// Away to home: everything that the body wrote before its end has been sent.
    Drained {
        /// Whose.
        program: ProgramKey,
    },
    /// Home to away: the terminal at home may have another size or other attributes now.
    TerminalChanged {
        /// Which.
        stream: StreamId,
        /// Size; `None`: the one that the program has set itself.
        size: Option<TerminalSize>,
        /// Attributes.
        attributes: TerminalAttributes,
    },
    /// Away to home: the program has set the attributes of its terminal.
    TerminalSet {
        /// Which.
        stream: StreamId,
        /// New ones.
        attributes: TerminalAttributes,
        /// What was typed and not read is to be dropped.
        flush: bool,
    },
    /// Home to away: something was typed; does somebody wait for it? Input follows as `StreamData`,
    /// its end (which more may follow) as `StreamEnd`.
    TerminalTyped {
        /// Which.
        stream: StreamId,
        /// Asked on behalf of another node, whose terminal home's stands in for.
        relayed: bool,
    },
    /// Away to home: the answer.
    TerminalWanted {
        /// Which.
        stream: StreamId,
        /// Bytes that somebody waits for at most; 0: nobody waits.
        wanted: u32,
        /// As in the question.
        relayed: bool,
    },
    /// Away to home: do this on a shared description.
    DescriptionRequest {
        /// The asker's number, for the reply.
        request: u64,
        /// Which.
        description: DescriptionId,
        /// What.
        operation: DescriptionOperation,
    },
    /// Away to home: a waiting request (for a lock) is not wanted any more. It is answered `EINTR`,
    /// unless its answer is under way.
    DescriptionCancel {
        /// The request's number.
        request: u64,
    },
    /// Home to away: the answer, or an errno.
    DescriptionReply {
        /// The request's number.
        request: u64,
        /// Outcome or errno (positive).
        result: Result<DescriptionOutcome, i32>,
    },
    /// Home to away: a pipe that was polled may be ready.
    DescriptionReady {
        /// Which.
        description: DescriptionId,
    },
    /// Away to home: nobody there has the description open any more.
    DescriptionDropped {
        /// Which.
        description: DescriptionId,
    },
    /// Away to home, before [`CarryMessage::Drained`]: the program left the description at another
    /// position than its reads and writes did.
    DescriptionMoved {
        /// Whose.
        program: ProgramKey,
        /// Which.
        description: DescriptionId,
        /// Where it is to be.
        position: u64,
    },
    /// About a FIFO of the tree.
    Fifo {
        /// Which.
        fifo: FifoId,
        /// What.
        what: FifoMessage,
    },
    /// About an inherited socket.
    Socket {
        /// Which.
        stream: StreamId,
        /// What.
        note: SocketNote,
    },
    /// Away to home: the body has ended, and there is no credit for all that it wrote.
    StreamRest {
        /// Its output.
        stream: StreamId,
        /// Bytes in all.
        total: u64,
        /// Bytes that its local pipe holds.
        capacity: u32,
    },
    /// Away to home: this was done to a stand-in.
    TerminalOrder {
        /// The terminal's output.
        stream: StreamId,
        /// What.
        order: TerminalOrder,
    },
    /// Target to origin: asks for [`CarryMessage::StreamFlushed`] once the output sent so far is written.
    StreamFlush {
        /// The output stream.
        stream: StreamId,
        /// The sender's number for the request.
        request: u64,
    },
    /// Origin to target: that output is written, or has no reader.
    StreamFlushed {
        /// The request's number.
        request: u64,
    },
    /// Origin to target: the FIFO behind an output stream has lost its last reader, or has one again.
    StreamPaused {
        /// The output stream.
        stream: StreamId,
        /// Whether writes must fail.
        is_paused: bool,
    },
}

/// What a program does to a terminal beside setting its attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TerminalOrder {
    /// `TIOCSWINSZ`.
    Resize(TerminalSize),
    /// `TCFLSH` of what was typed.
    DropInput,
}

/// A message could not be decoded; the sender is broken or hostile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// Longer than [`MAX_MESSAGE`].
    #[error("carry message of {0} bytes is over the limit of {MAX_MESSAGE}")]
    TooLong(usize),
    /// Another version, or nothing at all.
    #[error("carry message is not of protocol version {PROTOCOL}")]
    Version,
    /// Not an encoding of a message, or bytes left over.
    #[error("carry message is malformed")]
    Malformed,
    /// A field is over its bound.
    #[error("carry message has a field over its bound: {0}")]
    Bound(&'static str),
}

impl CarryMessage {
    /// Bytes for a link.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // Serialising plain data into memory cannot fail.
        postcard::to_extend(self, vec![PROTOCOL]).unwrap_or_default()
    }

    /// From a link, with every bound checked.
    pub fn decode(bytes: &[u8]) -> Result<CarryMessage, MessageError> {
        if bytes.len() > MAX_MESSAGE {
            return Err(MessageError::TooLong(bytes.len()));
        }
        let Some((&PROTOCOL, body)) = bytes.split_first() else {
            return Err(MessageError::Version);
        };
        let (message, rest) =
            postcard::take_from_bytes::<CarryMessage>(body).map_err(|_| MessageError::Malformed)?;
        if !rest.is_empty() {
            return Err(MessageError::Malformed);
        }
        message.check()?;
        Ok(message)
    }

    /// Whether every field is within its bound.
    pub fn check(&self) -> Result<(), MessageError> {
        match self {
            CarryMessage::StreamData { records, bytes, .. } => {
                if bytes.is_empty() || bytes.len() > MAX_STREAM_DATA {
                    return Err(MessageError::Bound("bytes"));
                }
                if records.len() > MAX_RECORDS {
                    return Err(MessageError::Bound("records"));
                }
                let sum: usize = records.iter().map(|&length| usize::from(length)).sum();
                let each = records.iter().all(|&l| l > 0 && usize::from(l) <= MAX_RECORD);
                if !records.is_empty() && (sum != bytes.len() || !each) {
                    return Err(MessageError::Bound("records"));
                }
            }
            CarryMessage::Socket { note: SocketNote::Data { bytes, .. }, .. }
                if bytes.is_empty() || bytes.len() > MAX_SOCKET_DATA =>
            {
                return Err(MessageError::Bound("bytes"));
            }
            CarryMessage::DescriptionRequest { operation, .. } => match operation {
                DescriptionOperation::Read { length, .. }
                | DescriptionOperation::Receive { length, .. }
                    if usize::try_from(*length).unwrap_or(usize::MAX) > MAX_PAYLOAD =>
                {
                    return Err(MessageError::Bound("length"));
                }
                DescriptionOperation::Write { data, .. }
                | DescriptionOperation::WriteAside { data, .. }
                | DescriptionOperation::Send { data, .. }
                    if data.len() > MAX_PAYLOAD =>
                {
                    return Err(MessageError::Bound("data"));
                }
                _ => {}
            },
            CarryMessage::DescriptionReply {
                result: Ok(DescriptionOutcome::Data { data, .. }),
                ..
            } if data.len() > MAX_PAYLOAD => {
                return Err(MessageError::Bound("data"));
            }
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_survive_the_wire() {
        for message in [
            CarryMessage::StreamData {
                stream: StreamId(7),
                records: vec![2, 1],
                bytes: b"abc".into(),
            },
            CarryMessage::Drained { program: ProgramKey { home: 1, number: 9 } },
            CarryMessage::DescriptionReply { request: 3, result: Err(28) },
            CarryMessage::DescriptionRequest {
                request: 1,
                description: DescriptionId(4),
                operation: DescriptionOperation::Read { position: Position::At(5), length: 6 },
            },
        ] {
            assert_eq!(CarryMessage::decode(&message.encode()), Ok(message));
        }
    }

    #[test]
    fn the_largest_messages_fit() {
        let write = CarryMessage::DescriptionRequest {
            request: u64::MAX,
            description: DescriptionId(u64::MAX),
            operation: DescriptionOperation::Write {
                position: Position::At(u64::MAX),
                data: vec![1; MAX_PAYLOAD],
            },
        };
        assert_eq!(CarryMessage::decode(&write.encode()), Ok(write));
    }

    #[test]
    fn hostile_bytes_are_refused() {
        assert_eq!(CarryMessage::decode(&[]), Err(MessageError::Version));
        assert_eq!(CarryMessage::decode(&[PROTOCOL + 1, 0, 0]), Err(MessageError::Version));
        assert_eq!(CarryMessage::decode(&[PROTOCOL, 250]), Err(MessageError::Malformed));
        let mut longer = CarryMessage::StreamEnd { stream: StreamId(1) }.encode();
        longer.push(0);
        assert_eq!(CarryMessage::decode(&longer), Err(MessageError::Malformed));
        let too_long = vec![PROTOCOL; MAX_MESSAGE + 1];
        assert_eq!(CarryMessage::decode(&too_long), Err(MessageError::TooLong(MAX_MESSAGE + 1)));
        for (records, bytes) in [
            (vec![1u16], vec![]),
            (vec![1, 1], vec![0u8; 3]),
            (vec![0, 3], vec![0; 3]),
            (vec![4097], vec![0; 4097]),
            (vec![], vec![0; MAX_STREAM_DATA + 1]),
            (vec![1; MAX_RECORDS + 1], vec![0; MAX_RECORDS + 1]),
        ] {
            let message = CarryMessage::StreamData { stream: StreamId(1), records, bytes };
            assert!(matches!(CarryMessage::decode(&message.encode()), Err(MessageError::Bound(_))));
        }
        for length in [0, MAX_SOCKET_DATA + 1] {
            let note = SocketNote::Data { bytes: vec![0; length], parcel: None };
            let message = CarryMessage::Socket { stream: StreamId(1), note };
            assert_eq!(CarryMessage::decode(&message.encode()), Err(MessageError::Bound("bytes")));
        }
        let read = CarryMessage::DescriptionRequest {
            request: 1,
            description: DescriptionId(1),
            operation: DescriptionOperation::Read {
                position: Position::Sequential,
                length: u32::MAX,
            },
        };
        assert_eq!(CarryMessage::decode(&read.encode()), Err(MessageError::Bound("length")));
    }
}
