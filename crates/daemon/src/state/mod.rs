//! What a daemon has: its identity, its links to other daemons, the containers that have a part on it.
//! `asking` and `answering` are its talk with other daemons.

mod container;
mod context;
mod rpc_client;
mod rpc_server;
mod setup;

pub(crate) use container::Served;
pub(crate) use setup::{link_config, new_incarnation};

use crate::machine::Machine;
use crate::peers;
use crate::shim::{Duty, Pool};
use crate::tunnel::Streams;
use dvs_api::names;
use dvs_api::protocol::{
    ContainerInfo, ContainerOptions, EXIT_KILLED, Failure, NetworkOption, NodeInfo, Peer,
    ProcessInfo, ProgramOptions, Ticket,
};
use dvs_api::sync::lock;
use dvs_api::{Error, ErrorKind};
use dvs_cluster::clock_skew::Clocks;
use dvs_cluster::eligibility::Standings;
use dvs_cluster::membership::Membership;
use dvs_container::Prepared;
use dvs_dvk::{Endpoint, Node};
use dvs_runtime::handle::Started;
use dvs_runtime::home::{Follower, Home, Notify, Plan};
use dvs_runtime::net::neighbours::Neighbourhood;
use dvs_runtime::part::Part;
use dvs_runtime::prewarm::Warm;
use dvs_runtime::prewarm::tree::{Ahead, PlannedFolder};
use dvs_runtime::sandbox::missing_network;
use dvs_runtime::takeover::{KeptStreams, Lasting, adopt};
use dvs_store::config::DaemonConfig;
use dvs_store::folders::{
    MAX_CONTAINERS, OwnedFolder, container_folder, fresh_number, link_socket,
};
use dvs_sys::poll::EventFd;
use rpc_server::PartSlot;
use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError};
use std::time::Duration;

/// How long connecting to another daemon may take.
const LINK_PATIENCE: Duration = Duration::from_secs(10);
/// How long an ending daemon waits for containers that are being made. Building takes no longer.
const END_PATIENCE: Duration = Duration::from_secs(25);
/// Numbers of containers are above these; below are the daemons' own, one for each node.
const FIRST_CONTAINER: u64 = 1 << 32;

/// Why this machine cannot give a container the network of a DC, once that is known.
static NO_NETWORK: OnceLock<String> = OnceLock::new();

/// A container whose home this is.
enum Slot {
    /// Being made, with this number: the name is taken.
    Reserved(u64),
    /// Running.
    Running(Served),
}

impl Slot {
    fn id(&self) -> u64 {
        match self {
            Slot::Reserved(id) => *id,
            Slot::Running(served) => served.id(),
        }
    }
}

/// See the module.
pub(crate) struct Host {
    config: DaemonConfig,
    stop: EventFd,
    pub(crate) machine: Machine,
    started: u64,
    dvk: Node,
    /// Asks other daemons.
    endpoint: Endpoint,
    homes: Mutex<BTreeMap<String, Slot>>,
    /// Containers that have ended, as far as their users can see; they have no name any more.
    leaving: Mutex<Vec<Arc<Home>>>,
    /// A container was made, or was not.
    homes_changed: Condvar,
    neighbourhood: Arc<Neighbourhood>,
    detached: crate::detached::Registry,
    events: crate::events::Events,
    /// The daemon ends: no container is made any more.
    ending: AtomicBool,
    parts: Mutex<BTreeMap<u64, PartSlot>>,
    names: Mutex<BTreeMap<u16, String>>,
    pub(crate) clocks: Clocks,
    pub(crate) standings: Standings,
    membership: Option<Arc<Membership>>,
    pub(crate) coordinator: Mutex<Option<Arc<dvs_cluster::coordinator::Coordinator>>>,
    pub(crate) replication: crate::replication::Replication,
    pub(crate) services: crate::services::Services,
    streams: Streams,
    /// Its life was given up by others: it is to begin a new one.
    renewing: AtomicBool,
    shims: Pool,
    duty: Option<Duty>,
    /// A container that is prepared; a daemon that lives for one command has none.
    warm: Option<Arc<Warm>>,
}

impl Host {
    /// Its shims; only a daemon that stays has any.
    pub(crate) fn shims(&self) -> &Pool {
        &self.shims
    }

    /// What it is told, if it is the host of a container in a shim.
    pub(crate) fn duty(&self) -> Option<&Duty> {
        self.duty.as_ref()
    }

    /// How many containers of other homes have a part here.
    pub(crate) fn parts(&self) -> usize {
        self.shims.parts().len() + lock(&self.parts).len()
    }

    /// Its place in a cluster of hosts.
    pub(crate) fn membership(&self) -> Option<&Arc<Membership>> {
        self.membership.as_ref()
    }

    /// Byte streams to nodes that are reached by nothing else.
    pub(crate) fn streams(&self) -> &Streams {
        &self.streams
    }

    /// What a node is called.
    pub(crate) fn name_of(&self, node: u16) -> String {
        lock(&self.names).get(&node).cloned().unwrap_or_else(|| format!("n{node}"))
    }

    /// Whether a node of this name is or was linked, or is a member of the cluster.
    pub(crate) fn knows_name(&self, name: &str) -> bool {
        lock(&self.names).values().any(|known| known == name)
    }

    /// The name of a node is known.
    pub(crate) fn name_node(&self, node: u16, name: String) {
        lock(&self.names).insert(node, name);
    }

    /// Another node has given this life up, so there can be no link to it any more: the daemon
    /// begins a new life as soon as nothing runs on it. On the side of a partition that lost its lease, it has its
    /// guard restart it, which its containers survive. After a mere timeout, only an older release does this.
    pub(crate) fn life_is_over(&self) {
        let has_lapsed = lock(&self.coordinator).as_ref().is_some_and(|it| it.has_lapsed());
        if has_lapsed
            && self.may_stop(false).is_err()
            && self.may_restart().is_ok()
            && crate::guard::is_parent()
        {
            log::warn!("another node has declared this one lost: the daemon restarts");
            crate::shim::replicas::kill_self();
        }
        if self.may_stop(false).is_ok() && !self.renewing.swap(true, Ordering::SeqCst) {
            log::warn!(
                "another node has declared this one lost: it restarts with a new incarnation"
            );
            self.stop();
        }
    }

    /// Whether its end is to be followed by a new life.
    pub(crate) fn is_renewing(&self) -> bool {
        self.renewing.load(Ordering::SeqCst)
    }

    /// Who it is.
    pub(crate) fn config(&self) -> &DaemonConfig {
        &self.config
    }

    /// Its number.
    pub(crate) fn node(&self) -> u16 {
        self.config.id
    }

    /// Its links and endpoints.
    pub(crate) fn dvk(&self) -> &Node {
        &self.dvk
    }

    /// Prepares the next container, if this daemon does.
    fn fill_warm(&self) {
        if let Some(warm) = &self.warm {
            warm.fill();
        }
    }

    /// Containers that live without a command.
    pub(crate) fn detached(&self) -> &crate::detached::Registry {
        &self.detached
    }

    /// What happens here.
    pub(crate) fn events(&self) -> &crate::events::Events {
        &self.events
    }

    /// Everything on it is being ended.
    pub(crate) fn is_stopping(&self) -> bool {
        self.ending.load(Ordering::SeqCst)
    }

    /// Readable when the daemon is to end.
    pub(crate) fn stopping(&self) -> BorrowedFd<'_> {
        self.stop.as_fd()
    }

    /// Ends the daemon.
    pub(crate) fn stop(&self) {
        if let Err(error) = self.stop.signal() {
            log::error!("telling the main thread to end: {error}");
        }
    }

    /// Ends everything that runs on it, and its links.
    pub(crate) fn end(&self) {
        self.ending.store(true, Ordering::SeqCst);
        self.services.end();
        if let Some(membership) = &self.membership {
            membership.end();
        }
        // Those that are being made end themselves as soon as they see it.
        let made = |homes: &mut BTreeMap<String, Slot>| {
            homes.values().any(|slot| matches!(slot, Slot::Reserved(_)))
        };
        let waited = self.homes_changed.wait_timeout_while(lock(&self.homes), END_PATIENCE, made);
        let (reserved, _) = waited.unwrap_or_else(PoisonError::into_inner);
        // With this process what they consist of ends; their files would stay.
        let stuck: Vec<u64> = reserved
            .values()
            .filter_map(|slot| match slot {
                Slot::Reserved(id) => Some(*id),
                Slot::Running(_) => None,
            })
            .collect();
        drop(reserved);
        for id in stuck {
            let path = self.container_folder(id);
            log::error!("a container is still being made; removing {}", path.display());
            if let Err(error) = dvs_store::folders::remove_tree(&path) {
                log::warn!("cannot remove {}: {error}", path.display());
            }
        }
        // That of a shim serves the next container, too.
        if let (Some(warm), None) = (&self.warm, &self.duty) {
            warm.end();
        }
        let mut homes = self.running();
        homes.extend(lock(&self.leaving).iter().cloned().map(Served::Here));
        let parts: Vec<Arc<Part>> = lock(&self.parts)
            .values()
            .filter_map(|slot| match slot {
                PartSlot::Ready(part) => Some(Arc::clone(part)),
                _ => None,
            })
            .collect();
        // An origin that hears how its programs are killed does not start them again. These links serve one container.
        if (self.duty.is_some() || self.config.session.is_some())
            && parts.iter().any(|part| part.description.retries_lost())
        {
            self.dvk.peers().into_iter().for_each(|(node, _)| self.dvk.give_up(node));
        }
        let end_homes = || drop(dvs_pool::each(&homes, Served::end));
        let end_parts = || drop(dvs_pool::each(&parts, |part| part.end()));
        dvs_pool::all(&[&end_homes, &end_parts]);
        self.await_joins();
        self.settle_detached(END_PATIENCE);
        self.shims.end();
        self.replication.end();
        let coordinator = lock(&self.coordinator).take();
        coordinator.inspect(|coordinator| coordinator.stop());
        self.dvk.close();
    }

    pub(crate) fn running(&self) -> Vec<Served> {
        let homes = lock(&self.homes);
        let running = homes.values().filter_map(|slot| match slot {
            Slot::Running(home) => Some(home.clone()),
            Slot::Reserved(_) => None,
        });
        running.collect()
    }

    /// Facts.
    pub(crate) fn info(&self) -> NodeInfo {
        let containers = self.parts() + lock(&self.homes).len();
        let linked = self.linked();
        let refused = self.membership.as_ref().and_then(|member| member.warning());
        let warning = refused
            .or_else(|| self.version_warning())
            .or_else(|| self.clocks.warning(&linked, |node| self.name_of(node)));
        NodeInfo {
            name: self.config.name.clone(),
            id: self.config.id,
            pid: std::process::id(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            kernel: self.machine.kernel.clone(),
            millicpus: self.machine.millicpus,
            memory: self.machine.memory,
            started: self.started,
            containers: u32::try_from(containers).unwrap_or(u32::MAX),
            linked,
            ephemeral: self.config.session.is_some(),
            link: link_socket(&self.config.folder),
            address: self.membership.as_ref().map(|member| member.address().to_string()),
            links: self.shims.with_traffic(peers::links(&self.dvk)),
            down: false,
            drained: self.standings.own().drained,
            refused: self.dvk.refused_connections(),
            warning,
        }
    }

    /// Links to other daemons, and tells them its name.
    pub(crate) fn link(&self, peers: &[Peer]) -> Result<(), Failure> {
        for peer in peers {
            self.dvk.connect(peer.id, &peer.link, LINK_PATIENCE).map_err(|error| {
                Failure::new(format!(
                    "node {} cannot reach node {}: {error}",
                    self.config.name, peer.name
                ))
            })?;
            self.greet(peer.id, &peer.name)?;
        }
        Ok(())
    }

    /// Says its name to a node that it has connected to.
    pub(crate) fn greet(&self, node: u16, name: &str) -> Result<(), Failure> {
        self.name_node(node, name.to_owned());
        self.greet_all(&[node]).remove(&node).map_or(Ok(()), Err)
    }

    /// Makes a container and runs its first program. `kept`: where a detached container, whose name is its
    /// own already, keeps its files.
    pub(crate) fn run(
        self: &Arc<Self>,
        options: ContainerOptions,
        program: ProgramOptions,
        descriptors: Vec<OwnedFd>,
        notify: Notify,
        kept: Option<PathBuf>,
    ) -> Result<Started, Failure> {
        if let Some(kept) = &kept
            && let Some(nodes) = self.nodes_for_shims(&options, Some(kept))
        {
            return self.run_kept(&nodes, (options, program), &descriptors, kept.clone());
        }
        let (name, home, lacking) = self.make_container(options, &program, notify, kept)?;
        self.enter(&name, Served::Here(Arc::clone(&home)));
        match home.start(&program, descriptors, Follower::First) {
            Ok((running, terminal)) => {
                log::info!("container {name} runs on {}", home.info().nodes.join(", "));
                self.fill_warm();
                Ok(Started {
                    container: name,
                    pid: running.pid(),
                    warnings: home.warnings().into_iter().chain(lacking).collect(),
                    terminal,
                    program: running,
                })
            }
            Err(failure) => {
                home.end();
                self.forget(&name);
                self.fill_warm();
                Err(failure)
            }
        }
    }

    /// Makes a container. On a machine that cannot give it the network of a DC it has a loopback of its own, if
    /// that is enough, and a warning.
    fn make_container(
        self: &Arc<Self>,
        mut options: ContainerOptions,
        program: &ProgramOptions,
        notify: Notify,
        kept: Option<PathBuf>,
    ) -> Result<(String, Arc<Home>, Option<String>), Failure> {
        let notify = Arc::new(notify);
        let may_lack = options.network == NetworkOption::Dc && !options.network_needed;
        let mut lacks = NO_NETWORK.get().filter(|_| may_lack);
        // Twice at most.
        loop {
            if lacks.is_some() {
                options.network = NetworkOption::None;
            }
            let (name, id) = self.reserve(options.name.as_deref(), kept.is_some())?;
            let told = Arc::clone(&notify);
            let notify = Box::new(move |text: String| told(text));
            let made = self.members(&options).and_then(|members| {
                let (options, kept) = (options.clone(), kept.clone());
                self.make_home(options, program, members, (&name, id), notify, kept)
            });
            match made {
                Ok(home) if !self.ending.load(Ordering::SeqCst) => {
                    let warning = |why: &String| {
                        format!(
                            "this container has no outbound network access, and each of its nodes has a separate localhost: {why} (see dvs doctor; --network none silences this warning)"
                        )
                    };
                    return Ok((name, home, lacks.map(warning)));
                }
                Ok(home) => {
                    home.end();
                    self.forget(&name);
                    return Err(self.is_ending().into());
                }
                Err(failure) => {
                    self.forget(&name);
                    let why = if may_lack && lacks.is_none() { missing_network() } else { None };
                    let Some(why) = why else { return Err(failure) };
                    lacks = Some(NO_NETWORK.get_or_init(|| why));
                }
            }
        }
    }

    fn make_home(
        self: &Arc<Self>,
        options: ContainerOptions,
        program: &ProgramOptions,
        members: Vec<(u16, String)>,
        (name, id): (&str, u64),
        notify: Notify,
        kept: Option<PathBuf>,
    ) -> Result<Arc<Home>, Failure> {
        if self.duty.is_none() && dvs_api::settings::Settings::of(&options)?.needs_fence() {
            return Err(Failure::new(
                "replicated files need the persistent nodes of a cluster; see: dvs node ls",
            ));
        }
        let mut path = self.container_folder(id);
        let called = program.arguments.first().map(|word| word.0.as_slice());
        let plain = kept.is_none() && !can_grow(&options) && Ahead::suits(&options, members.len());
        let folder = match self.ahead(plain.then_some(options.network), called) {
            Some(ready) => {
                path.clone_from(&ready.1.folder.path);
                PlannedFolder::Ahead(Box::new(ready))
            }
            None => {
                let made = OwnedFolder::make(&path)?;
                let in_use = || Failure::new(format!("{} is in use", path.display()));
                PlannedFolder::New(made.ok_or_else(in_use)?)
            }
        };
        let words = program.arguments.iter().map(|word| String::from_utf8_lossy(&word.0));
        let command: Vec<_> = words.collect();
        // Of containers over several nodes more than one daemon knows a part.
        let lasts = kept.is_some() && members.len() == 1 && self.duty.is_none();
        let lasting = lasts.then(Lasting::new).transpose().map_err(|error| {
            Failure::new(format!("container {name}: {}", dvs_api::error::reason(&error)))
        })?;
        let made = Home::make(
            &self.context(),
            Plan {
                id,
                name: name.to_owned(),
                options,
                members,
                folder,
                command: command.join(" "),
                defaults: program.into(),
                notify,
                lasting,
                kept,
            },
        );
        if made.is_err() {
            // What was half made may be held on to by threads that end later than this process.
            if let Err(error) = dvs_store::folders::remove_tree(&path) {
                log::warn!("cannot remove {}: {error}", path.display());
            }
        }
        made
    }

    /// A prepared container with its tree, if there is one and this one can have it; then `plain` is its network.
    fn ahead(
        &self,
        plain: Option<NetworkOption>,
        program: Option<&[u8]>,
    ) -> Option<(Prepared, Ahead)> {
        let warm = self.warm.as_ref()?;
        let Some(network) = plain else {
            warm.expect_bare();
            return None;
        };
        warm.take_with_tree(network, program)
    }

    /// Goes on with a container of a daemon that has died: its first program, and the streams that were
    /// kept of it.
    ///
    /// # Errors
    /// Why it cannot; then it ends, or has ended.
    pub(crate) fn adopt(
        self: &Arc<Self>,
        name: &str,
        number: &str,
    ) -> Result<(Started, KeptStreams), Failure> {
        let id = u64::from_str_radix(number, 16)
            .map_err(|_| Failure::new(format!("{number:?} is not a container number")))?;
        if let Some(remote) = self.shims.get(id) {
            return remote.adopt(self, name);
        }
        let folder = self.container_folder(id);
        let (home, started, streams) = adopt::adopt(&self.context(), id, name, folder)?;
        self.enter(name, Served::Here(home));
        Ok((started, streams))
    }

    fn container_folder(&self, id: u64) -> std::path::PathBuf {
        container_folder(&self.config.state, &format!("{id:x}"))
    }

    /// Takes a name and a number. `kept`: the name is a detached container's own.
    pub(crate) fn reserve(&self, wanted: Option<&str>, kept: bool) -> Result<(String, u64), Error> {
        let mut homes = lock(&self.homes);
        if self.ending.load(Ordering::SeqCst) {
            return Err(self.is_ending());
        }
        if homes.len() >= MAX_CONTAINERS {
            return Err(ErrorKind::Conflict.error(format!(
                "{MAX_CONTAINERS} containers run on this node, which is the limit; remove some: dvs rm -f CONTAINER"
            )));
        }
        let fresh = || (fresh_number(u64::from(self.config.id)) >> 8).max(FIRST_CONTAINER);
        // The remainder selects the address in named networks, which a detached container thus keeps.
        let (addresses, own) =
            (u64::from(u16::MAX), wanted.and_then(|name| self.detached.get(name)));
        let fresh = || {
            own.map_or_else(fresh, |it| fresh().next_multiple_of(addresses) + it.id() % addresses)
        };
        let id = self.duty().map_or_else(fresh, |duty| duty.id);
        let name = match wanted {
            Some(name) => {
                check_name(name)?;
                if homes.contains_key(name) {
                    return Err(ErrorKind::Conflict.error(format!(
                        "a container called {name} is already running; choose another name, or remove it: dvs rm -f {name}"
                    )));
                }
                if !kept && self.detached.get(name).is_some() {
                    return Err(ErrorKind::Conflict.error(format!(
                        "a container called {name} already exists; choose another name, start it again (dvs start {name}), or remove it: dvs rm {name}"
                    )));
                }
                if !kept {
                    self.check_not_replicated(name)?;
                }
                name.to_owned()
            }
            None => {
                let free =
                    |name: &String| !homes.contains_key(name) && self.detached.get(name).is_none();
                let candidates = (0..1000).map(|turn| names::made_up(fresh_number(turn)));
                candidates.into_iter().find(free).ok_or_else(|| {
                    ErrorKind::Conflict.error("no free container name; give one with --name")
                })?
            }
        };
        homes.insert(name.clone(), Slot::Reserved(id));
        Ok((name, id))
    }

    /// Refuses the name of a container of this node.
    pub(crate) fn check_name_is_free(&self, name: &str) -> Result<(), Error> {
        if lock(&self.homes).contains_key(name) || self.detached.get(name).is_some() {
            let node = &self.config.name;
            return Err(ErrorKind::Conflict.error(format!(
                "node {node} has another container called {name}; rename or remove {node}/{name}"
            )));
        }
        Ok(())
    }

    /// Refuses the name of a replicated container, which may fail over to this node.
    pub(crate) fn check_not_replicated(&self, name: &str) -> Result<(), Error> {
        match self.replication.catalog().named(dvs_api::replication::Kind::Container, name) {
            Some(other) => Err(ErrorKind::Conflict.error(format!("the cluster already has a replicated {other}; choose another name, or remove it: dvs rm {name}"))),
            None => Ok(()),
        }
    }

    /// A free name, taken until it is forgotten.
    pub(crate) fn free_name(&self, wanted: Option<&str>) -> Result<String, Error> {
        self.reserve(wanted, false).map(|(name, _)| name)
    }

    /// A container runs under this name.
    pub(crate) fn enter(&self, name: &str, served: Served) {
        lock(&self.homes).insert(name.to_owned(), Slot::Running(served));
        self.homes_changed.notify_all();
    }

    /// The container of this number is gone: its name is free, whichever it has by now.
    pub(crate) fn release(&self, id: u64) {
        lock(&self.homes).retain(|_, slot| slot.id() != id);
        self.homes_changed.notify_all();
    }

    /// The container is gone: its name is free.
    pub(crate) fn forget(&self, name: &str) {
        lock(&self.homes).remove(name);
        self.homes_changed.notify_all();
    }

    /// The containers of this home that are in named networks.
    pub(crate) fn neighbourhood(&self) -> &Arc<Neighbourhood> {
        &self.neighbourhood
    }

    /// Whether the container of a number has its home here, also if it is being made.
    pub(crate) fn is_home_of(&self, dc: u64) -> bool {
        lock(&self.homes).values().any(|slot| slot.id() == dc)
    }

    /// The container of a number whose home this process serves.
    pub(crate) fn home_of(&self, dc: u64) -> Option<Arc<Home>> {
        let homes = lock(&self.homes);
        homes.values().find_map(|slot| match slot {
            Slot::Running(Served::Here(home)) if home.id() == dc => Some(Arc::clone(home)),
            _ => None,
        })
    }

    pub(crate) fn is_ending(&self) -> Error {
        ErrorKind::Unavailable
            .error(format!("node {} is being stopped; try another one", self.config.name))
    }

    pub(crate) fn home(&self, name: &str) -> Result<Served, Error> {
        match lock(&self.homes).get(name) {
            Some(Slot::Running(home)) => Ok(home.clone()),
            Some(Slot::Reserved(_)) => Err(ErrorKind::Conflict
                .error(format!("container {name} is being created; try again in a moment"))),
            None if self.detached.get(name).is_some() => Err(ErrorKind::Conflict
                .error(format!("container {name} is not running; start it: dvs start {name}"))),
            None => {
                Err(ErrorKind::NotFound
                    .error(format!("no container is called {name}; see: dvs ls")))
            }
        }
    }

    /// Runs one more program in a container, for this daemon itself.
    pub(crate) fn exec(
        self: &Arc<Self>,
        container: &str,
        program: ProgramOptions,
        descriptors: Vec<OwnedFd>,
    ) -> Result<Started, Failure> {
        match self.home(container)? {
            Served::Here(home) => home.exec(&program, descriptors, Follower::Daemon),
            Served::Shim(remote) => remote.exec_for_daemon(program, &descriptors),
        }
    }

    /// Goes on with a program that a daemon before has started for a command. None: it has never run, and may now.
    ///
    /// # Errors
    /// It has ended with its container.
    pub(crate) fn exec_again(
        self: &Arc<Self>,
        container: &str,
        ticket: Ticket,
    ) -> Result<Option<Started>, Failure> {
        match self.home(container).ok().and_then(|home| home.here()?.claim(ticket.number)) {
            Some((running, terminal)) => Ok(Some(Started {
                container: container.to_owned(),
                pid: running.pid(),
                warnings: Vec::new(),
                terminal,
                program: running,
            })),
            None if ticket.started => Err(Failure {
                exit: EXIT_KILLED,
                message: format!(
                    "container {container} ended with the daemon or shim that served it"
                ),
            }),
            None => Ok(None),
        }
    }

    /// Whether everything that runs here would go on with another daemon.
    pub(crate) fn may_restart(&self) -> Result<(), Failure> {
        let lasts = |slot: &Slot| match slot {
            Slot::Running(Served::Here(home)) => home.lasting().is_some(),
            Slot::Running(Served::Shim(_)) => true,
            Slot::Reserved(_) => false,
        };
        let mut ending: Vec<String> = lock(&self.homes)
            .iter()
            .filter(|(_, slot)| !lasts(slot))
            .map(|it| it.0.clone())
            .collect();
        ending.extend(lock(&self.parts).keys().map(|id| format!("{id:x}")));
        if ending.is_empty() {
            return Ok(());
        }
        Err(Failure::new(format!(
            "node {} cannot be restarted without killing containers that are being created ({}); try again in a moment, or add --force",
            self.config.name,
            ending.join(", ")
        )))
    }

    /// Whether the daemon may be ended.
    pub(crate) fn may_stop(&self, force: bool) -> Result<(), Failure> {
        let names: Vec<String> = lock(&self.homes).keys().cloned().collect();
        let parts = self.parts();
        if force || (names.is_empty() && parts == 0) {
            return Ok(());
        }
        let what = if names.is_empty() {
            format!("containers of other nodes ({parts})")
        } else {
            format!("containers ({})", names.join(", "))
        };
        Err(Failure::new(format!(
            "node {} runs {what}; remove them first (dvs rm -f), or add --force",
            self.config.name
        )))
    }

    /// Processes of one or all containers whose home this is.
    pub(crate) fn processes(&self, of: Option<&str>) -> Result<Vec<ProcessInfo>, Error> {
        let homes = match of {
            Some(name) => vec![self.home(name)?],
            None => self.running(),
        };
        Ok(homes.iter().flat_map(|home| home.processes()).collect())
    }

    /// Containers whose home this is.
    pub(crate) fn containers(&self) -> Vec<ContainerInfo> {
        self.running().iter().filter_map(|home| Some(home.facts()?.info)).collect()
    }

    /// Waits until a container is no longer here; false: it still is after this time.
    pub(crate) fn wait_gone(&self, home: &Served, patience: Duration) -> bool {
        let here =
            |homes: &mut BTreeMap<String, Slot>| homes.values().any(|slot| slot.id() == home.id());
        let waited = self.homes_changed.wait_timeout_while(lock(&self.homes), patience, here);
        !here(&mut waited.unwrap_or_else(PoisonError::into_inner).0)
    }

    /// Makes a container free of name, to be kept or not, known by another one. `change` is called
    /// while nobody can take the name.
    pub(crate) fn rename_home(
        &self,
        name: &str,
        to: &str,
        change: impl FnOnce() -> Result<(), Failure>,
    ) -> Result<(), Error> {
        check_name(to)?;
        let mut homes = lock(&self.homes);
        if homes.contains_key(to) || self.detached.get(to).is_some() {
            return Err(ErrorKind::Conflict
                .error(format!("a container called {to} already exists; choose another name")));
        }
        if matches!(homes.get(name), Some(Slot::Reserved(_))) {
            return Err(ErrorKind::Conflict
                .error(format!("container {name} is being created; try again in a moment")));
        }
        change()?;
        if let Some(slot) = homes.remove(name) {
            if let Slot::Running(home) = &slot {
                home.rename(to);
                self.neighbourhood.rename(home.id(), to);
            }
            homes.insert(to.to_owned(), slot);
        }
        Ok(())
    }
}

/// Whether a container needs multi-node mode even if it starts on one node.
pub(crate) fn can_grow(options: &ContainerOptions) -> bool {
    dvs_api::settings::Settings::of(options).is_ok_and(|settings| settings.max_nodes.is_some())
}

fn check_name(name: &str) -> Result<(), Error> {
    names::check("container", name).map_err(|failure| ErrorKind::InvalidInput.wrap(failure))
}
