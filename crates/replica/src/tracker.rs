//! The records that let a copy prove its state to the others.

use crate::dirty::history::{Run, last_common};
use crate::dirty::log::DirtyLog;
use crate::dirty::regions::Regions;
use crate::generation::{Generation, Stamp};
use dvs_store::replicas::{LocalCopy, Position, Trust};
use serde::{Deserialize, Serialize};
use std::io::Result;

#[derive(Debug)]
pub(crate) struct Tracker {
    pub(crate) log: DirtyLog,
    pub(crate) generation: Generation,
}

/// What a copy has read from its own disk.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Proof {
    pub(crate) position: Option<Position>,
    pub(crate) is_complete: bool,
    pub(crate) trust: Trust,
    pub(crate) stamp: Stamp,
    /// The last checkpoint that it has in common with the home, and its changes since.
    pub(crate) changed: Option<(Position, Regions)>,
}

impl Proof {
    /// The proof of a backup below level 3.
    pub(crate) fn of_position(position: Option<Position>) -> Proof {
        Proof {
            position,
            is_complete: true,
            trust: Trust::Verified,
            stamp: Stamp::default(),
            changed: None,
        }
    }
}

impl Tracker {
    pub(crate) fn open(copy: &LocalCopy) -> Result<Tracker> {
        Ok(Tracker { log: DirtyLog::open(copy)?, generation: Generation::open(&copy.folder)? })
    }

    pub(crate) fn runs(&self) -> Vec<Run> {
        self.log.read(|history| history.runs().to_vec())
    }

    /// `theirs` are the home's checkpoints.
    pub(crate) fn prove(&self, copy: &LocalCopy, theirs: &[Run]) -> Proof {
        Proof {
            position: copy.position(),
            is_complete: copy.description().is_complete,
            trust: copy.trust(),
            stamp: self.generation.stamp(),
            changed: self.log.read(|history| {
                last_common(history.runs(), theirs).map(|it| (it, history.changed_since(it)))
            }),
        }
    }

    /// The regions in which this copy and those with these proofs may differ.
    pub(crate) fn differences<'a>(&self, proofs: impl IntoIterator<Item = &'a Proof>) -> Regions {
        let changed: Option<Vec<_>> = proofs.into_iter().map(|it| it.changed.as_ref()).collect();
        let regions = changed.and_then(|changed| {
            let oldest = changed.iter().map(|it| it.0).min()?;
            // The history may have been pruned since its checkpoints were sent.
            let own = self.log.read(|history| {
                last_common(history.runs(), &[Run { first: oldest, last: oldest }])
                    .map(|_| history.changed_since(oldest))
            });
            own.map(|mut all| {
                changed.iter().for_each(|it| all.merge(&it.1));
                all
            })
        });
        regions.unwrap_or_else(Regions::everything)
    }

    pub(crate) fn close(&self) {
        self.log.close();
        self.generation.close();
    }
}
