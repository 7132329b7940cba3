//! Finds a replica for a client: the one with the fewest connections from this host, in turns among equals.

use super::relay::End;
use super::{Dial, Frontend, Proxy, Refusal};
use dvs_api::protocol::Publish;
use dvs_api::service::Service;
use dvs_api::sync::lock;
use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// How long a client waits for a replica.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long one replica may take to accept. It doubles with each round over all replicas.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(750);
const FIRST_PAUSE: Duration = Duration::from_millis(5);
const MAX_PAUSE: Duration = Duration::from_millis(250);
/// A replica without a published port or a health check is ready before it listens. For this long, or until it has
/// accepted a connection, its refusals are not final.
const WARM_UP: Duration = Duration::from_secs(10);

/// The port that a client has connected to.
#[derive(Clone, Copy)]
pub(super) enum Target {
    Published(Publish),
    Direct(u16),
}

/// The ready replicas of one service.
#[derive(Default)]
pub(super) struct Balancer {
    backends: BTreeMap<u64, Backend>,
    /// The service is neither removed nor scaled to a fixed zero.
    is_open: bool,
    turn: u64,
    pub(super) waiting: u32,
}

struct Backend {
    node: u16,
    /// Those of its version.
    ports: Vec<Publish>,
    /// Each connection holds a reference.
    connections: Arc<()>,
    last_turn: u64,
    warming_since: Option<Instant>,
}

impl Balancer {
    pub(super) fn configure(&mut self, service: Option<&Service>) {
        self.is_open = service.is_some_and(|it| it.current.spec.scaling.max > 0);
        let (mut before, Some(service)) = (std::mem::take(&mut self.backends), service) else {
            return;
        };
        for replica in service.ready() {
            let Some((node, _)) = replica.node else { continue };
            let new = || {
                let ports = service.spec_of(replica.version).ports.clone();
                Backend {
                    node,
                    warming_since: ports.is_empty().then(Instant::now),
                    ports,
                    connections: Arc::default(),
                    last_turn: 0,
                }
            };
            self.backends.insert(replica.id, before.remove(&replica.id).unwrap_or_else(new));
        }
    }

    /// Replicas on hosts that do not answer come last.
    fn pick(
        &mut self,
        tried: &BTreeMap<u64, Refusal>,
        is_suspect: impl Fn(u16) -> bool,
    ) -> Option<(u64, &Backend)> {
        let untried = self.backends.iter_mut().filter(|(id, _)| !tried.contains_key(id));
        let (id, backend) = untried.min_by_key(|(_, it)| {
            (is_suspect(it.node), Arc::strong_count(&it.connections), it.last_turn)
        })?;
        self.turn += 1;
        backend.last_turn = self.turn;
        Some((*id, backend))
    }

    /// Whether waiting cannot help a client.
    fn is_hopeless(&self, tried: &BTreeMap<u64, Refusal>) -> bool {
        let is_final = |(id, it): (&u64, &Backend)| {
            tried.get(id) == Some(&Refusal::PortClosed)
                && it.warming_since.is_none_or(|it| it.elapsed() > WARM_UP)
        };
        !self.is_open || !self.backends.is_empty() && self.backends.iter().all(is_final)
    }
}

impl Backend {
    fn port(&self, target: Target) -> u16 {
        match target {
            Target::Published(port) => {
                self.ports
                    .iter()
                    .find(|it| (it.address, it.host) == (port.address, port.host))
                    .unwrap_or(&port)
                    .port
            }
            Target::Direct(port) => port,
        }
    }
}

impl Frontend {
    /// Returns when a replica gets no connections any more, as when its host is declared lost.
    async fn withdrawn(&self, replica: u64) {
        let mut changed = self.changed.notified();
        while lock(&self.balancer).backends.contains_key(&replica) {
            changed.await;
            changed = self.changed.notified();
        }
    }
}

/// Counts a client in [`Balancer::waiting`].
struct Waiting<'a>(&'a Frontend);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        lock(&self.0.balancer).waiting -= 1;
    }
}

impl Proxy {
    /// Connects to a replica, and waits for one if necessary. The connection counts while the guard exists.
    pub(super) async fn open(
        self: &Arc<Self>,
        frontend: &Frontend,
        target: Target,
        client: SocketAddrV4,
    ) -> Option<(End, Arc<()>)> {
        timeout(WAIT_TIMEOUT, self.try_replicas(frontend, target, client)).await.ok()?
    }

    async fn try_replicas(
        self: &Arc<Self>,
        frontend: &Frontend,
        target: Target,
        client: SocketAddrV4,
    ) -> Option<(End, Arc<()>)> {
        let (mut limit, mut pause, mut waiting) = (ATTEMPT_TIMEOUT, FIRST_PAUSE, None);
        let pick = |tried: &_| {
            let mut balancer = lock(&frontend.balancer);
            let (replica, backend) = balancer.pick(tried, |node| self.is_suspect(node))?;
            Some((
                backend.node,
                Dial { replica, port: backend.port(target), client },
                Arc::clone(&backend.connections),
            ))
        };
        loop {
            let (changed, mut tried, began) =
                (frontend.changed.notified(), BTreeMap::new(), Instant::now());
            while let Some((node, dial, guard)) = pick(&tried) {
                let attempt = if node == self.node {
                    timeout(limit, self.connect_here(dial))
                        .await
                        .unwrap_or(Err(Refusal::Unavailable))
                } else {
                    tokio::select! {
                        opened = self.link(node).open(dial, limit) => opened,
                        () = frontend.withdrawn(dial.replica) => Err(Refusal::Unavailable),
                    }
                };
                match attempt {
                    Ok(end) => {
                        lock(&frontend.balancer)
                            .backends
                            .entry(dial.replica)
                            .and_modify(|it| it.warming_since = None);
                        return Some((end, guard));
                    }
                    Err(refusal) => tried.insert(dial.replica, refusal),
                };
            }
            if lock(&frontend.balancer).is_hopeless(&tried) {
                return None;
            }
            if began.elapsed() >= limit {
                limit *= 2;
            }
            waiting.get_or_insert_with(|| self.wait(frontend));
            let _ = timeout(if tried.is_empty() { WAIT_TIMEOUT } else { pause }, changed).await;
            pause = MAX_PAUSE.min(2 * pause);
        }
    }

    fn wait<'a>(&self, frontend: &'a Frontend) -> Waiting<'a> {
        let mut balancer = lock(&frontend.balancer);
        balancer.waiting += 1;
        if balancer.waiting == 1 {
            self.daemon.demand_changed();
        }
        Waiting(frontend)
    }
}
