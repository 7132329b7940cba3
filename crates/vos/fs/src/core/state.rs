//! The core as bytes, see [`crate::state`].

use super::delegations::Held;
use super::interest::Instant;
use super::session::Session;
use super::{Core, MAX_CLIENTS, MAX_ENDED};
use crate::messages::Watched;
use crate::state::{self, FAR, MANY, StateError, require};

impl Core {
    /// All that it knows at a time.
    pub(crate) fn to_bytes(&self, now: Instant) -> Vec<u8> {
        state::encode(&(now, self))
    }

    /// A core, and the time from which it goes on.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Result<(Core, Instant), StateError> {
        let (now, core): (Instant, Core) = state::decode(bytes)?;
        core.check(now)?;
        Ok((core, now))
    }

    /// What clients are told the changes of.
    pub(crate) fn watched(&self) -> Watched {
        self.watching.all()
    }

    fn check(&self, now: Instant) -> Result<(), StateError> {
        let counters = [now, self.next_ticket, self.next_recall, self.changes];
        require(counters.into_iter().chain(self.patience).all(|it| it < FAR), "counters")?;
        let mut past = self.waiting.values().map(|waiting| waiting.since).chain([self.swept]);
        require(past.all(|time| time <= now) && self.contention.is_sound(now), "times")?;
        let few = self.sessions.len() <= MAX_CLIENTS && self.ended.len() <= MAX_ENDED;
        require(few && self.sessions.values().all(Session::is_sound), "sessions")?;
        let tickets = self.running.keys().chain(self.waiting.keys()).chain(self.held.keys());
        let given = tickets.chain(self.blocked.keys()).all(|ticket| *ticket <= self.next_ticket);
        require(given && self.held.values().all(Held::is_sound), "operations")?;
        require(self.recalls.keys().all(|number| *number <= self.next_recall), "recalls")?;
        require(self.outside_recalls.iter().all(|it| self.recalls.contains_key(it)), "recalls")?;
        let writers = self.writers.values().flat_map(|writers| writers.values());
        let mut counts = self.pending.values().chain(writers);
        require(counts.all(|count| (1..MANY).contains(count)), "counts")?;
        require(self.tree_references.values().all(|count| *count < FAR), "references")?;
        require(self.interests.is_sound(), "leases")?;
        require(self.readers.is_sound(), "readers")?;
        require(self.delegations.is_sound(), "delegations")?;
        require(self.directories.is_sound(), "leased directories")?;
        require(self.commits.values().all(super::Commit::is_sound), "commits")?;
        require(self.locks.is_sound(), "locks")?;
        require(self.tokens.is_sound(self.next_ticket), "tokens")?;
        require(self.watching.is_sound(), "watchers")
    }
}

/// What another node makes of a core and its tree.
#[cfg(test)]
pub(super) fn moved(
    core: &Core,
    tree: &crate::tree::memory::MemoryTree,
    now: Instant,
) -> (Core, crate::tree::memory::MemoryTree) {
    let (core, _) = Core::from_bytes(&core.to_bytes(now)).expect("a core");
    (core, crate::tree::memory::MemoryTree::from_bytes(&tree.to_bytes()).expect("a tree"))
}
