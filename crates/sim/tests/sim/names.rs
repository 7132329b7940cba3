//! Names that are bound, stood by for, given back and called, while links are cut and nodes restart.

use dvs_dvk::core::exchange::{Key, Submission};
use dvs_dvk::core::inbox::{MessageKind, ReplyToken, Taken};
use dvs_dvk::core::link::DownReason;
use dvs_dvk::core::registry::{Authority, Cache, RegistryReply, RegistryRequest};
use dvs_dvk::{Address, CallError, Lane, NameError, NodeId, Role};
use dvs_sim::invariants::one_holder::OneHolder;
use dvs_sim::node::{Application, DvkNode, Port};
use dvs_sim::seeds;
use dvs_sim::world::{Faults, MILLISECOND, Time, World};
use rand::Rng;
use rand::seq::{IndexedRandom, IteratorRandom};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

const NODES: u16 = 4;
const FOREVER: Time = u64::MAX / 4;
const NAMES: [&str; 3] = ["a", "b", "c"];

#[derive(Default)]
struct Shared {
    holders: OneHolder,
    registry: Option<Address>,
    promotions: u64,
    corrections: u64,
    stop: bool,
}

/// What a call is for.
enum Purpose {
    Bind(Key),
    Unbind,
    Resolve(&'static str),
    Call(&'static str, Address),
}

/// The first node has the authority, the others use it.
#[derive(Default)]
struct Host {
    shared: Rc<RefCell<Shared>>,
    own: Option<Key>,
    authority: Authority<ReplyToken>,
    cache: Cache,
    named: BTreeMap<Key, &'static str>,
    calls: BTreeMap<u64, Purpose>,
    next: u64,
    /// Who has answered when a name was called last.
    reached: BTreeMap<&'static str, Address>,
}

impl Host {
    fn call(&mut self, to: Address, body: Vec<u8>, purpose: Purpose, port: &mut Port<'_, '_>) {
        let (source, kind, lane) = (self.own.unwrap(), MessageKind::Call, Lane::Small);
        self.next += 1;
        self.calls.insert(self.next, purpose);
        let submission = Submission { source, to, kind, lane, body, deadline: FOREVER };
        if let Err(error) = port.submit(submission, Some(self.next)) {
            self.finished(self.next, Err(error), port);
        }
    }

    fn ask(&mut self, request: &RegistryRequest, purpose: Purpose, port: &mut Port<'_, '_>) {
        let registry = self.shared.borrow().registry.unwrap();
        self.call(registry, postcard::to_stdvec(request).unwrap(), purpose, port);
    }

    fn call_name(&mut self, name: &'static str, port: &mut Port<'_, '_>) {
        self.reached.remove(name);
        if let Some(to) = self.cache.get(name) {
            return self.call(to, Vec::new(), Purpose::Call(name, to), port);
        }
        let request = RegistryRequest::Resolve { name: name.into(), wait: 20 * MILLISECOND };
        self.ask(&request, Purpose::Resolve(name), port);
    }

    fn act(&mut self, port: &mut Port<'_, '_>) {
        let name = *NAMES.choose(port.context.random).unwrap();
        match port.context.random.random_range(0..4) {
            0 => {
                let key = port.bind();
                self.named.insert(key, name);
                let role = *[Role::Primary, Role::Backup].choose(port.context.random).unwrap();
                let address = port.node.exchange.address(key);
                let request = RegistryRequest::Bind { name: name.into(), address, role };
                self.ask(&request, Purpose::Bind(key), port);
            }
            1 => {
                let Some(key) = self.named.keys().copied().choose(port.context.random) else {
                    return;
                };
                let (name, address) = (self.named[&key].into(), port.node.exchange.address(key));
                self.end(key, port);
                self.ask(&RegistryRequest::Unbind { name, address }, Purpose::Unbind, port);
            }
            _ => self.call_name(name, port),
        }
    }

    fn end(&mut self, key: Key, port: &mut Port<'_, '_>) {
        let address = port.node.exchange.address(key);
        self.shared.borrow_mut().holders.end(|other| *other == address);
        self.named.remove(&key);
        port.unbind(key);
    }

    /// Gives the authority's answers, and tells those who have got a name.
    fn announce(&mut self, answers: Vec<(ReplyToken, RegistryReply)>, port: &mut Port<'_, '_>) {
        let mut commands = Vec::new();
        for (token, answer) in answers {
            port.node.exchange.reply(
                token,
                Ok(postcard::to_stdvec(&answer).unwrap()),
                &mut commands,
            );
        }
        for address in self.authority.take_promoted() {
            // One that cannot be reached is gone itself.
            let _ = port.node.exchange.notify(self.own.unwrap(), &address, 1, &mut commands);
        }
        port.carry(commands);
    }
}

impl Application for Host {
    fn start(&mut self, port: &mut Port<'_, '_>) {
        let own = *self.own.insert(port.bind());
        if port.node.id == NodeId(1) {
            self.shared.borrow_mut().registry = Some(port.node.exchange.address(own));
        }
        port.timer(MILLISECOND, 0);
    }

    fn timer(&mut self, _: u64, port: &mut Port<'_, '_>) {
        if port.node.id == NodeId(1) {
            let mut answers = Vec::new();
            self.authority.tick(port.context.now, &mut answers);
            self.announce(answers, port);
        } else if self.shared.borrow().stop {
            return;
        } else {
            self.act(port);
        }
        let pause = port.context.random.random_range(1..6 * MILLISECOND);
        port.timer(pause, 0);
    }

    fn message(&mut self, at: Key, message: Taken, port: &mut Port<'_, '_>) {
        let Some(token) = message.reply else {
            let mut shared = self.shared.borrow_mut();
            shared.holders.has(self.named[&at], port.node.exchange.address(at));
            shared.promotions += 1;
            return;
        };
        if port.node.id != NodeId(1) {
            let mut commands = Vec::new();
            port.node.exchange.reply(token, Ok(self.named[&at].into()), &mut commands);
            return port.carry(commands);
        }
        let (request, mut answers) = (postcard::from_bytes(&message.body).unwrap(), Vec::new());
        let Address { node, incarnation, .. } = message.source;
        self.authority.request(port.context.now, node, incarnation, request, token, &mut answers);
        self.announce(answers, port);
    }

    fn finished(&mut self, call: u64, result: Result<Vec<u8>, CallError>, port: &mut Port<'_, '_>) {
        let purpose = self.calls.remove(&call).expect("a call ends once");
        let answer = |bytes: Vec<u8>| postcard::from_bytes::<RegistryReply>(&bytes).unwrap();
        match (purpose, result) {
            (Purpose::Call(name, to), Ok(served)) => {
                assert_eq!(served, name.as_bytes(), "an address is never another one's");
                self.reached.insert(name, to);
            }
            (Purpose::Call(..) | Purpose::Unbind, _) => {}
            (Purpose::Bind(key), _) if !self.named.contains_key(&key) => {}
            (Purpose::Bind(key), Ok(bytes)) => match answer(bytes) {
                Ok(Some(holder)) if holder == port.node.exchange.address(key) => {
                    self.shared.borrow_mut().holders.has(self.named[&key], holder);
                }
                Ok(_) => {}
                Err(NameError::Taken { .. }) => self.end(key, port),
                Err(error) => panic!("{error}"),
            },
            (Purpose::Resolve(name), Ok(bytes)) => match answer(bytes) {
                Ok(Some(to)) => {
                    if to.node != port.node.id && port.node.exchange.check_address(&to).is_ok() {
                        self.cache.insert(name.into(), to);
                    }
                    self.call(to, Vec::new(), Purpose::Call(name, to), port);
                }
                other => assert_eq!(other, Err(NameError::NotBound { name: name.into() })),
            },
            (Purpose::Bind(key), Err(CallError::NotConnected { .. })) => self.end(key, port),
            (_, Err(error)) => assert!(matches!(error, CallError::NotConnected { .. }), "{error}"),
        }
    }

    fn peer(&mut self, peer: NodeId, life: u64, down: Option<DownReason>, port: &mut Port<'_, '_>) {
        if down.is_some() {
            self.cache.node_gone(peer, life);
            self.authority.node_gone(peer, life);
            self.announce(Vec::new(), port);
        }
    }

    fn stale(&mut self, address: &Address) {
        self.cache.stale(address);
        self.shared.borrow_mut().corrections += 1;
    }
}

#[test]
fn a_name_has_one_holder_and_a_wrong_message_corrects_the_cache() {
    let (promotions, corrections) = (Cell::new(0), Cell::new(0));
    let test = "a_name_has_one_holder_and_a_wrong_message_corrects_the_cache";
    seeds::run(test, seeds::USUAL, |seed| {
        let shared = Rc::new(RefCell::new(Shared::default()));
        let host = |id, life| {
            let host = Host { shared: Rc::clone(&shared), ..Host::default() };
            DvkNode::new(id, life, NODES, FOREVER, host)
        };
        let mut world = World::new(seed, Faults { cut: 0.01, ..Faults::NONE });
        for id in 1..=NODES {
            world.add(host(id, 1));
        }
        for life in 2..30 {
            world.run_until(world.now() + 10 * MILLISECOND);
            let id = world.random().random_range(2..=NODES);
            let at = usize::from(id) - 1;
            match world.random().random_range(0..10) {
                0 => {
                    world.crash(at);
                    shared.borrow_mut().holders.end(|holder| holder.node == NodeId(id));
                    world.restart(at, host(id, life));
                }
                1 => world.separate(&[at], &[0, 1, 2, 3]),
                2..6 => world.heal(),
                _ => {}
            }
        }
        world.heal();
        world.faults.cut = 0.0;
        shared.borrow_mut().stop = true;
        // The first call of a name may go to the wrong place, the second may not.
        for _ in 0..2 {
            world.run_until(world.now() + 100 * MILLISECOND);
            for (at, name) in (1..usize::from(NODES)).flat_map(|at| NAMES.map(|name| (at, name))) {
                world.with(at, |node, context| {
                    node.act(context, |host, port| host.call_name(name, port));
                });
            }
        }
        world.run_until(world.now() + 100 * MILLISECOND);
        let shared = shared.borrow();
        for host in (1..usize::from(NODES)).map(|at| &world.actor(at).unwrap().application) {
            assert!(host.calls.is_empty(), "every question is answered");
            for name in NAMES {
                assert_eq!(host.reached.get(name).copied(), shared.holders.holder(name), "{name}");
            }
            let is_held = |name: &&str| shared.holders.holder(name).is_some();
            assert!(host.named.values().all(is_held), "one stands by for a name that nobody has");
        }
        promotions.set(promotions.get() + shared.promotions);
        corrections.set(corrections.get() + shared.corrections);
    });
    println!("{} promotions, {} void addresses", promotions.get(), corrections.get());
    assert!(promotions.get() > 0 && corrections.get() > 0);
}
