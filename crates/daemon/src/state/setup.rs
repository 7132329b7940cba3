//! How a host is put together: that of a daemon, and that of the one container in a shim.

use super::Host;
use crate::machine::Machine;
use crate::peers;
use crate::shim::{Duty, Pool};
use crate::tunnel::Streams;
use dvs_api::protocol::Failure;
use dvs_api::rpc::ENDPOINT;
use dvs_cluster::clock_skew::Clocks;
use dvs_cluster::eligibility::Standings;
use dvs_cluster::membership::Membership;
use dvs_cluster::membership::store::Store;
use dvs_dvk::{Accepted, DcId, Node, NodeConfig, NodeEvent, NodeId};
use dvs_runtime::prewarm::{Guess, Warm};
use dvs_store::config::DaemonConfig;
use dvs_store::folders::link_socket;
use dvs_sys::clock;
use dvs_sys::poll::EventFd;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Condvar, Mutex, Weak};
use std::time::Duration;

/// Something is written on every link at least this often.
const HEARTBEAT: Duration = Duration::from_secs(4);
/// A daemon that was silent for so long is given up.
const SILENCE: Duration = Duration::from_secs(15);

/// A number for a new life, higher than those before it.
pub(crate) fn new_incarnation() -> u64 {
    u64::try_from(clock::real()).unwrap_or(1).max(1)
}

/// How the links of a node are made.
pub(crate) fn link_config(config: &DaemonConfig, incarnation: u64) -> NodeConfig {
    // The kernel cuts a unix socket the moment that its process ends; heartbeats are for daemons
    // that live and answer nothing, and every one of them wakes an idle machine.
    NodeConfig {
        heartbeat: HEARTBEAT,
        silence: SILENCE,
        ..NodeConfig::new(config.id, config.cluster, incarnation)
    }
}

impl Host {
    /// Makes that of a daemon, and listens for other daemons.
    pub(crate) fn make(config: DaemonConfig) -> Result<Arc<Host>, Failure> {
        let dvk = Node::new(link_config(&config, new_incarnation()));
        // Containers that span permanent nodes have the links of their shims, which are never renewed.
        if config.session.is_none() {
            dvk.renew_sessions();
        }
        let mut host = Host::plain(config, dvk, Machine::look())?;
        let (config, dvk) = (&host.config, &host.dvk);
        dvk.listen(link_socket(&config.folder))
            .map_err(|error| Failure::new(format!("node {}: {error}", config.name)))?;
        let store = config.member.then(|| Store::below(&config.state));
        host.membership = store.map(|store| Membership::open(store, dvk)).transpose()?;
        host.detached = crate::detached::Registry::load(config);
        if config.session.is_none() {
            host.warm = Some(Warm::of(config, dvk.incarnation(), Guess::default()));
            host.shims = Pool::new(config);
        }
        let host = host.open();
        let weak = Arc::downgrade(&host);
        host.dvk.set_router(move |id, connection| {
            weak.upgrade().is_some_and(|host| match connection {
                Accepted::Tcp(socket) if id == dvs_cluster::coordinator::ROUTE => {
                    let accepted =
                        host.coordinator().and_then(|coordinator| coordinator.accept(socket));
                    accepted
                        .inspect_err(|failure| log::debug!("consensus connection: {failure}"))
                        .is_ok()
                }
                Accepted::Tcp(socket) if id == dvs_service::proxy::ROUTE => {
                    host.services.proxy.get().is_some_and(|it| it.accept(socket))
                }
                other => host.shims.route(id, &other),
            })
        });
        if host.membership.is_some() {
            host.coordinator()?;
        }
        host.neighbourhood.open(&host.context())?;
        peers::keep_linked(&host)?;
        Ok(host)
    }

    /// Makes that of a container in a shim, which listens nowhere.
    pub(crate) fn for_shim(
        config: DaemonConfig,
        dvk: Node,
        machine: Machine,
        warm: &Arc<Warm>,
        duty: Duty,
    ) -> Result<Arc<Host>, Failure> {
        let names = Mutex::new(duty.members().into_iter().collect());
        let plain = Host::plain(config, dvk, machine)?;
        Ok(Host { names, warm: Some(Arc::clone(warm)), duty: Some(duty), ..plain }.open())
    }

    fn plain(config: DaemonConfig, dvk: Node, machine: Machine) -> Result<Host, Failure> {
        let failed =
            |error: &dyn std::fmt::Display| Failure::new(format!("node {}: {error}", config.name));
        let stop = EventFd::new().map_err(|error| failed(&error))?;
        let own = dvk.dc(DcId(u64::from(config.id)), NodeId(config.id));
        let endpoint = own.bind(ENDPOINT).map_err(|error| failed(&error))?;
        Ok(Host {
            stop,
            warm: None,
            shims: Pool::default(),
            duty: None,
            machine,
            started: u64::try_from(clock::real() / 1_000_000_000).unwrap_or(0),
            dvk,
            endpoint,
            homes: Mutex::default(),
            leaving: Mutex::default(),
            homes_changed: Condvar::new(),
            neighbourhood: Arc::default(),
            detached: crate::detached::Registry::default(),
            events: crate::events::Events::new(&config.name),
            ending: AtomicBool::new(false),
            parts: Mutex::default(),
            names: Mutex::new(BTreeMap::from([(config.id, config.name.clone())])),
            clocks: Clocks::default(),
            standings: Standings::load(&config, dvs_runtime::messages::protocol_versions()),
            membership: None,
            coordinator: Mutex::default(),
            replication: Default::default(),
            services: Default::default(),
            streams: Streams::default(),
            renewing: AtomicBool::new(false),
            config,
        })
    }

    /// From now on it answers others, and hears of their ends.
    fn open(self) -> Arc<Host> {
        let host = Arc::new(self);
        let weak = Arc::downgrade(&host);
        host.endpoint.set_handler(move |message| {
            if let Some(host) = weak.upgrade() {
                host.asked(message);
            }
        });
        let weak: Weak<Host> = Arc::downgrade(&host);
        host.dvk.on_peer(move |event| {
            if let NodeEvent::Refused { reason } = event {
                log::warn!("link: {reason}");
                return;
            }
            log::debug!("link: {event:?}");
            let Some(host) = weak.upgrade() else { return };
            match event {
                NodeEvent::NodeUp { node, .. } => {
                    // The links of a shim begin with every container.
                    if host.duty.is_none() {
                        log::info!("node {} is linked", node.0);
                    }
                    host.shims.compare(&host, node.0);
                }
                NodeEvent::NodeDown { node, incarnation, .. } => {
                    host.node_lost(node.0, *incarnation);
                    let stays = host.duty.is_none() && host.config.session.is_none();
                    if stays && host.membership.is_none() && !host.is_stopping() {
                        crate::reconnect::with(&host, node.0);
                    }
                }
                NodeEvent::Refused { .. } => {}
            }
            if let Some(membership) = &host.membership {
                membership.wake();
            }
        });
        host
    }
}
