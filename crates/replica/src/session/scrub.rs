//! Compares all files in the background after a reboot, which may have damaged any of them.

use crate::check::{Differences, Pace, Suspicion};
use crate::stream::Stream;
use dvs_store::replicas::Trust;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The pause after a comparison that a lost backup or an error has ended.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Scrub {
    running: Option<(BTreeSet<u16>, JoinHandle<io::Result<Differences>>)>,
    failed_at: Option<Instant>,
}

impl Scrub {
    /// Starts a comparison with these backups if a copy needs one. `notify` is called at its end.
    pub(super) fn start(
        &mut self,
        stream: &Arc<Stream>,
        (own, backups): (Trust, &BTreeMap<u16, Trust>),
        pace: Pace,
        notify: impl FnOnce() + Send + 'static,
    ) {
        if self.running.is_some() || self.failed_at.is_some_and(|it| it.elapsed() < RETRY_INTERVAL)
        {
            return;
        }
        let suspicion = match (own, backups.values().min()) {
            (_, None) | (Trust::Verified, Some(Trust::Verified)) => return,
            (Trust::Verified, _) => Suspicion::Paths(&[]),
            (_, Some(Trust::Verified)) => Suspicion::Everywhere,
            _ => Suspicion::Unknown,
        };
        stream.state().precheck.iter_mut().for_each(|it| it.suspicion = suspicion);
        let (stream, nodes) = (Arc::clone(stream), BTreeSet::from_iter(backups.keys().copied()));
        let compared = nodes.clone();
        let compare = move || {
            let found = stream.compare(&compared, suspicion, pace);
            notify();
            found
        };
        let thread = std::thread::Builder::new().name("scrub".into()).spawn(compare);
        self.running = thread.ok().map(|it| (nodes, it));
    }

    /// The backups of a comparison that has just ended, and its result.
    pub(super) fn finish(&mut self) -> Option<(BTreeSet<u16>, Differences)> {
        let (nodes, thread) = self.running.take_if(|it| it.1.is_finished())?;
        let found = thread.join().ok().and_then(Result::ok);
        self.failed_at = found.is_none().then(Instant::now);
        found.map(|it| (nodes, it))
    }
}
