//! Asks for a larger share of `--total-memory` on behalf of a process that is about to arrive.

use crate::Personality;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long an arriving process waits for the share to grow: several rounds of the home's pool.
const TIMEOUT: Duration = Duration::from_secs(1);
/// How often it looks meanwhile.
const POLL: Duration = Duration::from_millis(20);
/// How long the room is held while its memory is copied.
const HOLD: Duration = Duration::from_secs(5);

/// The bytes that are expected, and until when. `None` unless the container has a total.
#[derive(Debug, Default)]
pub(super) struct Room(Mutex<Option<(u64, Instant)>>);

impl Room {
    /// Repeats `check` while a larger share may still make it pass.
    pub(super) fn wait_for<E>(
        &self,
        bytes: u64,
        check: impl Fn() -> Result<(), E>,
    ) -> Result<(), E> {
        let began = Instant::now();
        match self.0.lock().unwrap().as_mut() {
            Some(expected) => *expected = (bytes, began + HOLD),
            None => return check(),
        }
        while check().is_err() && began.elapsed() < TIMEOUT {
            std::thread::sleep(POLL);
        }
        check().inspect_err(|_| *self.0.lock().unwrap() = Some((0, began)))
    }
}

impl Personality {
    /// Sets the bytes up to which this node's share can grow.
    pub fn set_memory_ceiling(&self, bytes: u64) {
        *self.migrations.memory_ceiling.lock().unwrap() = Some(bytes);
    }

    /// Bytes that an arriving process needs. Once this has been called, such a process waits for its room.
    #[must_use]
    pub fn expected_memory(&self) -> u64 {
        let now = Instant::now();
        let (bytes, until) = *self.migrations.room.0.lock().unwrap().get_or_insert((0, now));
        if now < until { bytes } else { 0 }
    }
}
