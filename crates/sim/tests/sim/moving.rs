//! Servers that move between nodes all the time, under calls and posts, and that call each other.

use dvs_dvk::core::exchange::{Key, Submission};
use dvs_dvk::core::inbox::{MessageKind, ReplyToken, Taken};
use dvs_dvk::core::link::DownReason;
use dvs_dvk::{Address, CallError, Lane, NodeId};
use dvs_sim::flows::Flows;
use dvs_sim::invariants::calls_end::CallsEnd;
use dvs_sim::invariants::once::Once;
use dvs_sim::invariants::one_place::OnePlace;
use dvs_sim::node::{Application, DvkNode, Port, TICK};
use dvs_sim::seeds;
use dvs_sim::world::{Faults, MILLISECOND, Time, World};
use rand::Rng;
use rand::seq::IndexedRandom;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

const NODES: u16 = 4;
const FOREVER: Time = u64::MAX / 4;
const RECONNECT: Time = 200 * MILLISECOND;
/// Beyond a run's end: such a sender is not released by its deadline.
const PATIENT: Time = 100_000 * MILLISECOND;

#[derive(Default)]
struct Shared {
    flows: Flows,
    once: Once,
    ends: CallsEnd,
    place: OnePlace,
    servers: Vec<Address>,
    /// Nodes die in this run.
    deaths: bool,
    failed: u64,
    fenced: Vec<NodeId>,
    stop: bool,
}

/// What goes with a server: how many messages it has had, and whom it has not answered yet.
#[derive(Default, Clone)]
struct Server {
    received: u32,
    late: Vec<ReplyToken>,
}

/// Has servers, and lets them and a client of its own talk to all servers.
struct Host {
    shared: Rc<RefCell<Shared>>,
    client: Option<Key>,
    servers: BTreeMap<Key, Server>,
    leaving: BTreeMap<Key, Server>,
    next: u64,
}

const TALK: u64 = 0;
const MOVE: u64 = 1;

impl Host {
    fn call(&mut self, to: Address, lane: Lane, patience: Time, port: &mut Port<'_, '_>) {
        let mut shared = self.shared.borrow_mut();
        let Some(client) = self.client else { return };
        let number = self.next;
        self.next += 1;
        let deadline = port.context.now + patience;
        let submission = Submission {
            source: client,
            to,
            kind: MessageKind::Call,
            lane,
            body: number.to_le_bytes().to_vec(),
            deadline,
        };
        let own = port.node.exchange.address(client);
        shared.ends.begin(own, number, deadline);
        if let Err(error) = port.submit(submission, Some(number)) {
            shared.ends.end(own, number);
            assert!(
                shared.deaths
                    || matches!(error, CallError::NotConnected { .. } | CallError::Busy { .. }),
                "{error}"
            );
        }
    }

    fn talk(&mut self, port: &mut Port<'_, '_>) {
        let mut shared = self.shared.borrow_mut();
        let Some(client) = self.client else { return };
        let mut sources: Vec<Key> = self.servers.keys().copied().collect();
        sources.push(client);
        let source = *sources.choose(port.context.random).unwrap();
        let Some(to) = shared.servers.choose(port.context.random).copied() else { return };
        let own = port.node.exchange.address(source);
        let lane = *Lane::ALL.choose(port.context.random).unwrap();
        if port.context.random.random_bool(0.4) {
            let is_hasty = shared.deaths && self.next.is_multiple_of(8);
            drop(shared);
            self.call(to, lane, if is_hasty { 500 * MILLISECOND } else { PATIENT }, port);
            return;
        }
        let flow = (own, to, lane);
        let mut body = vec![lane.index() as u8];
        body.extend(shared.flows.send(flow).to_le_bytes());
        body.resize(9 + port.context.random.random_range(0..500), 0);
        let kind = MessageKind::Post;
        if let Err(error) =
            port.submit(Submission { source, to, kind, lane, body, deadline: 0 }, None)
        {
            shared.flows.unsend(flow);
            assert!(
                shared.deaths
                    || matches!(error, CallError::NotConnected { .. } | CallError::Busy { .. }),
                "{error}"
            );
        }
    }

    fn answer(&mut self, all: bool, port: &mut Port<'_, '_>) {
        let mut commands = Vec::new();
        for server in self.servers.values_mut() {
            while let Some(token) = server.late.pop() {
                port.node.exchange.reply(token, Ok(vec![1]), &mut commands);
                if !all {
                    break;
                }
            }
        }
        port.carry(commands);
    }
}

impl Application for Host {
    fn start(&mut self, port: &mut Port<'_, '_>) {
        self.client = Some(port.bind());
        for _ in 0..2 {
            let key = port.bind();
            let address = port.node.exchange.address(key);
            self.servers.insert(key, Server::default());
            let mut shared = self.shared.borrow_mut();
            shared.servers.push(address);
            shared.place.make(address);
        }
        port.timer(5 * MILLISECOND, TALK);
        port.timer(10 * MILLISECOND, MOVE);
    }

    fn timer(&mut self, id: u64, port: &mut Port<'_, '_>) {
        if self.shared.borrow().stop {
            self.answer(true, port);
            port.timer(20 * MILLISECOND, TALK);
            return;
        }
        if id == TALK {
            self.talk(port);
            if port.context.random.random_bool(0.2) {
                self.answer(false, port);
            }
            let pause = port.context.random.random_range(1..2 * MILLISECOND);
            port.timer(pause, TALK);
            return;
        }
        let servers: Vec<Key> = self.servers.keys().copied().collect();
        if let Some(key) = servers.choose(port.context.random) {
            let to = port.context.random.random_range(1..=NODES);
            if to != port.node.id.0 {
                port.move_to(*key, NodeId(to));
            }
        }
        let pause = port.context.random.random_range(1..20 * MILLISECOND);
        port.timer(pause, MOVE);
    }

    fn message(&mut self, at: Key, mut message: Taken, port: &mut Port<'_, '_>) {
        let mut shared = self.shared.borrow_mut();
        let own = port.node.exchange.address(at);
        shared.place.acts(own, port.node.id);
        let server = self.servers.get_mut(&at).expect("a server of this node");
        server.received += 1;
        let Some(token) = message.reply.take() else {
            let lane = Lane::at(usize::from(message.body[0])).unwrap();
            let number = u64::from_le_bytes(message.body[1..9].try_into().unwrap());
            let flow = (message.source, own, lane);
            if shared.deaths {
                shared.flows.receive_some(flow, number);
            } else {
                shared.flows.receive(flow, number);
            }
            return;
        };
        let number = u64::from_le_bytes(message.body[..8].try_into().unwrap());
        shared.once.execute((message.source, number));
        if port.context.random.random_bool(0.3) {
            server.late.push(token);
        } else {
            let mut commands = Vec::new();
            port.node.exchange.reply(token, Ok(vec![0]), &mut commands);
            port.carry(commands);
        }
    }

    fn finished(&mut self, call: u64, result: Result<Vec<u8>, CallError>, port: &mut Port<'_, '_>) {
        let Some(client) = self.client else { return };
        let own = port.node.exchange.address(client);
        let mut shared = self.shared.borrow_mut();
        shared.ends.end(own, call);
        match result {
            Ok(_) => shared.once.answer((own, call)),
            Err(error) => {
                assert!(shared.deaths, "{error}");
                shared.failed += 1;
            }
        }
    }

    fn peer(&mut self, _: NodeId, _: u64, down: Option<DownReason>, port: &mut Port<'_, '_>) {
        let mut shared = self.shared.borrow_mut();
        assert!(shared.deaths || down.is_none());
        if down == Some(DownReason::GivenUp) {
            shared.fenced.push(port.node.id);
        }
    }

    fn leaving(&mut self, at: Key, port: &mut Port<'_, '_>) -> Vec<u8> {
        let own = port.node.exchange.address(at);
        self.shared.borrow_mut().place.leaves(own, port.node.id);
        let server = self.servers.remove(&at).expect("a server of this node");
        let state = postcard::to_stdvec(&(server.received, &server.late)).unwrap();
        self.leaving.insert(at, server);
        state
    }

    fn moved(&mut self, at: Key, moved: bool, port: &mut Port<'_, '_>) {
        let server = self.leaving.remove(&at).expect("it was leaving");
        if !moved {
            let own = port.node.exchange.address(at);
            self.shared.borrow_mut().place.stays(own, port.node.id);
            self.servers.insert(at, server);
        }
    }

    fn arrived(&mut self, at: Key, state: Vec<u8>, port: &mut Port<'_, '_>) {
        let own = port.node.exchange.address(at);
        self.shared.borrow_mut().place.comes(own, port.node.id);
        let (received, late) = postcard::from_bytes(&state).unwrap();
        self.servers.insert(at, Server { received, late });
    }
}

fn host(id: u16, incarnation: u64, reconnect: Time, shared: &Rc<RefCell<Shared>>) -> DvkNode<Host> {
    let host = Host {
        shared: Rc::clone(shared),
        client: None,
        servers: BTreeMap::new(),
        leaving: BTreeMap::new(),
        next: 0,
    };
    DvkNode::new(id, incarnation, NODES, reconnect, host)
}

#[test]
fn endpoints_that_move_lose_double_and_reorder_nothing() {
    let moves = Cell::new(0);
    seeds::run("endpoints_that_move_lose_double_and_reorder_nothing", seeds::USUAL, |seed| {
        let shared = Rc::new(RefCell::new(Shared::default()));
        let mut world = World::new(seed, Faults { cut: 0.01, ..Faults::NONE });
        for id in 1..=NODES {
            world.add(host(id, 1, FOREVER, &shared));
        }
        for _ in 0..12 {
            world.run_until(world.now() + 10 * MILLISECOND);
            match world.random().random_range(0..8) {
                0 => {
                    let one = world.random().random_range(0..usize::from(NODES));
                    world.separate(&[one], &[0, 1, 2, 3]);
                }
                1..4 => world.heal(),
                4 => world.cut_any(),
                _ => {}
            }
        }
        world.heal();
        world.faults.cut = 0.0;
        shared.borrow_mut().stop = true;
        let quiet = || shared.borrow().flows.is_complete() && shared.borrow().ends.open() == 0;
        world.run_until(world.now() + 100 * MILLISECOND);
        for _ in 0..50 {
            if !quiet() {
                world.run_until(world.now() + 100 * MILLISECOND);
            }
        }
        let shared = shared.borrow();
        shared.flows.complete();
        shared.ends.check(world.now(), 0);
        assert_eq!(shared.ends.open(), 0, "every call is answered");
        assert_eq!(shared.place.living().count(), 2 * usize::from(NODES));
        moves.set(moves.get() + shared.place.moves());
        assert!(shared.once.answered() > 50);
    });
    assert!(moves.get() > 0, "endpoints moved");
}

#[test]
fn an_endpoint_whose_nodes_die_is_at_one_place_or_gone() {
    let (moves, runs, unreleased) = (Cell::new(0), Cell::new(0), Cell::new(0));
    seeds::run("an_endpoint_whose_nodes_die_is_at_one_place_or_gone", seeds::USUAL, |seed| {
        let shared = Rc::new(RefCell::new(Shared { deaths: true, ..Shared::default() }));
        let mut world = World::new(seed, Faults::NONE);
        let mut lives = [1u64; NODES as usize];
        for id in 1..=NODES {
            world.add(host(id, 1, RECONNECT, &shared));
        }
        let restart = |world: &mut World<DvkNode<Host>>, lives: &mut [u64], at: usize| {
            if let Some(dead) = world.crash(at) {
                let mut shared = shared.borrow_mut();
                let client = dead.application.client.map(|key| dead.core.exchange.address(key));
                if let Some(client) = client {
                    shared.ends.caller_died(client);
                }
                shared.place.dies(dead.core.id);
            }
            lives[at] += 1;
            let id = u16::try_from(at + 1).unwrap();
            world.restart(at, host(id, lives[at], RECONNECT, &shared));
        };
        for _ in 0..15 {
            world.run_until(world.now() + 20 * MILLISECOND);
            shared.borrow().ends.check(world.now(), TICK);
            match world.random().random_range(0..12) {
                0 | 1 => {
                    // The home node keeps the names: without it there is no container.
                    let at = world.random().random_range(1..usize::from(NODES));
                    restart(&mut world, &mut lives, at);
                }
                2 => {
                    let one = world.random().random_range(1..usize::from(NODES));
                    world.separate(&[one], &[1, 2, 3]);
                }
                3..6 => world.heal(),
                6 => world.cut_any(),
                _ => {}
            }
            let fenced = std::mem::take(&mut shared.borrow_mut().fenced);
            for id in fenced {
                restart(&mut world, &mut lives, usize::from(id.0) - 1);
            }
        }
        world.heal();
        shared.borrow_mut().stop = true;
        let settle = |world: &mut World<DvkNode<Host>>, lives: &mut [u64]| {
            for _ in 0..30 {
                world.run_until(world.now() + 20 * MILLISECOND);
                shared.borrow().ends.check(world.now(), TICK);
                let fenced = std::mem::take(&mut shared.borrow_mut().fenced);
                for id in fenced {
                    restart(world, lives, usize::from(id.0) - 1);
                }
            }
            shared.borrow().ends.open()
        };
        settle(&mut world, &mut lives);
        // Of two that have given each other up one has to go, which is not the DVK's to decide.
        for (at, other) in (2..usize::from(NODES)).flat_map(|at| (2..=at).map(move |it| (at, it))) {
            if world.actor(at).unwrap().core.session(NodeId(other as u16)).is_none() {
                restart(&mut world, &mut lives, at);
            }
        }
        let open = settle(&mut world, &mut lives);
        runs.set(runs.get() + 1);
        unreleased.set(unreleased.get() + u64::from(open > 0));
        let servers = shared.borrow().servers.clone();
        for at in 0..usize::from(NODES) {
            for to in &servers {
                world.with(at, |node, context| {
                    node.act(context, |host, port| host.call(*to, Lane::Small, PATIENT, port));
                });
            }
        }
        assert!(settle(&mut world, &mut lives) <= open, "a way holds senders for ever");
        let shared = shared.borrow();
        moves.set(moves.get() + shared.place.moves());
        assert!(shared.once.answered() > 50, "{} answered", shared.once.answered());
    });
    assert!(moves.get() > 0, "endpoints moved");
    // A known gap (docs/reference/known-bugs.md), which must not grow: what a node had in passing when it died.
    let (runs, unreleased) = (runs.get(), unreleased.get());
    println!("in {unreleased} runs of {runs} a call was left to its deadline");
    assert!(runs < seeds::USUAL || unreleased * 100 <= runs * 2);
}
