//! Named FIFOs between nodes.
//!
//! A FIFO of the tree is a pipe of the kernel, and each node's mount has its own. So the real pipe is
//! that of one node, whose program was the first to read; writers may be anywhere. A writer opens a
//! *writers' end* instead of the real FIFO: another inode of the mount with a pipe of its own, which is
//! emptied into the real one by an output stream, as the pipe of a placed program is.
//!
//! No call is trapped. The file system asks for the attributes of a FIFO as the last thing before it is
//! opened, and while a thread waits for that answer its call can be looked at: so every opening is
//! known just before it happens ([`Opener`]). What must be natively so stays so: an open waits for its
//! other end in the kernel, a writer without a reader gets `ENXIO` or `SIGPIPE`, a reader sees the end
//! when the last writer is gone.
//!
//! | role | node | knows |
//! |---|---|---|
//! | registrar | the container's home | which node reads, which ones write |
//! | reader | where the real pipe is | its openers, the streams that come in |
//! | borrower | every other node with a reader | whom it has asked |
//! | writer | every node with a writer | its openers, its stream |
//!
//! Bytes of a pipe go to one reader only, and who it is cannot be decided before one of them really reads. So a
//! reader of another node *borrows* an end of the real pipe, on which each of its reads is done.
//!
//! `core` is the protocol, with a file for each role, `bridge` the thread that does what it wants.

pub(crate) mod bridge;
pub(crate) mod core;
mod openers;
mod peers;
mod reader;
mod register;
#[cfg(test)]
mod simulation;
mod writer;

use serde::{Deserialize, Serialize};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use crate::description::SharedDescription;
use crate::messages::{DescriptionId, StreamId};

/// Most FIFOs that are known at a time, in each role.
pub const MAX_FIFOS: usize = 16_384;

/// A FIFO of the DC's tree: its inode.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize,
)]
pub struct FifoId {
    /// Number.
    pub number: u64,
    /// Generation.
    pub generation: u32,
}

/// Which of a node's pipes for one FIFO.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum FifoEnd {
    /// The FIFO itself.
    Real,
    /// What writers open instead.
    Writers,
}

/// A thread that is opening something: as long as it is in this very call.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Opener {
    /// Its number for this process.
    pub thread: u32,
    /// What tells the call from its other calls.
    pub call: String,
    /// The CPU time and the calls that it had used by then, as the [`FifoHost`] counts them.
    pub used: (u64, u64),
    /// It opens for writing, alone or too.
    pub writes: bool,
    /// It waits for its other end.
    pub waits: bool,
}

/// A FIFO cannot be opened: over [`MAX_FIFOS`] or another bound, or the container is ending.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many FIFOs are in use")]
pub struct FifoRefusal;

/// How an opening goes on: by itself, or with an end that was borrowed for it.
pub(crate) type Opened = Result<Option<Arc<SharedDescription>>, FifoRefusal>;

/// What a bridge needs of the container.
pub trait FifoHost: Send + Sync {
    /// Opens an end of a FIFO in the container's mount. `flags` have `O_NONBLOCK`.
    ///
    /// # Errors
    /// errno; `ENXIO`: to be written, and nobody reads.
    fn open(&self, fifo: FifoId, end: FifoEnd, flags: i32) -> Result<OwnedFd, i32>;

    /// Whether the thread is still in that call.
    fn is_opening(&self, opener: &Opener) -> bool;

    /// Ends this node's programs, because FIFOs without a reader hold more than `limit` bytes and data was dropped.
    fn overflowed(&self, limit: usize) {
        log::error!("FIFOs without a reader hold over {limit} bytes; further data is dropped");
    }

    /// Whether all nodes understand [`FifoMessage::Peers`] and [`crate::CarryMessage::StreamPaused`].
    fn tracks_peers(&self) -> bool {
        false
    }
}

/// What nodes say to each other of one FIFO.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FifoMessage {
    /// To the registrar: a program here wants to read.
    Claim,
    /// Its answer: it may, or another node reads.
    Claimed(Result<(), u16>),
    /// Registrar to the reader's node: somebody else wants to read.
    YieldAsked,
    /// To the registrar: nobody reads here (any more), or somebody does.
    Yielded(bool),
    /// To the reader's node: a program here wants to read, too.
    Borrow {
        /// The borrower's number for it.
        ask: u64,
        /// And to write.
        writes: bool,
    },
    /// Its answer.
    Lent {
        /// As it was asked.
        ask: u64,
        /// An end of the real pipe; `None`: that is not here any more.
        end: Option<DescriptionId>,
    },
    /// To the registrar: a program here wants to write.
    Want,
    /// Its answer: nobody reads; who begins to will call.
    Waiting,
    /// The other answer: this node reads.
    Offer(u16),
    /// To the registrar: nobody wants to write any more.
    Withdraw,
    /// Writer's node to the reader's: let me in.
    Connect,
    /// Its answer: this stream goes into the FIFO.
    Granted {
        /// Which.
        stream: StreamId,
        /// Bytes that may be sent at once.
        credit: u64,
    },
    /// The other answer: nobody reads here.
    NoReader,
    /// Registrar to who claims, before the answer: this node may have writers.
    Writes(u16),
    /// Reader's node to such a one: a reader is about to open.
    Call,
    /// Its answer: the writers here are connected, or their stream has ended.
    Settled,
    /// Writer's node to the reader's: one more wants to write into this stream.
    Check(StreamId),
    /// Its answer, unless the stream is cut: somebody reads.
    Confirmed(StreamId),
    /// Nobody reads the stream. That says so itself, too, but can overtake its grant.
    Cut(StreamId),
    /// About the writers of other nodes, which keep unread data alive.
    Peers(PeerMessage),
}

/// A message about the nodes that have writers. An *epoch* is a period in which a node always has one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerMessage {
    /// To the registrar: the sender begins this epoch.
    Begin(u64),
    /// From the registrar: this node has begun this epoch.
    Began(u16, u64),
    /// From the reader's node: this node had a stream when the last reader left.
    Connected(u16),
    /// Asks whether the receiver's epoch continues.
    Probe(u64),
    /// The answer.
    Probed(bool),
}
