//! Neighbours whose homes are different nodes: their daemons find them for each other, and carry their
//! connections over the endpoint `neighbours`.

use super::Wanted;
use crate::context::NodeContext;
use crate::messages::{Answer, Call};
use crate::send_queue::Poster;
use dvs_api::sync::lock;
use dvs_dvk::{Address, DcId, Endpoint, Lane, NodeId};
use dvs_net::Unreachable;
use dvs_net::outside::neighbours::number_of;
use dvs_net::streams::messages::{Other, Target};
use dvs_net::streams::{Connected, Doors, StreamTransport, Streams};
use dvs_store::folders::fresh_number;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

const ENDPOINT: &str = "neighbours";
/// How long a daemon may take to say whom it has: less than a resolver waits.
const FIND_PATIENCE: Duration = Duration::from_secs(3);
/// How long it may take to connect.
const CONNECT_PATIENCE: Duration = Duration::from_secs(40);

/// See the module.
pub(super) struct Homes {
    pub(super) node: u16,
    pub(super) streams: Arc<Streams>,
    ways: Arc<Ways>,
    /// Keeps the endpoint.
    _own: Arc<Poster>,
}

struct Ways {
    host: Weak<dyn NodeContext>,
    /// From where and to where each daemon is written to. The first way to it stays, so that order is kept.
    known: Mutex<BTreeMap<u16, (Arc<Poster>, Address)>>,
}

impl Homes {
    pub(super) fn start(host: &Arc<dyn NodeContext>) -> Result<Homes, String> {
        let node = host.node();
        let ways = Arc::new(Ways { host: Arc::downgrade(host), known: Mutex::default() });
        let streams = Streams::start(node, fresh_number(5) >> 1, ways.clone(), ways.clone());
        let endpoint = host.dvk().dc(DcId(node.into()), NodeId(node)).bind(ENDPOINT);
        let own = ways.serve(endpoint.map_err(|error| error.to_string())?);
        Ok(Homes { node, streams: streams.map_err(|error| error.to_string())?, ways, _own: own })
    }

    /// The home of a container, and its address.
    pub(super) fn find(&self, wanted: &Wanted) -> Option<(u16, Ipv4Addr)> {
        let host = self.ways.host.upgrade()?;
        let nodes: Vec<u16> = host
            .dvk()
            .peers()
            .iter()
            .map(|(node, _)| node.0)
            .filter(|node| !host.is_lost(*node))
            .collect();
        let asked = host.ask_all(&nodes, FIND_PATIENCE, || Call::Resident(wanted.clone()));
        asked.into_arrivals().find_map(|answer| match answer {
            (node, Ok(Answer::Neighbour(found))) => Some((node, found?)),
            _ => None,
        })
    }

    pub(super) fn node_lost(&self, node: u16) {
        lock(&self.ways.known).remove(&node);
        self.streams.node_lost(node);
    }
}

impl Drop for Homes {
    fn drop(&mut self) {
        self.streams.stop();
    }
}

impl Ways {
    fn serve(&self, endpoint: Endpoint) -> Arc<Poster> {
        let poster = Poster::new(endpoint, Lane::Bulk);
        let (host, back) = (Weak::clone(&self.host), Arc::downgrade(&poster));
        poster.endpoint().set_handler(move |mut message| {
            let (Some(host), Some(back)) = (host.upgrade(), back.upgrade()) else { return };
            let Some(homes) = host.neighbourhood().homes.get() else { return };
            let from = message.source.node.0;
            let Some(reply) = message.take_reply() else {
                return homes.streams.deliver(from, &message.body);
            };
            lock(&homes.ways.known).entry(from).or_insert((back, message.source));
            homes.streams.asked(from, &message.body, move |answer| reply.reply(answer));
        });
        poster
    }

    fn way_to(&self, node: u16) -> Option<(Arc<Poster>, Address)> {
        if let Some(known) = lock(&self.known).get(&node) {
            return Some(known.clone());
        }
        let dc = self.host.upgrade()?.dvk().dc(DcId(node.into()), NodeId(node));
        let way = (self.serve(dc.endpoint().ok()?), dc.resolve(ENDPOINT, FIND_PATIENCE).ok()?);
        Some(lock(&self.known).entry(node).or_insert(way).clone())
    }
}

impl StreamTransport for Ways {
    fn ask(&self, node: u16, request: Vec<u8>) -> Result<Vec<u8>, Unreachable> {
        let (poster, to) = self.way_to(node).ok_or(Unreachable)?;
        poster.endpoint().call(&to, request, CONNECT_PATIENCE).map_err(|_| Unreachable)
    }

    fn post(&self, node: u16, message: Vec<u8>) -> Result<(), Unreachable> {
        let (poster, to) = lock(&self.known).get(&node).cloned().ok_or(Unreachable)?;
        poster.post(&to, message).map_err(|_| Unreachable)
    }
}

impl Doors for Ways {
    fn connect(&self, _: u16, target: &Target) -> Result<Connected, i32> {
        if let Target::Parked(token) = *target {
            let host = self.host.upgrade().ok_or(libc::ESHUTDOWN)?;
            let socket = host.neighbourhood().parking.take(token)?;
            return Ok(Connected { socket, other: Other::default(), program: 0 });
        }
        let Target::Resident { dial, client, networks } = target else { return Err(libc::EPROTO) };
        let wanted = Wanted::At(number_of(*dial.to.ip()).ok_or(libc::EPROTO)?, networks.clone());
        let found = self.host.upgrade().and_then(|host| host.neighbourhood().look_up(&wanted));
        let (_, reach) = found.ok_or(libc::EHOSTUNREACH)?;
        let socket = reach
            .connect_for(*dial, *client)
            .map_err(|error| error.raw_os_error().unwrap_or(libc::EIO))?;
        Ok(Connected { socket: socket.into(), other: Other::default(), program: 0 })
    }

    fn pack(&self, _: u16, _: Vec<OwnedFd>) -> Result<Vec<u8>, String> {
        Err("no descriptor passes between containers".into())
    }

    fn unpack(&self, _: u16, _: &[u8]) -> Result<Vec<OwnedFd>, i32> {
        Err(libc::EPROTO)
    }

    fn returned(&self, _: u16, _: &[u8]) {}

    fn descriptors_refused(&self, _: u32, _: &str) {}
}
