//! Checkpoints whose memory goes to other hosts while the container runs.

use super::Home;
use super::checkpoints::Purpose;
use crate::net::handover::Step;
use dvs_api::Error;
use dvs_api::protocol::Failure;
use dvs_api::settings::Settings;
use dvs_api::sync::lock;
use dvs_checkpoint::PageLog;
use dvs_linux::migration::{Copied, PreCopy};
use dvs_store::checkpoints::{MOVING, store_parked_connections};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

/// What the periodic checkpoints have written to their log so far. Its lock admits one checkpoint at a time.
#[derive(Default)]
pub(super) struct Increments {
    copied: Copied,
    log_length: u64,
}

fn pre_copy<'a>(
    pages: OwnedFd,
    earlier: Increments,
    max_rounds: usize,
) -> Result<PreCopy<'a>, Failure> {
    let pages = PageLog::new(File::from(pages), earlier.log_length)
        .map_err(|it| Failure::new(it.to_string()))?;
    Ok(PreCopy {
        pages,
        copied: earlier.copied.into(),
        max_rounds,
        park: None,
        carries_input: false,
        frozen: Instant::now().into(),
    })
}

impl Home {
    /// Like [`Home::suspend`], but writes the memory to `pages` by pre-copy, and parks the connections to the outside.
    /// Returns for how long the processes have been frozen.
    ///
    /// # Errors
    /// See there.
    pub fn suspend_live(&self, folder: &Path, pages: OwnedFd) -> Result<Duration, Error> {
        let park = |sockets| {
            if let Err(error) =
                store_parked_connections(folder, MOVING, &self.park_connections(sockets))
            {
                log::warn!("the connections of container {} are reset: {error}", self.name());
            }
        };
        // The writes of a process can be tracked for only one log.
        let mut increments = lock(&self.increments);
        *increments = Increments::default();
        let pre_copy = PreCopy {
            park: Some(&park),
            // The daemon has given such a pipe to its one writer.
            carries_input: !Settings::of(&self.facts().options)?.input_once,
            ..pre_copy(pages, Increments::default(), usize::MAX)?
        };
        self.hand_over(&Step::Prepare);
        self.save_processes((folder, MOVING), Purpose::Move, Some(&pre_copy))?;
        Ok(lock(&pre_copy.frozen).elapsed())
    }

    /// Saves the processes as the checkpoint [`MOVING`] below `folder`, and lets them run on. `pages` extends a log of
    /// `log_length` bytes. `mark_files` runs at the checkpoint's instant.
    ///
    /// # Errors
    /// As [`Home::checkpoint`]. After any but a refusal, the next checkpoint needs a new log.
    pub fn checkpoint_periodically(
        &self,
        folder: &Path,
        (pages, log_length): (OwnedFd, u64),
        mark_files: &(dyn Fn() + Sync),
    ) -> Result<(), Error> {
        let mut increments = lock(&self.increments);
        let mut earlier = std::mem::take(&mut *increments);
        if log_length == 0 {
            earlier = Increments::default();
        } else if log_length != earlier.log_length {
            return Err(Failure::new("a move has interrupted the tracking of its writes").into());
        }
        // The first round of a new log takes long, so a second one shortens the freeze.
        let pre_copy = pre_copy(pages, earlier, if log_length == 0 { 2 } else { 1 })?;
        let saved =
            self.save_processes((folder, MOVING), Purpose::Periodic(mark_files), Some(&pre_copy));
        *increments = Increments {
            copied: std::mem::take(&mut lock(&pre_copy.copied)),
            log_length: pre_copy.pages.length(),
        };
        saved
    }
}
