//! The steps of creating a container: its tree, its servers, its description and its parts.

use super::{JOIN_PATIENCE, LEAVE_PATIENCE, checkpoints};
use crate::context::NodeContext;
use crate::dvk_socket::Programs;
use crate::fs::bind_mounts::MountPlan;
use crate::fs::server::{FileService, Files, connect};
use crate::guest;
use crate::messages::{Answer, Call, Description, Extensions, PartAddresses};
use crate::net::endpoints::NetService;
use crate::net::publish::Everywhere;
use crate::part::{LastingSite, Part, Ready, Site};
use crate::prewarm::tree::{Ahead, PlannedFolder};
use crate::process_manager::{ManagerClient, ManagerService, Way};
use crate::takeover::Lasting;
use crate::transport::Clients;
use dvs_api::error::reason;
use dvs_api::level::Level;
use dvs_api::manage::NewLimits;
use dvs_api::protocol::{Failure, NetworkOption};
use dvs_api::settings::Settings;
use dvs_dvk::{Dc, Endpoint};
use dvs_fs::messages::ClientId;
use dvs_fs_client::Client;
use dvs_net::publish::Reserved;
use dvs_pm::messages::Load;
use dvs_pm::placement::Policy;
use dvs_store::folders::OwnedFolder;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

/// What all steps need.
pub(super) struct Builder<'a> {
    pub(super) host: &'a Arc<dyn NodeContext>,
    pub(super) id: u64,
    pub(super) name: &'a str,
    pub(super) settings: &'a Settings,
    /// The numbers and names of its nodes.
    pub(super) members: &'a [(u16, String)],
    pub(super) files: Files<'a>,
    pub(super) lasting: Option<&'a Arc<Lasting>>,
    /// The folder of its persistent files.
    pub(super) kept: Option<&'a Path>,
    pub(super) dc: Dc,
}

/// A container's folder and file server.
pub(super) struct Tree {
    pub(super) folder: OwnedFolder,
    pub(super) files: Arc<FileService>,
    pub(super) clients: Arc<Clients>,
    /// The client, sandbox and mounts of a prewarmed container.
    prewarmed: Option<(Arc<Client>, Ready)>,
    mounts: Option<MountPlan>,
}

/// The servers on the home, and their endpoints.
pub(super) struct Servers {
    fs: Endpoint,
    pub(super) pm: Endpoint,
    pub(super) manager: Arc<ManagerService>,
    pub(super) net_server: Option<Arc<NetService>>,
    level: Level,
}

impl Builder<'_> {
    pub(super) fn failed(&self, error: &dyn std::fmt::Display) -> Failure {
        Failure::new(format!("container {}: {error}", self.name))
    }

    pub(super) fn others(&self) -> Vec<u16> {
        self.members
            .iter()
            .map(|(node, _)| *node)
            .filter(|node| *node != self.host.node())
            .collect()
    }

    fn spans_nodes(&self) -> bool {
        self.members.len() > 1 || self.settings.max_nodes.is_some()
    }

    /// Whether it is not being taken over from an earlier daemon.
    fn is_new(&self) -> bool {
        !self.lasting.is_some_and(|it| it.has_predecessor())
    }

    fn founders(&self) -> Option<Vec<u16>> {
        let ascending = BTreeSet::from_iter(self.members.iter().map(|(node, _)| *node));
        self.host.cluster().filter(|_| self.spans_nodes()).map(|_| ascending.into_iter().collect())
    }

    /// Starts the file server, or completes a prewarmed one.
    pub(super) fn open_tree(&self, planned: PlannedFolder) -> Result<Tree, Failure> {
        let (state, secrets) = (&self.host.config().state, &self.settings.secrets);
        let owner = match &planned {
            PlannedFolder::New(folder) => &folder.path,
            PlannedFolder::Ahead(ready) => &ready.1.folder.path,
        };
        dvs_store::secrets::files::write(state, (self.id, owner), secrets)?;
        let (planned, mounts) = planned.complete(&self.files, &**self.host, self.id)?;
        let tree = match planned {
            PlannedFolder::New(folder) => {
                let clients = Arc::new(Clients::default());
                let files = FileService::start(
                    (&self.files, self.host.mirrors(), !self.spans_nodes()),
                    &folder.path,
                    self.kept.map(Path::to_owned),
                    Arc::clone(&clients),
                    self.lasting.map(|it| &**it),
                )?;
                if self.members.len() == 1 && self.founders().is_none() {
                    files.one_client();
                }
                Tree { folder, files: Arc::new(files), clients, prewarmed: None, mounts }
            }
            PlannedFolder::Ahead(ready) => {
                let (container, Ahead { folder, files, clients, client, hooks, mount, .. }) =
                    *ready;
                Tree {
                    folder,
                    files,
                    clients,
                    prewarmed: Some((client, Ready { container, hooks, mount })),
                    mounts,
                }
            }
        };
        // A prewarmed folder may have been exchanged for a new one.
        dvs_store::secrets::files::write(state, (self.id, &tree.folder.path), secrets)
            .map(|()| tree)
    }

    pub(super) fn start_servers(&self, tree: &Tree) -> Result<Servers, Failure> {
        let bind = |name| self.dc.bind(name).map_err(|error| self.failed(&error));
        let (fs, level) = (bind("fs")?, self.host.container_level());
        if self.settings.program_is_init && self.spans_nodes() && level < Level::SHARED_INIT {
            return Err(self.failed(&format!(
                "--init=false on several nodes needs level {} on all hosts; upgrade dvs (see: dvs cluster status), or give --nodes 1",
                Level::SHARED_INIT
            )));
        }
        if level < Level::COHERENT {
            tree.files.serve_old_clients();
        }
        tree.files.serve(&fs);
        tree.clients.post_from(fs.clone());
        let (manager, pm) = (ManagerService::new(), bind("pm")?);
        serve_manager(&pm, &manager);
        let nodes = Vec::from_iter(self.members.iter().map(|(node, _)| *node));
        let net_server = match self.files.options.network {
            NetworkOption::Dc => Some(NetService::start(bind("net")?, &nodes)),
            NetworkOption::None | NetworkOption::Host => None,
        };
        Ok(Servers { fs, pm, manager, net_server, level })
    }

    /// What every node needs to build its part.
    pub(super) fn describe(
        &self,
        tree: &Tree,
        servers: &Servers,
        reserved: &Reserved,
    ) -> Description {
        let Builder {
            host, id, name, settings, members, kept, files: Files { options, .. }, ..
        } = *self;
        let NewLimits { millicpus, memory, pids, .. } =
            crate::limits::at_start(options, kept.is_some());
        Description {
            id,
            name: name.to_owned(),
            home: host.node(),
            members: members.to_vec(),
            founders: self.founders(),
            is_late: false,
            extra_traps: if self.spans_nodes() {
                guest::select(settings.vos).extra_traps()
            } else if kept.and_then(dvs_store::checkpoints::being_restored).is_some() {
                dvs_linux::traps::AFTER_RESTORE.into()
            } else {
                Vec::new()
            },
            is_fenced: settings.needs_fence(),
            is_replica: options.service_replica().is_some(),
            policy: if guest::select(settings.vos).spreads() {
                options.placement
            } else {
                Policy::Home
            },
            hostname: self.files.hostname.to_owned(),
            network: options.network,
            has_neighbours: !options.networks.is_empty(),
            everywhere: options
                .publish_everywhere
                .then(|| Everywhere::of(&options.ports, &reserved.ports)),
            trusted_network: options.trusted_network,
            millicpus,
            memory,
            pids,
            single: self.files.single,
            subordinate_ids: settings.subordinate_ids,
            own_usr: false,
            clock_lead: checkpoints::clock_lead(kept),
            binds: if self.is_new() { tree.files.binds(&self.files) } else { Vec::new() },
            resources: settings.resources(),
            sandbox: settings.sandbox.clone(),
            files: servers.fs.address(),
            manager: servers.pm.address(),
            net_server: servers.net_server.as_ref().map(|server| server.address()),
            extensions: Extensions {
                level: servers.level,
                init: super::init::role(settings),
                retry_lost: settings.retry_lost.try_into().ok(),
                // Each instance of a uml guest has a kernel of its own.
                shares_tmpfs: settings.vos != dvs_api::guest::Vos::Uml
                    && settings.sandbox.tmpfs.iter().any(|it| it.flags & libc::MS_RDONLY == 0),
            },
        }
    }

    /// Builds all parts at once. Returns this node's, the endpoints of all, and their warnings.
    pub(super) fn build_parts(
        &self,
        tree: &mut Tree,
        servers: &Servers,
        description: &Arc<Description>,
    ) -> Result<(Part, Vec<NodePart>, Vec<String>), Failure> {
        let (host, others) = (self.host, self.others());
        let way = Way::Here(Arc::clone(&servers.manager));
        let manager = Arc::new(ManagerClient::new(host.node(), host.dvk().incarnation(), way));
        if !others.is_empty() {
            // Takes the first pid block before another node can. The part joins again, and reports any failure.
            let _ = manager.join(
                Load::default(),
                description.pid_divisor(),
                dvs_sys::features::pid_limit(),
            );
        }
        let joining = host.ask_all(&others, JOIN_PATIENCE, || description.join_call());
        let part = self.build_own_part(tree, (manager, servers), description);
        let joined = joining.wait();
        let built = part.and_then(|part| {
            gather(&**host, &joined, &part).map(|(parts, warnings)| (part, parts, warnings))
        });
        built.inspect_err(|_| {
            // Also those that did not answer: their answer may come too late.
            host.ask_all(&others, LEAVE_PATIENCE, || Call::Leave { dc: self.id }).wait();
            tree.files.stop();
        })
    }

    fn build_own_part(
        &self,
        tree: &mut Tree,
        (manager, servers): (Arc<ManagerClient>, &Servers),
        description: &Arc<Description>,
    ) -> Result<Part, Failure> {
        let (host, Tree { folder, files, clients, prewarmed, mounts }) = (self.host, tree);
        let lasting = self.lasting.map(|lasting| {
            let lock = folder.lock().map_err(|error| self.failed(&reason(&error)))?;
            Ok::<_, Failure>(LastingSite {
                lasting: Arc::clone(lasting),
                lock,
                files: Arc::clone(files),
            })
        });
        let lasting = lasting.transpose()?;
        let plan =
            || MountPlan::new((files, &self.files), (&folder.path, self.kept), self.spans_nodes());
        let mounts = mounts.take().or_else(|| self.is_new().then(plan));
        let (client, ready) = match prewarmed.take() {
            Some((client, ready)) => (client, Some(ready)),
            None => {
                let id = ClientId { node: host.node(), incarnation: host.dvk().incarnation() };
                (connect(files, clients, id).map_err(|error| self.failed(&error))?, None)
            }
        };
        let space = crate::coordination::space_id(self.id, self.kept);
        Part::build(Site {
            node: host.node(),
            description: Arc::clone(description),
            dc: self.dc.clone(),
            programs: Arc::new(Programs::open(&**host, description, Some(space))),
            client,
            ready,
            mounts,
            manager,
            net_service: servers.net_server.clone(),
            millicpus: host.millicpus(),
            drain_marker: host.drain_marker(),
            trees: dvs_store::folders::Folders::trees_of(host.config()),
            warm: host.warm().cloned(),
            own_clock_offset: host.own_clock_offset(),
            behind_home: (0, 0),
            lasting,
        })
    }
}

/// A node and its part's endpoints.
pub(super) type NodePart = (u16, PartAddresses);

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
