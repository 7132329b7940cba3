//! From the device to the links and back.

use super::{Member, SendError, Transport};
use crate::outside::packet::{self, Packet};
use crate::switch::batch::{Batch, Frames};
use crate::switch::frame::{self, MAX_FRAME, Refused, To, arriving, leaving};
use crate::switch::queue::Queue;
use dvs_container::network::{DcNetwork, mac_of};
use dvs_sys::busy_poll::BusyPoll;
use dvs_sys::errand::{self, Errand, Relief};
use dvs_sys::netdevice::{read_frame, write_frame};
use dvs_sys::netlink::nft;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, RwLock};
use std::time::{Duration, Instant};

/// Frames read before what was read is sent.
const READ_AT_ONCE: usize = 64;
/// The same where the reader of a link does it.
const READ_BY_HELPER: usize = 16;
const _: () = assert!(READ_BY_HELPER * (MAX_FRAME + 4) < crate::switch::queue::MAX_BYTES);
/// So many bytes at once are a stream, whose encryption is worth a thread of its own.
const STREAM: usize = 16 << 10;
/// How long the device is not read because a peer's queue is full; then frames for it are dropped.
const HOLD: Duration = Duration::from_millis(200);
/// How long one message may wait for room on its link.
const SEND_LIMIT: Duration = Duration::from_secs(5);

/// What is being packed for each node, and how many frames that is.
type Batches = BTreeMap<u16, (Batch, u64)>;

/// Counts of frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Traffic {
    /// Sent to other nodes.
    pub sent: u64,
    /// Given to the device.
    pub received: u64,
    /// Dropped for want of room, or because a node is gone.
    pub dropped: u64,
    /// Dropped because they were not as they should be.
    pub refused: u64,
}

#[derive(Default)]
struct Counters {
    sent: AtomicU64,
    received: AtomicU64,
    dropped: AtomicU64,
    refused: AtomicU64,
}

#[derive(Default)]
struct Outgoing {
    queue: Queue,
    /// A thread sends what waits.
    sending: bool,
    lost: bool,
}

#[derive(Default)]
struct Peer {
    outgoing: Mutex<Outgoing>,
    room: Condvar,
}

/// What the device is read with; whoever has it keeps the frames in order.
#[derive(Default)]
struct Reading {
    buffer: Vec<u8>,
    batches: Batches,
}

pub(super) struct Wire {
    reading: Mutex<Reading>,
    relief: Relief,
    /// What was read last looked like a stream.
    streams: AtomicBool,
    peers: RwLock<BTreeMap<u16, Arc<Peer>>>,
    counters: Arc<Counters>,
}

impl Wire {
    pub(super) fn new(network: &DcNetwork) -> Self {
        let others = network.members.iter().filter(|member| **member != network.node);
        let peers = others.map(|member| (*member, Arc::default())).collect();
        Wire {
            reading: Mutex::default(),
            relief: Relief::default(),
            streams: AtomicBool::new(false),
            peers: RwLock::new(peers),
            counters: Arc::default(),
        }
    }

    fn peer(&self, node: u16) -> Option<Arc<Peer>> {
        self.peers.read().unwrap().get(&node).cloned()
    }

    /// Whether a node is or was a peer.
    pub(super) fn knows(&self, node: u16) -> bool {
        self.peer(node).is_some()
    }

    /// Frames are sent to a node from now on, also if it was lost.
    pub(super) fn add(&self, node: u16) {
        self.peers.write().unwrap().entry(node).or_default().outgoing.lock().unwrap().lost = false;
    }

    /// Whether frames wait for room on a link.
    fn has_waiting(&self) -> bool {
        self.peers.read().unwrap().values().any(|peer| peer.outgoing.lock().unwrap().sending)
    }

    pub(super) fn traffic(&self) -> Traffic {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let Counters { sent, received, dropped, refused } = &*self.counters;
        Traffic {
            sent: get(sent),
            received: get(received),
            dropped: get(dropped),
            refused: get(refused),
        }
    }

    /// Nothing is sent to a node any more.
    pub(super) fn lost(&self, node: u16) {
        let Some(peer) = self.peer(node) else { return };
        let mut outgoing = peer.outgoing.lock().unwrap();
        outgoing.lost = true;
        outgoing.queue.clear();
        peer.room.notify_all();
    }

    /// The other nodes that live.
    pub(super) fn others(&self) -> impl Iterator<Item = u16> + '_ {
        let nodes: Vec<u16> = self.peers.read().unwrap().keys().copied().collect();
        nodes.into_iter().filter(|node| !self.is_lost(*node))
    }

    pub(super) fn count_dropped(&self) {
        self.counters.dropped.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn is_lost(&self, node: u16) -> bool {
        self.peers.read().unwrap().get(&node).is_some_and(|peer| peer.outgoing.lock().unwrap().lost)
    }

    pub(super) fn wake(&self) {
        self.others().for_each(|node| self.lost(node));
    }

    /// Sends a message, waiting at most `patience` for room.
    fn send(
        &self,
        transport: &Arc<dyn Transport>,
        node: u16,
        message: Vec<u8>,
        frames: u64,
        patience: Duration,
    ) {
        let count = |counter: &AtomicU64| counter.fetch_add(frames, Ordering::Relaxed);
        let Some(peer) = self.peer(node) else {
            count(&self.counters.refused);
            return;
        };
        let mut outgoing = peer.outgoing.lock().unwrap();
        if outgoing.lost {
            count(&self.counters.dropped);
            return;
        }
        let mut message = message;
        if !outgoing.sending {
            // The lock is held, so that nobody overtakes.
            match transport.send(node, message) {
                Ok(()) => {
                    count(&self.counters.sent);
                    return;
                }
                Err(SendError::Gone) => {
                    count(&self.counters.dropped);
                    return;
                }
                Err(SendError::Full(back)) => message = back,
            }
        }
        let deadline = Instant::now() + patience;
        while !outgoing.queue.has_room() && !outgoing.lost {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            outgoing = peer.room.wait_timeout(outgoing, left).unwrap().0;
        }
        if outgoing.lost || outgoing.queue.push(message).is_err() {
            count(&self.counters.dropped);
            return;
        }
        count(&self.counters.sent);
        if !outgoing.sending {
            outgoing.sending = true;
            let (peer, transport) = (Arc::clone(&peer), Arc::clone(transport));
            let spawned = std::thread::Builder::new()
                .name("net-peer".into())
                .spawn(move || send_waiting(&peer, &*transport, node));
            if let Err(error) = spawned {
                log::warn!("no thread for waiting frames: {error}");
                outgoing.sending = false;
                outgoing.queue.clear();
            }
        }
    }
}

/// Sends what waits for a peer until nothing does.
fn send_waiting(peer: &Peer, transport: &dyn Transport, node: u16) {
    loop {
        let message = {
            let mut outgoing = peer.outgoing.lock().unwrap();
            let message = outgoing.queue.pop();
            outgoing.sending = message.is_some();
            peer.room.notify_all();
            message
        };
        let Some(message) = message else { return };
        if transport.send_within(node, message, SEND_LIMIT).is_err() {
            log::debug!("frames for node {node} were not sent");
        }
    }
}

impl Errand for Member {
    fn source(&self) -> BorrowedFd<'_> {
        self.device.as_fd()
    }

    fn relief(&self) -> &Relief {
        &self.wire.relief
    }

    fn run(self: Arc<Self>) -> bool {
        let Ok(mut reading) = self.wire.reading.try_lock() else { return true };
        // Empty queues take all of it, so the reader of a link never waits for the room that it would make itself.
        !self.is_stopped()
            && !self.wire.has_waiting()
            && self.pass_on(&mut reading, READ_BY_HELPER)
            && !self.wire.streams.load(Ordering::Relaxed)
    }
}

impl Member {
    pub(super) fn read_device(self: &Arc<Self>) {
        let mut poll = BusyPoll::default();
        let wait = |readable| if readable { !self.is_stopped() } else { self.wait(&self.device) };
        while poll.wait(self.device.as_fd(), wait)
            && self.pass_on(&mut self.wire.reading.lock().unwrap(), READ_AT_ONCE)
        {
            self.wire.relief.rest();
        }
    }

    /// Sends on what the device has, `most` frames at most. False: the device is gone.
    fn pass_on(self: &Arc<Self>, Reading { buffer, batches }: &mut Reading, most: usize) -> bool {
        buffer.resize(MAX_FRAME + 1, 0);
        let mut bytes = 0;
        for _ in 0..most {
            let length = match read_frame(&self.device, buffer) {
                Ok(length) => length,
                Err(error) if error.errno == libc::EAGAIN => break,
                Err(error) => {
                    // The device goes with its namespace.
                    log::debug!("the network device: {error}");
                    return false;
                }
            };
            bytes += length;
            let frame = buffer.get_mut(..length).unwrap_or_default();
            match leaving(frame, self.here(), |end| self.moved().flows.concerns(end)) {
                Ok(To::Outside) => self.leave(frame),
                Ok(To::Node(node)) if self.wire.is_lost(node) => self.answer_for(node, frame),
                Ok(To::Node(node)) => self.pack(batches, node, frame),
                Ok(To::All) => {
                    for node in self.wire.others() {
                        self.pack(batches, node, frame);
                    }
                }
                Ok(To::Nobody) => {}
                Err(reason) => self.refuse(reason),
            }
        }
        self.wire.streams.store(bytes >= STREAM, Ordering::Relaxed);
        for (node, (batch, frames)) in batches.iter_mut() {
            if !batch.is_empty() {
                self.wire.send(&self.transport, *node, batch.take(), std::mem::take(frames), HOLD);
            }
        }
        true
    }

    fn pack(&self, batches: &mut Batches, node: u16, frame: &[u8]) {
        let (batch, frames) = batches.entry(node).or_default();
        batch.push(frame);
        *frames += 1;
        if batch.is_full() {
            self.wire.send(&self.transport, node, batch.take(), std::mem::take(frames), HOLD);
        }
    }

    /// Has this node's kernel answer a frame for a node that is lost: it knows no such socket, so the
    /// sender is refused or reset instead of waiting.
    fn answer_for(&self, lost: u16, frame: &mut [u8]) {
        frame::address(frame, mac_of(lost), mac_of(self.here()));
        frame::address_for_device(frame);
        self.give(frame);
    }

    /// Frames of another node, which the transport vouches for. Does not wait.
    pub fn deliver(&self, from: u16, message: &mut [u8]) {
        if self.is_stopped() {
            return;
        }
        if !self.wire.streams.load(Ordering::Relaxed) {
            errand::offer(self.own.clone());
        }
        for frame in Frames(message) {
            // Locked until the kernel has the frame: none reaches a socket after that was redirected.
            let flows = &mut self.moved().flows;
            if let Err(reason) = arriving(frame, from, self.here(), |end| flows.concerns(end)) {
                self.refuse(reason);
            } else if let Some(end) = frame::addressee(frame).filter(|end| flows.concerns(*end)) {
                self.pass_moved(flows, end, frame);
            } else {
                frame::address_for_device(frame);
                self.give(frame);
            }
        }
    }

    /// Sends a straggler on, as a frame of this node. Does not wait.
    pub(super) fn forward(&self, node: u16, frame: &mut [u8]) {
        frame::address(frame, mac_of(self.here()), mac_of(node));
        let mut batch = Batch::default();
        batch.push(frame);
        self.wire.send(&self.transport, node, batch.take(), 1, Duration::ZERO);
    }

    /// Gives a frame to the device.
    pub(crate) fn give(&self, frame: &[u8]) {
        // Programs that only speak with their own node go without it, as it costs every packet something.
        self.filters.call_once(|| {
            if let Err(error) = nft::attach(&self.filter, libc::AF_INET6) {
                log::debug!("no IPv6 to the outside: {error}");
            }
            if let Err(error) = nft::attach(&self.filter, libc::AF_INET) {
                log::error!(
                    "arriving packets are not marked, so connections from elsewhere fail: {error}"
                );
            }
        });
        let counters = &self.wire.counters;
        let counter = match write_frame(&self.device, frame) {
            Ok(()) => &counters.received,
            Err(error) => {
                log::trace!("a frame for the device: {error}");
                &counters.dropped
            }
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// A frame for the outside.
    fn leave(self: &Arc<Self>, frame: &mut [u8]) {
        match packet::read(frame) {
            Some(Packet::Tcp { port, to, begins: true, sequence }) => {
                self.connect_outside((port, to), sequence, frame);
            }
            Some(Packet::Tcp { .. }) => {
                packet::turn_around(frame, self.network.node);
                self.give(frame);
            }
            Some(Packet::Udp { port, to, data }) => self.send_outside((port, to), data, frame),
            Some(Packet::Echo { identifier, to, message }) => {
                self.ping_outside((identifier, SocketAddr::new(to, 0)), message, frame);
            }
            None => self.refuse(Refused::OtherProtocol),
        }
    }

    fn refuse(&self, reason: Refused) {
        log::trace!("a frame was dropped: {reason}");
        self.wire.counters.refused.fetch_add(1, Ordering::Relaxed);
    }
}
