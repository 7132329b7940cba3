//! Changes of different clients that wait for each other: finding and breaking such circles.
//!
//! See the head of [`super`] for how they come about and what breaking one costs.

use super::interest::Instant;
use super::{Command, Core, Done, SUSPICION, Ticket, Waiting};
use crate::messages::Stale;
use std::collections::BTreeSet;

impl Waiting {
    /// Whether its client's kernel holds a lock until it has the answer, which giving this up needs as well.
    fn blocks(&self, stale: &Stale) -> bool {
        let objects = match &self.result {
            Ok(Done::Removed(removed)) => [*removed, None],
            Ok(Done::Renamed(renamed)) => [renamed.moved, renamed.other],
            _ => [None, None],
        };
        self.running.subject.blocks(stale)
            || matches!(stale, Stale::Name(directory, _) if objects.contains(&Some(*directory)))
    }
}

impl Core {
    /// When it is next looked for a circle that a change is in.
    pub(super) fn next_look(&self, waiting: &Waiting) -> Option<Instant> {
        Some(waiting.since + [self.patience?, SUSPICION].get(usize::from(waiting.looks))?)
    }

    /// Answers the youngest change of each circle of changes that wait for each other.
    pub(super) fn break_circles(&mut self, now: Instant, out: &mut Vec<Command>) {
        let ripe: Vec<Ticket> = self
            .waiting
            .iter()
            .filter(|(_, waiting)| self.next_look(waiting).is_some_and(|due| due <= now))
            .map(|(ticket, _)| *ticket)
            .collect();
        for ticket in ripe {
            while let Some(youngest) = self.youngest_of_circle(now, ticket) {
                let Some(waiting) = self.waiting.remove(&youngest) else { break };
                self.finish(now, waiting, out);
            }
            if let Some(waiting) = self.waiting.get_mut(&ticket) {
                waiting.looks += 1;
            }
        }
    }

    /// Changes whose answers must go out before this one's recalls can be answered.
    fn held_up_by(&self, now: Instant, ticket: Ticket) -> Vec<Ticket> {
        let Some(waiting) = self.waiting.get(&ticket) else { return Vec::new() };
        let recalls = waiting.recalls.iter().filter_map(|number| self.recalls.get(number));
        // A program can hold one directory while it waits, in its kernel, for another: nothing of that is sent.
        let is_suspect =
            |item: &Stale| waiting.since + SUSPICION <= now && matches!(item, Stale::Name(..));
        let mut found = Vec::new();
        for recall in recalls {
            for (other, blocking) in &self.waiting {
                if blocking.running.client == recall.client
                    && recall.items.iter().zip(&recall.needs_lock).any(|(item, needs_lock)| {
                        *needs_lock && (blocking.blocks(item) || is_suspect(item))
                    })
                {
                    found.push(*other);
                }
            }
        }
        found
    }

    fn youngest_of_circle(&self, now: Instant, start: Ticket) -> Option<Ticket> {
        // Depth first, remembering the way; the first way back to the start is a circle.
        let mut way = vec![(start, self.held_up_by(now, start))];
        let mut seen = BTreeSet::from([start]);
        while let Some((_, next)) = way.last_mut() {
            match next.pop() {
                Some(ticket) if ticket == start => {
                    return way.iter().map(|(ticket, _)| *ticket).max();
                }
                Some(ticket) => {
                    if seen.insert(ticket) {
                        let further = self.held_up_by(now, ticket);
                        way.push((ticket, further));
                    }
                }
                None => {
                    way.pop();
                }
            }
        }
        None
    }
}
