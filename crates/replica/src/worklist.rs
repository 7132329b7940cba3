//! The paths that a comparison has yet to visit. A pure core.
//!
//! The backup's copy is right everywhere except at and below these paths. Live changes keep that true.

use crate::dirty::regions::{EXTENT, Region, Regions};
use crate::folder::{ancestors, join};
use serde_bytes::ByteBuf;
use std::collections::{BTreeMap, BTreeSet};

/// An offset beyond all content. An inspection there reads only attributes.
pub(crate) const NO_CONTENT: u64 = 1 << 62;

/// One pending path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Job {
    /// Changes when the path may mean another object.
    generation: u64,
    /// A file is right before this offset.
    pub(crate) offset: u64,
    /// It is also right from this offset on.
    pub(crate) end: u64,
    /// Everything at and below the path is compared, not only its dirty regions.
    pub(crate) is_tree: bool,
    pub(crate) is_first: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Worklist {
    /// Each with its dirty regions, unless it is a tree.
    jobs: BTreeMap<Vec<u8>, (Job, BTreeSet<Region>)>,
    generation: u64,
    is_partial: bool,
}

/// The first offset from `offset` on that lies in a dirty extent.
fn next_dirty(regions: &BTreeSet<Region>, offset: u64) -> u64 {
    match regions.range(Region::Extent(offset / EXTENT)..).next() {
        Some(Region::Extent(index)) => offset.max(index.saturating_mul(EXTENT)).min(NO_CONTENT),
        _ => NO_CONTENT,
    }
}

impl Worklist {
    pub(crate) fn of(regions: &Regions) -> Worklist {
        let mut list = Worklist { is_partial: !regions.is_everything(), ..Worklist::default() };
        let job = Job {
            generation: 0,
            offset: NO_CONTENT,
            end: u64::MAX,
            is_tree: false,
            is_first: true,
        };
        for (path, region) in regions.iter() {
            if ancestors(path).any(|it| regions.covers(it, Region::Tree)) {
                continue;
            }
            for path in ancestors(path).chain([path]) {
                list.jobs.entry(path.to_vec()).or_insert((job, BTreeSet::new()));
            }
            if region == Region::Tree {
                list.add(path);
            } else if let Some((job, dirty)) = list.jobs.get_mut(path) {
                dirty.insert(region);
                job.offset =
                    if dirty.contains(&Region::Entries) { 0 } else { next_dirty(dirty, 0) };
            }
        }
        list
    }

    pub(crate) fn add(&mut self, path: &[u8]) {
        self.remove(path);
        self.generation += 1;
        let job = Job {
            generation: self.generation,
            offset: 0,
            end: u64::MAX,
            is_tree: true,
            is_first: true,
        };
        self.jobs.insert(path.to_vec(), (job, BTreeSet::new()));
    }

    /// Starts again with the whole folder, unless that is being compared. Returns whether it has.
    pub(crate) fn widen(&mut self) -> bool {
        let was_partial = std::mem::take(&mut self.is_partial);
        if was_partial {
            self.jobs.clear();
            self.add(b"");
        }
        was_partial
    }

    /// The next jobs, parents first.
    pub(crate) fn first(&self, count: usize) -> Vec<(Vec<u8>, Job)> {
        self.jobs.iter().take(count).map(|(path, (job, _))| (path.clone(), *job)).collect()
    }

    pub(crate) fn is_current(&self, path: &[u8], job: Job) -> bool {
        self.jobs.get(path).is_some_and(|it| it.0 == job)
    }

    /// Whether a job's dirty extents include an offset.
    pub(crate) fn includes(&self, path: &[u8], offset: u64) -> bool {
        self.jobs.get(path).is_some_and(|(_, dirty)| next_dirty(dirty, offset) == offset)
    }

    /// Records the progress of a current job. It is finished when no range is left.
    ///
    /// `names` are the entries that each copy has there. Returns the paths that this adds outside the dirty regions.
    pub(crate) fn advance(
        &mut self,
        path: &[u8],
        job: Job,
        left: std::ops::Range<u64>,
        names: &[&BTreeSet<ByteBuf>],
    ) -> Vec<Vec<u8>> {
        let (_, dirty) = self.jobs.remove(path).unwrap_or((job, BTreeSet::new()));
        let is_wanted = |name: &&ByteBuf| {
            job.is_tree
                || dirty.contains(&Region::Entries) && !names.iter().all(|it| it.contains(*name))
        };
        let wanted = BTreeSet::from_iter(names.iter().copied().flatten().filter(is_wanted));
        let paths = Vec::from_iter(wanted.into_iter().map(|name| join(path, name)));
        paths.iter().for_each(|it| self.add(it));
        let offset = if job.is_tree { left.start } else { next_dirty(&dirty, left.start) };
        if offset < left.end {
            self.jobs.insert(
                path.to_vec(),
                (Job { offset, end: left.end, is_first: false, ..job }, dirty),
            );
        }
        if job.is_tree { Vec::new() } else { paths }
    }

    /// A live change has replaced or removed all that was at this path.
    pub(crate) fn remove(&mut self, path: &[u8]) {
        self.jobs.remove(path);
        self.jobs.extract_if(descendants(path), |_, _| true).for_each(drop);
    }

    /// A live change has given an object the name `to`. It had the name `from`, if that is known.
    pub(crate) fn linked(&mut self, from: Option<&[u8]>, to: &[u8]) {
        if from.is_none_or(|from| self.overlaps(from)) { self.add(to) } else { self.remove(to) }
    }

    pub(crate) fn renamed(&mut self, from: &[u8], to: &[u8], is_exchange: bool) {
        if self.overlaps(from) || self.has_ancestor(to) || is_exchange && self.overlaps(to) {
            self.add(from);
            self.add(to);
        } else {
            self.remove(to);
        }
    }

    fn has_ancestor(&self, path: &[u8]) -> bool {
        ancestors(path).any(|it| self.jobs.contains_key(it))
    }

    pub(crate) fn overlaps(&self, path: &[u8]) -> bool {
        self.has_ancestor(path)
            || self.jobs.contains_key(path)
            || self.jobs.range(descendants(path)).next().is_some()
    }
}

fn descendants(path: &[u8]) -> std::ops::Range<Vec<u8>> {
    [path, b"/"].concat()..[path, &[b'/' + 1]].concat()
}
