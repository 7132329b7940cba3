//! Carries unread standard input from a run that a checkpoint ends to the run that restores it.

use super::{Entry, State};
use dvs_api::error::reason;
use dvs_api::{Error, ErrorKind};
use dvs_sys::pipe;
use std::io::{self, PipeReader, PipeWriter, Write};
use std::os::fd::OwnedFd;
use std::path::Path;

/// Input that the last run has not read, and that no checkpoint holds yet.
#[derive(Default)]
pub(super) struct UnreadInput {
    /// The run's pipe, until it has been emptied into `bytes`.
    pipe: Option<OwnedFd>,
    bytes: Vec<u8>,
}

impl UnreadInput {
    /// Empties the pipe. It can be tried again after a failure.
    fn read(&mut self) -> io::Result<&[u8]> {
        if let Some(pipe) = &self.pipe {
            self.bytes = pipe::drain(pipe)?;
        }
        self.pipe = None;
        Ok(&self.bytes)
    }

    /// Adds the input to a checkpoint. It stays here if that fails.
    fn store(&mut self, state: &Path, checkpoint: &str) -> Result<(), Error> {
        let bytes = self.read().map_err(|error| {
            ErrorKind::Other.error(format!("cannot save its unread input: {}", reason(&error)))
        })?;
        dvs_store::checkpoints::store_input(state, checkpoint, bytes)?;
        self.bytes = Vec::new();
        Ok(())
    }
}

impl State {
    /// Closes the input of a run that has ended, and saves what a pipe still holds.
    pub(super) fn close_input(&mut self) {
        let pipe = self.input.take().filter(|_| self.record.program.terminal.is_none());
        self.unread_input = UnreadInput { pipe, bytes: Vec::new() };
        // Whoever needs the input tries again, and reports the failure.
        let _ = self.unread_input.read();
    }

    /// Creates the input pipe of a run. After a checkpoint, it holds what the saved processes have not read.
    pub(super) fn open_input(&mut self) -> io::Result<(PipeReader, PipeWriter)> {
        let unread = match &self.checkpoint {
            // The move has failed before the input was stored.
            Some(_) if self.is_moving && !self.unread_input.read()?.is_empty() => {
                self.unread_input.bytes.clone()
            }
            Some(checkpoint) => checkpoint.input()?,
            None => Vec::new(),
        };
        let (reader, mut writer) = io::pipe()?;
        if unread.len() > pipe::capacity(&writer)? {
            pipe::set_capacity(&writer, unread.len())?;
        }
        writer.write_all(&unread)?;
        self.unread_input = UnreadInput::default();
        Ok((reader, writer))
    }
}

impl Entry {
    /// Adds the input that the last run has not read to the checkpoint that ended it.
    pub(crate) fn store_unread_input(&self, state: &Path, checkpoint: &str) -> Result<(), Error> {
        // Writing takes too long to hold the lock.
        let mut unread = std::mem::take(&mut self.lock().unread_input);
        let stored = unread.store(state, checkpoint);
        self.lock().unread_input = unread;
        stored
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_that_cannot_be_stored_stays_available() {
        let (_reader, mut writer) = io::pipe().unwrap();
        writer.write_all(b"typed").unwrap();
        let mut unread = UnreadInput { pipe: Some(writer.into()), bytes: Vec::new() };
        assert!(unread.store(Path::new("/dev/null/state"), "moving").is_err());
        assert_eq!(unread.read().unwrap(), b"typed");
    }

    #[test]
    fn a_pipe_that_cannot_be_emptied_is_an_error() {
        let (socket, mut peer) = std::os::unix::net::UnixStream::pair().unwrap();
        peer.write_all(b"typed").unwrap();
        // Unlike a pipe, a socket cannot be opened again.
        let mut unread = UnreadInput { pipe: Some(socket.into()), bytes: Vec::new() };
        let error = unread.store(Path::new("/dev/null/state"), "moving").unwrap_err();
        assert!(error.to_string().contains("cannot save its unread input"), "{error}");
        assert!(unread.pipe.is_some());
    }
}
