//! The messages on the serial line between the runner and the guest's init. Both run from the same file.

use crate::Outcome;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::io::{Error, ErrorKind, Read, Result, Write};
use std::sync::{Arc, Mutex, PoisonError};

/// Most bytes of a stream in one message.
pub(crate) const CHUNK: usize = 32 << 10;
/// Most bytes of a message; enough for the longest command line.
const MAX_MESSAGE: usize = 8 << 20;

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

/// The sending end of the line, shared by threads.
#[derive(Clone)]
pub(crate) struct Sender(Arc<Mutex<File>>);

impl Sender {
    pub(crate) fn new(line: File) -> Sender {
        Sender(Arc::new(Mutex::new(line)))
    }

    /// Errors are ignored: they mean that the other side has ended, which the receiving thread notices.
    pub(crate) fn send(&self, message: &impl Serialize) {
        let Ok(mut frame) = postcard::to_extend(message, vec![0; 4]) else { return };
        let length = u32::try_from(frame.len() - 4).unwrap_or(u32::MAX);
        frame[..4].copy_from_slice(&length.to_le_bytes());
        let _ = self.0.lock().unwrap_or_else(PoisonError::into_inner).write_all(&frame);
    }
}

pub(crate) fn receive<T: DeserializeOwned>(line: &mut impl Read) -> Result<T> {
    let mut length = [0; 4];
    line.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > MAX_MESSAGE {
        return Err(ErrorKind::InvalidData.into());
    }
    let mut frame = vec![0; length];
    line.read_exact(&mut frame)?;
    postcard::from_bytes(&frame).map_err(|error| Error::new(ErrorKind::InvalidData, error))
}
