//! Renewable links under partitions that outlast their sessions.

use dvs_dvk::core::exchange::{Key, Submission};
use dvs_dvk::core::inbox::{MessageKind, Taken};
use dvs_dvk::core::link::DownReason;
use dvs_dvk::{Address, CallError, Lane, NodeId};
use dvs_sim::node::{Application, DvkNode, Port, STALE};
use dvs_sim::seeds;
use dvs_sim::world::{Faults, MILLISECOND, Time, World};
use rand::Rng;
use rand::seq::IndexedRandom;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

const NODES: u16 = 3;
const RECONNECT: Time = STALE + 200 * MILLISECOND;

/// What a node knows of its current session with a peer.
#[derive(Default)]
struct Session {
    /// The node's own number for it.
    number: u64,
    sent: [u64; 2],
    received: [u64; 2],
    /// The peer's number for it.
    theirs: Option<u64>,
    answers: u64,
}

/// Calls its peers. Each call names the sender's session and its place in that.
#[derive(Default)]
struct Caller {
    endpoint: Option<Key>,
    addresses: Rc<RefCell<BTreeMap<NodeId, Address>>>,
    sessions: BTreeMap<NodeId, Session>,
    started: u64,
    /// By peer: its latest session that has delivered something.
    latest: BTreeMap<NodeId, u64>,
}

impl Application for Caller {
    fn start(&mut self, port: &mut Port<'_, '_>) {
        let key = *self.endpoint.insert(port.bind());
        self.addresses.borrow_mut().insert(port.node.id, port.node.exchange.address(key));
        port.timer(MILLISECOND, 0);
    }

    fn timer(&mut self, _: u64, port: &mut Port<'_, '_>) {
        let source = self.endpoint.unwrap();
        for (node, session) in &mut self.sessions {
            let lane = *Lane::ALL.choose(port.context.random).unwrap();
            let to = self.addresses.borrow()[node];
            let fields = [session.number, lane.index() as u64, session.sent[lane.index()]];
            let body = fields.map(u64::to_le_bytes).concat();
            let call =
                Submission { source, to, kind: MessageKind::Call, lane, body, deadline: u64::MAX };
            port.submit(call, Some(node.0.into())).unwrap();
            session.sent[lane.index()] += 1;
        }
        let pause = port.context.random.random_range(1..100 * MILLISECOND);
        port.timer(pause, 0);
    }

    fn message(&mut self, _: Key, message: Taken, port: &mut Port<'_, '_>) {
        let field =
            |index: usize| u64::from_le_bytes(message.body[index * 8..][..8].try_into().unwrap());
        let (theirs, lane, place, node) =
            (field(0), field(1) as usize, field(2), message.source.node);
        let session = self.sessions.get_mut(&node).expect("a message outside a session");
        if session.theirs.is_none() {
            assert!(self.latest.insert(node, theirs) < Some(theirs), "an ended session went on");
        }
        assert_eq!(*session.theirs.get_or_insert(theirs), theirs, "an end was not reported");
        assert_eq!(place, session.received[lane], "a gap or a duplicate");
        session.received[lane] += 1;
        let mut commands = Vec::new();
        port.node.exchange.reply(message.reply.unwrap(), Ok(Vec::new()), &mut commands);
        port.carry(commands);
    }

    fn finished(&mut self, node: u64, result: Result<Vec<u8>, CallError>, _: &mut Port<'_, '_>) {
        match result {
            Ok(_) => self.sessions.get_mut(&NodeId(node as u16)).unwrap().answers += 1,
            Err(error) => assert!(matches!(error, CallError::NodeGone { .. }), "{error}"),
        }
    }

    fn peer(&mut self, peer: NodeId, _: u64, down: Option<DownReason>, _: &mut Port<'_, '_>) {
        assert_eq!(self.sessions.remove(&peer).is_some(), down.is_some());
        if down.is_none() {
            self.started += 1;
            self.sessions.insert(peer, Session { number: self.started, ..Session::default() });
        }
    }
}

#[test]
fn links_heal_after_any_partition_and_never_mix_sessions() {
    let renewed = Cell::new(0);
    seeds::run("links_heal_after_any_partition_and_never_mix_sessions", seeds::USUAL, |seed| {
        let mut world = World::new(seed, Faults { cut: 0.01, ..Faults::NONE });
        let addresses = Rc::default();
        for id in 1..=NODES {
            let caller = Caller { addresses: Rc::clone(&addresses), ..Caller::default() };
            // With unequal timeouts, one end often gives up while the other still waits.
            let reconnect = RECONNECT * world.random().random_range(1..3);
            world.add(DvkNode::new(id, 1, NODES, reconnect, caller).renewable());
        }
        for _ in 0..6 {
            // Often so short that it ends during a handshake.
            let most = *[10, 200].choose(world.random()).unwrap();
            let connected = world.random().random_range(0..most * MILLISECOND);
            world.run_until(world.now() + connected);
            let one = world.random().random_range(0..3);
            let others = if world.random().random() { vec![0, 1, 2] } else { vec![(one + 1) % 3] };
            if world.random().random() {
                world.silence(&[one], &others);
            } else {
                world.separate(&[one], &others);
            }
            let apart = world.random().random_range(0..3 * RECONNECT);
            world.run_until(world.now() + apart);
            world.heal();
        }
        world.faults.cut = 0.0;
        world.run_until(world.now() + 6 * RECONNECT);
        for actor in 0..usize::from(NODES) {
            let caller = &world.actor(actor).unwrap().application;
            let working = caller.sessions.values().filter(|session| session.answers > 0);
            assert_eq!(working.count(), usize::from(NODES) - 1);
            renewed.set(renewed.get() + caller.started - u64::from(NODES - 1));
        }
    });
    assert!(renewed.get() > 0, "no partition outlasted a session");
}
