//! Decides when a session makes a checkpoint, and which one the cluster may record.

use crate::stream::Stream;
use dvs_store::replicas::Position;
use std::time::{Duration, Instant};

/// Checkpoints follow multiples of this on the wall clock, so that all copies on a host share one flush.
const PERIOD_NANOSECONDS: i64 = 30_000_000_000;
/// After so many marks and new objects, or bytes, a checkpoint comes as soon as `MIN_INTERVAL` allows.
const MANY_OBJECTS: u64 = 1000;
const MANY_BYTES: u64 = 256 << 20;
const MIN_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest time between two records in the cluster's log.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Checkpoints {
    /// The last checkpoint, and when it was first seen.
    last: (Position, Instant, i64),
    recorded: Option<(Position, Instant)>,
}

fn period() -> i64 {
    dvs_sys::clock::real() / PERIOD_NANOSECONDS
}

impl Checkpoints {
    pub(super) fn new() -> Checkpoints {
        Checkpoints { last: (Position::default(), Instant::now(), period()), recorded: None }
    }

    /// Makes a checkpoint if one is due. A writer that holds the folder's lock may wait for this thread, so the next
    /// writer does it then.
    pub(super) fn schedule(&mut self, stream: &Stream, has_new_backup: bool, may_prune: bool) {
        let mut state = stream.state();
        if state.progress.checkpoint != self.last.0 {
            self.last = (state.progress.checkpoint, Instant::now(), period());
        }
        let has_changed = state.queues.head() != self.last.0;
        let progress = &mut state.progress;
        let is_large = progress.objects > MANY_OBJECTS || progress.bytes > MANY_BYTES;
        let is_late = has_changed
            && self.last.1.elapsed() > MIN_INTERVAL
            && (is_large || period() != self.last.2);
        (progress.is_due, progress.may_prune) =
            (progress.is_due || has_new_backup || is_late, may_prune);
        let is_due = progress.is_due;
        drop(state);
        if is_due && let Ok(lock) = stream.mutation.try_lock() {
            stream.checkpoint_if_due(&lock);
        }
    }

    /// A new generation that every copy in sync has on its disk.
    pub(super) fn unrecorded(&self, stream: &Stream) -> Option<Position> {
        let (position, durable) =
            (self.last.0, stream.tracking.as_ref()?.tracker.generation.durable());
        let is_new = self
            .recorded
            .is_none_or(|(last, time)| last < position && time.elapsed() > RECORD_INTERVAL);
        (is_new && durable >= position && stream.state().queues.is_safe(position.sequence))
            .then_some(position)
    }

    pub(super) fn recorded(&mut self, position: Position) {
        self.recorded = Some((position, Instant::now()));
    }
}
