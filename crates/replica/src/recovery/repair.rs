//! Gives the winner of an election the majority's content, so that its damage does not spread.
//!
//! A sector that only the winner has may be an unsynced write or damage, and the majority's version is valid in both
//! cases. That holds only if all copies have the same file at the path, so paths with a [`Region::Tree`] mark are left.

use super::copies::{Copies, Result, TIMEOUT};
use super::election::{Candidate, merge_sectors, reached_by_majority, recent};
use super::patch::Patch;
use crate::change::{Change, Inspection, Object, Target, encode};
use crate::dirty::regions::{EXTENT, Region, Regions};
use crate::folder::window;
use serde_bytes::Bytes;

fn regular_file(found: &Inspection) -> Option<&Object> {
    found.object.as_ref().filter(|it| it.kind() == libc::S_IFREG && !it.is_linked)
}

impl Copies<'_, '_> {
    /// Repairs the copy with the index `winner` within `differences`. What that overwrites is set aside.
    pub(crate) fn repair(
        &mut self,
        (dirty, differences): (&Regions, &Regions),
        winner: usize,
        candidates: &[Candidate],
    ) -> Result<()> {
        // Copies that were restored from snapshots must not outvote acknowledged data.
        let may_vote = recent(candidates);
        let mut patches = Vec::from_iter(candidates.iter().map(|_| Patch::new(true)));
        self.walk(differences, |this, (path, job), found| {
            if dirty.covers(path, Region::Tree) {
                return Ok(());
            }
            let file = |index: usize| {
                regular_file(&found[index]).filter(|_| index == winner || may_vote[index])
            };
            let files = Vec::from_iter((0..found.len()).map(file));
            this.repair_window(&mut patches[winner], winner, (path, job.offset), found, &files)?;
            this.spool_if_full(&mut patches)
        })?;
        self.commit(&mut patches)
    }

    /// `files` has the file of each copy that takes part in the vote.
    fn repair_window(
        &mut self,
        patch: &mut Patch,
        winner: usize,
        (path, start): (&[u8], u64),
        found: &[Inspection],
        files: &[Option<&Object>],
    ) -> Result<()> {
        let Some(own) = files[winner] else { return Ok(()) };
        let sizes = files.iter().map(|file| file.map_or(0, |it| it.size));
        let size = reached_by_majority(sizes).max(own.size);
        let target = Target { id: own.id, path: Some(path.into()) };
        let mut changed = (size > own.size).then_some(own.size);
        for (chunk, offset) in window(start, size).enumerate() {
            let hash = |index: usize| found[index].hash(chunk);
            let is_readable = |index: usize| hash(index).as_ref().is_none_or(|it| !it.is_empty());
            let has_majority =
                2 * (0..found.len()).filter(|it| hash(*it) == hash(winner)).count() > found.len();
            if has_majority && is_readable(winner) {
                continue;
            }
            let read = encode(&Change::Read(path.into(), offset));
            let is_asked = |index: usize| files[index].is_some() && is_readable(index);
            let answers =
                self.exchange(|index| if is_asked(index) { &read } else { &[] }, TIMEOUT)?;
            let chunks =
                Vec::from_iter(answers.iter().map(|it| it.first().map_or(&[][..], |it| &it.data)));
            let merged = merge_sectors(&chunks, winner);
            if merged != chunks[winner] {
                let write = Change::Write(target, offset, Bytes::new(&merged), own.modified);
                patch.correct((path, Region::Extent(offset / EXTENT)), &write);
                changed.get_or_insert(offset);
            }
        }
        // Writing has cleared the file's capabilities, and a tail of zeros has not been written.
        if let Some(offset) = changed {
            let attributes = Change::SetAttributes(target, Object { size, ..own.clone() });
            patch.correct((path, Region::Extent(offset / EXTENT)), &attributes);
        }
        Ok(())
    }
}
