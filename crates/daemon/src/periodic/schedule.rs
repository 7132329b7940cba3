//! Decides when the next checkpoint is due. A pure core.

use std::time::{Duration, Instant};

/// How often the backups are examined, and the first delay before a failed checkpoint is repeated.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A container's backups at one instant.
#[derive(Debug, Default)]
pub(super) struct BackupSet {
    /// The nodes that could take the container over with all its files.
    pub(super) nodes: Vec<String>,
    /// The epoch and serial number of each folder's placement.
    pub(super) versions: Vec<(u64, u64)>,
}

impl BackupSet {
    /// Whether a backup may have joined since `earlier`. One that has left and returned shows only in the versions.
    fn has_joined_since(&self, earlier: &BackupSet) -> bool {
        let may_hide_return = |(new, old): (&(u64, u64), &(u64, u64))| {
            new.0 != old.0 || new.1.saturating_sub(old.1) > 1
        };
        self.nodes.iter().any(|node| !earlier.nodes.contains(node))
            || self.versions.iter().zip(&earlier.versions).any(may_hide_return)
    }
}

/// The timing of one run's checkpoints.
#[derive(Debug)]
pub(super) struct Schedule {
    interval: Duration,
    due: Instant,
    retry_delay: Duration,
    backups: BackupSet,
}

impl Schedule {
    pub(super) fn new(interval: Duration, now: Instant) -> Self {
        Schedule { interval, due: now, retry_delay: POLL_INTERVAL, backups: BackupSet::default() }
    }

    /// The time until the next checkpoint. It is zero for a new backup, whatever the interval is.
    pub(super) fn remaining(&mut self, backups: BackupSet, now: Instant) -> Duration {
        if backups.has_joined_since(&self.backups) {
            (self.due, self.retry_delay) = (now, POLL_INTERVAL);
        }
        self.backups = backups;
        self.due.saturating_duration_since(now)
    }

    /// Records an attempt. Unless every backup got the checkpoint, it is repeated with exponential backoff.
    pub(super) fn finish(&mut self, is_complete: bool, now: Instant) {
        if is_complete {
            (self.due, self.retry_delay) = (now + self.interval, POLL_INTERVAL);
        } else {
            let delay = self.retry_delay.min(self.interval);
            (self.due, self.retry_delay) = (now + delay, delay.saturating_mul(2));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(10);

    fn backups(nodes: &[&str], version: (u64, u64)) -> BackupSet {
        let nodes = nodes.iter().map(ToString::to_string).collect();
        BackupSet { nodes, versions: vec![(1, 1), version] }
    }

    #[test]
    fn only_a_joining_backup_shortens_the_interval() {
        let now = Instant::now();
        for (case, next, expected) in [
            ("no change", backups(&["n2", "n3"], (1, 4)), INTERVAL),
            ("one has left", backups(&["n2"], (1, 5)), INTERVAL),
            ("one has joined", backups(&["n2", "n3", "n4"], (1, 5)), Duration::ZERO),
            ("one has left and returned", backups(&["n2", "n3"], (1, 6)), Duration::ZERO),
            ("a new epoch", backups(&["n2", "n3"], (2, 1)), Duration::ZERO),
        ] {
            let mut schedule = Schedule::new(INTERVAL, now);
            assert_eq!(schedule.remaining(backups(&["n2", "n3"], (1, 4)), now), Duration::ZERO);
            schedule.finish(true, now);
            assert_eq!(schedule.remaining(next, now), expected, "{case}");
        }
    }

    #[test]
    fn failures_back_off_up_to_the_interval() {
        let now = Instant::now();
        let mut schedule = Schedule::new(INTERVAL, now);
        schedule.remaining(backups(&["n2"], (1, 1)), now);
        let delays = [false, false, false, false, false, false, true, false].map(|is_complete| {
            schedule.finish(is_complete, now);
            schedule.remaining(backups(&["n2"], (1, 1)), now).as_secs()
        });
        assert_eq!(delays, [1, 2, 4, 8, 10, 10, 10, 1]);
    }
}
