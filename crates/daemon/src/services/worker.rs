//! The thread of one replica: it starts the container, watches it, drains its connections and removes it.

use super::{Wakeup, container};
use crate::detached::{Entry, Phase};
use crate::state::{Host, Served};
use dvs_api::manage::Health;
use dvs_api::service::{Load, Replica, ReplicaState, Service};
use dvs_api::sync::lock;
use dvs_service::proxy::{Admitted, Dial, Refusal};
use dvs_service::report::Observed;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The interval of looks at a container. It is shorter just after the start.
const INTERVAL: Duration = Duration::from_millis(200);
const CPU_INTERVAL: Duration = Duration::from_secs(1);
/// The address from which a replica's ports are probed: that of the host's own clients.
const PROBE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 77, 0, 254), 0);

/// One replica of this host.
#[derive(Default)]
pub(super) struct Worker {
    id: u64,
    pub(super) wakeup: Wakeup,
    state: Mutex<State>,
    sockets: super::sockets::Sockets,
}

#[derive(Default)]
struct State {
    observed: Observed,
    /// Set while it takes new connections.
    open: Option<Served>,
    connections: u32,
    load: Load,
}

/// Counts one connection.
struct Connection(Arc<Worker>);

impl Drop for Connection {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.connections -= 1;
        if state.connections == 0 && state.open.is_none() {
            self.0.wakeup.wake();
        }
    }
}

impl Worker {
    pub(super) fn start(host: &Arc<Host>, id: u64) -> Arc<Worker> {
        let worker = Arc::new(Worker { id, ..Worker::default() });
        let running = Arc::clone(&worker);
        host.in_background("replica", move |host| running.run(host));
        worker
    }

    pub(super) fn observed(&self) -> Observed {
        lock(&self.state).observed.clone()
    }

    /// The load since the last call.
    pub(super) fn take_load(&self) -> Load {
        let state = &mut *lock(&self.state);
        Load {
            connections: std::mem::replace(&mut state.load.connections, state.connections),
            ..state.load
        }
    }

    /// Connects a client. Every connection of the cluster passes here, so a drain needs no word from other hosts.
    pub(super) fn admit(self: Arc<Self>, dial: Dial) -> Result<Admitted, Refusal> {
        let (home, guard) = self.count_connection().ok_or(Refusal::Unavailable)?;
        guard.0.sockets.refill(&home);
        let ask_home = || {
            let socket = container::connect(&home, dial.port, dial.client)?;
            dvs_service::proxy::prepare(&socket).map(|()| socket)
        };
        match guard.0.sockets.connect(dial).map_or_else(ask_home, Ok) {
            Ok(socket) => Ok((socket, Box::new(guard))),
            Err(error)
                if error.kind() == std::io::ErrorKind::ConnectionRefused
                    && home.outcome().is_none() =>
            {
                Err(Refusal::PortClosed)
            }
            Err(_) => Err(Refusal::Unavailable),
        }
    }

    /// The same, if that needs no waiting.
    pub(super) fn try_admit(self: Arc<Self>, dial: Dial) -> Option<Admitted> {
        let (_, guard) = self.count_connection()?;
        Some((guard.0.sockets.connect(dial)?, Box::new(guard)))
    }

    fn count_connection(self: Arc<Self>) -> Option<(Served, Connection)> {
        let mut state = lock(&self.state);
        let home = state.open.clone()?;
        state.connections += 1;
        state.load.connections = state.load.connections.max(state.connections);
        drop(state);
        Some((home, Connection(self)))
    }

    fn run(&self, host: &Arc<Host>) {
        // The stored overview of a restarted daemon may lack its newest replicas.
        self.wait_while(host, || {
            host.services.overview().revision == 0 && self.read(host, |_, _| ()).is_none()
        });
        let mut entry = host
            .detached()
            .all()
            .into_iter()
            .find(|it| it.options().0.service_replica() == Some(self.id));
        let assignment = self.read(host, |service, replica| (service.clone(), replica.clone()));
        let outcome = match (&entry, &assignment) {
            (Some(entry), Some((service, replica))) if entry.phase() == Phase::Running => {
                self.watch(host, entry, service, replica)
            }
            (None, Some((service, replica))) if replica.state == ReplicaState::Starting => {
                match self.create(host, service, replica) {
                    Ok(created) => self.watch(host, entry.insert(created), service, replica),
                    Err(outcome) => Some(outcome),
                }
            }
            _ => Some(Observed::Gone).filter(|_| self.is_wanted(host)),
        };
        lock(&self.state).open = None;
        if host.services.is_winding_down() {
            return;
        }
        let stop = || entry.iter().for_each(|entry| container::stop(host, entry));
        if let Some(outcome) = outcome {
            if self.read(host, |service, _| service.current.spec.stops_first()) == Some(true) {
                stop();
            }
            self.observe(host, outcome);
        }
        self.drain(host);
        stop();
        // The container of a failed replica stays for as long as it is listed, for its logs.
        self.wait_while(host, || {
            self.read(host, |_, it| it.is_active() || it.state == ReplicaState::Failed)
                == Some(true)
        });
        if !host.is_stopping() {
            entry.inspect(|entry| container::remove(host, entry));
            self.observe(host, Observed::Gone);
            self.wait_while(host, || self.read(host, |_, _| ()).is_some());
            lock(&host.services.workers).remove(&self.id);
        }
    }

    /// A predecessor that was declared lost may still run here, on the same volumes.
    fn create(
        &self,
        host: &Arc<Host>,
        service: &Service,
        replica: &Replica,
    ) -> Result<Arc<Entry>, Observed> {
        let slot = format!("{}-{}", service.name, replica.slot);
        let is_predecessor = |it: &Arc<Entry>| {
            it.phase() != Phase::Exited
                && it.name().rsplit_once('-').is_some_and(|name| name.0 == slot)
                && it.options().0.service_replica().is_some()
        };
        while service.current.spec.stops_first() && host.detached().all().iter().any(is_predecessor)
        {
            self.wakeup.wait(INTERVAL);
            if !self.is_wanted(host) || host.is_stopping() {
                return Err(Observed::Gone);
            }
        }
        container::create(host, service, replica)
    }

    /// Runs until the replica fails, or (`None`) is not wanted any more.
    fn watch(
        &self,
        host: &Host,
        entry: &Entry,
        service: &Service,
        replica: &Replica,
    ) -> Option<Observed> {
        let (began, spec, mut sample) = (Instant::now(), service.spec_of(replica.version), None);
        let limit = entry.options().0.millicpus.unwrap_or(host.machine.millicpus.min(1000));
        let full_cpu = if replica.reservation.millicpus > 0 {
            replica.reservation.millicpus
        } else {
            limit.into()
        };
        while self.is_wanted(host) && !host.services.is_winding_down() {
            let (health, is_open) = (entry.health(), lock(&self.state).open.is_some());
            let failed = |why: String| Some(Observed::Failed(why));
            let listens = |home: &Served| {
                spec.ports.is_empty()
                    || spec.ports.iter().any(|it| container::connect(home, it.port, PROBE).is_ok())
            };
            match host.home(&entry.name()) {
                _ if entry.phase() != Phase::Running => return failed(exit_reason(entry)),
                _ if health == Health::Unhealthy => return failed("became unhealthy".into()),
                Ok(home) if is_open => self.measure(&home, full_cpu, &mut sample),
                Ok(home)
                    if replica.state == ReplicaState::Ready
                        || health != Health::Starting && listens(&home) =>
                {
                    lock(&self.state).open = Some(home);
                    self.observe(host, Observed::Ready);
                }
                Ok(_) if began.elapsed() > spec.start_timeout => {
                    let what = if health == Health::Starting {
                        "pass its health check"
                    } else {
                        "listen on a published port"
                    };
                    return failed(format!("did not {what} within {:?}", spec.start_timeout));
                }
                _ => {}
            }
            self.wakeup.wait((began.elapsed() / 8).clamp(Duration::from_millis(1), INTERVAL));
        }
        None
    }

    /// Updates the CPU load. `sample` is the time and the CPU microseconds of the last update.
    fn measure(&self, home: &Served, full_millicpus: u64, sample: &mut Option<(Instant, u64)>) {
        if sample.is_none_or(|(time, _)| time.elapsed() >= CPU_INTERVAL) {
            let used = home.usage().iter().map(|it| it.cpu_microseconds).sum();
            if let Some((time, before)) = sample.replace((Instant::now(), used)) {
                let millicpus = used.saturating_sub(before) / time.elapsed().as_millis() as u64;
                lock(&self.state).load.cpu = (millicpus * 100 / full_millicpus.max(1)) as u32;
            }
        }
    }

    /// Waits for the last connection, unless the whole service is removed.
    fn drain(&self, host: &Host) {
        let began = Instant::now();
        let has_time = |service: &Service, _: &Replica| {
            !service.is_removed && began.elapsed() < service.current.spec.drain_timeout
        };
        while self.read(host, has_time) == Some(true)
            && lock(&self.state).connections > 0
            && !host.is_stopping()
        {
            self.wakeup.wait(INTERVAL);
        }
    }

    /// Looks at the cluster's record of this replica, if there is one.
    fn read<T>(&self, host: &Host, look: impl Fn(&Service, &Replica) -> T) -> Option<T> {
        host.services.overview().services.values().find_map(|service| {
            Some(look(
                service,
                service.replicas.iter().find(|it| it.id == self.id && it.node.is_some())?,
            ))
        })
    }

    fn is_wanted(&self, host: &Host) -> bool {
        self.read(host, |_, replica| replica.is_active()) == Some(true)
    }

    fn wait_while(&self, host: &Host, condition: impl Fn() -> bool) {
        while condition() && !host.is_stopping() {
            self.wakeup.wait(Duration::MAX);
        }
    }

    fn observe(&self, host: &Host, observed: Observed) {
        lock(&self.state).observed = observed;
        host.services.reporter.wake();
    }
}

fn exit_reason(entry: &Entry) -> String {
    let details = entry.details(false);
    let cause = details.error.map(|error| format!(" ({error:.300})")).unwrap_or_default();
    format!("exited with code {}{cause}", details.exit.unwrap_or(dvs_api::protocol::EXIT_KILLED))
}
