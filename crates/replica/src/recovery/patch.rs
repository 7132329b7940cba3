//! Finds the differences between copies, and makes all equal to one of them.
//!
//! A copy stores its whole patch before it applies any of it, and repeats an interrupted one when it is opened. So it
//! is always in its old state or in the new one, and may be promoted at any instant.

use super::copies::{Copies, Result, TIMEOUT};
use super::election::{Candidate, find_damaged, vote_on_chunk, vote_on_object, vote_on_sectors};
use crate::change::{Change, FileId, Inspection, Object, Target, encode};
use crate::dirty::regions::{EXTENT, Region, Regions};
use crate::folder::window;
use crate::worklist::Job;
use serde_bytes::Bytes;
use std::collections::{HashMap, HashSet};
use std::time::Duration;

/// A patch is sent in frames of about this size.
const FRAME: usize = 1 << 20;
/// How long a copy whose host has a lease may take to apply its patch.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3600);

/// What is equal on copies that need no correction. Access times are not replicated.
fn attributes(found: &Inspection) -> Option<Object> {
    found.object.clone().map(|it| Object { id: FileId::default(), accessed: (0, 0), ..it })
}

/// What becomes of the content that a copy has at a path.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Content {
    Kept,
    /// The path gets a new, empty object.
    Replaced,
    /// The path becomes another name of a file that is patched through its first name.
    Linked,
}

/// The patch of one copy. It predicts how `Applier` treats hard links.
#[derive(Default)]
pub(super) struct Patch {
    frame: Vec<u8>,
    /// The source's linked files that have been met.
    sources: HashSet<FileId>,
    /// The copy's linked files that stand for one of the source's.
    claimed: HashSet<FileId>,
    /// The files of several windows whose content is not kept.
    unfinished: HashMap<Vec<u8>, Content>,
    /// What the patch destroys must be set aside, and the copy has not been told yet.
    must_set_aside: bool,
}

impl Patch {
    pub(super) fn new(sets_aside: bool) -> Patch {
        Patch { must_set_aside: sets_aside, ..Patch::default() }
    }

    fn push(&mut self, change: &Change<'_>) {
        self.frame.extend(encode(change));
    }

    pub(super) fn correct(&mut self, (path, region): (&[u8], Region), change: &Change<'_>) {
        if std::mem::take(&mut self.must_set_aside) {
            self.push(&Change::SetAside(true));
        }
        self.push(&Change::Mark(path.into(), region));
        self.push(change);
    }

    /// Corrects the object at a path, without its content.
    fn ensure(&mut self, path: &[u8], (right, own): (&Inspection, &Inspection)) -> Content {
        let Some(object) = &right.object else {
            if own.object.is_some() {
                self.correct((path, Region::Tree), &Change::Remove(path.into()));
            }
            return Content::Replaced;
        };
        let old = own.object.as_ref().filter(|_| own.shape() == right.shape());
        let has_links = object.is_linked || old.is_some_and(|it| it.is_linked);
        let content = match old {
            _ if object.is_linked && !self.sources.insert(object.id) => Content::Linked,
            Some(old) if !has_links || self.claimed.insert(old.id) => Content::Kept,
            _ => Content::Replaced,
        };
        if has_links || attributes(own) != attributes(right) {
            let keeps_data = !has_links && old.is_some_and(|it| it.size <= object.size);
            let region = if keeps_data { Region::Attributes } else { Region::Tree };
            self.correct((path, region), &Change::Ensure(path.into(), object.clone()));
        }
        content
    }
}

impl Copies<'_, '_> {
    /// Returns the parts of some regions in which the copies differ, and counts who is outvoted there.
    pub(crate) fn survey(
        &mut self,
        regions: &Regions,
        candidates: &mut [Candidate],
    ) -> Result<Regions> {
        let mut differences = Regions::default();
        let has_links = self.walk(regions, |this, (path, job), found| {
            let before = Vec::from_iter(candidates.iter().map(|it| it.outvoted));
            if !vote_on_object(candidates, found) {
                this.vote_on_parts(candidates, (path, job), found)?;
            }
            if regions.covers(path, Region::Tree) {
                for (candidate, before) in candidates.iter_mut().zip(before) {
                    candidate.is_irreparable |= candidate.outvoted > before;
                }
            } else {
                find_damaged(candidates, found);
            }
            for (left, right) in found.iter().zip(&found[1..]) {
                let sizes =
                    [left, right].map(|it| it.object.as_ref().map_or(0, |object| object.size));
                if left.shape() != right.shape() {
                    differences.add(path, Region::Tree);
                } else if sizes[0] != sizes[1] {
                    differences.add(path, Region::Extent(sizes[0].min(sizes[1]) / EXTENT));
                } else if attributes(left) != attributes(right) {
                    differences.add(path, Region::Attributes);
                }
                for (index, offset) in window(job.offset, sizes[0].max(sizes[1])).enumerate() {
                    if left.hash(index) != right.hash(index) {
                        differences.add(path, Region::Extent(offset / EXTENT));
                    }
                }
            }
            Ok(())
        })?;
        Ok(if has_links { Regions::everything() } else { differences })
    }

    /// Votes on the parts of a window without a majority, where one copy's unsynced write can hide another's damage.
    fn vote_on_parts(
        &mut self,
        candidates: &mut [Candidate],
        (path, job): (&[u8], Job),
        found: &[Inspection],
    ) -> Result<()> {
        let files =
            found.iter().map(|it| it.object.as_ref().filter(|it| it.kind() == libc::S_IFREG));
        let shortest = files.map(|file| file.map_or(0, |it| it.size)).min().unwrap_or(0);
        for (index, offset) in window(job.offset, shortest).enumerate() {
            let hashes = Vec::from_iter(found.iter().map(|it| it.hash(index)));
            let is_readable = hashes.iter().copied().flatten().all(|hash| !hash.is_empty());
            if !vote_on_chunk(candidates, &hashes) && is_readable {
                let read = encode(&Change::Read(path.into(), offset));
                let answers = self.exchange(|_| &read, TIMEOUT)?;
                let chunks = answers.iter().map(|it| it.first().map_or(&[][..], |it| &it.data));
                vote_on_sectors(candidates, &Vec::from_iter(chunks));
            }
        }
        Ok(())
    }

    /// Makes all copies equal to the one with the index `source`.
    pub(crate) fn patch(
        &mut self,
        regions: &Regions,
        source: usize,
        sets_aside: bool,
    ) -> Result<()> {
        let mut patches = Vec::from_iter((0..=self.backups.len()).map(|_| Patch::new(sets_aside)));
        self.walk(regions, |this, place, found| {
            this.correct(&mut patches, source, place, found)?;
            this.spool_if_full(&mut patches)
        })?;
        self.commit(&mut patches)
    }

    pub(super) fn spool_if_full(&mut self, patches: &mut [Patch]) -> Result<()> {
        if patches.iter().any(|it| it.frame.len() >= FRAME) { self.spool(patches) } else { Ok(()) }
    }

    /// Has each copy apply its patch.
    pub(super) fn commit(&mut self, patches: &mut [Patch]) -> Result<()> {
        self.spool(patches)?;
        let commit = encode(&Change::Commit);
        self.exchange(|_| &commit, COMMIT_TIMEOUT).map(drop)
    }

    fn correct(
        &mut self,
        patches: &mut [Patch],
        source: usize,
        (path, job): (&[u8], Job),
        found: &[Inspection],
    ) -> Result<()> {
        let (right, mut chunks) = (&found[source], HashMap::new());
        for (_, (patch, own)) in
            patches.iter_mut().zip(found).enumerate().filter(|it| it.0 != source)
        {
            let content = if job.is_first {
                patch.ensure(path, (right, own))
            } else {
                patch.unfinished.get(path).copied().unwrap_or(Content::Kept)
            };
            let Some(object) = &right.object else { continue };
            if content != Content::Kept && object.size > crate::change::WINDOW {
                patch.unfinished.insert(path.to_vec(), content);
            }
            let (target, length) =
                (Target { id: object.id, path: Some(path.into()) }, patch.frame.len());
            for (index, offset) in window(job.offset, object.size).enumerate() {
                let present = if content == Content::Kept { own.hash(index) } else { &None };
                if content == Content::Linked || present == right.hash(index) {
                    continue;
                }
                if !chunks.contains_key(&offset) {
                    let read = encode(&Change::Read(path.into(), offset));
                    let answers =
                        self.exchange(|index| if index == source { &read } else { &[] }, TIMEOUT)?;
                    chunks.extend(answers.into_iter().flatten().map(|it| (offset, it.data)));
                }
                let data = chunks.get(&offset).ok_or_else(|| (source, crate::folder::absent()))?;
                let write = Change::Write(target, offset, Bytes::new(data), object.modified);
                patch.correct((path, Region::Extent(offset / EXTENT)), &write);
            }
            // Writing has cleared the file's capabilities.
            if patch.frame.len() > length {
                patch.push(&Change::SetAttributes(target, object.clone()));
            }
        }
        Ok(())
    }

    fn spool(&mut self, patches: &mut [Patch]) -> Result<()> {
        let wrap = |patch: &mut Patch| match std::mem::take(&mut patch.frame) {
            frame if frame.is_empty() => frame,
            frame => encode(&Change::Spool(Bytes::new(&frame))),
        };
        let frames = Vec::from_iter(patches.iter_mut().map(wrap));
        self.exchange(|index| &frames[index], TIMEOUT).map(drop)
    }
}
