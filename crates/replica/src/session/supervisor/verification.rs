//! Starts scrubs, and acts on the damage that they or a precheck find.

use super::{Event, Supervisor};
use crate::change::Change;
use crate::check::{Differences, Pace};
use crate::conflict;
use crate::dirty::regions::Region;
use dvs_store::replicas::{LocalCopy, Trust};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

impl Supervisor {
    /// Starts a scrub if one is needed. Returns whether a current copy is unverified.
    pub(super) fn start_scrub(&mut self, current: &BTreeSet<u16>) -> bool {
        let trust = |node: &u16| {
            let is_verified = self.peers.get(node)?.link.as_ref()?.is_verified.load(SeqCst);
            Some((*node, if is_verified { Trust::Verified } else { Trust::CaughtUp }))
        };
        let backups = BTreeMap::from_iter(current.iter().filter_map(trust));
        // A backup that is about to connect may have the deciding vote.
        if self.stream.state().queues.backups().keys().all(|node| current.contains(node)) {
            let events = self.events.clone();
            let notify = move || drop(events.send(Event::Changed));
            let pace = if self.user.is_some() { Pace::Throttled } else { Pace::Full };
            self.scrub.start(&self.stream, (self.trust, &backups), pace, notify);
        }
        backups.values().any(|it| *it.min(&self.trust) != Trust::Verified)
    }

    /// Acts on a precheck or a scrub that has ended. The error says why the session must end.
    pub(super) fn finish_comparisons(&mut self) -> Result<(), &'static str> {
        let slot = Arc::clone(&self.copy);
        // The session is being closed, and the next one compares again.
        let Ok(mut copy) = slot.try_lock() else { return Ok(()) };
        let Some(copy) = copy.as_mut() else { return Ok(()) };
        let prechecked = self.stream.state().precheck.as_ref().and_then(|it| it.found.clone());
        if let Some(found) = prechecked {
            self.reject_damaged(copy, &found)?;
            self.stream.update(|state| state.precheck.iter_mut().for_each(|it| it.found = None));
        }
        let Some((nodes, found)) = self.scrub.finish() else { return Ok(()) };
        let is_right = found.home.is_empty() && found.conflicts.is_empty();
        if is_right && copy.set_trust(Trust::Verified).is_ok() {
            self.trust = Trust::Verified;
        }
        for node in nodes.iter().filter(|it| is_right && !found.backups.contains_key(it)) {
            if let Some(link) = self.peers.get(node).and_then(|it| it.link.as_ref()) {
                link.is_verified.store(true, SeqCst);
                self.stream.push(Some(*node), &Change::Trust(Trust::Verified));
            }
        }
        self.reject_damaged(copy, &found)?;
        self.stream.update(|state| state.precheck = None);
        Ok(())
    }

    /// Withdraws the home's copy or gives backups up, whichever is damaged.
    fn reject_damaged(
        &mut self,
        copy: &mut LocalCopy,
        found: &Differences,
    ) -> Result<(), &'static str> {
        let report = |node: u16, path: &Vec<u8>| {
            log::warn!("/{} of {} is damaged on node {node}", path.escape_ascii(), self.placement);
        };
        found.home.iter().chain(&found.repaired).for_each(|path| report(self.placement.home, path));
        if let Some(tracking) = self.stream.tracking.as_ref().filter(|_| !found.home.is_empty()) {
            // The daemon withdraws an incomplete copy. A backup then takes over, and repairs this one.
            let log = &tracking.tracker.log;
            let withdrawn = log
                .mark(b"", Region::Tree)
                .and_then(|()| log.sync())
                .and_then(|()| copy.update(|it| (it.is_complete, it.is_disputed) = (false, true)));
            return Err(withdrawn.map_or(
                "its copy is damaged, and cannot be withdrawn",
                |()| "its copy is damaged",
            ));
        }
        if !found.conflicts.is_empty() {
            let recorded =
                conflict::declare(&mut self.connection, &self.placement, copy, &found.conflicts);
            // The copy stays unverified, so the next session finds the conflict again.
            recorded.unwrap_or_else(|failure| log::warn!("{failure}"));
            return Err("its copies are in conflict");
        }
        for (node, paths) in &found.backups {
            paths.iter().for_each(|path| report(*node, path));
            self.peers.entry(*node).or_default().is_distrusted = true;
            self.detach(*node);
        }
        if self.user.is_some() && !found.repaired.is_empty() {
            return Err("its container may have read damaged data, which has been repaired");
        }
        Ok(())
    }
}
