//! Runs the core in [`crate::marks`]: stores its marks, compares them with other hosts, and keeps the replica out of
//! Raft until the others have had a chance to object.

use crate::marks::{Marks, Report, Run, Verdict};
use crate::transport::{Channel, Transport, within};
use crate::{Store, Types, decode, network};
use dvs_api::sync::lock;
use futures_util::future::join_all;
use openraft::alias::StoredMembershipOf;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

/// How long a starting replica waits for hosts that do not answer.
const START_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(25);
/// How often marks are compared afterwards. This reaches hosts that get no Raft messages from this one.
const COMPARE_INTERVAL: Duration = Duration::from_secs(1);
/// The least time between two writes of the marks.
const STORE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Starting,
    Active,
    Outdated,
}

/// One run of a replica, and what it knows of the others.
pub(crate) struct Witness {
    marks: Mutex<Marks>,
    phase: watch::Sender<Phase>,
    changed: Notify,
    pub(crate) store: Store,
    pub(crate) transport: Arc<Transport>,
}

impl Witness {
    /// Must precede the run's first write.
    pub(crate) fn new(store: Store, transport: Arc<Transport>) -> Arc<Witness> {
        let id = u64::from_le_bytes(dvs_dvk::tls::secret());
        let run = Run { replica: store.replica(), id, initial_writes: store.writes() };
        Arc::new(Witness {
            marks: Mutex::new(Marks::new(run, store.marks())),
            phase: watch::Sender::new(Phase::Starting),
            changed: Notify::new(),
            store,
            transport,
        })
    }

    pub(crate) fn set_members(&self, membership: &StoredMembershipOf<Types>) {
        let members = membership.nodes().map(|(id, _)| *id).collect();
        lock(&self.marks).set_members(membership.voter_ids().collect(), members);
    }

    pub(crate) fn is_active(&self) -> bool {
        *self.phase.borrow() == Phase::Active
    }

    pub(crate) fn is_outdated(&self) -> bool {
        *self.phase.borrow() == Phase::Outdated
    }

    pub(crate) fn set_outdated(&self) {
        self.phase.send_replace(Phase::Outdated);
    }

    /// Waits until the replica may take part in Raft; `None` if it is outdated.
    pub(crate) async fn activation(&self) -> Option<()> {
        let mut phase = self.phase.subscribe();
        let phase = *phase.wait_for(|phase| *phase != Phase::Starting).await.ok()?;
        (phase == Phase::Active).then_some(())
    }

    pub(crate) fn report(&self, to: u16) -> Report {
        lock(&self.marks).report(to, self.store.writes())
    }

    /// Takes the report that follows a message, and returns whether the message counts. An older release sends none.
    pub(crate) fn accepts(&self, report: Option<Report>) -> bool {
        let Some(report) = report.filter(|_| !self.is_outdated()) else {
            return !self.is_outdated();
        };
        let verdict = lock(&self.marks).receive(report);
        match verdict {
            Verdict::Accept => self.changed.notify_one(),
            Verdict::Refuse => {}
            Verdict::Outdated => self.set_outdated(),
        }
        verdict == Verdict::Accept
    }

    /// Runs until the replica is outdated or its store fails.
    pub(crate) async fn run(&self) -> io::Error {
        let mut phase = self.phase.subscribe();
        tokio::select! {
            biased;
            _ = phase.wait_for(|phase| *phase == Phase::Outdated) => {
                io::Error::other("the log contradicts what another host knows of it")
            }
            error = self.store_marks() => error,
            never = self.compare_marks() => match never {},
        }
    }

    async fn store_marks(&self) -> io::Error {
        let mut stored = self.store.applied();
        loop {
            self.changed.notified().await;
            let known = lock(&self.marks).known.clone();
            let applied = self.store.applied();
            if known != self.store.marks() || applied != stored {
                stored = applied;
                if let Err(error) = self.store.save_marks(known).await {
                    return error;
                }
                sleep(STORE_INTERVAL).await;
            }
        }
    }

    async fn compare_marks(&self) -> std::convert::Infallible {
        let members = lock(&self.marks).member_nodes();
        let until_answered = |node| async move {
            while self.compare_with(node).await.is_err() {
                sleep(RETRY_DELAY).await;
            }
        };
        // Waiting for all of them would keep a majority from returning after a power cut.
        let _ = timeout(START_TIMEOUT, join_all(members.into_iter().map(until_answered))).await;
        if !self.is_outdated() {
            lock(&self.marks).is_active = true;
            self.phase.send_replace(Phase::Active);
        }
        loop {
            let nodes = lock(&self.marks).nodes();
            let compare = |node| within(COMPARE_INTERVAL, self.compare_with(node));
            tokio::join!(join_all(nodes.into_iter().map(compare)), sleep(COMPARE_INTERVAL));
        }
    }

    async fn compare_with(&self, node: u16) -> io::Result<()> {
        let request = network::comparison(&self.report(node));
        let reply = self.transport.call(node, Channel::Raft, request).await?;
        self.accepts(Some(decode(&reply)?));
        Ok(())
    }
}
