//! Nodes that are lost, join or leave.
//!
//! A lost node's programs end as killed, and so do those that it had placed on others, whose ghosts went with it. The first is shown
//! only after the second: who cleans up after a killed compiler must not find its assembler still at work.

use super::Personality;
use super::peers::Reply;
use crate::core::sharing::Thing;
use crate::core::{away, home};
use crate::messages::{Answer, Note, Request, decode, encode};
use crate::migration::Step;
use crate::ports::PeerError;
use dvs_pm::elasticity::Admission;
use dvs_pm::messages::Load;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Longest wait for the end of killed programs, and for a node that says so. One that hangs holds nobody up for longer.
const DEADLINE: Duration = Duration::from_secs(5);
/// How often it is looked for.
const PAUSE: Duration = Duration::from_millis(2);

impl Personality {
    /// Tells a node that joins what this one has announced to the others. It gets no programs until it reports a load.
    ///
    /// # Errors
    /// The node does not answer.
    pub fn node_joined(&self, node: u16) -> Result<(), PeerError> {
        // From here on it hears new announcements.
        self.node_load(node, Load::default());
        let sharing = self.sharing.lock().unwrap();
        sharing.shared_here().into_iter().for_each(|thing| self.post(node, &Note::Shares(thing)));
        drop(sharing);
        let pids = self.migrations.relocated_on(self.config.node);
        if !pids.is_empty() {
            self.post(node, &Note::Relocated { pids, ended: false });
        }
        let offers_sockets = *self.sockets_told.lock().unwrap();
        // The node answers either request after it has handled the notes.
        let last = if offers_sockets { Request::OffersSockets } else { Request::Flush };
        self.ask_each(&[node], &last, DEADLINE).into_iter().try_for_each(|(_, it)| it.map(drop))
    }

    /// Like [`Personality::handle_call`], on a node that may be leaving its container.
    pub fn handle_call_with(
        self: &Arc<Self>,
        admission: Admission,
        from: u16,
        bytes: &[u8],
        reply: Reply,
    ) {
        let refusal = match (admission != Admission::Open).then(|| decode(bytes)) {
            Some(Ok(Request::Prepare(_))) => Answer::NotPrepared,
            Some(Ok(Request::Restore(_, step)))
                if admission == Admission::Closed
                    && matches!(*step, Step::Open(_) | Step::OpenTrappingSeeks(_)) =>
            {
                Answer::Restore(Err(dvs_checkpoint::Error::Busy(
                    "the destination is leaving".into(),
                )))
            }
            _ => return self.handle_call(from, bytes, reply),
        };
        reply(encode(&refusal).unwrap_or_default());
    }

    /// What would be lost if this node left now: a phrase for each process, ghost and IPC object.
    #[must_use]
    pub fn remains(&self) -> Vec<String> {
        let pids = self.launcher.processes().into_iter().map(|(_, pid)| pid);
        let processes = pids.filter(|pid| *pid != 1).map(|pid| format!("process {pid}"));
        let things = self.sharing.lock().unwrap().shared_here();
        let objects = things.iter().filter(|thing| thing.can_end() && **thing != Thing::Unnamed);
        let mut remains: Vec<String> = processes.chain(objects.map(Thing::to_string)).collect();
        if remains.is_empty() && !self.away.lock().unwrap().is_empty() {
            remains.push("a program that is starting or ending".into());
        }
        remains
    }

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
