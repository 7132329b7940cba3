//! The loss of a node.
//!
//! Its programs end as killed, and so do those that it had placed on others, whose ghosts went with it. The first is shown
//! only after the second: who cleans up after a killed compiler must not find its assembler still at work.

use super::Personality;
use crate::core::{away, home};
use crate::messages::Request;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Longest wait for the end of killed programs, and for a node that says so. One that hangs holds nobody up for longer.
const DEADLINE: Duration = Duration::from_secs(5);
/// How often it is looked for.
const PAUSE: Duration = Duration::from_millis(2);

impl Personality {
    /// A node is lost, or left: its programs are gone, and what it placed here ends.
    pub fn node_lost(self: &Arc<Self>, node: u16) {
        // First: they must not take the cut of their pipes for the end of their input.
        self.away_event(away::Event::HomeLost(node));
        self.placement.lock().unwrap().remove(node);
        self.blocks.lock().unwrap().node_lost(node);
        self.sharing.lock().unwrap().node_lost(node);
        self.offers.lock().unwrap().node_lost(node);
        self.branches.lock().unwrap().node_lost(node);
        self.awaited.node_lost(node);
        self.migrations.node_lost(node);
        self.carry.node_gone(node);
        self.home_event(home::Event::NodeLost(node));
    }

    /// See [`home::Command::Clear`].
    pub(super) fn clear(self: &Arc<Self>, lost: u16) {
        let personality = Arc::clone(self);
        let job = move || {
            personality.ask_each(&personality.other_nodes(), &Request::Clear(lost), DEADLINE);
            personality.wait_until_clear(lost);
            personality.home_event(home::Event::Cleared(lost));
        };
        if self.pool.run(job).is_err() {
            self.home_event(home::Event::Cleared(lost));
        }
    }

    /// Returns when nothing of a node runs here. That it is lost, this one hears from the process manager alone.
    pub(super) fn wait_until_clear(&self, lost: u16) {
        let began = Instant::now();
        while self.away.lock().unwrap().runs_for(lost) && began.elapsed() < DEADLINE {
            std::thread::sleep(PAUSE);
        }
    }
}
