//! Containers that share a named network (`--network NAME`): each finds the others by their names.
//!
//! A network is there as long as a container is in it, on one node: that of their homes. A container's programs on other
//! nodes reach its neighbours through its home.

use super::home::Home;
use super::messages::{Answer, Call};
use crate::host::Host;
use crate::protocol::ContainerOptions;
use dvs_net::outside::neighbours::{Neighbours, address_of, number_of};
use dvs_net::streams::Streams;
use dvs_net::streams::messages::Target;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{Error, Result};
use std::net::{Ipv4Addr, SocketAddrV4, TcpStream};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

/// The lowest number of a container; 0 is nobody's.
const FIRST: u16 = 1;
/// How long a container's home may take to answer.
const PATIENCE: Duration = Duration::from_secs(5);

/// Which named networks a container is in, and what it is called there.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Resident {
    networks: Vec<String>,
    names: Vec<String>,
}

impl Resident {
    /// None: it is in no named network.
    pub(crate) fn of(name: &str, options: &ContainerOptions) -> Option<Resident> {
        let names =
            options.hostname.iter().chain(&options.aliases).cloned().chain([name.to_owned()]);
        (!options.networks.is_empty())
            .then(|| Resident { networks: options.networks.clone(), names: names.collect() })
    }
}

/// The way into a container.
pub(crate) trait Reach: Send + Sync {
    /// Connects to one of its programs in the name of a neighbour's.
    fn connect_for(&self, port: u16, client: (Ipv4Addr, u16)) -> Result<TcpStream>;
}

impl Reach for Home {
    fn connect_for(&self, port: u16, client: (Ipv4Addr, u16)) -> Result<TcpStream> {
        self.part().connect_for(port, client).map_err(Error::from_raw_os_error)
    }
}

/// A container that is a neighbour as long as it is there.
type Listed = (Resident, Weak<dyn Reach>);

/// All containers of this home that are in a named network, by the numbers of their addresses.
#[derive(Default)]
pub(crate) struct Neighbourhood(Mutex<BTreeMap<u16, Listed>>);

impl Neighbourhood {
    /// The container of this number has come: its neighbours.
    ///
    /// # Errors
    /// A sentence: there is no room.
    pub(crate) fn join<R: Reach + 'static>(
        self: &Arc<Self>,
        id: u64,
        resident: Resident,
        reach: &Arc<R>,
    ) -> std::result::Result<Arc<dyn Neighbours>, String> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, (_, reach)| reach.strong_count() > 0);
        // The same one again, as a rule, after another daemon has taken over.
        let wanted = u16::try_from(id % u64::from(u16::MAX)).unwrap_or(0).max(FIRST);
        let mut free = (wanted..u16::MAX).chain(FIRST..wanted).filter(|it| !all.contains_key(it));
        let own = free.next().ok_or("no address is left in the named networks")?;
        let networks = resident.networks.clone();
        all.insert(own, (resident, Arc::<R>::downgrade(reach)));
        Ok(Arc::new(Seen { all: Arc::clone(self), own, networks }))
    }
}

/// The neighbours of one container, at its home.
struct Seen {
    all: Arc<Neighbourhood>,
    own: u16,
    networks: Vec<String>,
}

impl Seen {
    fn neighbour(&self, is: impl Fn(u16, &Resident) -> bool) -> Option<(u16, Arc<dyn Reach>)> {
        let shares = |other: &Resident| self.networks.iter().any(|it| other.networks.contains(it));
        let all = self.all.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.iter()
            .filter(|(number, (other, _))| {
                **number != self.own && shares(other) && is(**number, other)
            })
            .find_map(|(number, (_, reach))| Some((*number, reach.upgrade()?)))
    }
}

impl Neighbours for Seen {
    fn find(&self, name: &str) -> Option<Ipv4Addr> {
        let found =
            self.neighbour(|_, other| other.names.iter().any(|it| it.eq_ignore_ascii_case(name)));
        found.map(|(number, _)| address_of(number))
    }

    fn connect(&self, to: SocketAddrV4, from: u16) -> Result<TcpStream> {
        let found = self.neighbour(|number, _| Some(number) == number_of(*to.ip()));
        let (_, reach) = found.ok_or_else(|| Error::from_raw_os_error(libc::EHOSTUNREACH))?;
        reach.connect_for(to.port(), (address_of(self.own), from))
    }
}

/// The neighbours of a container whose home is another node.
pub(crate) struct AtHome {
    pub(crate) host: Weak<Host>,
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

    fn connect(&self, to: SocketAddrV4, from: u16) -> Result<TcpStream> {
        let opened = self.streams.open(self.home, Target::Neighbour { to, from });
        opened.and_then(|opening| opening.as_stream()).map_err(Error::from_raw_os_error)
    }
}
