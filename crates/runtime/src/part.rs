//! One node's part of a container: sandbox, file tree, carrier and personality, and their endpoints.
//!
//! | endpoint | at | speaks |
//! |---|---|---|
//! | `fs` | home | file-system protocol (calls), and to clients (posts) |
//! | `pm` | home | process manager (calls) |
//! | `fs-client@N` | every node but home | receives recalls |
//! | `linux@N` | every node | personality: calls and posts |
//! | `carry@N` | every node | streams and open files of placed programs (posts) |
//! | `member@N` | every node | hears from the process manager (posts) |
//! | `net@N` | every node, with `--network dc` | see [`crate::net::endpoints`] |
//! | `streams@N` | every node of several | see [`crate::net::socket_proxy`] |
//! | `datagrams@N` | every node of several | see [`crate::net::datagrams`] |

mod resizing;

use crate::adapters::{AttachPort, FifoPort, TerminalPort, TreeHooks, WatchPort};
use crate::clock_offset::Clocks;
use crate::context::NodeContext;
use crate::counter::Counter;
use crate::dvk_socket::Programs;
use crate::fs::bind_mounts::{MountPlan, bound_paths};
use crate::fs::server::FileService;
use crate::limits::share::Share;
use crate::load::external::Rivals;
use crate::load::{LoadMeter, Subject};
use crate::message_gate::MessageGate;
use crate::messages::{Description, PartAddresses, PartStatistics};
use crate::net::datagrams::{DatagramPart, PartGround};
use crate::net::endpoints::{NetPart, NetService, open_tunnel, sockets_of};
use crate::net::fd_passing::{ConnectionHolders, Passing};
use crate::net::inherited::Inherited;
use crate::net::neighbours::AtHome;
use crate::net::socket_proxy::{OutsideDatagrams, PartDoors, StreamPart};
use crate::output_barrier::OutputBarrier;
use crate::prewarm::Warm;
use crate::process_manager::{Listener as NoticeListener, ManagerClient};
use crate::sandbox::{id_map, sandbox};
use crate::supervisor::{self, Services};
use crate::takeover::Lasting;
use crate::transport::{CarryLinks, Directory};
use crate::usage;
use dvs_api::level::Level;
use dvs_api::manage::{NewLimits, Usage};
use dvs_api::mounts::MountWay;
use dvs_api::protocol::{Failure, ProcessInfo};
use dvs_carry::{Carrier, CarrierConfig, CarryMessage, IdMap};
use dvs_container::{Container, ContainerEvent, InitRole, Network, Prepared};
use dvs_dvk::{Dc, Endpoint, Message, MessageKind};
use dvs_fs_client::{Client, MountHandle};
use dvs_linux::{Personality, Place};
use dvs_net::linger::Unsent;
use dvs_net::outside::neighbours::{Dial, Neighbours};
use dvs_net::publish::{Publisher, Reserved};
use dvs_pm::messages::{Load, Notice};
use dvs_store::folders::OwnedFolder;
use resizing::Gate;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;

/// How long the file tree's threads may take to end after the container did.
const UNMOUNT_PATIENCE: Duration = Duration::from_secs(5);

/// What a part is built from.
pub(crate) struct Site {
    /// This node.
    pub(crate) node: u16,
    /// What the container is.
    pub(crate) description: Arc<Description>,
    /// Its endpoints.
    pub(crate) dc: Dc,
    /// Its programs' endpoints.
    pub(crate) programs: Arc<Programs>,
    /// The file-system client of this node.
    pub(crate) client: Arc<Client>,
    /// The prepared container, where that client serves its tree already.
    pub(crate) ready: Option<Ready>,
    /// Which mounts the kernel can serve; only at the home.
    pub(crate) mounts: Option<MountPlan>,
    /// The way to the process manager.
    pub(crate) manager: Arc<ManagerClient>,
    /// The net server, at home.
    pub(crate) net_service: Option<Arc<NetService>>,
    /// CPUs of this node, thousandths.
    pub(crate) millicpus: u32,
    /// While this file exists the node takes no new programs.
    pub(crate) drain_marker: Option<PathBuf>,
    /// See [`dvs_store::fuse_recovery`].
    pub(crate) trees: PathBuf,
    /// The prepared container of this node.
    pub(crate) warm: Option<Arc<Warm>>,
    /// What this daemon's own clocks are ahead of the host's, nanoseconds.
    pub(crate) own_clock_offset: i64,
    /// What the home's clocks are ahead of this daemon's.
    pub(crate) behind_home: Clocks,
    /// The container is to outlive this daemon, or has outlived another one.
    pub(crate) lasting: Option<LastingSite>,
}

/// What that takes.
pub(crate) struct LastingSite {
    /// What is kept where.
    pub(crate) lasting: Arc<Lasting>,
    /// The lock of the container's folder.
    pub(crate) lock: OwnedFd,
    /// Its file-system server.
    pub(crate) files: Arc<FileService>,
}

/// Tells a part what happens in its container, from when it can hear on.
#[derive(Default)]
pub struct LateEvents(Mutex<Hearing>);

#[derive(Default)]
struct Hearing {
    who: Option<(Weak<Personality>, Option<Arc<LoadMeter>>)>,
    early: Vec<ContainerEvent>,
}

impl LateEvents {
    /// Something has happened.
    pub(crate) fn deliver(&self, event: ContainerEvent) {
        let mut hearing = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        hearing.early.push(event);
        hearing.hear();
    }

    fn begin(&self, personality: &Arc<Personality>, meter: Option<&Arc<LoadMeter>>) {
        let mut hearing = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        hearing.who = Some((Arc::downgrade(personality), meter.cloned()));
        hearing.hear();
    }
}

impl Hearing {
    fn hear(&mut self) {
        let Some((personality, meter)) = &self.who else { return };
        let Some(personality) = personality.upgrade() else { return };
        for event in self.early.drain(..) {
            match event {
                ContainerEvent::Program(event) => {
                    // The end of a program is told in several messages, which wake their reader once.
                    dvs_dvk::batched(|| personality.launcher_event(&event));
                    meter.iter().for_each(|meter| meter.kick());
                }
                ContainerEvent::Gone => personality.container_gone(),
            }
        }
    }
}

/// A prepared container whose tree is served.
pub(crate) struct Ready {
    pub(crate) container: Prepared,
    pub(crate) hooks: Arc<TreeHooks>,
    pub(crate) mount: MountHandle,
}

/// See the module.
pub struct Part {
    /// The container that this part belongs to.
    pub description: Arc<Description>,
    /// The endpoints of this part.
    pub addresses: PartAddresses,
    /// Warnings for the user from building the part.
    pub warnings: Vec<String>,
    /// How the container reaches its mounts; only at the home.
    pub(crate) mounts: Vec<MountWay>,
    /// Its share of the container's totals.
    pub share: Share,
    pub(crate) personality: Arc<Personality>,
    pub(crate) ids: IdMap,
    /// The same for groups.
    pub(crate) group_ids: IdMap,
    node: u16,
    dc: Dc,
    programs: Arc<Programs>,
    /// See [`dvs_store::fuse_recovery`]; dropped before the container.
    tree_note: Mutex<Option<OwnedFolder>>,
    container: Container,
    mount: MountHandle,
    meter: Option<Arc<LoadMeter>>,
    gate: Arc<Mutex<Gate>>,
    /// The names of all nodes that the container has had since this part was built.
    names: Mutex<BTreeMap<u16, String>>,
    cpu_time: Mutex<Counter>,
    client: Arc<Client>,
    carrier: Arc<Carrier>,
    pub(super) network: Option<NetPart>,
    streams: Option<StreamPart>,
    /// Who has the clients whose datagrams programs answer.
    answered: Arc<OnceLock<Weak<Publisher>>>,
    /// Ports whose clients wait in the kernel until [`Part::enter`]. The net server does not know the node earlier.
    pub(crate) reserved: Mutex<Option<Reserved>>,
    /// Ports that are published here.
    published: Mutex<Option<Arc<Publisher>>>,
    /// The same once it is stopped, as long as it has clients.
    last_publisher: OnceLock<Weak<Publisher>>,
    linux_directory: Arc<Directory>,
    carry_directory: Arc<Directory>,
    endpoints: Vec<Endpoint>,
    member: NoticeListener,
    ended: Mutex<Option<PartStatistics>>,
    /// What its end leaves in this process is gone, too.
    clean: Mutex<bool>,
}

impl Part {
    /// Builds it. When that fails nothing is left.
    ///
    /// # Errors
    /// A sentence about the step that failed.
    pub(crate) fn build(mut site: Site) -> Result<Part, Failure> {
        let (ready, plan) = (site.ready.take(), site.mounts.take());
        let Site { node, description, dc, client, manager, .. } = &site;
        let failed = |what: &str, error: &dyn std::fmt::Display| {
            Failure::new(format!("container {}: {what}: {error}", description.name))
        };
        let millicpus = description.millicpus.unwrap_or(u32::MAX).min(site.millicpus);
        // Load only matters where processes can be placed on another node.
        let mut rivals = description.spans_nodes().then(Rivals::new);
        let idle = Load { millicpus, ..Load::default() };
        let load = rivals.as_mut().map_or(idle, |rivals| rivals.load(0, millicpus));
        let block = manager
            .join(load, description.pid_divisor(), dvs_sys::features::pid_limit())
            .map_err(|error| failed("joining it", &error))?;
        let bind = |service: &str| {
            dc.bind(&format!("{service}@{node}")).map_err(|error| failed("its endpoints", &error))
        };
        let (linux, carry, member) = (bind("linux")?, bind("carry")?, bind("member")?);
        let hooks = ready.as_ref().map_or_else(Arc::default, |ready| Arc::clone(&ready.hooks));
        let late: Arc<LateEvents> = Arc::default();
        let (mut container, mount, spec, mounts) =
            sandbox(&site, block.first, (ready, plan), &hooks, &late)?;
        let mut tree_note = None;
        // A killed daemon can wait for its own tree: to close a file that a placed program inherited, or for a page that
        // a program is reading. The tree of a container that outlives its daemon must not be cut off.
        if description.spans_nodes() || site.lasting.is_none() {
            container.holds_files();
        }
        if description.spans_nodes() || description.is_fenced && site.lasting.is_none() {
            tree_note = dvs_store::fuse_recovery::note(&site.trees, &container);
        }
        let attach = container.attach.take();
        let attach = match &site.lasting {
            Some(site) => site.lasting.attach(attach),
            None => attach,
        };
        if let Some(socket) = attach {
            site.programs.admit(socket).map_err(|error| failed("its /dev/dvk", &error))?;
        }
        let gate = MessageGate::new();
        let tunnel = open_tunnel(description, *node, &mut container);
        let network = match (&spec.network, container.network.take(), description.net_server) {
            (Network::Dc(network), Some(handles), Some(server)) => {
                let part = NetPart::start(
                    (network.clone(), description.founders_to_meet().cloned()),
                    handles,
                    (bind("net")?, &gate),
                    (server, site.net_service.clone()),
                    sockets_of(container.launcher.clone(), description.is_replica),
                    description.hostname.clone(),
                );
                Some(part.map_err(|error| failed("its network", &error))?)
            }
            (Network::Dc(_), ..) => return Err(failed("its network", &"it has no server")),
            _ => None,
        };
        crate::sandbox::enable_guest_files(&spec, &container);
        let ids = id_map(&spec.users);
        let later: Arc<OnceLock<Weak<Personality>>> = Arc::default();
        let sockets = network.as_ref().map(|network| Arc::downgrade(&network.member));
        let users = (ids.clone(), id_map(&spec.groups));
        let passing =
            Passing::new(*node, container.launcher.clone(), sockets.clone(), users.clone());
        let passing = Arc::new(passing);
        let (streams, doors) = if description.spans_nodes() {
            let doors = PartDoors {
                gate: Arc::clone(&gate),
                launcher: container.launcher.clone(),
                member: sockets,
                uids: ids.clone(),
                gids: id_map(&spec.groups),
                personality: Arc::clone(&later),
                passing: Arc::clone(&passing),
            };
            let launcher = container.launcher.clone();
            let ground = PartGround::new(launcher, Arc::clone(client), users);
            let ground = ground.map_err(|errno| failed("its sockets", &errno))?;
            let doors = Arc::new(doors);
            let datagrams = DatagramPart::start(*node, bind("datagrams")?, &doors, ground);
            let datagrams = datagrams.map_err(|error| failed("its sockets", &error))?;
            let part = StreamPart::start(*node, bind("streams")?, &doors, datagrams);
            (Some(part.map_err(|error| failed("its connections", &error))?), Some(doors))
        } else {
            (None, None)
        };
        let datagrams = OutsideDatagrams::new(*node, streams.as_ref());
        let answered = datagrams.publisher();
        if let Some(network) = &network {
            network.member.set_inbound(Box::new(datagrams));
        }
        let addresses = PartAddresses {
            linux: linux.address(),
            carry: carry.address(),
            member: member.address(),
            network: network.as_ref().map(NetPart::address),
            tunnel,
            streams: streams.as_ref().map(StreamPart::address),
            datagrams: streams.as_ref().map(|part| part.datagrams.address()),
        };
        let carry_directory = Arc::new(Directory::default());
        let linux_directory = Arc::new(Directory::default());
        let config = CarrierConfig {
            node: *node,
            multiplexer: multiplexer_path(&container),
            uids: ids.clone(),
            gids: id_map(&spec.groups),
        };
        let relayed = streams.as_ref().map(|it| Arc::downgrade(&it.streams)).unwrap_or_default();
        let links =
            Arc::new(CarryLinks::new(carry.clone(), Arc::clone(&carry_directory), relayed.clone()));
        let attacher = Arc::new(AttachPort(Arc::clone(client)));
        let carrier = Carrier::start(config, links, attacher)
            .map_err(|error| failed("its carrier", &error))?;
        let carrier = Arc::new(carrier);
        let roots = (container.init, container.launcher_pid);
        let holders = ConnectionHolders {
            roots,
            personality: Arc::clone(&later),
            carrier: Arc::downgrade(&carrier),
        };
        let shares_sockets = description.extensions.level >= Level::SHARED_INIT;
        if shares_sockets {
            let barrier = OutputBarrier::new(Arc::downgrade(&carrier), relayed, Arc::clone(&later));
            let _ = gate.barrier.set(Arc::clone(hooks.barrier.get_or_init(|| Arc::new(barrier))));
        }
        if let (Some(part), Some(doors)) = (&streams, doors) {
            if shares_sockets {
                part.streams.share_connections(Arc::new(holders.clone()));
            }
            passing.begin((&carrier, client), &part.streams, roots);
            carrier.carry_sockets(Arc::new(Inherited {
                doors,
                init: container.init,
                shares_sockets,
                streams: Arc::downgrade(&part.streams),
            }));
        }
        let personality = supervisor::start(Services {
            name: &description.name,
            node: *node,
            policy: description.policy,
            spec: &spec,
            container: &container,
            client,
            carrier: &carrier,
            endpoint: &linux,
            peers: &linux_directory,
            network: network.as_ref(),
            streams: streams.as_ref(),
            gate: &gate,
            lasting: site.lasting.as_ref().map(|site| &*site.lasting),
        })?;
        let _ = later.set(Arc::downgrade(&personality));
        personality.set_file_replacer(Box::new(move |file| passing.make_unseekable(file)));
        personality.block_leased(block, *node);
        personality.set_server_node(description.home);
        if let Some(limit) = description.extensions.retry_lost {
            personality.retry_lost(limit);
        }
        if description.extensions.shares_tmpfs {
            personality.keep_programs_with_tmpfs();
        }
        personality.set_host_folders(bound_paths(&mounts));
        personality.set_cgroups(container.cgroups.clone());
        share_init(&personality, description, *node, &container)
            .map_err(|error| failed("its pid 1", &error))?;
        let launcher = container.launcher.clone();
        client.watch_for(Arc::new(WatchPort {
            personality: Arc::downgrade(&personality),
            launcher: launcher.clone(),
            launcher_pid: container.launcher_pid,
        }));
        let fifos = FifoPort {
            client: Arc::clone(client),
            launcher,
            tracks_peers: shares_sockets,
            holders,
        };
        carrier.bridge_fifos(description.home, Arc::new(fifos));
        carrier.watch_terminals(Arc::new(TerminalPort(Arc::downgrade(&personality))));
        hooks.set_container(&container);
        let _ = hooks.carrier.set(Arc::downgrade(&carrier));
        let _ = hooks.personality.set(Arc::downgrade(&personality));
        if let Some(part) = &streams {
            let _ = hooks.datagrams.set(Arc::downgrade(&part.datagrams.datagrams));
        }
        let subject = Subject {
            cgroups: container.cgroups.clone(),
            processes: (container.init, container.launcher_pid),
            millicpus: site.millicpus,
            drain_marker: site.drain_marker.clone(),
            node: *node,
        };
        let meter = rivals
            .map(|rivals| {
                LoadMeter::start(
                    subject,
                    rivals,
                    description.millicpus,
                    Arc::downgrade(&personality),
                    Arc::clone(manager),
                )
            })
            .transpose()
            .map_err(|error| failed("its load meter", &error))?;
        if let Some(site) = &site.lasting {
            site.lasting.adopt_programs(&personality);
        }
        late.begin(&personality, meter.as_ref());
        let gone = Concerned {
            member: network.as_ref().map(|network| Arc::downgrade(&network.member)),
            streams: streams.as_ref().map(|streams| Arc::downgrade(&streams.streams)),
            datagrams: streams.as_ref().map(|part| Arc::downgrade(&part.datagrams.datagrams)),
        };
        let gate = Arc::new(Mutex::new(Gate::new(description.millicpus)));
        let member_listener =
            listen(&personality, &carrier, gone, (&linux, &gate), &carry, &member);
        log::debug!("part of {} on node {node}: pid 1 is {}", description.name, container.init);
        Ok(Part {
            addresses,
            warnings: container.warnings.clone(),
            mounts,
            share: Share::new(description, &container.cgroups, site.millicpus, &personality),
            personality,
            ids,
            group_ids: id_map(&spec.groups),
            node: *node,
            dc: dc.clone(),
            programs: Arc::clone(&site.programs),
            mount,
            meter,
            gate,
            names: Mutex::new(description.members.iter().cloned().collect()),
            client: Arc::clone(client),
            carrier,
            network,
            streams,
            answered,
            reserved: Mutex::default(),
            published: Mutex::default(),
            last_publisher: OnceLock::new(),
            linux_directory,
            carry_directory,
            endpoints: vec![linux, carry, member],
            member: member_listener,
            ended: Mutex::new(None),
            clean: Mutex::new(false),
            description: Arc::clone(description),
            cpu_time: Mutex::default(),
            tree_note: Mutex::new(tree_note),
            container,
        })
    }

    /// All parts are there, at these endpoints.
    pub fn begin(&self, parts: &[(u16, PartAddresses)]) {
        let others = || parts.iter().filter(|(node, _)| *node != self.node);
        let linux: BTreeMap<_, _> = others().map(|(node, part)| (*node, part.linux)).collect();
        // This node also passes files to itself.
        let carry = parts.iter().map(|(node, part)| (*node, part.carry)).collect();
        self.linux_directory.learn(linux);
        self.carry_directory.learn(carry);
        if let Some(network) = &self.network {
            network.begin(others().filter_map(|(node, part)| Some((*node, part.network?))));
            for (node, part) in others() {
                if let Some((own, tunnel)) = self.addresses.tunnel.zip(part.tunnel)
                    && own.reaches(tunnel)
                {
                    network.member.use_tunnel(*node, tunnel);
                }
            }
        }
        if let Some(streams) = &self.streams {
            streams.begin(others().filter_map(|(node, part)| Some((*node, part.streams?))));
            let others = others().filter_map(|(node, part)| Some((*node, part.datagrams?)));
            streams.datagrams.begin(others);
        }
    }

    /// From now on clients outside reach these ports, and neighbours all. Only the first call counts.
    ///
    /// # Errors
    /// A sentence.
    pub(crate) fn publish(&self, reserved: Reserved) -> Result<(), String> {
        let mut published = self.published.lock().unwrap_or_else(PoisonError::into_inner);
        if published.is_some() {
            return Ok(());
        }
        let network = self.network.as_ref().ok_or("it has no network of its own")?;
        let streams = self.streams.as_ref().map(|streams| Arc::clone(&streams.streams));
        let publisher = Publisher::start(reserved, Arc::clone(&network.member), streams)
            .map_err(|error| error.to_string())?;
        let _ = self.answered.set(Arc::downgrade(&publisher));
        *published = Some(publisher);
        Ok(())
    }

    /// Its programs find these neighbours from now on.
    ///
    /// # Errors
    /// A sentence.
    pub(crate) fn meet(&self, neighbours: Arc<dyn Neighbours>) -> Result<(), String> {
        let network = self
            .network
            .as_ref()
            .ok_or("a named network needs a container with its own network")?;
        network.member.meet(neighbours);
        Ok(())
    }

    /// The same on another node than its home.
    pub fn meet_through_home(&self, host: Weak<dyn NodeContext>) {
        if let Some(streams) = &self.streams {
            let streams = Arc::clone(&streams.streams);
            let Description { home, id, .. } = *self.description;
            let _ = self.meet(Arc::new(AtHome { host, home, dc: id, streams }));
        }
    }

    /// Where a neighbour is, at home.
    pub fn find_neighbour(&self, name: &str) -> Option<Ipv4Addr> {
        self.network.as_ref()?.member.find_neighbour(name)
    }

    /// At home: connects to a program for one of a neighbour.
    ///
    /// # Errors
    /// errno.
    pub fn connect_for(&self, dial: Dial, client: Ipv4Addr) -> Result<TcpStream, i32> {
        let publisher = self.published.lock().unwrap_or_else(PoisonError::into_inner).clone();
        publisher.ok_or(libc::ECONNREFUSED)?.connect_for(dial, client)
    }

    pub(crate) fn streams(&self) -> Option<&Arc<dvs_net::streams::Streams>> {
        self.streams.as_ref().map(|part| &part.streams)
    }

    /// At home: up to `count` sockets; see [`dvs_net::Member::client_socket`].
    pub fn client_sockets(&self, count: usize) -> Vec<std::os::fd::OwnedFd> {
        std::iter::from_fn(|| self.network.as_ref()?.member.client_socket()).take(count).collect()
    }

    /// Hears from the process manager when that is on the same node.
    pub(crate) fn listener(&self) -> NoticeListener {
        Arc::clone(&self.member)
    }

    /// The processes of this part.
    pub(crate) fn processes(&self, name_of: &dyn Fn(u16) -> String) -> Vec<ProcessInfo> {
        let alone = !self.description.spans_nodes();
        let shown = |process: dvs_linux::ProcessInfo| ProcessInfo {
            container: self.description.name.clone(),
            pid: process.pid,
            parent: process.parent,
            node: name_of(process.node),
            user: process.user,
            state: process.state,
            cpu_microseconds: process.cpu,
            command: process.command,
            why: match (self.personality.last_migration(process.pid), process.place) {
                (Some(Ok(from)), _) => format!("migrated from {}", name_of(from)),
                (Some(Err(reason)), _) => format!("cannot migrate: {reason}"),
                (None, Place::From(home)) => format!("placed by {}", name_of(home)),
                (None, Place::Here(Some(reason))) => reason.to_string(),
                (None, Place::Here(None)) if alone => "its container has one node".into(),
                (None, Place::Here(None)) => "never executed anything".into(),
            },
        };
        self.personality.processes().into_iter().map(shown).collect()
    }

    /// Stops all its programs, or lets them go on.
    ///
    /// # Errors
    /// A sentence.
    pub fn freeze(&self, frozen: bool) -> Result<(), Failure> {
        let done = self.container.freeze(frozen);
        if frozen {
            // A snapshot may follow.
            self.client.write_back_all();
        }
        done.map_err(|errno| {
            Failure::new(format!(
                "container {} on node {} cannot be {}: {}",
                self.description.name,
                self.node,
                if frozen { "paused" } else { "resumed" },
                dvs_api::error::reason(&std::io::Error::from_raw_os_error(errno))
            ))
        })
    }

    /// The sandbox.
    pub(crate) fn container(&self) -> &Container {
        &self.container
    }

    /// What it uses.
    pub fn usage(&self) -> Usage {
        let placed = self.personality.statistics().received;
        let mut cpu_time = self.cpu_time.lock().unwrap_or_else(PoisonError::into_inner);
        let usage = usage::of(&self.container);
        Usage { placed, cpu_microseconds: cpu_time.observe(usage.cpu_microseconds), ..usage }
    }

    /// How many of its processes the kernel has killed for lack of memory.
    pub fn oom_kills(&self) -> u64 {
        crate::limits::starved(&self.container.cgroups)
    }

    /// Gives it other limits; see [`crate::limits::change`].
    pub fn limit(&self, wanted: &NewLimits) -> Result<Vec<String>, Failure> {
        let warnings = self.share.limit(wanted)?;
        if let Some(millicpus) = wanted.millicpus {
            self.offer_cpus(millicpus);
        }
        Ok(warnings)
    }

    /// From where terminals of the container are made.
    pub(crate) fn multiplexer(&self) -> PathBuf {
        multiplexer_path(&self.container)
    }

    /// Ends everything of it on this node; what it did. Bounded, and done once.
    pub fn end(&self) -> PartStatistics {
        let statistics = self.end_programs();
        self.clean_up();
        statistics
    }

    /// The first half of [`Part::end`], all that anybody outside can see: its programs end, and what they have
    /// written is where it belongs.
    pub(crate) fn end_programs(&self) -> PartStatistics {
        let mut ended = self.ended.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(statistics) = ended.as_ref() {
            return statistics.clone();
        }
        self.reserved.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(published) =
            self.published.lock().unwrap_or_else(PoisonError::into_inner).take()
        {
            published.stop();
            self.last_publisher.get_or_init(|| Arc::downgrade(&published));
        }
        self.meter.iter().for_each(|meter| meter.stop());
        let mut statistics = statistics(&self.personality);
        statistics.starved = self.oom_kills();
        if let Err(error) = self.container.end_processes() {
            log::error!("container {}: {error}", self.description.name);
        }
        statistics.lost = self.client.flush_tree().err();
        *ended = Some(statistics.clone());
        statistics
    }

    /// Ends its programs; what they have sent and has yet to go out here.
    pub fn linger(&self) -> Unsent {
        self.end_programs();
        self.unsent()
    }

    fn unsent(&self) -> Unsent {
        // In the order in which a client passes them.
        let greeted = self.last_publisher.get().and_then(|it| Some(it.upgrade()?.unsent()));
        let carried = self.streams.as_ref().map(|part| part.streams.unsent());
        let relayed = self.network.as_ref().map(|network| network.member.unsent());
        [greeted, carried, relayed].into_iter().flatten().sum()
    }

    /// The second half: what is left in this process and in the kernel.
    fn clean_up(&self) {
        let mut clean = self.clean.lock().unwrap_or_else(PoisonError::into_inner);
        if std::mem::replace(&mut *clean, true) {
            return;
        }
        self.tree_note.lock().unwrap_or_else(PoisonError::into_inner).take();
        self.container.release_mounts();
        self.personality.container_gone();
        self.personality.stop();
        if let Some(network) = &self.network {
            log::debug!("network of {}: {:?}", self.description.name, network.member.traffic());
            network.end();
        }
        if let Some(streams) = &self.streams {
            streams.end();
        }
        self.carrier.stop();
        if !self.mount.wait(UNMOUNT_PATIENCE) {
            log::error!("container {}: its file tree is still used", self.description.name);
        }
        self.client.goodbye();
        self.endpoints.iter().for_each(Endpoint::close);
        self.programs.end();
        if self.description.home != self.node {
            self.dc.close();
        }
    }
}

/// Tells a node's supervisor what and where the container's pid 1 is.
fn share_init(
    personality: &Arc<Personality>,
    description: &Description,
    node: u16,
    container: &Container,
) -> std::io::Result<()> {
    if container.init_role == InitRole::Program {
        personality.set_init_program(container.init_pidfd.try_clone()?);
    } else if node != description.home && !description.extensions.init.is_idle() {
        personality.set_init_node(description.home);
    }
    Ok(())
}

fn statistics(personality: &Personality) -> PartStatistics {
    let counts = personality.statistics();
    PartStatistics {
        received: counts.received,
        stayed: counts.stayed.iter().map(|(reason, count)| (reason.to_string(), *count)).collect(),
        starved: 0,
        lost: None,
    }
}

/// Connects the endpoints to what serves them; returns the listener for the manager's notices.
fn listen(
    personality: &Arc<Personality>,
    carrier: &Arc<Carrier>,
    concerned: Concerned,
    (linux, gate): (&Endpoint, &Arc<Mutex<Gate>>),
    carry: &Endpoint,
    member: &Endpoint,
) -> NoticeListener {
    let (weak, gate) = (Arc::downgrade(personality), Arc::clone(gate));
    linux.set_handler(move |mut message: Message| {
        let Some(personality) = weak.upgrade() else { return };
        let from = message.source.node.0;
        match message.take_reply() {
            Some(reply) => {
                let admission = dvs_api::sync::lock(&gate).admission;
                personality.handle_call_with(
                    admission,
                    from,
                    &message.body,
                    Box::new(move |body| reply.reply(body)),
                );
            }
            None => personality.handle_post(from, &message.body),
        }
    });
    let weak = Arc::downgrade(carrier);
    carry.set_handler(move |message| {
        let Some(carrier) = weak.upgrade() else { return };
        match CarryMessage::decode(&message.body) {
            Ok(decoded) => carrier.deliver(message.source.node.0, decoded),
            Err(error) => log::error!("a carrier's message: {error}"),
        }
    });
    let weak = Arc::downgrade(personality);
    let listener: NoticeListener = Arc::new(move |notice| {
        if let Some(personality) = weak.upgrade() {
            hear(&personality, &concerned, &notice);
        }
    });
    let from_elsewhere = Arc::clone(&listener);
    member.set_handler(move |message| {
        if message.kind != MessageKind::Post {
            return;
        }
        match crate::messages::decode::<Notice>(&message.body) {
            Ok(notice) => from_elsewhere(notice),
            Err(error) => log::error!("the process manager: {error}"),
        }
    });
    listener
}

/// Who must know of a lost node beside the personality.
struct Concerned {
    member: Option<Weak<dvs_net::Member>>,
    streams: Option<Weak<dvs_net::streams::Streams>>,
    datagrams: Option<Weak<dvs_net::datagrams::Datagrams>>,
}

fn hear(personality: &Arc<Personality>, concerned: &Concerned, notice: &Notice) {
    log::trace!("the process manager says {notice:?}");
    match notice {
        Notice::Joined(member) => personality.node_load(member.client.node, member.load),
        Notice::Gone(client) | Notice::Left(client) => {
            match concerned.member.as_ref().and_then(Weak::upgrade) {
                Some(member) if *notice == Notice::Left(*client) => member.node_left(client.node),
                Some(member) => member.node_lost(client.node),
                None => {}
            }
            if let Some(streams) = concerned.streams.as_ref().and_then(Weak::upgrade) {
                streams.node_lost(client.node);
            }
            if let Some(datagrams) = concerned.datagrams.as_ref().and_then(Weak::upgrade) {
                datagrams.node_lost(client.node);
            }
            personality.node_lost(client.node);
        }
        Notice::Leased(block, node) => personality.block_leased(*block, *node),
        Notice::Load(node, load) => personality.node_load(*node, *load),
    }
}

/// The container's multiplexer as this process can open it: its root file system lets nobody outside
/// its user namespace through.
fn multiplexer_path(container: &Container) -> PathBuf {
    format!("/proc/self/fd/{}", container.multiplexer.as_raw_fd()).into()
}
