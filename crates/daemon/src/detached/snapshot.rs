//! Takes snapshots of detached containers.

use super::Phase;
use crate::state::Host;
use dvs_api::names;
use dvs_api::protocol::Failure;
use dvs_api::{Error, ErrorKind};
use dvs_store::snapshots::Draft;

impl Host {
    /// Takes a snapshot of a detached container, which is paused meanwhile if it runs.
    pub(crate) fn take_snapshot(&self, container: &str, name: &str) -> Result<(), Error> {
        let entry = self.detached_files(container)?;
        names::check("snapshot", name).map_err(|failure| ErrorKind::InvalidInput.wrap(failure))?;
        if !entry.files().join("ready").is_symlink() {
            return Err(ErrorKind::Conflict.error(format!(
                "container {container} has no persistent files; see: dvs fs check {container}"
            )));
        }
        let draft = Draft::create(&self.config().state, name)?;
        let image = entry.options().0.image;
        let taken = self
            .paused(container, || draft.copy_from(&entry.files()))
            .map_err(Error::from)
            .and_then(|copied| {
                // Also a copy that worked may lack what was removed under it.
                if entry.phase() == Phase::Removed {
                    return Err(ErrorKind::Conflict.error(format!(
                        "container {container} was removed while its snapshot was taken"
                    )));
                }
                draft.commit(container, &image, copied?)
            });
        match taken {
            Ok(()) => {
                self.events().tell("snapshot", container, vec![("snapshot".into(), name.into())]);
            }
            Err(_) => draft.abort(),
        }
        taken
    }

    fn paused<T>(&self, container: &str, work: impl FnOnce() -> T) -> Result<T, Failure> {
        let Some(home) = self.home(container).ok().filter(|home| !home.is_frozen()) else {
            return Ok(work());
        };
        let done = home.freeze(true).map(|()| work());
        home.freeze(false).and(done)
    }
}
