//! The disk space that all logs in a state folder share.
//!
//! It is measured on the disk, so it covers all nodes of the host and the logs of stopped containers.

use super::{FOLDERS, segment};
use dvs_sys::hostfile;
use std::collections::BinaryHeap;
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};

/// The logs are measured again after a sixteenth of the budget is written, within these bounds.
const MIN_STEP: u64 = 64 << 10;
const MAX_STEP: u64 = 32 << 20;

/// The budget of one host, as one daemon enforces it.
#[derive(Debug, Default)]
pub struct Budget {
    state: PathBuf,
    /// The bytes that may be written before the next measurement.
    credit: AtomicI64,
    segment_size: AtomicU64,
}

impl Budget {
    /// The budget of the logs in a state folder.
    #[must_use]
    pub fn new(state: &Path) -> Arc<Budget> {
        let credit = MIN_STEP.cast_signed().into();
        Arc::new(Budget { state: state.into(), credit, segment_size: u64::MAX.into() })
    }

    /// The size at which every log begins a new segment. The newest segment of a log is never dropped.
    pub(super) fn segment_size(&self) -> u64 {
        self.segment_size.load(Relaxed)
    }

    /// Counts written bytes, and drops old segments when the logs exceed the budget.
    pub(super) fn charge(&self, bytes: usize) {
        if self.credit.fetch_sub(bytes as i64, Relaxed) < 0 {
            self.credit.store(MIN_STEP.cast_signed(), Relaxed);
            if let Err(error) = self.enforce() {
                log::warn!("cannot limit the logs in {}: {error}", self.state.display());
            }
        }
    }

    fn enforce(&self) -> std::io::Result<()> {
        let below =
            |it: PathBuf| fs::read_dir(it).into_iter().flatten().flatten().map(|it| it.path());
        let folders = FOLDERS.iter().flat_map(|it| below(self.state.join(it))).flat_map(below);
        let logs =
            Vec::from_iter(folders.map(|it| segment::sizes(&it)).filter(|it| !it.is_empty()));
        let disk = hostfile::file_system(File::open(&self.state)?.as_fd())?;
        let used = logs.iter().flatten().map(|it| it.1).sum();
        let allowed =
            allowance(disk.blocks * disk.block_size, disk.available * disk.block_size, used);
        self.credit.store((allowed / 16).clamp(MIN_STEP, MAX_STEP).cast_signed(), Relaxed);
        self.segment_size.store(allowed / (2 * logs.len().max(8) as u64), Relaxed);
        let remove = |path| segment::unless_missing(fs::remove_file(path)).map(drop);
        excess(&logs, allowed).into_iter().try_for_each(remove)
    }
}

/// A tenth of the disk, and at most half of the space that would be free without logs.
fn allowance(size: u64, free: u64, used: u64) -> u64 {
    // Some file systems report no size.
    if size == 0 { u64::MAX } else { (size / 10).min((free + used) / 2) }
}

/// The segments to drop: always the oldest of the largest log, so a busy container cannot erase a quiet one's.
fn excess<T>(logs: &[Vec<(T, u64)>], allowed: u64) -> Vec<&T> {
    let size = |log: &[(T, u64)]| log.iter().map(|it| it.1).sum::<u64>();
    let mut largest =
        BinaryHeap::from_iter(logs.iter().zip(0..).map(|(it, log)| (size(it), log, 0)));
    let (mut total, mut dropped) = (largest.iter().map(|it| it.0).sum::<u64>(), Vec::new());
    while total > allowed
        && let Some((size, log, first)) = largest.pop()
    {
        if let [(name, bytes), _, ..] = &logs[log][first..] {
            dropped.push(name);
            total -= bytes;
            largest.push((size - bytes, log, first + 1));
        }
    }
    dropped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_leave_room_on_a_disk_that_other_data_fills() {
        assert_eq!(allowance(1000, 900, 0), 100);
        assert_eq!(allowance(1000, 0, 60), 30);
    }

    #[test]
    fn the_largest_log_shrinks_first_and_keeps_its_newest_segment() {
        let logs = [vec![("a", 5), ("b", 5)], vec![("w", 9), ("x", 9), ("y", 9), ("z", 9)]];
        assert_eq!(excess(&logs, 46), [&""; 0]);
        assert_eq!(excess(&logs, 30), [&"w", &"x"]);
        assert_eq!(excess(&logs, 0), [&"w", &"x", &"y", &"a"]);
    }
}
