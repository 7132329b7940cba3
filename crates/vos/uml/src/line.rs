//! Carries messages over the guest's serial line.
//!
//! The guest writes frames to the line, each a length and a message. The other direction cannot carry bulk data: the
//! kernel's driver reads byte by byte, and stalls for good once its buffer has filled. So the runner puts each message
//! into a numbered file of a *spool* folder, and writes one byte to the line.

use crate::protocol::{CHUNK, FromGuest, ToGuest};
use rustix::fs::{AtFlags, Mode, OFlags};
use std::fs::File;
use std::io::{Error, ErrorKind, Read, Result, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

/// The variable on the kernel's command line that names the spool folder.
pub(crate) const SPOOL_VARIABLE: &str = "DVS_SPOOL";
/// Most bytes of a frame; also enough for two lists of all ports.
const MAX_FRAME: usize = 8 * CHUNK;

/// The runner's sending end.
#[derive(Clone)]
pub(crate) struct RunnerSender {
    spool: PathBuf,
    /// The line, and the number of the next message.
    line: Arc<Mutex<(File, u64)>>,
}

impl RunnerSender {
    pub(crate) fn new(line: File, spool: PathBuf) -> RunnerSender {
        RunnerSender { spool, line: Arc::new(Mutex::new((line, 0))) }
    }

    pub(crate) fn send(&self, message: &ToGuest) -> Result<()> {
        let bytes = postcard::to_stdvec(message).map_err(Error::other)?;
        let (line, next) = &mut *self.line.lock().unwrap_or_else(PoisonError::into_inner);
        std::fs::write(self.spool.join(next.to_string()), bytes)?;
        *next += 1;
        line.write_all(&[1])
    }
}

/// The guest's receiving end.
pub(crate) struct GuestReceiver {
    line: File,
    /// Held open, because the guest may mount something over its path.
    spool: File,
    next: u64,
}

impl GuestReceiver {
    pub(crate) fn new(line: File, spool: &Path) -> Result<GuestReceiver> {
        Ok(GuestReceiver { line, spool: File::open(spool)?, next: 0 })
    }

    pub(crate) fn receive(&mut self) -> Result<ToGuest> {
        self.line.read_exact(&mut [0])?;
        let (name, mut bytes) = (self.next.to_string(), Vec::new());
        self.next += 1;
        File::from(rustix::fs::openat(&self.spool, &name, OFlags::CLOEXEC, Mode::empty())?)
            .read_to_end(&mut bytes)?;
        // This fails if the guest has made its root read-only.
        let _ = rustix::fs::unlinkat(&self.spool, &name, AtFlags::empty());
        postcard::from_bytes(&bytes).map_err(Error::other)
    }
}

/// The guest's sending end, shared by threads.
#[derive(Clone)]
pub(crate) struct GuestSender(Arc<Mutex<File>>);

impl GuestSender {
    pub(crate) fn new(line: File) -> GuestSender {
        GuestSender(Arc::new(Mutex::new(line)))
    }

    /// Errors are ignored: without its runner the guest is about to be killed.
    pub(crate) fn send(&self, message: &FromGuest) {
        let Ok(mut frame) = postcard::to_extend(message, vec![0; 4]) else { return };
        let length = u32::try_from(frame.len() - 4).unwrap_or(u32::MAX);
        frame[..4].copy_from_slice(&length.to_le_bytes());
        let _ = self.0.lock().unwrap_or_else(PoisonError::into_inner).write_all(&frame);
    }
}

/// Reads the guest's next frame.
pub(crate) fn receive_from_guest(line: &mut impl Read) -> Result<FromGuest> {
    let mut length = [0; 4];
    line.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > MAX_FRAME {
        return Err(ErrorKind::InvalidData.into());
    }
    let mut frame = vec![0; length];
    line.read_exact(&mut frame)?;
    postcard::from_bytes(&frame).map_err(|error| Error::new(ErrorKind::InvalidData, error))
}
