//! Answers who uses a volume or an image. Every command that removes one asks here.

use crate::Engine;
use crate::containers;
use crate::daemons::Daemon;
use dvs_api::Failure;
use dvs_api::client::Client;
use dvs_api::image::Digest;
use dvs_api::protocol::{ContainerOptions, Request, Response, Text};
use dvs_api::replication::Kind;
use dvs_api::service::{Overview, ServiceRequest};
use dvs_api::settings::Settings;
use dvs_api::volume::VolumeRequest;
use dvs_daemon::portable;
use dvs_store::volumes;
use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;

/// What a removal does if some users cannot be known.
#[derive(Debug, Clone, Copy, Default)]
pub struct Unreachable {
    /// Remove although a host or the cluster's leader cannot be asked for users. Known users still prevent it.
    pub ignore_unreachable: bool,
}

/// What may be in use.
#[derive(Clone, Copy)]
pub enum Subject<'a> {
    /// An unreplicated volume of this host.
    LocalVolume(&'a str),
    /// By its id.
    ReplicatedVolume(u64),
    /// By its id.
    Image(&'a Digest),
    /// A named secret or config.
    Secret(dvs_api::secret::Kind, &'a str),
}

/// What uses a subject.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum User {
    /// By a name that `dvs rm` accepts on this host.
    Container(String),
    /// The current version of a service.
    Service(String),
    /// The previous version of a service.
    Rollback(String),
}

impl fmt::Display for User {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            User::Container(name) => write!(out, "container {name}"),
            User::Service(name) => write!(out, "service {name}"),
            User::Rollback(name) => write!(out, "the rollback version of service {name}"),
        }
    }
}

/// Lists users, and says how to end the use.
pub fn describe(users: &[User]) -> String {
    let (mut containers, mut services) = (Vec::new(), BTreeSet::new());
    let mut names = Vec::new();
    for user in users {
        match user {
            User::Container(name) => containers.push(name.as_str()),
            User::Service(name) | User::Rollback(name) => drop(services.insert(name.as_str())),
        }
        names.push(if let User::Container(name) = user { name.clone() } else { user.to_string() });
    }
    // A service would replace its removed containers.
    let advice = if services.is_empty() {
        format!("remove that first: dvs rm -f {}", containers.join(" "))
    } else {
        format!(
            "update the service, or remove it: dvs service rm {}",
            Vec::from_iter(services).join(" ")
        )
    };
    format!("{}; {advice}", names.join(", "))
}

struct Entry {
    user: User,
    options: ContainerOptions,
    /// The folder of volumes in `options`, if it can mount the unreplicated volumes of this host.
    volumes: Option<PathBuf>,
    /// It is a container whose anonymous volumes are removed when it ends.
    is_temporary: bool,
}

/// Everything in the cluster that can use a volume or an image.
pub struct Census {
    entries: Vec<Entry>,
    /// Why there may be more.
    gaps: Vec<Failure>,
}

impl Census {
    /// With `is_local`, it serves only for [`Subject::LocalVolume`], and other hosts are not asked for containers.
    pub fn take(engine: &Engine, is_local: bool, unreachable: Unreachable) -> Census {
        let (folders, mut census) =
            (&engine.folders, Census { entries: Vec::new(), gaps: Vec::new() });
        let own = volumes::folder(&folders.state, "");
        let live = Vec::from_iter(folders.live_nodes().into_iter().map(Daemon::Local));
        // Temporary nodes have no replicated volumes, and the image store knows their images by its locks.
        census.add_containers(
            engine,
            &if is_local { engine.local_daemons() } else { live.clone() },
            Some(&own),
        );
        for daemon in &live {
            let found = engine.ask_daemon(daemon, |client| services(client, &daemon.name()));
            census.add(found.map(|(_, entries)| entries));
        }
        let member = engine.member_name();
        let is_member = member.is_some();
        for node in dvs_daemon::nodes_with_services(&folders.state).into_iter().chain(member) {
            if live.iter().all(|it| it.name() != node) {
                census.gaps.push(Failure::new(format!(
                    "node {node} is stopped, so its services are unknown (dvs node start)"
                )));
            }
        }
        if is_member && !is_local {
            census.add_containers(engine, &engine.other_members(), None);
            let found = census.other_replicated_containers(engine);
            census.add(found);
        }
        if unreachable.ignore_unreachable {
            census.gaps.clear();
        }
        census
    }

    /// The users of a subject. Fails if it finds none, but there may be some.
    pub fn users(&self, subject: Subject<'_>) -> Result<Vec<User>, Failure> {
        let found = self.entries.iter().filter(|it| it.uses(subject)).map(|it| it.user.clone());
        let mut users = BTreeSet::from_iter(found);
        for user in users.clone() {
            if let User::Service(name) = user {
                users.remove(&User::Rollback(name));
            }
        }
        match self.gaps.first() {
            Some(gap) if users.is_empty() => Err(gap.clone()),
            _ => Ok(users.into_iter().collect()),
        }
    }

    /// The container that removes this anonymous volume when it ends, without asking for other users.
    pub fn temporary_owner(&self, volume: &str) -> Option<&User> {
        let owns = |it: &&Entry| {
            it.is_temporary && it.options.shares.iter().any(|share| share.host.ends_with(volume))
        };
        self.entries.iter().find(owns).map(|it| &it.user)
    }

    fn add(&mut self, found: Result<Vec<Entry>, Failure>) {
        match found {
            Ok(entries) => self.entries.extend(entries),
            Err(failure) => self.gaps.push(failure),
        }
    }

    /// `volumes` is given for the daemons of this host.
    fn add_containers(&mut self, engine: &Engine, daemons: &[Daemon], volumes: Option<&PathBuf>) {
        let (all, failures) = engine.collect(daemons, |client| containers::of_node(client, true));
        self.gaps.extend(failures);
        self.entries.extend(all.into_iter().map(|(node, container)| {
            let name = container.info.name;
            let user =
                User::Container(if volumes.is_some() { name } else { format!("{node}/{name}") });
            let is_temporary = !container.detached
                || container.detached_options.remove_at_end
                || container.options.service_replica().is_some();
            Entry { user, options: container.options, volumes: volumes.cloned(), is_temporary }
        }));
    }

    /// The replicated containers that no host has listed, because they have lost their home or are changing it.
    fn other_replicated_containers(&self, engine: &Engine) -> Result<Vec<Entry>, Failure> {
        let (client, catalog) = (engine.member()?, engine.catalog());
        let is_listed = |name: &str| {
            self.entries.iter().any(|entry| {
                matches!(&entry.user, User::Container(it) if it.rsplit('/').next() == Some(name))
                    && Settings::of(&entry.options).is_ok_and(|it| it.copies.is_some())
            })
        };
        let mut entries = Vec::new();
        for placement in
            catalog.existing().filter(|it| it.kind == Kind::Container && !is_listed(&it.name))
        {
            let record: Option<Text> =
                client.volume(VolumeRequest::ContainerRecord(placement.id))?;
            let Some(record) = record else { continue };
            let (user, record) =
                (User::Container(placement.name.clone()), portable::peek(&record)?);
            let is_temporary = record.detached.remove_at_end;
            entries.push(Entry { user, options: record.options, volumes: None, is_temporary });
        }
        if catalog.revision == 0 && !catalog.placements.is_empty() {
            return Err(no_leader());
        }
        Ok(entries)
    }
}

/// The services that can mount an unreplicated volume of another node.
pub(crate) fn services_with_volume(
    engine: &Engine,
    node: &str,
    volume: &str,
) -> Result<Vec<User>, Failure> {
    let entries = services(&engine.first_daemon()?, node)?;
    Census { entries, gaps: Vec::new() }.users(Subject::LocalVolume(volume))
}

fn no_leader() -> Failure {
    Failure::new("the cluster has no reachable leader (dvs cluster status)")
}

/// The current and the previous version of each service, whatever its number of replicas.
fn services(client: &Client, node: &str) -> Result<Vec<Entry>, Failure> {
    let Overview { revision, services, node_labels, .. } = client.services()?;
    if revision == 0 {
        return Err(no_leader());
    }
    let (labels, mut entries) = (node_labels.get(node), Vec::new());
    for (name, service) in services.iter().filter(|(_, it)| !it.is_removed) {
        let previous = service.previous.iter().map(|it| (User::Rollback(name.clone()), it));
        for (user, version) in previous.chain([(User::Service(name.clone()), &service.current)]) {
            let request = ServiceRequest::Template(name.clone(), version.number);
            let record = match client.ask(&Request::Service(request))? {
                Response::Template(template) => template.record,
                other => return Err(client.unexpected(&other)),
            };
            let volumes = portable::volumes_folder(&record)
                .filter(|_| version.spec.violated(node, labels).is_none());
            let options = portable::peek(&record)?.options;
            entries.push(Entry { user, options, volumes, is_temporary: false });
        }
    }
    Ok(entries)
}

impl Entry {
    fn uses(&self, subject: Subject<'_>) -> bool {
        // Settings that this release cannot read may name anything.
        let Ok(settings) = Settings::of(&self.options) else { return true };
        match subject {
            Subject::Secret(kind, name) => settings
                .secrets
                .iter()
                .filter_map(|it| it.mount.source.as_ref())
                .any(|it| it.0 == kind && it.1 == name),
            Subject::Image(id) => settings.image.is_some_and(|it| it.id == *id),
            Subject::ReplicatedVolume(id) => {
                settings.replicated_volumes.values().any(|it| *it == id)
            }
            Subject::LocalVolume(name) => {
                self.volumes.as_ref().map(|it| it.join(name)).is_some_and(|folder| {
                    self.options.shares.iter().any(|it| it.host.starts_with(&folder))
                        && !settings.replicated_volumes.contains_key(&folder)
                })
            }
        }
    }
}
