//! Containers that share a named network (`--network NAME`): each finds the others by their names.
//!
//! A daemon lists the containers whose home it is, and asks the other daemons for the rest (`homes`). A
//! container's programs on other nodes reach its neighbours through its home.

mod homes;
mod parking;

use crate::context::NodeContext;
use crate::home::Home;
use crate::messages::{Answer, Call};
use dvs_api::network::Scope;
use dvs_api::protocol::{ContainerOptions, Failure};
use dvs_api::settings::Settings;
use dvs_api::sync::lock;
use dvs_net::outside::neighbours::{Dial, Neighbours, address_of, number_of};
use dvs_net::streams::Streams;
use dvs_net::streams::messages::Target;
use homes::Homes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{Error, Result};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

/// The lowest number of a container; 0 is nobody's.
const FIRST: u16 = 1;
/// The numbers from here on belong to services.
const SERVICES: u16 = 0xff00;
/// How many numbers are tried for one.
const MAX_ATTEMPTS: usize = 64;
/// How long a container's home may take to answer.
const PATIENCE: Duration = Duration::from_secs(5);

/// The labels that name a container's project, for `dvs up` and for Docker Compose.
const PROJECT_LABELS: [&str; 2] = ["dvs.project", "com.docker.compose.project"];

/// Which named networks a container is in, and what it is called there.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Resident {
    /// A local one is `NAME@HOST`.
    networks: Vec<String>,
    names: Vec<String>,
    project: Option<String>,
    /// See [`Settings::project_names`].
    project_names: Vec<String>,
}

impl Resident {
    /// For a container of the host with this state folder. `None` if it is in no named network.
    pub fn of(state: &Path, name: &str, options: &ContainerOptions) -> Option<Resident> {
        let names =
            options.hostname.iter().chain(&options.aliases).cloned().chain([name.to_owned()]);
        let qualify = |(name, scope): (String, Scope)| {
            scope.map_or(name.clone(), |it| format!("{name}@{it:x}"))
        };
        (!options.networks.is_empty()).then(|| Resident {
            networks: dvs_store::networks::scopes(state, options)
                .into_iter()
                .map(qualify)
                .collect(),
            names: names.collect(),
            project: PROJECT_LABELS.iter().find_map(|it| options.label(it)).map(Into::into),
            project_names: Settings::of(options).unwrap_or_default().project_names,
        })
    }
}

/// The way into a container.
pub trait Reach: Send + Sync {
    /// Connects to one of its programs in the name of a neighbour's.
    fn connect_for(&self, dial: Dial, client: Ipv4Addr) -> Result<TcpStream>;
}

impl Reach for Home {
    fn connect_for(&self, dial: Dial, client: Ipv4Addr) -> Result<TcpStream> {
        self.part().connect_for(dial, client).map_err(Error::from_raw_os_error)
    }
}

/// Which container is looked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wanted {
    /// That of this name in one of these networks.
    Called(String, Vec<String>),
    /// That with this number in one of them.
    At(u16, Vec<String>),
    /// Any with this number.
    Holder(u16),
    /// Like `Called`, among the containers of this project.
    InProject(String, Vec<String>, String),
}

/// A container that is a neighbour as long as it is there.
struct Listed {
    id: u64,
    resident: Resident,
    reach: Weak<dyn Reach>,
}

/// All containers of this home that are or were in a named network.
#[derive(Default)]
pub struct Neighbourhood {
    /// By the numbers of their addresses.
    listed: Mutex<BTreeMap<u16, Listed>>,
    homes: OnceLock<Homes>,
    parking: Arc<dvs_net::handover::Parking>,
}

impl Neighbourhood {
    /// From now on containers of other homes are neighbours, too.
    pub fn open(&self, host: &Arc<dyn NodeContext>) -> std::result::Result<(), Failure> {
        let homes =
            Homes::start(host).map_err(|why| Failure::new(format!("named networks: {why}")))?;
        homes.streams.set_daemon(Arc::clone(host.neighbourhood()) as _);
        self.homes.get_or_init(|| homes);
        Ok(())
    }

    /// Connections with the containers of that home end.
    pub fn node_lost(&self, node: u16) {
        self.homes.get().inspect(|homes| homes.node_lost(node));
    }

    /// The container of this number has come, or is in other networks now: its neighbours.
    ///
    /// # Errors
    /// A sentence: there is no room.
    pub fn join<R: Reach + 'static>(
        self: &Arc<Self>,
        id: u64,
        resident: Resident,
        reach: &Arc<R>,
    ) -> std::result::Result<Arc<dyn Neighbours>, String> {
        lock(&self.listed).retain(|_, listed| listed.reach.strong_count() > 0);
        let known =
            lock(&self.listed).iter().find(|(_, listed)| listed.id == id).map(|(own, _)| *own);
        // The same one again, as a rule, after another daemon has taken over.
        let wanted = u16::try_from(id % u64::from(u16::MAX)).unwrap_or(0).max(FIRST);
        let numbers = (wanted..SERVICES).chain(FIRST..wanted).take(MAX_ATTEMPTS);
        for own in known
            .into_iter()
            .chain(numbers.filter(|own| self.find_elsewhere(&Wanted::Holder(*own)).is_none()))
        {
            let mut all = lock(&self.listed);
            if all.get(&own).is_none_or(|listed| listed.id == id) {
                all.insert(own, Listed { id, resident, reach: Arc::<R>::downgrade(reach) });
                return Ok(Arc::new(Seen { all: Arc::clone(self), own }));
            }
        }
        Err("no address is left in the named networks".into())
    }

    /// Lists a service for as long as `reach` exists. Every host lists it, at the same address.
    pub fn list_service(&self, service: &dvs_api::service::Service, reach: Weak<dyn Reach>) {
        let spec = &service.current.spec;
        let resident = Resident {
            networks: spec.networks.clone(),
            names: spec.aliases.iter().chain([&service.name]).cloned().collect(),
            project: PROJECT_LABELS.iter().find_map(|it| spec.labels.get(*it)).cloned(),
            project_names: Vec::new(),
        };
        lock(&self.listed)
            .insert(SERVICES + u16::from(service.address), Listed { id: 0, resident, reach });
    }

    /// The address of a container of this home.
    pub fn find_here(&self, wanted: &Wanted) -> Option<Ipv4Addr> {
        self.look_up(wanted).map(|(number, _)| address_of(number))
    }

    /// Changes the name under which the container with this id is found.
    pub fn rename(&self, id: u64, to: &str) {
        let mut listed = lock(&self.listed);
        // Its own name comes last.
        let name =
            listed.values_mut().find(|it| it.id == id).and_then(|it| it.resident.names.last_mut());
        name.into_iter().for_each(|name| to.clone_into(name));
    }

    /// The address of the running container of this home that has this id.
    pub fn address(&self, id: u64) -> Option<Ipv4Addr> {
        let listed = lock(&self.listed);
        let found = listed.iter().find(|(_, it)| it.id == id && it.reach.strong_count() > 0);
        found.map(|(number, _)| address_of(*number))
    }

    fn find_elsewhere(&self, wanted: &Wanted) -> Option<Ipv4Addr> {
        self.homes.get()?.find(wanted).map(|(_, address)| address)
    }

    fn look_up(&self, wanted: &Wanted) -> Option<(u16, Arc<dyn Reach>)> {
        lock(&self.listed).iter().find_map(|(number, Listed { resident, reach, .. })| {
            let shares =
                |networks: &[String]| networks.iter().any(|it| resident.networks.contains(it));
            let is_called =
                |name: &str| resident.names.iter().any(|it| it.eq_ignore_ascii_case(name));
            let fits = match wanted {
                Wanted::Called(name, networks) => shares(networks) && is_called(name),
                Wanted::InProject(name, networks, project) => {
                    resident.project.as_ref() == Some(project)
                        && shares(networks)
                        && is_called(name)
                }
                Wanted::At(its, networks) => its == number && shares(networks),
                Wanted::Holder(its) => its == number,
            };
            Some((*number, fits.then(|| reach.upgrade())??))
        })
    }
}

/// The neighbours of one container, at its home.
struct Seen {
    all: Arc<Neighbourhood>,
    own: u16,
}

impl Seen {
    fn networks(&self) -> Vec<String> {
        lock(&self.all.listed)
            .get(&self.own)
            .map(|own| own.resident.networks.clone())
            .unwrap_or_default()
    }
}

impl Neighbours for Seen {
    fn find(&self, name: &str) -> Option<Ipv4Addr> {
        let own = lock(&self.all.listed).get(&self.own)?.resident.clone();
        let find =
            |wanted| self.all.find_here(&wanted).or_else(|| self.all.find_elsewhere(&wanted));
        let found = own
            .project
            .and_then(|it| find(Wanted::InProject(name.into(), own.networks.clone(), it)));
        // While an entry of its own project is down, another project's must not stand in for it.
        if found.is_some() || own.project_names.iter().any(|it| it.eq_ignore_ascii_case(name)) {
            return found;
        }
        find(Wanted::Called(name.into(), own.networks))
    }

    fn connect(&self, dial: Dial) -> Result<TcpStream> {
        let nobody = || Error::from_raw_os_error(libc::EHOSTUNREACH);
        let (client, networks) = (address_of(self.own), self.networks());
        let wanted = Wanted::At(number_of(*dial.to.ip()).ok_or_else(nobody)?, networks.clone());
        if let Some((_, reach)) = self.all.look_up(&wanted) {
            return reach.connect_for(dial, client);
        }
        let homes = self.all.homes.get().ok_or_else(nobody)?;
        let (home, _) = homes.find(&wanted).ok_or_else(nobody)?;
        let opened = homes.streams.open(home, Target::Resident { dial, client, networks });
        opened
            .and_then(|opening| opening.as_stream(dial.protocol))
            .map_err(Error::from_raw_os_error)
    }
}

/// The neighbours of a container whose home is another node.
pub(crate) struct AtHome {
    pub(crate) host: Weak<dyn NodeContext>,
    pub(crate) home: u16,
    pub(crate) dc: u64,
    pub(crate) streams: Arc<Streams>,
}

impl Neighbours for AtHome {
    fn find(&self, name: &str) -> Option<Ipv4Addr> {
        let call = || Call::Neighbour { dc: self.dc, name: name.to_owned() };
        let answers = self.host.upgrade()?.ask_all(&[self.home], PATIENCE, call).wait();
        match answers.into_iter().next()?.1 {
            Ok(Answer::Neighbour(found)) => found,
            _ => None,
        }
    }

    fn connect(&self, dial: Dial) -> Result<TcpStream> {
        let opened = self.streams.open(self.home, Target::Neighbour(dial));
        opened
            .and_then(|opening| opening.as_stream(dial.protocol))
            .map_err(Error::from_raw_os_error)
    }
}
