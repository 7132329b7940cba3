//! The paths that a resynchronisation has yet to compare. A pure core.
//!
//! The backup's copy is right everywhere except at and below these paths. Live changes keep that true.

use std::collections::BTreeMap;

/// One pending path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Job {
    /// Changes when the path may mean another object.
    generation: u64,
    /// A file is right before this offset.
    pub(crate) offset: u64,
    /// It is also right from this offset on.
    pub(crate) end: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Worklist {
    jobs: BTreeMap<Vec<u8>, Job>,
    generation: u64,
}

impl Worklist {
    pub(crate) fn add(&mut self, path: &[u8]) {
        self.remove(path);
        self.generation += 1;
        self.jobs
            .insert(path.to_vec(), Job { generation: self.generation, offset: 0, end: u64::MAX });
    }

    /// The next jobs, parents first.
    pub(crate) fn first(&self, count: usize) -> Vec<(Vec<u8>, Job)> {
        self.jobs.iter().take(count).map(|(path, job)| (path.clone(), *job)).collect()
    }

    pub(crate) fn is_current(&self, path: &[u8], job: Job) -> bool {
        self.jobs.get(path) == Some(&job)
    }

    /// Records the progress of a current job. It is finished when no range is left.
    pub(crate) fn advance(&mut self, path: &[u8], job: Job, left: std::ops::Range<u64>) {
        if left.is_empty() {
            self.jobs.remove(path);
        } else {
            self.jobs.insert(path.to_vec(), Job { offset: left.start, end: left.end, ..job });
        }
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
        (0..path.len())
            .any(|end| (end == 0 || path[end] == b'/') && self.jobs.contains_key(&path[..end]))
    }

    fn overlaps(&self, path: &[u8]) -> bool {
        self.has_ancestor(path)
            || self.jobs.contains_key(path)
            || self.jobs.range(descendants(path)).next().is_some()
    }
}

fn descendants(path: &[u8]) -> std::ops::Range<Vec<u8>> {
    [path, b"/"].concat()..[path, &[b'/' + 1]].concat()
}
