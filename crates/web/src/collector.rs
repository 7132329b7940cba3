//! Asks all daemons at once, and goes on without those that are slow.
//!
//! Each kind of question has its own connection. A question about processes waits for every node of a container, so a
//! lost node delays it for many seconds; the list of containers must not wait behind it.

use dvs_api::Failure;
use dvs_api::client::Client;
use dvs_api::manage::ContainerDetails;
use dvs_api::protocol::{NodeInfo, ProcessInfo};
use dvs_api::replication::{Catalog, PeriodicStatus, ReplicationRequest};
use dvs_api::service::Overview;
use dvs_api::settings::Settings;
use dvs_engine::daemons::Daemon;
use dvs_engine::monitor::usage::{self, Meter, Row};
use dvs_engine::{Engine, containers};
use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

/// A daemon that has not answered for this long counts as unreachable.
pub(super) const TIMEOUT: Duration = Duration::from_secs(3);
/// Reading processes is costly, so one machine is asked about 1,000 a second at most.
const PROCESS_COST: Duration = Duration::from_millis(1);
const BURST: u32 = 500;

/// A connection, and the counters of the last answer on it.
type Session = (Client, Meter);
type Answer<T> = Result<(Session, T), Failure>;

/// One question to one daemon.
#[derive(Default)]
pub(super) struct Source<T> {
    /// The last answer.
    pub(super) value: T,
    /// Why that is not current.
    pub(super) error: Option<Failure>,
    session: Option<Session>,
    pending: Option<(Instant, Receiver<Answer<T>>)>,
}

/// What one daemon has said.
#[derive(Default)]
pub(super) struct Host {
    pub(super) state: Source<(NodeInfo, Vec<ContainerDetails>)>,
    pub(super) load: Source<(Vec<Row>, Vec<ProcessInfo>)>,
    /// Asked for only while it has a container with `--checkpoint-every`.
    pub(super) checkpoints: Source<BTreeMap<u64, PeriodicStatus>>,
    /// When it was last asked for its load.
    asked: Option<Instant>,
}

/// The last answers of the whole cluster.
pub(super) struct Collector {
    engine: Engine,
    pub(super) hosts: BTreeMap<Daemon, Host>,
    pub(super) shared: Source<(Catalog, Overview)>,
    pub(super) has_load: bool,
    /// Until when the budget of each member, or of this machine, is spent.
    debts: BTreeMap<Option<String>, Instant>,
}

impl<T: Send + 'static> Source<T> {
    /// Asks in the background, unless the last question is still open.
    fn begin(
        &mut self,
        engine: &Engine,
        daemon: &Daemon,
        ask: fn(&mut Session) -> Result<T, Failure>,
    ) {
        self.finish(Duration::ZERO);
        self.pending.get_or_insert_with(|| {
            let (daemon, session, (sender, answer)) =
                (daemon.clone(), self.session.take(), channel());
            let engine = engine.clone();
            std::thread::spawn(move || {
                let session = session
                    .map_or_else(|| engine.ask_daemon(&daemon, |_| Ok(Meter::default())), Ok);
                drop(sender.send(
                    session.and_then(|mut session| ask(&mut session).map(|value| (session, value))),
                ));
            });
            (Instant::now(), answer)
        });
    }

    /// Takes the answer if it comes within `limit` of its question.
    fn finish(&mut self, limit: Duration) {
        let Some((began, answer)) = &self.pending else { return };
        match answer.recv_timeout(limit.saturating_sub(began.elapsed())) {
            Ok(Ok((session, value))) => {
                *self = Source { value, error: None, session: Some(session), pending: None }
            }
            Ok(Err(failure)) => (self.error, self.pending) = (Some(failure), None),
            Err(_) if began.elapsed() >= TIMEOUT => {
                self.error =
                    Some(Failure::new(format!("no answer for {} s", began.elapsed().as_secs())));
            }
            Err(_) => {}
        }
    }
}

impl Collector {
    /// A first look, with or without usage and processes.
    pub(super) fn new(engine: &Engine, has_load: bool) -> Collector {
        let (hosts, shared, debts) = Default::default();
        let mut collector = Collector { engine: engine.clone(), hosts, shared, has_load, debts };
        collector.refresh(TIMEOUT);
        collector
    }

    /// Asks again, and waits at most `limit`. Later answers count at the next call.
    pub(super) fn refresh(&mut self, limit: Duration) {
        let daemons = self.engine.daemons(true);
        self.hosts.retain(|daemon, _| daemons.contains(daemon));
        for daemon in &daemons {
            let host = self.hosts.entry(daemon.clone()).or_default();
            host.state.begin(&self.engine, daemon, |(client, _)| {
                Ok((client.node()?, containers::of_node(client, true)?))
            });
            let is_periodic = |it: &ContainerDetails| {
                Settings::of(&it.options).is_ok_and(|it| it.checkpoint_every.is_some())
            };
            if host.state.value.1.iter().any(is_periodic) {
                host.checkpoints.begin(&self.engine, daemon, |(client, _)| {
                    client.replication(ReplicationRequest::PeriodicStatus)
                });
            }
        }
        if self.has_load {
            self.ask_for_loads();
        }
        match daemons.first() {
            Some(daemon) => self.shared.begin(&self.engine, daemon, |(client, _)| {
                Ok((client.replication(ReplicationRequest::Catalog)?, client.services()?))
            }),
            None => self.shared = Source::default(),
        }
        self.shared.finish(limit);
        for host in self.hosts.values_mut() {
            host.state.finish(limit);
            host.load.finish(limit);
            host.checkpoints.finish(limit);
        }
    }

    /// Asks each machine about as many processes as its budget allows. The daemons of this machine take turns.
    fn ask_for_loads(&mut self) {
        let (now, mut hosts) = (Instant::now(), Vec::from_iter(&mut self.hosts));
        hosts.sort_by_key(|(_, host)| host.asked);
        self.debts.retain(|_, until| *until > now);
        for (daemon, host) in hosts.into_iter().filter(|(_, it)| it.state.error.is_none()) {
            let debt = self
                .debts
                .entry(matches!(daemon, Daemon::Member(_)).then(|| daemon.name()))
                .or_insert(now);
            if *debt <= now + BURST * PROCESS_COST {
                *debt += host.load.value.1.len() as u32 * PROCESS_COST;
                host.asked = Some(now);
                host.load.begin(&self.engine, daemon, |(client, meter)| {
                    Ok((
                        meter.rows(usage::usage(client)?, dvs_sys::clock::monotonic()),
                        containers::processes(client, None)?,
                    ))
                });
            }
        }
    }

    /// The names of the daemons whose answers are missing.
    pub(super) fn missing(&self) -> Vec<String> {
        self.hosts
            .iter()
            .filter(|(_, it)| it.state.error.is_some() || it.load.error.is_some())
            .map(|(daemon, _)| daemon.name())
            .collect()
    }
}
