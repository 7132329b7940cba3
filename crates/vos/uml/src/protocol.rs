//! The messages between the runner and the guest's init. Both run from the same file.

use crate::Outcome;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::collections::BTreeSet;
use std::ffi::OsString;

/// Most bytes of a stream in one message.
pub(crate) const CHUNK: usize = 64 << 10;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ToGuest {
    /// The answer to [`FromGuest::Ready`].
    Start(Start),
    /// Standard input; empty at its end. The next one follows [`FromGuest::InputTaken`].
    Input(ByteBuf),
    Signal(i32),
    /// The terminal's rows and columns.
    Resize(u16, u16),
    /// Nobody reads this output any more.
    Closed(Stream),
    /// The answer to [`FromGuest::Sync`] or [`FromGuest::Claim`]: 0 or an errno.
    Answer(i32),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum FromGuest {
    /// The line is in raw mode.
    Ready,
    Output(Stream, ByteBuf),
    InputTaken,
    Listening(Ports),
    /// The command has ended, its output is sent, and the disks are written.
    Ended(Outcome),
    /// The guest has written its files back, and the container's tree is to be made durable.
    Sync,
    /// The guest is about to append to the file with this path or inode number.
    Claim(OsString),
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Stream {
    Output,
    Error,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Start {
    pub(crate) command: Vec<OsString>,
    pub(crate) environment: Vec<(OsString, OsString)>,
    pub(crate) directory: OsString,
    pub(crate) umask: u32,
    pub(crate) hostname: ByteBuf,
    /// The rows and columns of the command's terminal, if it gets one.
    pub(crate) terminal: Option<(u16, u16)>,
    /// The names of the disks, from `/dev/ubda` on.
    pub(crate) disks: Vec<OsString>,
    pub(crate) has_network: bool,
}

/// The ports on which the guest accepts traffic from outside.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ports {
    pub(crate) tcp: BTreeSet<u16>,
    pub(crate) udp: BTreeSet<u16>,
}
