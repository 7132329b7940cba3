//! Creates a container: starts its servers, and builds its part on each node.

use super::{Home, JOIN_PATIENCE, LEAVE_PATIENCE, Plan, checkpoints, members, oom, pool, size};
use crate::context::NodeContext;
use crate::dvk_socket::Programs;
use crate::fs::bind_mounts::MountPlan;
use crate::fs::server::{FileService, Files, connect};
use crate::guest::{self, DiskLocks};
use crate::messages::{Answer, Call, Description, Extensions, PartAddresses};
use crate::net::endpoints::NetService;
use crate::net::publish::Everywhere;
use crate::part::{LastingSite, Part, Ready, Site};
use crate::preflight::check_user;
use crate::prewarm::tree::{Ahead, PlannedFolder};
use crate::process_manager::{Listener, ManagerClient, ManagerService, Way};
use crate::send_queue::Poster;
use crate::transport::Clients;
use crate::users;
use dvs_api::error::reason;
use dvs_api::manage::NewLimits;
use dvs_api::protocol::{ContainerInfo, ContainerOptions, Failure, NetworkOption};
use dvs_api::settings::Settings;
use dvs_dvk::{DcId, Lane, NodeId};
use dvs_fs::messages::ClientId;
use dvs_net::publish::{MAX_PORTS, Reserved};
use dvs_pm::messages::Load;
use dvs_pm::placement::Policy;
use dvs_sys::clock;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

impl Home {
    /// Makes a container on all its nodes. When that fails nothing is left on any.
    ///
    /// # Errors
    /// A sentence about what failed, and where.
    pub fn make(host: &Arc<dyn NodeContext>, plan: Plan) -> Result<Arc<Home>, Failure> {
        let id = plan.id;
        let made = Home::make_open(host, plan);
        if made.is_err() {
            host.dvk().dc(DcId(id), NodeId(host.node())).close();
        }
        made
    }

    fn make_open(host: &Arc<dyn NodeContext>, plan: Plan) -> Result<Arc<Home>, Failure> {
        let Plan { id, name, options, members, folder, command, defaults, notify, lasting, kept } =
            plan;
        let lasting = lasting.map(Arc::new);
        let settings = Settings::of(&options)?;
        let NewLimits { millicpus, memory, pids, .. } =
            crate::limits::at_start(&options, kept.is_some());
        let space = crate::coordination::space_id(id, kept.as_deref());
        let clock_lead = checkpoints::clock_lead(kept.as_deref());
        let node = host.node();
        let image = options.image.clone();
        let cloned = dvs_store::snapshots::folder_of(&host.config().state, &options.image);
        let restored = kept.as_deref().and_then(dvs_store::checkpoints::being_restored);
        let is_restored = restored.is_some();
        let cloned = restored.map(|folder| dvs_store::checkpoints::tree_in(&folder)).or(cloned);
        let written: Vec<PathBuf> = kept.iter().cloned().chain(cloned).collect();
        let resolve = |written| users::resolve(defaults.user.as_deref(), written, &image);
        // One that has removed its user while it ran must still be taken over.
        let identity = resolve(&written).or_else(|_| resolve(&[]))?;
        check_user(&identity, &settings)?;
        let failed =
            |error: &dyn std::fmt::Display| Failure::new(format!("container {name}: {error}"));
        let reserved = match lasting.as_ref().and_then(|lasting| lasting.ports()) {
            Some(reserved) => reserved,
            None => reserve(&options).map_err(|error| failed(&error))?,
        };
        let local =
            options.shares.iter().filter(|it| !settings.replicated_volumes.contains_key(&it.host));
        dvs_store::volumes::make_wanted(&host.config().state, &Vec::from_iter(local.cloned()))?;
        let disk_locks = DiskLocks::take(&host.config().state, &settings)?;
        let ports = reserved.ports.clone();
        let is_replica = options.service_replica().is_some();
        let dc = host.dvk().dc(DcId(id), NodeId(node));
        let nodes: Vec<NodeId> = members.iter().map(|(node, _)| NodeId(*node)).collect();
        dc.restrict(&nodes);
        let spans_nodes = members.len() > 1 || settings.max_nodes.is_some();
        let founders = host.cluster().filter(|_| spans_nodes).map(|_| {
            let ascending: BTreeSet<u16> = members.iter().map(|(node, _)| *node).collect();
            ascending.into_iter().collect::<Vec<u16>>()
        });
        let single = if settings.subordinate_ids { (0, 0) } else { (identity.uid, identity.gid) };
        let hostname = options.hostname.as_deref().unwrap_or(&name);
        let wanted = Files { options: &options, single, hostname };
        let (folder, mounts) = folder.complete(&wanted, &**host, id)?;
        let (folder, clients, files, ready) = match folder {
            PlannedFolder::New(folder) => {
                let clients = Arc::new(Clients::default());
                let (told, lasts) = (Arc::clone(&clients), lasting.as_deref());
                let files = FileService::start(
                    (&wanted, host.mirrors(), !spans_nodes),
                    &folder.path,
                    kept.clone(),
                    told,
                    lasts,
                )?;
                if members.len() == 1 && founders.is_none() {
                    files.one_client();
                }
                (folder, clients, Arc::new(files), None)
            }
            PlannedFolder::Ahead(ready) => {
                let (container, tree) = *ready;
                let Ahead { folder, files, clients, client, hooks, mount, .. } = tree;
                (folder, clients, files, Some((client, Ready { container, hooks, mount })))
            }
        };
        let fs = dc.bind("fs").map_err(|error| failed(&error))?;
        let level = host.container_level();
        if level < dvs_api::level::Level::COHERENT {
            files.serve_old_clients();
        }
        files.serve(&fs);
        clients.post_from(fs.clone());
        let manager = ManagerService::new();
        let pm = dc.bind("pm").map_err(|error| failed(&error))?;
        serve_manager(&pm, &manager);
        let net_server = match options.network {
            NetworkOption::Dc => {
                let net = dc.bind("net").map_err(|error| failed(&error))?;
                let nodes: Vec<u16> = members.iter().map(|(node, _)| *node).collect();
                Some(NetService::start(net, &nodes))
            }
            NetworkOption::None | NetworkOption::Host => None,
        };
        // Without a word about openings there is nothing that a successor of this daemon could go on with.
        let own_usr = lasting.is_none() && files.can_part_usr();
        let is_new = !lasting.as_ref().is_some_and(|it| it.has_predecessor());
        let description = Arc::new(Description {
            id,
            name: name.clone(),
            home: node,
            members: members.clone(),
            founders,
            is_late: false,
            extra_traps: if spans_nodes {
                guest::select(settings.vos).extra_traps()
            } else if is_restored {
                dvs_linux::traps::AFTER_RESTORE.into()
            } else {
                Vec::new()
            },
            is_fenced: settings.needs_fence(),
            is_replica,
            policy: if guest::select(settings.vos).spreads() {
                options.placement
            } else {
                Policy::Home
            },
            hostname: options.hostname.clone().unwrap_or_else(|| name.clone()),
            network: options.network,
            has_neighbours: !options.networks.is_empty(),
            everywhere: options.publish_everywhere.then(|| Everywhere::of(&options.ports, &ports)),
            trusted_network: options.trusted_network,
            millicpus,
            memory,
            pids,
            single,
            subordinate_ids: settings.subordinate_ids,
            own_usr,
            clock_lead,
            binds: if is_new { files.binds(&wanted) } else { Vec::new() },
            resources: settings.resources(),
            sandbox: settings.sandbox,
            files: fs.address(),
            manager: pm.address(),
            net_server: net_server.as_ref().map(|server| server.address()),
            extensions: Extensions { level },
        });
        // The others build while this node does.
        let others: Vec<u16> =
            members.iter().map(|(member, _)| *member).filter(|member| *member != node).collect();
        let way = Way::Here(Arc::clone(&manager));
        let own_client = Arc::new(ManagerClient::new(node, host.dvk().incarnation(), way));
        if !others.is_empty() {
            // Takes the first pid block before another node can. The part joins again, and reports any failure.
            let _ = own_client.join(
                Load::default(),
                description.pid_divisor(),
                dvs_sys::features::pid_limit(),
            );
        }
        let joining = host.ask_all(&others, JOIN_PATIENCE, || description.join_call());
        let client_id = ClientId { node, incarnation: host.dvk().incarnation() };
        let site = lasting.as_ref().map(|lasting| {
            let lock = folder.lock().map_err(|error| failed(&reason(&error)))?;
            Ok::<_, Failure>(LastingSite {
                lasting: Arc::clone(lasting),
                lock,
                files: Arc::clone(&files),
            })
        });
        let site = site.transpose()?;
        let folders = (&*folder.path, kept.as_deref());
        let mounts = mounts
            .or_else(|| is_new.then(|| MountPlan::new((&files, &wanted), folders, spans_nodes)));
        let (client, ready) = match ready {
            Some((client, ready)) => (Ok(client), Some(ready)),
            None => (connect(&files, &clients, client_id), None),
        };
        let part = client.map_err(|error| failed(&error)).and_then(|client| {
            Part::build(Site {
                node,
                description: Arc::clone(&description),
                dc: dc.clone(),
                programs: Arc::new(Programs::open(&**host, &description, Some(space))),
                client,
                ready,
                mounts,
                manager: own_client,
                net_service: net_server.clone(),
                millicpus: host.millicpus(),
                drain_marker: host.drain_marker(),
                trees: dvs_store::folders::Folders::trees_of(host.config()),
                warm: host.warm().cloned(),
                own_clock_offset: host.own_clock_offset(),
                behind_home: (0, 0),
                lasting: site,
            })
        });
        let joined = joining.wait();
        let result = part.and_then(|part| {
            let gathered = gather(&**host, &joined, &part);
            gathered.map(|(parts, warnings)| (part, parts, warnings))
        });
        let (part, parts, warnings) = match result {
            Ok(built) => built,
            Err(failure) => {
                // Also those that did not answer: their answer may come too late.
                host.ask_all(&others, LEAVE_PATIENCE, || Call::Leave { dc: id }).wait();
                files.stop();
                return Err(failure);
            }
        };
        let info = ContainerInfo {
            name: name.clone(),
            id: format!("{id:x}"),
            nodes: members.iter().map(|(_, name)| name.clone()).collect(),
            image: options.image_name(),
            placement: options.placement.to_string(),
            command,
            created: u64::try_from(clock::real() / 1_000_000_000).unwrap_or(0),
            ports,
        };
        let home = Arc::new(Home {
            host: Arc::clone(host),
            description,
            part,
            files,
            clients,
            manager,
            net_server,
            others: Mutex::new(others.iter().copied().collect()),
            roster: members::Roster::new(Poster::new(pm, Lane::Small), &parts),
            sizer: size::Sizer::default(),
            folder: Mutex::new(Some(folder)),
            disk_locks: Mutex::new(Some(disk_locks)),
            image,
            info: Mutex::new(info),
            options: Mutex::new(options),
            first: OnceLock::new(),
            frozen: AtomicBool::new(false),
            defaults,
            notify,
            lasting,
            warnings,
            started: Instant::now(),
            ended: Mutex::new(None),
            clean: Mutex::new(false),
            forced: AtomicBool::new(false),
            oom: oom::Monitor::default(),
            pool: pool::Pool::default(),
            hints: OnceLock::new(),
        });
        let weak = Arc::downgrade(&home);
        home.clients.on_fenced(Box::new(move |node| {
            if let Some(home) = weak.upgrade() {
                home.cut_off(node);
            }
        }));
        let begun = home.begin(&parts, &others);
        if let Some(lasting) = &home.lasting {
            lasting.keep_ports(&reserved);
        }
        let begun = begun.and_then(|()| {
            let published = if reserved.ports.is_empty() && !is_replica {
                Ok(())
            } else {
                home.part.publish(reserved)
            };
            published
                .and_then(|()| {
                    if home.description.has_neighbours { home.meet_neighbours() } else { Ok(()) }
                })
                .map_err(|error| Failure::new(format!("container {name}: {error}")))
        });
        if let Err(failure) = begun.and_then(|()| home.start_pool()) {
            home.end();
            return Err(failure);
        }
        home.monitor_oom_kills();
        home.start_sizer();
        home.start_balancer();
        Ok(home)
    }

    /// Introduces all parts to each other.
    fn begin(&self, parts: &[(u16, PartAddresses)], others: &[u16]) -> Result<(), Failure> {
        self.part.begin(parts);
        if let Some(server) = &self.net_server {
            let members = parts.iter().filter_map(|(node, part)| Some((*node, part.network?)));
            server.begin(members.collect());
        }
        let dc = self.description.id;
        let call = || Call::Begin { dc, parts: parts.to_vec() };
        for (node, answer) in self.host.ask_all(others, JOIN_PATIENCE, call).wait() {
            match answer {
                Ok(Answer::Done) => {}
                other => return Err(self.host.failure(node, &other)),
            }
        }
        let mut members: BTreeMap<u16, Listener> =
            parts.iter().map(|(node, part)| (*node, self.roster.listener(part))).collect();
        members.insert(self.host.node(), self.part.listener());
        self.manager.begin(members);
        Ok(())
    }
}

/// Takes the ports of this host that are to be published, before anything else is made.
fn reserve(options: &ContainerOptions) -> Result<Reserved, String> {
    if options.ports.is_empty() {
        return Ok(Reserved::default());
    }
    if options.network != NetworkOption::Dc {
        return Err("ports are published of a network of its own alone: --network dc".into());
    }
    if options.ports.len() > MAX_PORTS {
        return Err(format!("more than {MAX_PORTS} published ports"));
    }
    Reserved::take(&options.ports).map_err(|error| error.to_string())
}

/// A node and its part's endpoints.
type NodePart = (u16, PartAddresses);

/// The parts' endpoints and warnings, or the first failure.
fn gather(
    host: &dyn NodeContext,
    joined: &[(u16, Result<Answer, String>)],
    own: &Part,
) -> Result<(Vec<NodePart>, Vec<String>), Failure> {
    let mut parts = vec![(host.node(), own.addresses)];
    let mut all = own.warnings.clone();
    for (node, answer) in joined {
        match answer {
            Ok(Answer::Joined { addresses, warnings }) => {
                parts.push((*node, **addresses));
                // The nodes of one machine say the same.
                all.extend(warnings.iter().filter(|text| !own.warnings.contains(text)).cloned());
            }
            other => return Err(host.failure(*node, other)),
        }
    }
    Ok((parts, all))
}

fn serve_manager(endpoint: &dvs_dvk::Endpoint, manager: &Arc<ManagerService>) {
    let manager = Arc::clone(manager);
    endpoint.set_handler(move |message| {
        let source = message.source.node.0;
        match crate::messages::decode::<dvs_pm::messages::Request>(&message.body) {
            Ok(request) if request.client.node == source => {
                if let Some(answer) = manager.ask(request) {
                    message.reply(crate::messages::encode(&answer));
                }
            }
            Ok(request) => log::error!("node {source} speaks for node {}", request.client.node),
            Err(error) => log::error!("a question to the process manager: {error}"),
        }
    });
}
