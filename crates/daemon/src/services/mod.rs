//! The daemon's part in services: it follows the cluster's record, runs the replicas that are assigned to this host,
//! reports on them, and feeds the proxy.

mod agent;
mod container;
mod gateway;
mod logs;
mod reporter;
mod sockets;
mod worker;

use crate::state::Host;
use dvs_api::protocol::Response;
use dvs_api::service::{Edit, Overview, Progress, Service, ServiceRequest};
use dvs_api::sync::lock;
use dvs_api::{Error, ErrorKind};
use dvs_cluster::membership::store::Store;
use dvs_service::proxy::Proxy;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// How long a change of a node takes at most to show in the services' records.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// A daemon's state.
#[derive(Default)]
pub(crate) struct Services {
    started: OnceLock<()>,
    overview: Mutex<Arc<Overview>>,
    /// Started with the first service.
    pub(crate) proxy: OnceLock<Arc<Proxy>>,
    workers: Mutex<BTreeMap<u64, Arc<worker::Worker>>>,
    /// Why ports are not published, by service.
    warnings: Mutex<BTreeMap<String, String>>,
    is_winding_down: AtomicBool,
    agent: Wakeup,
    reporter: Wakeup,
}

/// Ends one thread's current or next wait.
#[derive(Default)]
struct Wakeup(Mutex<bool>, Condvar);

impl Wakeup {
    fn wake(&self) {
        *lock(&self.0) = true;
        self.1.notify_one();
    }

    /// Returns false after the timeout.
    fn wait(&self, timeout: Duration) -> bool {
        std::mem::take(
            &mut *self
                .1
                .wait_timeout_while(lock(&self.0), timeout, |woken| !*woken)
                .unwrap_or_else(PoisonError::into_inner)
                .0,
        )
    }
}

impl Services {
    fn overview(&self) -> Arc<Overview> {
        Arc::clone(&lock(&self.overview))
    }

    /// The node is about to stop, so the ends of its replicas are no failures.
    pub(crate) fn wind_down(&self) {
        self.is_winding_down.store(true, Ordering::SeqCst);
        self.reporter.wake();
    }

    pub(crate) fn report_now(&self) {
        self.reporter.wake();
    }

    fn is_winding_down(&self) -> bool {
        self.is_winding_down.load(Ordering::SeqCst)
    }

    pub(crate) fn end(&self) {
        self.wind_down();
        self.proxy.get().inspect(|proxy| proxy.stop());
        self.agent.wake();
        lock(&self.workers).values().for_each(|worker| worker.wakeup.wake());
    }
}

impl Host {
    /// Called when the daemon starts. A node outside a cluster starts nothing unless it has services or replicas.
    pub(crate) fn resume_services(self: &Arc<Self>) {
        let (folder, name) = self.overview_file();
        let has_replicas =
            || self.detached().all().iter().any(|it| it.options().0.service_replica().is_some());
        if self.config().session.is_none()
            && (self.membership().is_some() || folder.join(name).exists() || has_replicas())
        {
            self.start_services();
        }
    }

    fn start_services(self: &Arc<Self>) {
        self.services.started.get_or_init(|| {
            let (folder, name) = self.overview_file();
            let stored =
                postcard::from_bytes(&std::fs::read(folder.join(name)).unwrap_or_default());
            *lock(&self.services.overview) =
                Arc::new(Overview { revision: 0, ..stored.unwrap_or_default() });
            self.in_background("service-watch", Host::watch_services);
            self.in_background("service-agent", agent::run);
            self.in_background("service-report", reporter::run);
        });
    }

    /// The folder and name of the last overview. With it, a daemon that restarts without a majority goes on serving.
    fn overview_file(&self) -> (PathBuf, String) {
        let config = self.config();
        let folder = if config.member {
            Store::below(&config.state).log().with_file_name("")
        } else {
            config.state.clone()
        };
        (folder, format!("{OVERVIEW_PREFIX}{}", config.name))
    }

    fn watch_services(self: &Arc<Self>) {
        while let Ok(coordinator) = self.coordinator() {
            let known = self.services.overview().revision;
            if let Some(overview) =
                coordinator.watch_services(known).filter(|it| it.revision > known)
            {
                *lock(&self.services.overview) = Arc::new(overview);
                self.services.agent.wake();
            }
        }
    }

    /// Waits until the replicas have left this drained node. Returns a sentence for each service that cannot.
    pub(crate) fn await_eviction(self: &Arc<Self>) -> Vec<String> {
        let began = Instant::now();
        let obstacle = |service: &Service| {
            let why = match service.progress() {
                _ if began.elapsed() < SETTLE_TIME => return None,
                Progress::Stuck(replica) => &replica.reason,
                _ if self.lease().is_zero() => "the cluster has no leader; see: dvs cluster status",
                _ if !self.standings.own().drained => "the node is not drained any more",
                _ => return None,
            };
            Some(format!(
                "service {} cannot leave node {}: {why}",
                service.name,
                self.config().name
            ))
        };
        let is_here = |service: &&Service| {
            service
                .replicas
                .iter()
                .any(|it| it.is_running() && lock(&self.services.workers).contains_key(&it.id))
        };
        loop {
            if let Some(obstacles) =
                self.services.overview().services.values().filter(is_here).map(obstacle).collect()
            {
                return obstacles;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

/// Starts the name of the file with a node's last overview.
const OVERVIEW_PREFIX: &str = "services-1-";

/// The nodes outside a cluster that had services when they last ran.
#[must_use]
pub fn nodes_with_services(state: &std::path::Path) -> Vec<String> {
    let node = |file: std::fs::DirEntry| {
        let node = file.file_name().to_str()?.strip_prefix(OVERVIEW_PREFIX)?.to_owned();
        let overview: Overview = postcard::from_bytes(&std::fs::read(file.path()).ok()?).ok()?;
        overview.services.values().any(|it| !it.is_removed).then_some(node)
    };
    state.read_dir().into_iter().flatten().flatten().filter_map(node).collect()
}

/// Answers a command.
pub(crate) fn answer(host: &Arc<Host>, request: ServiceRequest) -> Result<Response, Error> {
    if matches!(&request, ServiceRequest::Edit(_, dvs_api::service::Edit::Create(spec, _)) if spec.is_global())
    {
        let level =
            host.coordinator()?.require_level(dvs_api::level::Level::STAGED, "a global service");
        level.map_err(|failure| dvs_api::ErrorKind::Conflict.wrap(failure))?;
    }
    Ok(Response::Services(match request {
        ServiceRequest::List if host.services.started.get().is_none() => {
            Overview { revision: 1, ..Overview::default() }
        }
        ServiceRequest::List => {
            let (coordinator, known) = (host.coordinator()?, host.services.overview());
            // Commands of a cluster without services do not wait for its leader.
            let asks = !host.config().member
                || coordinator.is_in_contact()
                || known.revision == 0 && !known.services.is_empty();
            asks.then(|| coordinator.services().ok())
                .flatten()
                .unwrap_or_else(|| Overview { revision: 0, ..(*known).clone() })
        }
        ServiceRequest::Edit(node, Edit::LabelNode(..)) if !host.knows_name(&node) => {
            return Err(
                ErrorKind::NotFound.error(format!("no node is called {node}; see: dvs node ls"))
            );
        }
        ServiceRequest::Edit(name, edit) => {
            host.start_services();
            // Without a leader, a read fails with a certain outcome; a change might be committed later.
            host.coordinator()?
                .services()
                .map_err(|failure| ErrorKind::Unavailable.wrap(failure))?;
            host.coordinator()?.edit_service(name, edit)?
        }
        ServiceRequest::Template(name, version) => {
            let coordinator = host.coordinator()?;
            let kind = || {
                if coordinator.is_in_contact() { ErrorKind::Other } else { ErrorKind::Unavailable }
            };
            let template = coordinator.template(&name, version);
            return Ok(Response::Template(template.map_err(|it| kind().wrap(it))?));
        }
    }))
}
