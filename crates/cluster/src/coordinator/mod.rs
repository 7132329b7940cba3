//! A daemon's part in the cluster's consensus.
//!
//! Up to five hosts hold the log. Every host sends its requests to the leader, over one tokio thread. A node outside a
//! cluster runs the same code as the only voter of a private log.

mod expiry;
mod forward;
mod heartbeat;
mod idle_links;
mod leader;
mod levels;
mod links;
mod members;
mod messages;
mod placements;
mod recovery;
mod server;
mod services;
mod status;
mod supervisor;

use crate::membership::Membership;
use crate::state::{State, check_supported};
use dvs_api::level::Level;
use dvs_api::protocol::Failure;
use dvs_api::sync::lock;
use dvs_consensus::transport::Transport;
use dvs_consensus::{Machine, Replica, decode};
use dvs_dvk::Node;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, watch};

pub use dvs_consensus::transport::ROUTE;
pub use dvs_consensus::voters::wanted as wanted_voters;
pub use supervisor::is_only_voter;

/// What the coordinator needs from its daemon. The methods may block.
pub trait Daemon: Send + Sync {
    /// The members or the revoked certificates have changed.
    fn roster_changed(&self);
    /// Whether a container of this node, and so its key space, still exists.
    fn has_container(&self, id: u64) -> bool;
    /// The socket that control connections from other members are led to.
    fn control_socket(&self) -> PathBuf;
    /// The highest level of another node, if it has reported one.
    fn level_of(&self, _node: u16) -> Option<Level> {
        None
    }
}

/// One daemon's consensus. Its public methods block, for at most seconds.
pub struct Coordinator {
    node: u16,
    dvk: Node,
    daemon: Weak<dyn Daemon>,
    membership: Option<Arc<Membership>>,
    /// The log's file; `None` keeps it in memory.
    path: Option<PathBuf>,
    runtime: Handle,
    thread: Mutex<Option<JoinHandle<()>>>,
    transport: Arc<Transport>,
    orders: mpsc::UnboundedSender<supervisor::Order>,
    /// The running replica, or that it has failed; `None` while it starts or stops.
    local: watch::Sender<Option<Result<Arc<Local>, ()>>>,
    /// When and why the replica last failed.
    last_failure: Mutex<Option<(std::time::Instant, String)>>,
    /// Identifies the log. It is 0 until the host has heard of one, and grows with each recovery.
    generation: watch::Sender<u64>,
    /// The presumed leader.
    leader: watch::Sender<Option<u16>>,
    /// Starts a search for the leader.
    leader_failed: Notify,
    /// The last known voters.
    voters: Mutex<BTreeSet<u16>>,
    session: Mutex<forward::Session>,
    lease: Mutex<heartbeat::OwnLease>,
    /// The cluster's level, from the last heartbeat's reply.
    level: watch::Sender<Option<Level>>,
    /// When the DVK link to a member was first seen without a connection.
    unlinked_since: Mutex<BTreeMap<u16, std::time::Instant>>,
    /// According to the leader's last answer to a heartbeat.
    lost_hosts: Mutex<BTreeSet<u16>>,
    offer: Mutex<Option<expiry::Offer>>,
}

/// This host's replica.
struct Local {
    replica: Replica,
    state: Arc<SharedState>,
    leadership: Mutex<leader::Leadership>,
    /// Serialises changes of the members and of the voters.
    changing: tokio::sync::Mutex<()>,
}

/// The state, as the log's [`Machine`].
#[derive(Default)]
struct SharedState {
    current: Mutex<State>,
    changed: Notify,
    /// Wakes the watchers of the catalog.
    placed: Notify,
    /// Wakes the watchers of the services.
    services_changed: Notify,
    /// Wakes the reconciler of the services.
    reconcile: Notify,
}

impl Machine for SharedState {
    fn apply(&self, command: &[u8]) -> io::Result<Vec<u8>> {
        let mut state = lock(&self.current);
        let services = state.services.revision;
        let (before, result) = (state.placements.revision, state.apply(decode(command)?));
        check_supported(state.level)?;
        if state.placements.revision != before {
            self.placed.notify_waiters();
            self.reconcile.notify_one();
        }
        if state.services.revision != services {
            self.services_changed.notify_waiters();
            self.reconcile.notify_one();
        }
        self.changed.notify_waiters();
        Ok(result)
    }

    fn save(&self) -> Vec<u8> {
        lock(&self.current).encode()
    }

    fn load(&self, saved: &[u8]) -> io::Result<()> {
        State::decode(saved).map(|state| *lock(&self.current) = state)
    }
}

impl Local {
    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        lock(&self.state.current)
    }
}

impl Coordinator {
    /// Starts the consensus thread. A log that cannot be opened is reported in the status, not here.
    pub fn start(
        dvk: &Node,
        membership: Option<Arc<Membership>>,
        path: Option<PathBuf>,
        daemon: Weak<dyn Daemon>,
    ) -> Result<Arc<Coordinator>, Failure> {
        let failed =
            |error: io::Error| Failure::new(format!("cannot start the consensus thread: {error}"));
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().thread_name("consensus-io").build().map_err(failed)?;
        let (orders, queue) = mpsc::unbounded_channel();
        let members = membership.clone();
        let coordinator = Arc::new(Coordinator {
            // Outside a cluster, a node's number can change between starts.
            node: if membership.is_some() { dvk.id().0 } else { 1 },
            dvk: dvk.clone(),
            daemon,
            membership,
            path,
            runtime: runtime.handle().clone(),
            thread: Mutex::default(),
            transport: Transport::new(ROUTE, dvk.clone(), move |node| {
                members.as_ref()?.address_of(node)
            }),
            orders,
            local: watch::Sender::default(),
            last_failure: Mutex::default(),
            generation: watch::Sender::default(),
            leader: watch::Sender::default(),
            leader_failed: Notify::new(),
            voters: Mutex::default(),
            session: Mutex::new(forward::Session::new()),
            lease: Mutex::default(),
            level: watch::Sender::default(),
            unlinked_since: Mutex::default(),
            lost_hosts: Mutex::default(),
            offer: Mutex::default(),
        });
        if let Some(membership) = &coordinator.membership {
            let weak = Arc::downgrade(&coordinator);
            membership.set_visitor(Arc::new(move |question| {
                let this = weak.upgrade()?;
                this.answer_expired(question).or_else(|| this.admit(question))
            }));
        }
        runtime.spawn(Arc::clone(&coordinator).find_leaders());
        runtime.spawn(Arc::clone(&coordinator).send_heartbeats());
        if coordinator.membership.is_some() {
            runtime.spawn(Arc::clone(&coordinator).suspend_idle_links());
        }
        let supervise = Arc::clone(&coordinator).supervise(queue);
        let thread = std::thread::Builder::new().name("consensus".into()).spawn(move || {
            // A host whose heartbeats wait behind busy programs would be declared lost.
            dvs_sys::process::raise_thread_priority();
            runtime.block_on(supervise);
            runtime.shutdown_timeout(std::time::Duration::from_secs(1));
        });
        *lock(&coordinator.thread) = Some(thread.map_err(failed)?);
        Ok(coordinator)
    }

    /// Closes the log and all connections.
    pub fn stop(&self) {
        if self.orders.send(supervisor::Order::Stop).is_ok()
            && let Some(thread) = lock(&self.thread).take()
            && thread.join().is_err()
        {
            log::error!("the consensus thread panicked");
        }
    }

    /// Whether the cluster has a log. It has none while its first node runs a release without consensus.
    pub fn has_log(&self) -> bool {
        self.generation() != 0
    }

    fn generation(&self) -> u64 {
        *self.generation.borrow()
    }

    fn local(&self) -> Option<Arc<Local>> {
        self.local.borrow().as_ref()?.as_ref().ok().cloned()
    }

    /// Runs a task on the consensus thread and waits for it.
    fn block_on<T, F>(self: &Arc<Self>, task: impl FnOnce(Arc<Self>) -> F) -> Result<T, Failure>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        let (sender, result) = std::sync::mpsc::channel();
        let task = task(Arc::clone(self));
        self.spawn(Box::pin(async move { drop(sender.send(task.await)) }));
        result.recv().map_err(|_| stopping())?
    }

    /// Takes a boxed task, so that tokio's task code is compiled once.
    fn spawn(&self, task: std::pin::Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.runtime.spawn(task);
    }

    /// The numbers of all members, including this node.
    fn members(&self) -> BTreeSet<u16> {
        let members = self.membership.iter().flat_map(|membership| membership.members());
        members.map(|(node, ..)| node).chain([self.node]).collect()
    }

    /// The names of some nodes, for a message.
    fn names(&self, nodes: impl IntoIterator<Item = u16>) -> String {
        let members =
            self.membership.as_ref().map(|membership| membership.members()).unwrap_or_default();
        let name = |node| match members.iter().find(|(number, ..)| *number == node) {
            Some((_, name, _)) => name.clone(),
            None => format!("n{node}"),
        };
        nodes.into_iter().map(name).collect::<Vec<_>>().join(", ")
    }
}

fn stopping() -> Failure {
    Failure::new("the node stopped before it had an answer; see: dvs cluster status")
}
