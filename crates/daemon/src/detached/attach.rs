//! Follows one run of a detached container, which may not have started yet.

use super::{Entry, Phase, State};
use dvs_api::Failure;
use dvs_api::settings::Settings;
use dvs_store::record::Record;
use std::os::fd::OwnedFd;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

/// The current run of a container, or else its next one.
pub(crate) struct FollowedRun {
    entry: Arc<Entry>,
    /// How many runs had ended before it.
    ends: u64,
}

/// Whether a container's input pipe goes to one client, so that its end reaches the program.
pub(super) fn has_single_writer(record: &Record) -> bool {
    record.program.terminal.is_none() && Settings::of(&record.options).is_ok_and(|it| it.input_once)
}

impl FollowedRun {
    /// Also returns whether the run is still to come.
    pub(crate) fn of(entry: &Arc<Entry>) -> (FollowedRun, bool) {
        let state = entry.lock();
        (FollowedRun { entry: Arc::clone(entry), ends: state.ends }, state.phase != Phase::Running)
    }

    /// Waits until it has started, or never will. Returns false after the timeout.
    pub(crate) fn await_start(&self, timeout: Duration) -> bool {
        let is_pending = |state: &mut State| {
            state.ends == self.ends && !matches!(state.phase, Phase::Running | Phase::Removed)
        };
        let waited = self.entry.changed.wait_timeout_while(self.entry.lock(), timeout, is_pending);
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }

    /// The program's input or terminal, while it runs.
    pub(crate) fn input(&self) -> Option<OwnedFd> {
        let mut state = self.entry.lock();
        if state.ends != self.ends {
            None
        } else if has_single_writer(&state.record) {
            state.input.take()
        } else {
            state.input.as_ref()?.try_clone().ok()
        }
    }

    /// The exit code, once it has ended.
    pub(crate) fn exit(&self) -> Option<Result<u8, Failure>> {
        let state = self.entry.lock();
        if state.ends != self.ends {
            let moves = || {
                Failure::new(format!(
                    "container {} is moving to another home, so input needs a new attach; its further output is in its logs",
                    state.record.name
                ))
            };
            return Some(state.last_code.ok_or_else(moves));
        }
        let removed = || Failure::new(format!("container {} has been removed", state.record.name));
        (state.phase == Phase::Removed).then(|| Err(removed()))
    }
}
