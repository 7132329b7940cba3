//! Records for state that is too large for an [`Image`](crate::Image), or that must exist before the processes do.
//!
//! The first release cannot decode them, so it refuses such a dump.

use crate::segments::Segment;
use crate::supplement::{Location, ObjectAttributes};
use crate::{Record, Result, Sink};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// The content of a [`Record::Extension`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extension(pub(crate) Instruction);

impl Extension {
    /// The bytes of file or memory content in it.
    #[must_use]
    pub fn content_bytes(&self) -> usize {
        match &self.0 {
            Instruction::Write(_, pieces) => pieces.iter().map(|(_, bytes)| bytes.len()).sum(),
            _ => 0,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Instruction {
    /// The pid of each session leader that has a terminal, and its number. The next layout recreates all descendants.
    Terminals(Vec<(u32, u32)>),
    CreateSegment(Segment),
    /// Creates the entry of `Image::objects` with this index.
    CreateObject {
        index: usize,
        name: ByteBuf,
        size: u64,
        location: Option<Location>,
    },
    /// Creates a name in a tmpfs.
    CreateName(ByteBuf, NameKind),
    SetAttributes {
        path: ByteBuf,
        attributes: ObjectAttributes,
        is_link: bool,
    },
    /// Offsets and bytes. What is never written is zero.
    Write(Storage, Vec<(u64, ByteBuf)>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum NameKind {
    Directory,
    /// With its size.
    File(u64),
    SymbolicLink(ByteBuf),
    /// To an earlier name.
    HardLink(ByteBuf),
    /// A FIFO or socket, by its `S_IF*` type.
    Special(u32),
}

/// Where content goes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Storage {
    Segment(Segment),
    Object(usize),
    File(ByteBuf),
}

impl Instruction {
    pub(crate) fn send(self, sink: &dyn Sink) -> Result<()> {
        sink.send(Record::Extension(Extension(self)))
    }
}
