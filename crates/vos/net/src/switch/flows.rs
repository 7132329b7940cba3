//! The flow table: where the ends of connections are that have moved. Pure; times are durations since any
//! fixed moment.
//!
//! Each move of an end has the next version, and news of an older one changes nothing. A node forwards a
//! frame only to one that knew of a later version first, so stragglers never go round in a circle.

use dvs_container::network::moved::End;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// Most ends that a node knows of before it lets no other one move: each is two rules.
pub const MAX_FLOWS: usize = 1024;
/// Most that it takes news of, since several nodes can begin moves at once.
const MAX_KNOWN: usize = 2 * MAX_FLOWS;
/// Most bytes that are held for all ends; TCP sends again what is dropped.
pub const MAX_HELD: usize = 32 << 20;
/// How long a hold waits for its release, and how long a closed end is remembered (as by `TIME_WAIT`).
pub const LINGER: Duration = Duration::from_secs(60);

/// Where an end is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    /// Counts its moves.
    pub version: u64,
    /// Its node.
    pub node: u16,
}

/// Why an entry is not changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FlowError {
    /// A later move is known.
    #[error("the connection has moved since; begin again on the node that has it")]
    Outdated,
    /// No room.
    #[error(
        "{MAX_FLOWS} connections of this container have moved; close some, or leave this one where it is"
    )]
    Full,
}

/// What becomes of a frame that has arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// It is for this node's kernel.
    Deliver,
    /// It waits in the table.
    Held,
    /// There is no room to hold it.
    Dropped,
    /// It is a straggler, for this node.
    Forward(u16),
}

#[derive(Debug)]
struct Entry {
    at: Location,
    /// The end is on its way here: since when, and its frames.
    held: Option<(Duration, Vec<Vec<u8>>)>,
    closed: Option<Duration>,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Flows {
    entries: BTreeMap<End, Entry>,
    held_bytes: usize,
}

impl Flows {
    /// Where an end is, if it has moved.
    #[must_use]
    pub fn location(&self, end: End) -> Option<Location> {
        self.entries.get(&end).map(|entry| entry.at)
    }

    /// Whether frames for an end are held.
    #[must_use]
    pub fn is_held(&self, end: End) -> bool {
        self.entries.get(&end).is_some_and(|entry| entry.held.is_some())
    }

    /// Whether this end or the other one of its connection has moved.
    #[must_use]
    pub fn concerns(&self, end: End) -> bool {
        self.entries.contains_key(&end) || self.entries.contains_key(&end.other())
    }

    /// All ends.
    pub fn ends(&self) -> impl Iterator<Item = (End, Location)> + '_ {
        self.entries.iter().map(|(end, entry)| (*end, entry.at))
    }

    /// An end is about to come here from `from`: its frames wait until a later location is set.
    ///
    /// # Errors
    /// See [`FlowError`].
    pub fn hold(&mut self, end: End, from: Location, now: Duration) -> Result<(), FlowError> {
        let entry = self.enter(end, from, MAX_FLOWS)?;
        entry.at = from;
        entry.held.get_or_insert_default().0 = now;
        Ok(())
    }

    /// An end is there now. The frames that were held for it, in order.
    ///
    /// # Errors
    /// See [`FlowError`].
    pub fn set(&mut self, end: End, at: Location) -> Result<Vec<Vec<u8>>, FlowError> {
        let entry = self.enter(end, at, MAX_KNOWN)?;
        if entry.at.version == at.version {
            // Late news of where a held end comes from does not end the hold.
            return Ok(Vec::new());
        }
        (entry.at, entry.closed) = (at, None);
        Ok(self.end_hold(end))
    }

    /// An end was closed at this version.
    pub fn close(&mut self, end: End, version: u64, now: Duration) {
        if let Some(entry) = self.entries.get_mut(&end).filter(|entry| entry.at.version <= version)
        {
            entry.closed.get_or_insert(now);
        }
    }

    /// Forgets the ends that were held or closed [`LINGER`] ago, and says which.
    pub fn expire(&mut self, now: Duration) -> Vec<End> {
        let is_due = |entry: &Entry| {
            let since = entry.closed.or(entry.held.as_ref().map(|(since, _)| *since));
            since.is_some_and(|since| now >= since + LINGER)
        };
        let due = self.entries.iter().filter(|(_, entry)| is_due(entry));
        let due: Vec<End> = due.map(|(end, _)| *end).collect();
        for end in &due {
            self.end_hold(*end);
            self.entries.remove(end);
        }
        due
    }

    /// Decides on a frame for an end that has come to the node `here`.
    pub fn arrived(&mut self, end: End, frame: &[u8], here: u16) -> Verdict {
        match self.entries.get_mut(&end) {
            Some(Entry { held: Some(_), .. }) if self.held_bytes + frame.len() > MAX_HELD => {
                Verdict::Dropped
            }
            Some(Entry { held: Some((_, frames)), .. }) => {
                self.held_bytes += frame.len();
                frames.push(frame.to_vec());
                Verdict::Held
            }
            Some(entry) if entry.at.node != here => Verdict::Forward(entry.at.node),
            _ => Verdict::Deliver,
        }
    }

    fn enter(&mut self, end: End, at: Location, most: usize) -> Result<&mut Entry, FlowError> {
        match self.location(end) {
            Some(known) if known.version > at.version => Err(FlowError::Outdated),
            None if self.entries.len() >= most => Err(FlowError::Full),
            _ => Ok(self.entries.entry(end).or_insert(Entry { at, held: None, closed: None })),
        }
    }

    fn end_hold(&mut self, end: End) -> Vec<Vec<u8>> {
        let held = self.entries.get_mut(&end).and_then(|entry| entry.held.take());
        let (_, frames) = held.unwrap_or_default();
        self.held_bytes -= frames.iter().map(Vec::len).sum::<usize>();
        frames
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::ZERO;

    fn end(port: usize) -> End {
        End::new(([127, 0, 0, 1], port as u16).into(), ([127, 0, 0, 1], 80).into())
    }

    fn at(version: u64, node: u16) -> Location {
        Location { version, node }
    }

    #[test]
    fn frames_wait_for_the_release_and_old_news_changes_nothing() {
        let (mut flows, end) = (Flows::default(), end(1));
        flows.hold(end, at(4, 1), NOW).unwrap();
        assert_eq!(flows.arrived(end, b"a", 2), Verdict::Held);
        assert_eq!(flows.set(end, at(3, 3)), Err(FlowError::Outdated));
        assert_eq!(flows.set(end, at(4, 1)), Ok(Vec::new()));
        assert_eq!(flows.arrived(end, b"b", 2), Verdict::Held);
        assert_eq!(flows.set(end, at(5, 2)).unwrap(), [b"a", b"b"]);
        assert_eq!(flows.arrived(end, b"c", 2), Verdict::Deliver);
        assert_eq!(flows.hold(end, at(4, 1), NOW), Err(FlowError::Outdated));
        flows.set(end, at(6, 3)).unwrap();
        assert_eq!(flows.arrived(end, b"d", 2), Verdict::Forward(3));
        flows.close(end, 5, NOW);
        assert_eq!(flows.expire(LINGER), []);
        flows.close(end, 6, NOW);
        assert_eq!((flows.expire(LINGER / 2), flows.expire(LINGER)), (vec![], vec![end]));
        assert!(!flows.concerns(end));
    }

    #[test]
    fn entries_bytes_and_holds_are_bounded() {
        let mut flows = Flows::default();
        let held = (0..=MAX_KNOWN).filter(|port| flows.hold(end(*port), at(0, 1), NOW).is_ok());
        assert_eq!(held.count(), MAX_FLOWS);
        let known = (0..=MAX_KNOWN).filter(|port| flows.set(end(*port), at(0, 1)).is_ok());
        assert_eq!(known.count(), MAX_KNOWN);
        assert_eq!(flows.arrived(end(0), &vec![0; MAX_HELD], 2), Verdict::Held);
        assert_eq!(flows.arrived(end(1), b"x", 2), Verdict::Dropped);
        assert_eq!((flows.expire(LINGER).len(), flows.held_bytes), (MAX_FLOWS, 0));
    }
}
