//! Away: reading a pipe that stays at home, as the program needs it; and writing to one that is open for both.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use crate::description::SharedDescription;
use crate::messages::{DescriptionOperation, DescriptionOutcome, FileAttributes, MAX_PAYLOAD};

/// Whom to tell when a pipe may be ready: called once, or dropped.
pub struct Wake {
    /// Stands for who waits; a new one takes the place of an old one with the same number.
    pub number: u64,
    /// Must not wait.
    pub wake: Box<dyn FnOnce() + Send>,
}

/// What a shared description has if it is a pipe.
pub(crate) struct Pipe {
    /// `fstat`, as far as a file that is not a pipe can show it.
    attributes: FileAttributes,
    /// Who polls it.
    wakes: Mutex<HashMap<u64, Wake>>,
}

impl std::fmt::Debug for Pipe {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Pipe").finish_non_exhaustive()
    }
}

impl Pipe {
    pub(crate) fn new(attributes: FileAttributes) -> Self {
        Pipe { attributes, wakes: Mutex::default() }
    }

    pub(crate) fn attributes(&self) -> FileAttributes {
        self.attributes
    }
}

impl SharedDescription {
    /// Whether it is a pipe, which is read by [`SharedDescription::receive`] alone.
    #[must_use]
    pub fn is_pipe(&self) -> bool {
        self.pipe.is_some()
    }

    /// `read` of a pipe: at most `length` bytes (at most [`MAX_PAYLOAD`]), none at its end. Without
    /// `wait`, `EAGAIN` where it would block; with it, waits until there is something, or until
    /// [`SharedDescription::interrupt`] names `call`; then `EINTR`, and nothing was taken.
    pub fn receive(&self, call: u64, length: usize, wait: bool) -> Result<Vec<u8>, i32> {
        let length = u32::try_from(length.min(MAX_PAYLOAD)).unwrap_or(u32::MAX);
        match self.interruptible(call, DescriptionOperation::Receive { length, wait })? {
            DescriptionOutcome::Data { data, .. } if data.len() <= length as usize => Ok(data),
            _ => Err(libc::EPROTO),
        }
    }

    /// `write` of the first [`MAX_PAYLOAD`] bytes of `data`: how many were taken. `wait` and `call` as in
    /// [`SharedDescription::receive`]; one that is interrupted after it has written something answers how much.
    pub fn send(&self, call: u64, data: &[u8], wait: bool) -> Result<usize, i32> {
        let data = data.get(..MAX_PAYLOAD).unwrap_or(data).to_vec();
        let most = data.len();
        match self.interruptible(call, DescriptionOperation::Send { data, wait })? {
            DescriptionOutcome::Written { length, .. } if length as usize <= most => {
                Ok(length as usize)
            }
            _ => Err(libc::EPROTO),
        }
    }

    /// Whether a FIFO has a writer, or has had one since it was opened: what `open` waits for.
    pub fn has_met_writer(&self) -> Result<bool, i32> {
        match self.done(DescriptionOperation::FindWriter) {
            Err(libc::EAGAIN) => Ok(false),
            done => done.map(|()| true),
        }
    }

    /// `poll` of a pipe: which of the events are so now. If none is, `wake` is called when that may
    /// have changed.
    pub fn poll(&self, events: u32, wake: Option<Wake>) -> Result<u32, i32> {
        let notify = wake.is_some();
        // Noted first: the message may come before the answer is looked at.
        wake.into_iter().for_each(|wake| self.wake_later(wake));
        match self.call(DescriptionOperation::Poll { events, notify })? {
            DescriptionOutcome::Ready(events) => Ok(events),
            _ => Err(libc::EPROTO),
        }
    }

    pub(crate) fn wake_later(&self, wake: Wake) {
        if let Some(pipe) = &self.pipe {
            pipe.wakes.lock().unwrap().insert(wake.number, wake);
        }
    }

    /// Takes those who wait for the pipe to be ready, to be called without any lock held.
    pub(crate) fn take_wakes(self: &Arc<Self>) -> Vec<Wake> {
        let Some(pipe) = &self.pipe else { return Vec::new() };
        std::mem::take(&mut *pipe.wakes.lock().unwrap()).into_values().collect()
    }
}
