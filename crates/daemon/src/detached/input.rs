//! Carries unread standard input from a run that a checkpoint ends to the run that restores it.

use super::{Entry, State};
use dvs_api::Error;
use dvs_sys::pipe;
use std::io::{self, PipeReader, PipeWriter, Write};
use std::path::Path;

/// Creates the input pipe of a run, with `unread` in it.
pub(super) fn pipe_with(unread: &[u8]) -> io::Result<(PipeReader, PipeWriter)> {
    let (reader, mut writer) = io::pipe()?;
    if unread.len() > pipe::capacity(&writer)? {
        pipe::set_capacity(&writer, unread.len())?;
    }
    writer.write_all(unread)?;
    Ok((reader, writer))
}

impl State {
    /// Closes the input of a run that has ended, and saves what a pipe still holds.
    pub(super) fn close_input(&mut self) {
        let input = self.input.take().filter(|_| self.record.program.terminal.is_none());
        self.unread_input = input.map_or(Ok(Vec::new()), pipe::drain).unwrap_or_else(|error| {
            log::warn!("container {}: cannot save its unread input: {error}", self.record.name);
            Vec::new()
        });
    }
}

impl Entry {
    /// Adds the input that the last run has not read to the checkpoint that ended it.
    pub(crate) fn store_unread_input(&self, state: &Path, checkpoint: &str) -> Result<(), Error> {
        let unread = std::mem::take(&mut self.lock().unread_input);
        dvs_store::checkpoints::store_input(state, checkpoint, &unread)
    }
}
