//! Finds and starts the daemons of this host, and reaches those of other members through them.

use crate::Engine;
use dvs_api::client::Client;
use dvs_api::protocol::NodeInfo;
use dvs_api::{Error, ErrorKind, Failure};
use dvs_cluster::membership::store::Store;
use dvs_daemon::spawn;
use dvs_dvk::coordination;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// A daemon that can be reached.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Daemon {
    /// On this host, with its folder.
    Local(PathBuf),
    /// Another member, with its name.
    Member(String),
}

impl Daemon {
    /// The name of its node.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Daemon::Local(folder) => {
                folder.file_name().unwrap_or_default().to_string_lossy().into()
            }
            Daemon::Member(name) => name.clone(),
        }
    }
}

/// Daemons that answered, in the order of their numbers, and why others did not.
pub struct Reached {
    /// Connection and facts.
    pub nodes: Vec<(Client, NodeInfo)>,
    /// One for each that is alive and does not answer.
    pub failures: Vec<Failure>,
}

impl Engine {
    /// The daemon of a node.
    #[must_use]
    pub fn daemon(&self, node: &str) -> Daemon {
        let local = self.local_daemons().into_iter().find(|daemon| daemon.name() == node);
        local.unwrap_or(Daemon::Member(node.into()))
    }

    /// The daemons of this host, permanent and temporary.
    #[must_use]
    pub fn local_daemons(&self) -> Vec<Daemon> {
        self.node_folders().into_iter().map(Daemon::Local).collect()
    }

    /// This host's name in its cluster, if it belongs to one.
    #[must_use]
    pub fn member_name(&self) -> Option<String> {
        Some(Store::below(&self.folders.state).identity().ok()??.name)
    }

    /// The other members of this host's cluster.
    #[must_use]
    pub fn other_members(&self) -> Vec<Daemon> {
        let Some(own) = self.member_name() else { return Vec::new() };
        let names = Store::below(&self.folders.state).member_names().unwrap_or_default();
        names.into_iter().filter(|name| *name != own).map(Daemon::Member).collect()
    }

    /// The daemons of this host, and with `cluster` those of the other members.
    #[must_use]
    pub fn daemons(&self, cluster: bool) -> Vec<Daemon> {
        let others = if cluster { self.other_members() } else { Vec::new() };
        [self.local_daemons(), others].concat()
    }

    /// Connects to a daemon and asks something that changes nothing.
    pub fn ask_daemon<T>(
        &self,
        daemon: &Daemon,
        ask: impl Fn(&Client) -> Result<T, Failure>,
    ) -> Result<(Client, T), Failure> {
        match daemon {
            Daemon::Local(folder) => Client::question(folder, ask),
            Daemon::Member(name) => {
                let own = self.member().map_err(|failure| {
                    Failure::new(format!("node {name} cannot be reached: {failure}"))
                })?;
                let client = own.tunnel(name)?;
                ask(&client).map(|answer| (client, answer))
            }
        }
    }

    /// A connection to a node, for requests that may take long.
    pub fn connect(&self, node: &str) -> Result<Client, Error> {
        let connected = self.ask_daemon(&self.daemon(node), Client::be_patient);
        connected.map(|it| it.0).map_err(|failure| ErrorKind::Unavailable.wrap(failure))
    }

    /// Collects lists from daemons in parallel. Returns each row with its daemon's name, and why others did not answer.
    pub fn collect<T: Send>(
        &self,
        daemons: &[Daemon],
        ask: impl Fn(&Client) -> Result<Vec<T>, Failure> + Sync,
    ) -> (Vec<(String, T)>, Vec<Failure>) {
        let (mut rows, mut failures) = (Vec::new(), Vec::new());
        let answers = dvs_pool::each(daemons, |daemon| {
            self.ask_daemon(daemon, &ask).map(|(_, list)| (daemon.name(), list))
        });
        for answer in answers {
            match answer {
                Ok((node, list)) => rows.extend(list.into_iter().map(|row| (node.clone(), row))),
                Err(failure) => failures.push(failure),
            }
        }
        (rows, failures)
    }

    pub(crate) fn node_folders(&self) -> Vec<PathBuf> {
        [self.folders.live_nodes(), self.folders.live_session_nodes()].concat()
    }

    /// Connects to the permanent and temporary nodes of this host.
    #[must_use]
    pub fn all_nodes(&self) -> Reached {
        let (nodes, failures) = spawn::connect_folders(&self.node_folders());
        Reached { nodes, failures }
    }

    /// Connects to the permanent nodes of this host. Fails if one is alive and does not answer.
    pub fn permanent_nodes(&self) -> Result<Vec<(Client, NodeInfo)>, Failure> {
        let (nodes, failures) = spawn::connect_folders(&self.folders.live_nodes());
        failures.into_iter().next().map_or(Ok(nodes), Err)
    }

    /// The folder of this host's first permanent node.
    pub fn daemon_folder(&self) -> Result<PathBuf, Failure> {
        match self.permanent_nodes()?.first() {
            Some((_, info)) => Ok(self.folders.nodes().join(&info.name)),
            None => Err(Failure::new("no node is running; start one: dvs node start")),
        }
    }

    /// A connection to that node, for requests that may take long.
    pub fn first_daemon(&self) -> Result<Client, Error> {
        let connect = || {
            let client = Client::connect(&self.daemon_folder()?)?;
            client.be_patient().map(|()| client)
        };
        connect().map_err(|failure| ErrorKind::Unavailable.wrap(failure))
    }

    /// The operators' key space. Keys that begin with `.dvs/` are hidden from their lists.
    pub fn key_store(&self) -> Result<coordination::Client, Error> {
        let folder =
            self.daemon_folder().map_err(|failure| ErrorKind::Unavailable.wrap(failure))?;
        Ok(coordination::Client::over(dvs_api::coordination::operator_transport(folder))
            .with_reserved_keys())
    }

    /// This host's daemon in a cluster of hosts.
    pub fn member(&self) -> Result<Client, Failure> {
        let member = self.permanent_nodes()?.into_iter().find(|(_, info)| info.address.is_some());
        if let Some((client, _)) = member {
            return Ok(client);
        }
        Err(Failure::new(match Store::below(&self.folders.state).identity()? {
            Some(identity) => format!("node {} of this host is not running; start it: dvs node start", identity.name),
            None => "this host belongs to no cluster of hosts; create one: dvs node start --listen IP:PORT, or join one: dvs node join".into(),
        }))
    }

    /// The home for a new detached container that needs so many nodes. If none runs, they are started.
    pub fn ensure_nodes(&self, wanted: u16, on: &[String]) -> Result<Client, Error> {
        let unavailable = |failure| ErrorKind::Unavailable.wrap(failure);
        self.folders.clean_stale();
        let mut running = self.permanent_nodes().map_err(unavailable)?;
        if running.is_empty() {
            check_machine()?;
            spawn::start_staying(&self.folders, &spawn::free_names(&[], wanted, None)?, &[], 0)?;
            self.warn(&format!(
                "{wanted} persistent node{} started for the container; to stop all nodes: dvs node stop --all --force",
                if wanted == 1 { " was" } else { "s were" }
            ));
            running = self.permanent_nodes().map_err(unavailable)?;
        }
        let (client, info) = home_among(running, on).map_err(unavailable)?;
        check_node_count(wanted, info.linked.len() + 1).map(|()| client)
    }
}

/// Gives an error of the key store its kind.
#[must_use]
pub fn key_error(error: coordination::Error) -> Error {
    let kind = match error {
        coordination::Error::Invalid(_) => ErrorKind::InvalidInput,
        coordination::Error::Conflict(_) | coordination::Error::Quota(_) => ErrorKind::Conflict,
        _ => ErrorKind::Unavailable,
    };
    kind.error(error.to_string())
}

/// Refuses a container that asks for more nodes than run.
pub fn check_node_count(wanted: u16, running: usize) -> Result<(), Error> {
    match usize::from(wanted).saturating_sub(running) {
        0 => Ok(()),
        missing => Err(ErrorKind::Conflict.error(format!(
            "{wanted} nodes were requested, with only {running} running; start more: dvs node start --count {missing}, or in a cluster of hosts: dvs node add HOST"
        ))),
    }
}

/// The daemon that becomes a new container's home. It is one that `on` names, if there is one.
pub fn home_among(
    mut running: Vec<(Client, NodeInfo)>,
    on: &[String],
) -> Result<(Client, NodeInfo), Failure> {
    if running.iter().any(|(_, info)| on.contains(&info.name)) {
        running.retain(|(_, info)| on.contains(&info.name));
    }
    home(running)
}

/// The node of this host that a new container has as its home: a drained one only if there is no other.
///
/// # Errors
/// When there is none.
pub fn home(nodes: Vec<(Client, NodeInfo)>) -> Result<(Client, NodeInfo), Failure> {
    let first = nodes.into_iter().min_by_key(|(_, info)| info.drained);
    first.ok_or_else(|| Failure::new("no node is running; start one: dvs node start"))
}

/// Refuses early and clearly where no container can be made.
///
/// # Errors
/// With the first need that is not met.
pub fn check_machine() -> Result<(), Failure> {
    // Cheap looks only; the whole probe, which starts children, is `dvs doctor`'s.
    const FUSE: (u32, u32) = (10, 229);
    let opened = std::fs::OpenOptions::new().read(true).write(true).open("/dev/fuse");
    let wrong = match opened.and_then(|file| file.metadata()) {
        Ok(found) if (libc::major(found.rdev()), libc::minor(found.rdev())) == FUSE => None,
        Ok(_) => Some("it is another device".to_owned()),
        Err(error) => Some(dvs_api::error::reason(&error)),
    };
    if let Some(why) = wrong {
        return Err(Failure::new(format!(
            "/dev/fuse cannot be opened: {why}; load it (modprobe fuse), let this user read and write it (chmod 666 /dev/fuse), and see: dvs doctor"
        )));
    }
    dvs_sys::apparmor::obstacle().map_or(Ok(()), |obstacle| Err(Failure::new(obstacle)))
}
