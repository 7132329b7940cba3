//! The decisions of live migration that placement does not already make.
//!
//! A move away from the origin is a placement: [`super::home`] commits it, and [`super::away`]
//! releases the restored copy. A move back ends the placement. The program's node commits by
//! reporting [`super::MOVED`] in place of an exit status, which it repeats until it is acknowledged.
//! In both directions the source is frozen for good before the commit is sent.

/// Most pre-copy rounds. A process that still writes faster than the link is frozen regardless.
const MAX_ROUNDS: usize = 8;
/// A round of at most this many bytes is short enough to repeat while frozen.
const SMALL_ROUND: u64 = 256 << 10;

/// Whether another pre-copy round would shorten the freeze, given the bytes of the rounds so far.
#[must_use]
pub fn wants_another_round(rounds: &[u64]) -> bool {
    match rounds {
        [.., last] if *last <= SMALL_ROUND => false,
        [.., before, last] => rounds.len() < MAX_ROUNDS && *last < before / 10 * 9,
        _ => true,
    }
}

/// What happens to a transfer at its destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// The copy is complete, and the source is about to be told.
    Restored,
    /// The source has committed.
    Commit,
    /// The source has given up, has ended or is lost, or a step has failed.
    Abort,
    /// The source has been silent for a long time.
    Timeout,
}

/// What the destination does with its copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Let it run.
    Run,
    /// Destroy it.
    Discard,
}

/// The destination's side of one transfer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Destination {
    /// Memory is arriving.
    #[default]
    Receiving,
    /// The source may commit at any moment, so no timeout may discard the copy.
    Held,
    /// The verdict is final.
    Decided,
}

impl Destination {
    /// Handles one event. Returns a verdict exactly once.
    pub fn step(&mut self, event: Event) -> Option<Verdict> {
        let verdict = match (*self, event) {
            (Destination::Decided, _) | (Destination::Held, Event::Timeout | Event::Restored) => {
                return None;
            }
            (Destination::Receiving, Event::Restored) => {
                *self = Destination::Held;
                return None;
            }
            (Destination::Held, Event::Commit) => Verdict::Run,
            _ => Verdict::Discard,
        };
        *self = Destination::Decided;
        Some(verdict)
    }
}

#[cfg(test)]
mod simulation;
