//! Compares each region with the backups before its first change, until the scrub has verified the home's copy.
//!
//! Otherwise a program that replaces a file which the home has lost would also replace the intact copies.

use crate::check::{Differences, Pace, Suspicion};
use crate::dirty::regions::{Region, Regions};
use crate::stream::Stream;
use std::io::Result;

/// The state of a session whose home has not been verified.
#[derive(Debug)]
pub(crate) struct Precheck {
    pub(crate) suspicion: Suspicion<'static>,
    /// The regions that were equal. Each checkpoint clears this, which bounds its size.
    pub(crate) equal: Regions,
    /// A writer waits until the supervisor has acted on these.
    pub(crate) found: Option<Differences>,
}

impl Default for Precheck {
    fn default() -> Precheck {
        Precheck { suspicion: Suspicion::Unknown, equal: Regions::default(), found: None }
    }
}

impl Stream {
    /// Returns when a change in this region can destroy no intact data. The caller holds the folder's lock.
    pub(crate) fn precheck(&self, path: &[u8], region: Region) -> Result<()> {
        loop {
            let state = self.state();
            let backups = state.queues.in_sync();
            let unchecked = state.precheck.as_ref().filter(|it| !it.equal.covers(path, region));
            let Some(suspicion) = unchecked.map(|it| it.suspicion).filter(|_| !backups.is_empty())
            else {
                return Ok(());
            };
            drop(state);
            let (path, region) =
                self.highest_missing(path).map_or((path, region), |it| (it, Region::Tree));
            match self.compare_region((path, region), &backups, suspicion, Pace::Locked) {
                Ok(found) if found == Differences::default() => {
                    self.state().precheck.iter_mut().for_each(|it| it.equal.add(path, region));
                    return Ok(());
                }
                Ok(found) => {
                    if let Some(precheck) = &mut self.state().precheck {
                        precheck.found = Some(found);
                    }
                    self.wait_until(|state| state.precheck.iter().all(|it| it.found.is_none()))?;
                }
                Err(error) if error.raw_os_error().is_some() => return Err(error),
                // A backup was lost or has reconnected.
                Err(_) => self.wait_for_room()?,
            }
        }
    }
}
