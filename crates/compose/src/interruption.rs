//! Protects the changes that `dvs up` drives itself against the end of the command.

use crate::Compose;
use crate::compose::Project;
use crate::record::LOCK_TIMEOUT;
use dvs_api::Failure;
use dvs_store::folders::OwnedFolder;
use std::time::{Duration, Instant};

const LOCK_INTERVAL: Duration = Duration::from_millis(100);

impl Compose<'_> {
    /// Must precede the stop of anything that only this process would start again.
    pub(crate) fn outlive_command(&self, project: &Project) -> Result<(), Failure> {
        if self.host_lock.get().is_none() {
            let lock = self.lock_on_host(project)?;
            self.host_lock.get_or_init(|| lock);
            self.frontend.detach()?;
        }
        Ok(())
    }

    /// Fails after the command has ended, so that the incomplete changes are undone.
    pub(crate) fn check_interrupted(&self) -> Result<(), Failure> {
        if self.frontend.is_interrupted() {
            Err(Failure::new("the deployment was interrupted"))
        } else {
            Ok(())
        }
    }

    /// Waits for such a change of another process. A host outside a cluster has no other lock for projects.
    pub(crate) fn await_detached_change(&self, project: &Project) -> Result<(), Failure> {
        if self.engine.folders.project_lock(&project.name).exists() {
            self.lock_on_host(project)?;
        }
        Ok(())
    }

    fn lock_on_host(&self, project: &Project) -> Result<OwnedFolder, Failure> {
        let (path, began) = (self.engine.folders.project_lock(&project.name), Instant::now());
        let other = format!("another command that changes project {}", project.name);
        let mut lock = OwnedFolder::make(&path)?;
        if lock.is_none() {
            self.engine.warn(&format!("waiting for {other}"));
        }
        while lock.is_none() && began.elapsed() < LOCK_TIMEOUT {
            std::thread::sleep(LOCK_INTERVAL);
            lock = OwnedFolder::make(&path)?;
        }
        lock.ok_or_else(|| Failure::new(format!("timed out waiting for {other}; see: dvs ls")))
    }
}
