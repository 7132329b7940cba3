//! Sends requests to the leader: finds it, and retries across elections. The log applies each request only once.

use super::Coordinator;
use super::messages::{Call, Envelope, MemberChange, Probed, Response};
use super::services::ServiceCall;
use dvs_api::protocol::Failure;
use dvs_api::sync::lock;
use dvs_consensus::multiplex::Reply;
use dvs_consensus::transport::Channel;
use dvs_consensus::{RequestId, decode};
use dvs_dvk::coordination::protocol::Request;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How long a request waits for a leader.
pub(super) const TIMEOUT: Duration = Duration::from_secs(4);
/// How long it waits for a leader that answers heartbeats but commits slowly.
const SLOW_TIMEOUT: Duration = Duration::from_secs(15);
/// After this time without an answer, the leader is looked for again.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(25);

/// Numbers this daemon's requests.
pub(super) struct Session {
    id: u64,
    next: u64,
    pending: BTreeSet<u64>,
}

impl Session {
    pub(super) fn new() -> Session {
        Session {
            id: u64::from_le_bytes(dvs_dvk::tls::secret()),
            next: 0,
            pending: BTreeSet::new(),
        }
    }
}

/// A request's number. While it exists, the log stores the results of this and all later writes.
struct Pending<'a>(&'a Mutex<Session>, RequestId);

impl Pending<'_> {
    fn new<'a>(shared: &'a Mutex<Session>, call: &Call) -> Pending<'a> {
        let mut session = lock(shared);
        session.next += 1;
        let sequence = session.next;
        if call.is_write() {
            session.pending.insert(sequence);
        }
        let oldest_pending = session.pending.first().copied().unwrap_or(sequence);
        Pending(shared, RequestId { session: session.id, sequence, oldest_pending })
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        lock(self.0).pending.remove(&self.1.sequence);
    }
}

impl Call {
    fn is_write(&self) -> bool {
        match self {
            Call::Keys(_, request) => request.is_write(),
            Call::Services(call) => matches!(call, ServiceCall::Edit(..)),
            Call::Members(_)
            | Call::DropSpace(_)
            | Call::SetLostAfter(_)
            | Call::Place(..)
            | Call::MoveSpace(..) => true,
            Call::Probe
            | Call::Heartbeat(_)
            | Call::Status
            | Call::Export
            | Call::Catalog(_)
            | Call::Safeguards(_)
            | Call::Record(_) => false,
        }
    }

    /// How long a healthy leader may take by design.
    fn delay(&self) -> Duration {
        match self {
            Call::Keys(_, Request::Watch { wait, .. }) => *wait,
            Call::Members(MemberChange::Remove(_)) => Duration::from_secs(4),
            Call::Catalog(Some(_)) | Call::Services(ServiceCall::Watch(_)) => {
                super::placements::WATCH_TIMEOUT
            }
            _ => Duration::ZERO,
        }
    }

    fn channel(&self) -> Channel {
        match self {
            Call::Probe | Call::Heartbeat(_) | Call::Keys(_, Request::Renew(_)) => Channel::Urgent,
            _ => Channel::Requests,
        }
    }
}

impl Coordinator {
    /// Has the leader answer a call, and decodes the result.
    pub(super) async fn ask<T: DeserializeOwned>(
        self: &Arc<Self>,
        call: Call,
    ) -> Result<T, Failure> {
        decoded(&self.forward(call).await?)
    }

    /// Has the leader answer a call. The error says why none did.
    pub(super) async fn forward(self: &Arc<Self>, call: Call) -> Result<Vec<u8>, Failure> {
        let start = Instant::now();
        let mut retrying = self.retry(call.clone());
        let mut limit = TIMEOUT + call.delay();
        loop {
            match timeout(limit, &mut retrying).await {
                Ok(result) => return Ok(result),
                Err(_) if self.is_in_contact() && start.elapsed() < SLOW_TIMEOUT => {
                    limit = PROBE_TIMEOUT;
                }
                Err(_) => break,
            }
        }
        let outcome = if call.is_write() { "the change is not confirmed: " } else { "" };
        Err(Failure::new(format!("{outcome}{}", self.diagnose().await)))
    }

    /// Repeats a call until a leader answers it.
    pub(super) fn retry(self: &Arc<Self>, call: Call) -> Reply {
        let this = Arc::clone(self);
        Box::pin(async move {
            let pending = Pending::new(&this.session, &call);
            let mut leader = this.leader.subscribe();
            loop {
                let presumed = *leader.borrow_and_update();
                if let Some(node) = presumed {
                    let suspect = async {
                        loop {
                            sleep(PROBE_TIMEOUT + call.delay()).await;
                            this.leader_failed.notify_one();
                        }
                    };
                    tokio::select! {
                        biased;
                        result = this.send(node, pending.1, &call) => if let Some(result) = result { return result },
                        _ = leader.changed() => continue,
                        _ = suspect => {}
                    }
                }
                this.leader_failed.notify_one();
                let _ = timeout(RETRY_DELAY, leader.changed()).await;
            }
        })
    }

    async fn send(self: &Arc<Self>, node: u16, id: RequestId, call: &Call) -> Option<Vec<u8>> {
        let envelope = Envelope { generation: self.generation(), id, call: call.clone() };
        if node == self.node {
            return self.answer(node, envelope).await;
        }
        let reply = self.transport.call(node, call.channel(), envelope.encode()).await.ok()?;
        let Response { generation, result } = decode(&reply).ok()?;
        self.note_generation(generation);
        result.filter(|_| generation == self.generation())
    }

    pub(super) fn set_leader(&self, node: u16) {
        self.leader.send_if_modified(|leader| leader.replace(node) != Some(node));
    }

    /// Asks hosts about themselves, all at once. A leader among them is used as soon as it answers.
    pub(super) async fn probe(
        self: &Arc<Self>,
        nodes: BTreeSet<u16>,
        limit: Duration,
    ) -> BTreeMap<u16, Probed> {
        let (sender, mut arrivals) = tokio::sync::mpsc::unbounded_channel();
        for node in nodes {
            let (this, sender) = (Arc::clone(self), sender.clone());
            self.spawn(Box::pin(async move {
                let id = Pending::new(&this.session, &Call::Probe).1;
                let Ok(Some(result)) = timeout(limit, this.send(node, id, &Call::Probe)).await
                else {
                    return;
                };
                let Ok(probed) = decode::<Probed>(&result) else { return };
                if probed.is_leader {
                    this.set_leader(node);
                }
                // The search may be over.
                let _ = sender.send((node, probed));
            }));
        }
        drop(sender);
        let mut answers = BTreeMap::new();
        while let Some((node, probed)) = arrivals.recv().await {
            answers.insert(node, probed);
        }
        answers
    }

    /// Looks for the leader whenever a request fails: among the voters, and once a second among all members.
    pub(super) async fn find_leaders(self: Arc<Self>) {
        let mut next_full_search = Instant::now();
        loop {
            self.leader_failed.notified().await;
            let voters = lock(&self.voters).clone();
            let has_leader =
                self.probe(voters, PROBE_TIMEOUT).await.values().any(|probed| probed.is_leader);
            if !has_leader && !self.is_in_contact() && Instant::now() >= next_full_search {
                self.survey(PROBE_TIMEOUT).await;
                next_full_search = Instant::now() + Duration::from_secs(1);
            }
            sleep(2 * RETRY_DELAY).await;
        }
    }

    /// Probes all members, and adopts the voters of the newest log among them.
    pub(super) async fn survey(self: &Arc<Self>, limit: Duration) -> BTreeMap<u16, Probed> {
        let answers = self.probe(self.members(), limit).await;
        let newest = answers.values().max_by_key(|probed| probed.position);
        if let Some(newest) = newest.filter(|probed| !probed.voters.is_empty()) {
            lock(&self.voters).clone_from(&newest.voters);
        }
        answers
    }
}

pub(super) fn decoded<T: DeserializeOwned>(result: &[u8]) -> Result<T, Failure> {
    decode(result).map_err(|error| Failure::new(format!("the cluster's leader sent {error}")))
}
