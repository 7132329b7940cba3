//! The server and its members over a network that delays and reorders, with nodes that are lost and a server
//! that is restarted.

use super::server::{Command, Event, Server};
use super::{Holdings, Listeners, Routes};
use crate::core::claims::{exclude, fits, route_keys};
use crate::messages::{Answer, Ask, Binding, Confirmation, Holding, Notice, Protocol, RouteKey};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

const STEPS: usize = 900;

/// What is under way.
#[derive(Debug, Clone, Copy)]
enum Flying {
    Event(Event),
    Notice { node: u16, ticket: u64, notice: Notice },
    Answer { number: u64, answer: Answer },
}

/// What a member keeps.
#[derive(Default)]
struct Member {
    routes: Routes,
    holdings: Holdings,
    listeners: Listeners,
    /// What it has still to register, one at a time.
    registering: VecDeque<Ask>,
}

/// A request without an answer.
#[derive(Debug, Clone, Copy)]
struct Open {
    node: u16,
    ask: Ask,
    /// What its member has noted before.
    incarnation: u16,
    changes: u64,
}

/// A socket as its own node knows it.
#[derive(Debug, Clone, Copy)]
struct Socket {
    binding: Binding,
    listens: bool,
    /// Requests with numbers up to this one were made before its node heard of the grant.
    heard: u64,
}

struct World {
    random: StdRng,
    server: Server,
    members: BTreeMap<u16, Member>,
    incarnation: u16,
    /// The nodes whose loss the home has heard of.
    lost: BTreeSet<u16>,
    /// Sockets whose claim was granted and that exist.
    sockets: BTreeMap<(u16, u64), Socket>,
    /// Who holds which block.
    blocks: BTreeMap<u8, u16>,
    open: BTreeMap<u64, Open>,
    /// The requests that the server has taken and not answered.
    taken: BTreeSet<u64>,
    flying: Vec<Flying>,
    next: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        World {
            random: StdRng::seed_from_u64(seed),
            server: Server::new(1..=4),
            members: (1..=4).map(|node| (node, Member::default())).collect(),
            incarnation: 0,
            lost: BTreeSet::new(),
            blocks: BTreeMap::new(),
            taken: BTreeSet::new(),
            sockets: BTreeMap::new(),
            open: BTreeMap::new(),
            flying: Vec::new(),
            next: 0,
        }
    }

    fn node(&mut self) -> u16 {
        let place = self.random.random_range(0..self.members.len());
        *self.members.keys().nth(place).expect("one node is left")
    }

    fn claims_something(&mut self) {
        let node = self.node();
        let addresses = ["0.0.0.0", "127.0.0.1", "10.77.0.1", "[::]", "[::1]"];
        let address = addresses[self.random.random_range(0..addresses.len())];
        let port = self.random.random_range(1..4);
        let udp = self.random.random_bool(0.5);
        let binding = Binding {
            protocol: if udp { Protocol::Udp } else { Protocol::Tcp },
            address: format!("{address}:{port}").parse().expect("an address"),
            only_v6: false,
            reuse_address: self.random.random_bool(0.3),
            reuse_port: self.random.random_bool(0.2),
            user: 0,
        };
        let listens = !udp && self.random.random_bool(0.5);
        self.next += 1;
        let socket = self.next;
        // The kernel of the node decides between its own sockets.
        let rivals = self.sockets.iter().filter(|((owner, _), _)| *owner == node);
        if rivals.into_iter().any(|(_, old)| exclude(&old.binding, old.listens, &binding)) {
            return;
        }
        let ask =
            if listens { Ask::Listen { socket, binding } } else { Ask::Bind { socket, binding } };
        self.asks(node, ask);
    }

    fn asks(&mut self, node: u16, ask: Ask) {
        self.next += 1;
        let Member { holdings, listeners, .. } = &self.members[&node];
        let open =
            Open { node, ask, incarnation: holdings.incarnation(), changes: listeners.now() };
        self.open.insert(self.next, open);
        self.flying.push(Flying::Event(Event::Ask { from: node, number: self.next, ask }));
    }

    fn looks_for_something(&mut self) {
        let node = self.node();
        let target = targets().nth(self.random.random_range(0..3)).expect("three ports");
        let ask = if self.random.random_bool(0.8) {
            Ask::Find { protocol: Protocol::Tcp, target }
        } else {
            Ask::Lease(self.random.random_range(0..3))
        };
        self.asks(node, ask);
    }

    fn restarts_the_server(&mut self) {
        self.incarnation += 1;
        let (server, commands) = Server::restarted(1..=4, &self.lost, self.incarnation);
        self.server = server;
        let again = |number| Command::Answer { number, answer: Answer::Again };
        for command in self.taken.clone().into_iter().map(again).chain(commands) {
            self.command(command);
        }
    }

    fn closes_something(&mut self) {
        let keys: Vec<_> = self.sockets.keys().copied().collect();
        if keys.is_empty() {
            return;
        }
        let key = keys[self.random.random_range(0..keys.len())];
        self.sockets.remove(&key);
        // The kernel may not tell, or the member not listen.
        if self.random.random_bool(0.2) {
            return;
        }
        self.members.get_mut(&key.0).expect("its node lives").holdings.release(key.1);
        self.next += 1;
        let ask = Ask::Release { socket: key.1 };
        let event = Event::Ask { from: key.0, number: self.next, ask };
        // News of it may be lost.
        if self.random.random_bool(0.9) {
            self.flying.push(Flying::Event(event));
        }
    }

    fn loses_a_node(&mut self) {
        if self.members.len() < 3 {
            return;
        }
        let node = self.node();
        self.members.remove(&node);
        self.sockets.retain(|(owner, _), _| *owner != node);
        self.blocks.retain(|_, owner| *owner != node);
        self.open.retain(|_, open| open.node != node);
        self.flying.retain(|flying| match flying {
            Flying::Event(Event::Ask { from, .. }) => *from != node,
            Flying::Event(_) | Flying::Answer { .. } => true,
            Flying::Notice { node: to, .. } => *to != node,
        });
        self.flying.push(Flying::Event(Event::NodeLost(node)));
    }

    fn one_arrives(&mut self) {
        if self.flying.is_empty() {
            return;
        }
        let place = self.random.random_range(0..self.flying.len());
        match self.flying.swap_remove(place) {
            Flying::Answer { number, answer } => self.answered(number, answer),
            Flying::Event(event) => {
                match event {
                    Event::Ask { number, .. } => self.taken.insert(number),
                    Event::NodeLost(node) => self.lost.insert(node),
                    Event::Confirmed { .. } | Event::NodeJoined(_) => false,
                };
                for command in self.server.step(event) {
                    self.command(command);
                }
            }
            Flying::Notice { node, ticket, notice } => {
                let Some(member) = self.members.get_mut(&node) else { return };
                let confirmation = match notice {
                    Notice::Route { version, key, node } => {
                        member.routes.apply(version, key, node);
                        Confirmation::Yes
                    }
                    Notice::Forget(port) => {
                        member.listeners.forget(port);
                        Confirmation::Yes
                    }
                    Notice::Register(incarnation) => {
                        self.registers(node, incarnation);
                        Confirmation::Yes
                    }
                    Notice::Moved(..) | Notice::Closed(..) => panic!("only members tell of moves"),
                    Notice::Verify { socket, .. } => {
                        let is_it =
                            |open: &Open| claim_of(open.ask).is_some_and(|it| it.0 == socket);
                        let waits = self.open.values().any(is_it);
                        if waits || self.sockets.contains_key(&(node, socket)) {
                            Confirmation::Yes
                        } else {
                            member.holdings.release(socket);
                            Confirmation::Gone
                        }
                    }
                };
                let confirmation = Some(confirmation);
                self.flying.push(Flying::Event(Event::Confirmed { ticket, confirmation }));
            }
        }
    }

    fn command(&mut self, command: Command) {
        match command {
            Command::Tell { node, ticket, notice } => {
                // Notices to a node that is lost go nowhere.
                if self.members.contains_key(&node) {
                    self.flying.push(Flying::Notice { node, ticket, notice });
                }
            }
            Command::Answer { number, answer } => {
                self.taken.remove(&number);
                self.flying.push(Flying::Answer { number, answer });
            }
        }
    }

    fn registers(&mut self, node: u16, incarnation: u16) {
        let member = self.members.get_mut(&node).expect("it lives");
        let Some(held) = member.holdings.register(incarnation) else { return };
        member.listeners.forget_all();
        let all = held.into_iter().chain(member.routes.register(incarnation)).chain([Holding::End]);
        let was_idle = member.registering.is_empty();
        member.registering.extend(all.map(|holding| Ask::Register(incarnation, holding)));
        let first = member.registering[0];
        if was_idle {
            self.asks(node, first);
        }
    }

    fn answered(&mut self, number: u64, answer: Answer) {
        let Some(Open { node, ask, incarnation, changes }) = self.open.remove(&number) else {
            return;
        };
        let member = self.members.get_mut(&node).expect("it lives");
        match (ask, answer) {
            (Ask::Register(..), _) => {
                member.registering.pop_front();
                if let Some(next) = member.registering.front().copied() {
                    self.asks(node, next);
                }
            }
            (_, Answer::Again) => self.asks(node, ask),
            (_, Answer::Done) if !member.holdings.granted(incarnation, &ask) => {
                self.asks(node, ask);
            }
            (Ask::Find { target, .. }, Answer::Stays(at)) => {
                member.listeners.keep(changes, target, at);
            }
            (Ask::Lease(block), Answer::Done) => {
                assert_eq!(*self.blocks.entry(block).or_insert(node), node, "block {block}");
                self.all_know(RouteKey::Block(block), node);
            }
            (_, Answer::Done) => {
                let (socket, claim) = claim_of(ask).expect("nothing else is granted");
                self.granted(number, (node, socket), Socket { heard: self.next, ..claim });
            }
            _ => {}
        }
    }

    fn all_know(&self, key: RouteKey, node: u16) {
        for (number, member) in &self.members {
            assert_eq!(member.routes.get(key), Some(node), "node {number} and the way to {key:?}");
        }
    }

    /// No member keeps an answer that leads away from a listener.
    fn check_listeners(&self) {
        for ((node, _), socket) in self.sockets.iter().filter(|(_, socket)| socket.listens) {
            let target = SocketAddr::from(([127, 0, 0, 1], socket.binding.address.port()));
            if fits(&socket.binding, Protocol::Tcp, target).is_some() {
                let mut kept = self.members.values().filter_map(|it| it.listeners.get(target));
                assert!(kept.all(|kept| kept == *node), "{socket:?} of node {node}");
            }
        }
    }

    fn granted(&mut self, request: u64, (node, socket): (u16, u64), claim: Socket) {
        for ((owner, _), old) in &self.sockets {
            // Answers overtake each other: this one may have been granted first.
            let first =
                request <= old.heard && !exclude(&claim.binding, claim.listens, &old.binding);
            assert!(
                *owner == node || first || !exclude(&old.binding, old.listens, &claim.binding),
                "{claim:?} beside {old:?}"
            );
        }
        self.sockets.insert((node, socket), claim);
        let binding = claim.binding;
        if binding.protocol != Protocol::Udp || binding.reuse_address || binding.reuse_port {
            return;
        }
        route_keys(&binding).into_iter().for_each(|key| self.all_know(key, node));
    }
}

fn targets() -> impl Iterator<Item = SocketAddr> {
    (1..4).map(|port| ([127, 0, 0, 1], port).into())
}

fn claim_of(ask: Ask) -> Option<(u64, Socket)> {
    match ask {
        Ask::Bind { socket, binding } => {
            Some((socket, Socket { binding, listens: false, heard: 0 }))
        }
        Ask::Listen { socket, binding } => {
            Some((socket, Socket { binding, listens: true, heard: 0 }))
        }
        _ => None,
    }
}

#[test]
fn no_port_is_given_twice_and_every_answer_comes() {
    let seeds = std::env::var("DVS_SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(150);
    let one = std::env::var("DVS_SEED").ok().and_then(|text| text.parse::<u64>().ok());
    for seed in one.map_or(0..seeds, |seed| seed..seed + 1) {
        println!("DVS_SEED={seed}");
        let mut world = World::new(seed);
        for _ in 0..STEPS {
            match world.random.random_range(0..100) {
                0..12 => world.claims_something(),
                12..16 => world.closes_something(),
                16..20 => world.looks_for_something(),
                20 if world.random.random_bool(0.15) => world.loses_a_node(),
                21 if world.random.random_bool(0.4) => world.restarts_the_server(),
                _ => world.one_arrives(),
            }
            world.check_listeners();
        }
        for _ in 0..100_000 {
            if world.flying.is_empty() {
                break;
            }
            world.one_arrives();
            world.check_listeners();
        }
        assert!(world.flying.is_empty() && world.open.is_empty(), "{:?}", world.open);
        let ways = |member: &mut Member| member.routes.register(0).collect::<Vec<_>>();
        let ways: Vec<_> = world.members.values_mut().map(ways).collect();
        assert!(ways.windows(2).all(|pair| pair[0] == pair[1]), "{ways:?}");
        for ((node, _), socket) in world.sockets.iter().filter(|(_, socket)| socket.listens) {
            let found = world.server.find(*node, Protocol::Tcp, socket.binding.address);
            assert!(found.is_some(), "{socket:?} of node {node} is forgotten");
        }
    }
}
