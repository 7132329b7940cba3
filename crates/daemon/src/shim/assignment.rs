//! What the host in a shim is told rather than decides: its container's number and nodes, the ways to these, and its
//! neighbours in named networks.

use super::channel::Pending;
use super::messages::{Assignment, Member, Report};
use super::process::Shim;
use crate::state::Host;
use dvs_api::level::Level;
use dvs_api::protocol::Failure;
use dvs_api::sync::lock;
use dvs_dvk::LinkAddress;
use dvs_net::outside::neighbours::{Dial, Neighbours};
use dvs_store::folders::link_socket;
use dvs_sys::descriptor;
use std::io::Error;
use std::net::{Ipv4Addr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How long a link to another shim may take.
const LINK_PATIENCE: Duration = Duration::from_secs(10);
/// A link that has not come after so many milliseconds is tried from its other end.
const OTHER_WAY: u32 = 500;
/// Most links that a shim makes at a time. All nodes of a container dial at once, and each handshake has a timeout.
const DIALS_AT_ONCE: usize = 8;
/// How long a question about a neighbour waits for a daemon and its answer.
const NEIGHBOUR_PATIENCE: Duration = Duration::from_secs(30);
/// How long a report waits for a daemon that is restarting.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// See the module.
pub(crate) struct Duty {
    pub(super) shim: Arc<Shim>,
    /// The container's number.
    pub(crate) id: u64,
    /// At the home: the container's level.
    pub(crate) level: Level,
    members: Mutex<Vec<Member>>,
    begun: AtomicBool,
    pub(crate) replicas: super::replicas::Replicas,
}

impl Duty {
    pub(super) fn new(shim: &Arc<Shim>, assignment: &Assignment, level: Level) -> Duty {
        let members = Mutex::new(assignment.members.clone());
        Duty {
            shim: Arc::clone(shim),
            id: assignment.id,
            level,
            members,
            begun: AtomicBool::new(false),
            replicas: Default::default(),
        }
    }

    /// Numbers and names of the container's nodes, the home first.
    pub(crate) fn members(&self) -> Vec<(u16, String)> {
        self.ways().into_iter().map(|member| (member.node, member.name)).collect()
    }

    /// The same with their addresses.
    pub(super) fn ways(&self) -> Vec<Member> {
        lock(&self.members).clone()
    }

    /// Removes the nodes that are no members any more, and returns them.
    pub(super) fn drop_members(&self, is_member: impl Fn(u16) -> bool) -> Vec<u16> {
        lock(&self.members).extract_if(.., |it| !is_member(it.node)).map(|it| it.node).collect()
    }

    /// Adds those of these nodes that are new, and links to them.
    pub(super) fn add_members(&self, host: &Host, mut ways: Vec<Member>) -> Result<(), Failure> {
        let mut members = lock(&self.members);
        ways.retain(|way| members.iter().all(|known| known.node != way.node));
        members.extend(ways.iter().cloned());
        drop(members);
        self.dial(host, ways.iter())
    }

    /// Whether a node is the container's home.
    pub(crate) fn is_home(&self, node: u16) -> bool {
        lock(&self.members).first().is_some_and(|home| home.node == node)
    }

    /// Links to the shims on the nodes that come after this one. All are there once the home has its order.
    ///
    /// # Errors
    /// When one is not reached.
    pub(crate) fn link(&self, host: &Host) -> Result<(), Failure> {
        self.dial(host, self.ways().iter().skip_while(|it| it.node != host.node()).skip(1))
    }

    /// Links to those before it that do not come by themselves: a host behind NAT can only call out.
    pub(super) fn link_back(&self, host: &Host) {
        let members = self.ways();
        let delay = OTHER_WAY * members.len().div_ceil(DIALS_AT_ONCE) as u32;
        if !matches!(descriptor::wait_readable(host.stopping(), Some(delay)), Ok(false))
            || self.begun.load(Ordering::SeqCst)
        {
            return;
        }
        let linked = host.dvk().peers();
        let before = members.iter().take_while(|it| it.node != host.node());
        let missing = before.filter(|it| linked.iter().all(|(node, _)| node.0 != it.node));
        if let Err(failure) = self.dial(host, missing) {
            log::info!("{failure}");
        }
    }

    fn dial<'a>(
        &self,
        host: &Host,
        members: impl Iterator<Item = &'a Member>,
    ) -> Result<(), Failure> {
        let dial = |member: &Member| {
            let here = || link_socket(&self.shim.node_folder.with_file_name(&member.name)).into();
            let address = member.address.map_or_else(here, LinkAddress::Tcp);
            host.dvk().connect(member.node, address, LINK_PATIENCE).map_err(|error| {
                let (own, other) = (&host.config().name, &member.name);
                Failure::new(format!(
                    "node {own} cannot reach node {other}: {error}; see: dvs node ls"
                ))
            })
        };
        Vec::from_iter(members)
            .chunks(DIALS_AT_ONCE)
            .try_for_each(|some| dvs_pool::each(some, |member| dial(member)).into_iter().collect())
    }

    /// All parts are there.
    pub(crate) fn begun(&self) {
        self.begun.store(true, Ordering::SeqCst);
    }

    /// The home has ended this node's part. Before all were there, it may try again with another network.
    pub(crate) fn left(&self) {
        if self.begun.load(Ordering::SeqCst) {
            self.shim.ended(self.id, None);
        }
    }

    /// Tells the daemon of an out-of-memory kill.
    pub(crate) fn report_oom_kill(&self) {
        self.shim.ask(&Report::OomKill, REPORT_TIMEOUT, Pending::wait::<()>);
    }

    /// Has the daemon record an event of the container.
    pub(crate) fn report_event(&self, action: &str, attributes: Vec<(String, String)>) {
        let report = Report::Event { action: action.to_owned(), attributes };
        self.shim.ask(&report, REPORT_TIMEOUT, Pending::wait::<()>);
    }

    /// Asks the daemon whether the cluster has declared a node lost.
    pub(crate) fn is_lost(&self, node: u16) -> bool {
        let answer = self.shim.ask(&Report::IsLost(node), REPORT_TIMEOUT, Pending::wait::<bool>);
        answer.is_some_and(|answer| answer.0)
    }

    /// The daemon, as it holds the connections of moving containers.
    pub(crate) fn parking(&self) -> Arc<dyn dvs_net::handover::Daemon> {
        Arc::new(super::parking::RemoteParking(Arc::clone(&self.shim)))
    }

    /// The container's neighbours, which the daemon knows.
    pub(crate) fn neighbours(&self) -> Arc<dyn Neighbours> {
        Arc::new(AtDaemon { shim: Arc::clone(&self.shim), id: self.id })
    }
}

struct AtDaemon {
    shim: Arc<Shim>,
    id: u64,
}

impl Neighbours for AtDaemon {
    fn find(&self, name: &str) -> Option<Ipv4Addr> {
        let question = Report::FindNeighbour { of: self.id, name: name.to_owned() };
        self.shim.ask(&question, NEIGHBOUR_PATIENCE, Pending::wait)?.0
    }

    fn connect(&self, dial: Dial) -> std::io::Result<TcpStream> {
        let question = Report::ConnectNeighbour { of: self.id, dial };
        let made = self.shim.ask(&question, NEIGHBOUR_PATIENCE, Pending::connection);
        made.ok_or_else(|| Error::from_raw_os_error(libc::EHOSTUNREACH))?.map(TcpStream::from)
    }
}
