//! Creates a container: starts its servers, and builds its part on each node.

use super::builder::{Builder, NodePart, Servers, Tree};
use super::{Home, JOIN_PATIENCE, Plan, members, oom, pool, size};
use crate::context::NodeContext;
use crate::fs::server::Files;
use crate::guest::DiskLocks;
use crate::messages::{Answer, Call, PartAddresses};
use crate::preflight::check_user;
use crate::process_manager::Listener;
use crate::send_queue::Poster;
use crate::users::{self, Identity};
use dvs_api::protocol::{ContainerInfo, ContainerOptions, Failure, NetworkOption};
use dvs_api::settings::Settings;
use dvs_dvk::{DcId, Lane, NodeId};
use dvs_net::publish::{MAX_PORTS, Reserved};
use dvs_store::checkpoints;
use dvs_store::secrets::files as secret_files;
use dvs_sys::clock;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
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
            secret_files::remove(id);
        }
        made
    }

    fn make_open(host: &Arc<dyn NodeContext>, mut plan: Plan) -> Result<Arc<Home>, Failure> {
        let settings = Settings::of(&plan.options)?;
        crate::preflight::check_sockets(&settings, plan.members.len())?;
        secret_files::add_shares(plan.id, &settings.secrets, &mut plan.options.shares);
        let Plan { id, name, options, members, folder, command, defaults, notify, lasting, kept } =
            plan;
        let (lasting, state) = (lasting.map(Arc::new), &host.config().state);
        let identity = first_user(state, (&options, kept.as_deref()), defaults.user.as_deref())?;
        check_user(&identity, &settings)?;
        let single = if settings.subordinate_ids { (0, 0) } else { (identity.uid, identity.gid) };
        let hostname = options.hostname.as_deref().unwrap_or(&name);
        let builder = Builder {
            host,
            id,
            name: &name,
            settings: &settings,
            members: &members,
            files: Files { options: &options, single, hostname },
            lasting: lasting.as_ref(),
            kept: kept.as_deref(),
            dc: host.dvk().dc(DcId(id), NodeId(host.node())),
        };
        let reserved = match lasting.as_ref().and_then(|lasting| lasting.ports()) {
            Some(reserved) => reserved,
            None => reserve(&options).map_err(|error| builder.failed(&error))?,
        };
        let local =
            options.shares.iter().filter(|it| !settings.replicated_volumes.contains_key(&it.host));
        dvs_store::volumes::make_wanted(state, &Vec::from_iter(local.cloned()))?;
        let disk_locks = DiskLocks::take(state, &settings)?;
        builder.dc.restrict(&Vec::from_iter(members.iter().map(|(node, _)| NodeId(*node))));
        let mut tree = builder.open_tree(folder)?;
        let servers = builder.start_servers(&tree)?;
        let description = Arc::new(builder.describe(&tree, &servers, &reserved));
        let (part, parts, warnings) = builder.build_parts(&mut tree, &servers, &description)?;
        let others = builder.others();
        let info = ContainerInfo {
            name,
            id: format!("{id:x}"),
            nodes: members.into_iter().map(|(_, name)| name).collect(),
            image: options.image_name(),
            placement: options.placement.to_string(),
            command,
            created: u64::try_from(clock::real() / 1_000_000_000).unwrap_or(0),
            ports: reserved.ports.clone(),
        };
        let (Tree { folder, files, clients, .. }, Servers { manager, pm, net_server, .. }) =
            (tree, servers);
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
            increments: Default::default(),
            folder: Mutex::new(Some(folder)),
            disk_locks: Mutex::new(Some(disk_locks)),
            image: options.image.clone(),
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
        home.activate(&parts, &others, reserved).map(|()| home)
    }

    /// Connects the parts, publishes the ports and starts the monitors. If that fails, the container has ended.
    fn activate(
        self: &Arc<Self>,
        parts: &[NodePart],
        others: &[u16],
        reserved: Reserved,
    ) -> Result<(), Failure> {
        let name = &self.description.name;
        let weak = Arc::downgrade(self);
        self.clients.on_fenced(Box::new(move |node| {
            if let Some(home) = weak.upgrade() {
                home.cut_off(node);
            }
        }));
        let begun = self.begin(parts, others);
        if let Some(lasting) = &self.lasting {
            lasting.keep_ports(&reserved);
        }
        let begun = begun.and_then(|()| {
            let published = if reserved.ports.is_empty() && !self.description.is_replica {
                Ok(())
            } else {
                self.part.publish(reserved)
            };
            published
                .and_then(|()| {
                    if self.description.has_neighbours { self.meet_neighbours() } else { Ok(()) }
                })
                .map_err(|error| Failure::new(format!("container {name}: {error}")))
        });
        if let Err(failure) = begun.and_then(|()| self.start_pool()) {
            self.end();
            return Err(failure);
        }
        self.monitor_oom_kills();
        self.monitor_leases();
        self.start_sizer();
        self.start_balancer();
        Ok(())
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
        return Err("publishing ports needs the container's own network; use --network dc".into());
    }
    if options.ports.len() > MAX_PORTS {
        return Err(format!("more than {MAX_PORTS} published ports"));
    }
    Reserved::take(&options.ports).map_err(|error| error.to_string())
}

/// Looks the first program's user up in the files that the container starts with.
fn first_user(
    state: &Path,
    (options, kept): (&ContainerOptions, Option<&Path>),
    user: Option<&str>,
) -> Result<Identity, Failure> {
    let restored =
        kept.and_then(checkpoints::being_restored).map(|folder| checkpoints::tree_in(&folder));
    let cloned = restored.or_else(|| dvs_store::snapshots::folder_of(state, &options.image));
    let written: Vec<PathBuf> = kept.map(Path::to_owned).into_iter().chain(cloned).collect();
    // One that has removed its user while it ran must still be taken over.
    users::resolve(user, &written, &options.image)
        .or_else(|_| users::resolve(user, &[], &options.image))
}
