//! Checkpoints of detached containers.

use super::{Entry, Phase};
use crate::state::Host;
use dvs_api::error::reason;
use dvs_api::protocol::Failure;
use dvs_api::settings::Settings;
use dvs_api::{Error, ErrorKind};
use dvs_runtime::preflight::INIT_IS_NOT_SAVED;
use dvs_store::checkpoints::{self, Opened};
use std::sync::Arc;
use std::time::Duration;

/// How long a container may take to end after its processes were saved and killed.
pub(super) const END_TIMEOUT: Duration = Duration::from_secs(60);

impl Host {
    /// Saves a running container, and stops it unless `leave_running`.
    pub(crate) fn create_checkpoint(
        &self,
        container: &str,
        name: &str,
        leave_running: bool,
    ) -> Result<(), Error> {
        let entry = self.detached_files(container)?;
        let home = self.home(container).map_err(|_| {
            ErrorKind::Conflict.error(format!(
                "container {container} does not run; keep its files with: dvs snapshot create"
            ))
        })?;
        // The restart policy must not start it again when the checkpoint ends it.
        if !leave_running {
            entry.commit_stop()?;
        }
        let asked = (!leave_running).then(|| entry.ask_to_end(false));
        if let Err(error) = home.checkpoint(name, leave_running) {
            asked.inspect(|_| entry.cancel_end());
            return Err(error);
        }
        self.events().tell("checkpoint", container, vec![("checkpoint".into(), name.into())]);
        if asked.is_some_and(|asked| !entry.wait_ended(asked, END_TIMEOUT)) {
            return Err(ErrorKind::Other.error(format!(
                "checkpoint {name} is complete, but {container} has not ended; see: dvs ls"
            )));
        }
        asked.map_or(Ok(()), |_| entry.store_unread_input(&self.config().state, name))
    }

    /// Starts a stopped container from a checkpoint, whose files replace its own.
    pub(crate) fn start_from_checkpoint(
        self: &Arc<Self>,
        container: &str,
        name: &str,
        ignores_changes: bool,
    ) -> Result<(), Error> {
        let entry = self.detached_files(container)?;
        if entry.is_replicated() {
            return Err(ErrorKind::Conflict.error(format!("container {container} is replicated, and a checkpoint would replace its files; restore it into one without --copies")));
        }
        if Settings::of(&entry.options().0)?.program_is_init {
            return Err(ErrorKind::Conflict.error(format!(
                "container {container} cannot start from a checkpoint: {INIT_IS_NOT_SAVED}"
            )));
        }
        let mut opened = Opened::new(&self.config().state, name)?;
        let (info, saved) = (entry.details(false).info, &opened.checkpoint);
        // A tag can have moved to another image.
        let root = dvs_store::checkpoints::image_folder(&self.config().state, name);
        if (&info.image, &info.command) != (&saved.image, &saved.command)
            || root.as_deref() != entry.options().0.image.folder()
        {
            return Err(ErrorKind::InvalidInput.error(format!(
                "checkpoint {name} is of container {}, which had another image or command than {container}; see: dvs checkpoint ls",
                saved.container
            )));
        }
        if ignores_changes {
            opened.ignore_changes();
        }
        {
            let mut state = entry.lock();
            if state.phase != Phase::Exited {
                return Err(ErrorKind::Conflict
                    .error(format!("container {container} runs; first: dvs stop {container}")));
            }
            state.checkpoint = Some(opened);
        }
        let began = entry.begin(self, false);
        entry.lock().checkpoint = None;
        Ok(began.map(drop)?)
    }
}

impl Entry {
    /// Takes back [`Entry::ask_to_end`] for a container that runs on.
    pub(super) fn cancel_end(&self) {
        let mut state = self.lock();
        if state.phase == Phase::Running {
            (state.asked, state.record.stopped) = (false, false);
            self.save(&state);
        }
    }

    /// Runs `start`, as a restore if a checkpoint was chosen. A failed restore keeps the former files.
    pub(super) fn with_checkpoint<T>(
        &self,
        start: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let (files, chosen) = (self.files(), self.lock().checkpoint.take());
        let failed = |error| Failure::new(format!("{}: {}", files.display(), reason(&error)));
        // A crash may have interrupted an earlier restore.
        checkpoints::end_restore(&files, false).map_err(failed)?;
        let Some(checkpoint) = chosen else { return start() };
        let started = checkpoint.begin_restore(&files).map_err(failed).and_then(|()| start());
        if let Err(error) = checkpoints::end_restore(&files, started.is_ok()) {
            log::error!("{}", failed(error));
        }
        started
    }
}
