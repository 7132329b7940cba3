//! The authority over the ports of one DC: which socket has which port on which node.
//!
//! A claim that conflicts with one of another node is not refused at once: news of a closed socket
//! may still be on its way, so the other node is asked whether its socket exists. A claim on a UDP
//! port is granted when every node has confirmed its new way for datagrams, so that whoever hears of
//! the port afterwards reaches it. In the same way a listen is granted when the nodes that have kept an
//! answer about its port have forgotten it.

mod restart;

use super::claims::{exclude, fits, route_keys};
use crate::messages::{Answer, Ask, Binding, Confirmation, Notice, Protocol, RouteKey};
use dvs_container::network::ports::{BLOCKS, block_of, ports_of, share_of};
use std::collections::{BTreeMap, BTreeSet};

/// Most sockets with a claim.
pub const MAX_SOCKETS: usize = 65_536;
/// Most UDP ports with a way of their own: each is one or two rules that every packet may meet.
pub const MAX_ROUTES: usize = 1024;
/// Most requests that wait for other nodes.
pub const MAX_PENDING: usize = 4096;
/// Most pairs of a port and a node that keeps answers about it; others ask each time.
pub const MAX_KEEPERS: usize = 65_536;

/// A socket, anywhere in the DC.
type SocketKey = (u16, u64);

/// What happens to the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// A member asks; `number` names the request in the answer.
    Ask {
        /// Who.
        from: u16,
        /// The request's number, new for each.
        number: u64,
        /// What.
        ask: Ask,
    },
    /// A member confirmed a notice, or will not (it did not answer in time: it is about to be lost).
    Confirmed {
        /// The notice's ticket.
        ticket: u64,
        /// What it said; `None`: nothing.
        confirmation: Option<Confirmation>,
    },
    /// A node is gone.
    NodeLost(u16),
    /// A node joins, or comes back.
    NodeJoined(u16),
}

/// What the server wants done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Command {
    /// Answer a request.
    Answer {
        /// Its number.
        number: u64,
        /// The answer.
        answer: Answer,
    },
    /// Tell a member; its confirmation comes back as an event with this ticket, or none does.
    Tell {
        /// The member.
        node: u16,
        /// Names the notice.
        ticket: u64,
        /// What.
        notice: Notice,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Claim {
    binding: Binding,
    listens: bool,
    /// Grows with every claim: datagrams go to the youngest socket that takes them.
    age: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Pending {
    from: u16,
    ask: Ask,
    /// Tickets that it waits for.
    waits: BTreeSet<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Ticket {
    node: u16,
    about: About,
    /// Requests that wait for it.
    requests: Vec<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum About {
    /// A way for datagrams.
    Route(RouteKey),
    /// The listeners of a port.
    Listeners(u16),
    /// That the server was restarted, and how often the node was told so.
    Restart(u8),
    /// Whether a socket exists.
    Socket(SocketKey),
}

/// State of the server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Server {
    /// The nodes that the container was created on, which have their shares of the ephemeral ports for ever.
    parts: Vec<u16>,
    members: BTreeSet<u16>,
    claims: BTreeMap<SocketKey, Claim>,
    by_port: BTreeMap<(Protocol, u16), BTreeSet<SocketKey>>,
    routes: BTreeMap<RouteKey, u16>,
    /// TCP ports, and the nodes that keep answers about them.
    keepers: BTreeSet<(u16, u16)>,
    /// Who holds which block of ephemeral ports.
    leases: BTreeMap<u8, u16>,
    pending: BTreeMap<u64, Pending>,
    tickets: BTreeMap<u64, Ticket>,
    next: u64,
    version: u64,
    /// Counts the clients that were spread, for each port of `by_port`.
    turns: BTreeMap<(Protocol, u16), usize>,
    /// Until all members have registered with a restarted server.
    restart: Option<restart::Restart>,
}

impl Server {
    /// A DC over these nodes, in which nothing is bound.
    #[must_use]
    pub fn new(members: impl IntoIterator<Item = u16>) -> Self {
        let members: BTreeSet<u16> = members.into_iter().collect();
        Server { parts: members.iter().copied().collect(), members, ..Server::default() }
    }

    /// One event; the commands are to be carried out in order.
    pub fn step(&mut self, event: Event) -> Vec<Command> {
        let mut commands = Vec::new();
        match event {
            Event::Ask { from, .. } if !self.members.contains(&from) => {}
            Event::Ask { from, number, ask } => self.ask(from, number, ask, &mut commands),
            Event::Confirmed { ticket, confirmation } => {
                self.confirmed(ticket, confirmation, &mut commands);
            }
            Event::NodeLost(node) => self.lost(node, &mut commands),
            Event::NodeJoined(node) => {
                self.members.insert(node);
                self.announce(node, 0, &mut commands);
            }
        }
        self.resume(&mut commands);
        commands
    }

    /// How many sockets have a claim.
    #[must_use]
    pub fn sockets(&self) -> usize {
        self.claims.len()
    }

    fn ask(&mut self, from: u16, number: u64, ask: Ask, commands: &mut Vec<Command>) {
        let answer = match ask {
            Ask::Register(incarnation, holding) => {
                self.register(from, incarnation, holding);
                Some(Answer::Done)
            }
            _ if self.is_restarting() => self.put_off(from, number, ask),
            Ask::Bind { .. }
            | Ask::Listen { .. }
            | Ask::Share { .. }
            | Ask::TakeOver { .. }
            | Ask::Lease(_)
                if self.pending.len() >= MAX_PENDING =>
            {
                Some(Answer::Full)
            }
            Ask::Share { binding, .. } if binding.protocol != Protocol::Udp => Some(Answer::InUse),
            Ask::Bind { socket, binding }
            | Ask::Listen { socket, binding }
            | Ask::Share { socket, binding }
            | Ask::TakeOver { socket, binding } => {
                self.claim(from, number, ask, socket, binding, commands)
            }
            Ask::GiveWay { socket } => Some(Answer::At(self.give_way((from, socket), commands))),
            Ask::Release { socket } => {
                self.release((from, socket), commands);
                None
            }
            Ask::Find { protocol, target } => Some(self.found(from, protocol, target)),
            Ask::Spread { protocol, target } => Some(Answer::At(self.spread(protocol, target))),
            Ask::Lease(block)
                if block < BLOCKS && *self.leases.entry(block).or_insert(from) == from =>
            {
                let waits = self.reroute([RouteKey::Block(block)], Some(number), commands);
                self.done_after(number, Pending { from, ask, waits })
            }
            Ask::Lease(_) => Some(Answer::InUse),
            Ask::Routes => {
                let waits = self.replay_routes(from, number, commands);
                self.done_after(number, Pending { from, ask, waits })
            }
            Ask::Return(block) => {
                self.end_lease(from, block, commands);
                None
            }
        };
        if let Some(answer) = answer {
            commands.push(Command::Answer { number, answer });
        }
    }

    /// The answer, or `None` when other nodes have to be waited for.
    fn claim(
        &mut self,
        from: u16,
        number: u64,
        ask: Ask,
        socket: u64,
        binding: Binding,
        commands: &mut Vec<Command>,
    ) -> Option<Answer> {
        let key = (from, socket);
        if !self.claims.contains_key(&key) && self.claims.len() >= MAX_SOCKETS {
            return Some(Answer::Full);
        }
        if !matches!(ask, Ask::Share { .. } | Ask::TakeOver { .. })
            && let Some((rival, protocol)) = self.rival(from, &binding)
        {
            let ticket = self.ticket(rival.0, About::Socket(rival), Some(number));
            let waits = BTreeSet::from([ticket]);
            self.pending.insert(number, Pending { from, ask, waits });
            let notice = Notice::Verify { socket: rival.1, protocol };
            commands.push(Command::Tell { node: rival.0, ticket, notice });
            return None;
        }
        let old = self.claims.get(&key).copied();
        if let Some(old) = old {
            self.unlist(key, &old.binding);
        }
        let listens = matches!(ask, Ask::Listen { .. })
            || matches!(ask, Ask::TakeOver { .. }) && binding.protocol == Protocol::Tcp;
        let age = self.number();
        self.claims.insert(key, Claim { binding, listens, age });
        let port = (binding.protocol, binding.address.port());
        self.by_port.entry(port).or_default().insert(key);
        let bindings = old.into_iter().map(|old| old.binding).chain([binding]);
        let keys: BTreeSet<RouteKey> = bindings.flat_map(|binding| route_keys(&binding)).collect();
        let before = self.routes.len();
        let mut waits = self.reroute(keys, Some(number), commands);
        if listens {
            waits.extend(self.recall(port.1, Some(number), commands));
        }
        if self.routes.len() > MAX_ROUTES.max(before) {
            self.release(key, commands);
            return Some(Answer::Full);
        }
        self.done_after(number, Pending { from, ask, waits })
    }

    /// Makes a socket the oldest of those that take its datagrams; the node of the youngest.
    fn give_way(&mut self, key: SocketKey, commands: &mut Vec<Command>) -> Option<u16> {
        let binding = self.claims.get(&key)?.binding;
        let sockets = self.by_port.get(&(binding.protocol, binding.address.port()))?;
        let mut others: Vec<(u64, SocketKey)> = sockets
            .iter()
            .filter_map(|other| Some((self.claims.get(other)?, *other)))
            .filter(|(claim, other)| other.0 != key.0 && claim.binding.address == binding.address)
            .map(|(claim, other)| (claim.age, other))
            .collect();
        others.sort_unstable();
        for (_, other) in &others {
            let age = self.number();
            self.claims.entry(*other).and_modify(|claim| claim.age = age);
        }
        self.reroute(route_keys(&binding), None, commands);
        others.last().map(|(_, (node, _))| *node)
    }

    /// `Done`, unless the request has confirmations to wait for.
    fn done_after(&mut self, number: u64, pending: Pending) -> Option<Answer> {
        if pending.waits.is_empty() {
            return Some(Answer::Done);
        }
        self.pending.insert(number, pending);
        None
    }

    /// Takes a block back if this node holds it. What is still bound in it gets a way of its own.
    fn end_lease(&mut self, node: u16, block: u8, commands: &mut Vec<Command>) {
        if self.leases.get(&block) != Some(&node) {
            return;
        }
        self.leases.remove(&block);
        let (first, last) = ports_of(block);
        let ports = self.by_port.range((Protocol::Udp, first)..=(Protocol::Udp, last));
        let claims = ports.flat_map(|(_, sockets)| sockets).filter_map(|key| self.claims.get(key));
        let mut keys: Vec<RouteKey> = claims.flat_map(|claim| route_keys(&claim.binding)).collect();
        keys.push(RouteKey::Block(block));
        self.reroute(keys, None, commands);
    }

    /// A socket of another node that excludes this claim.
    fn rival(&self, from: u16, binding: &Binding) -> Option<(SocketKey, Protocol)> {
        let sockets = self.by_port.get(&(binding.protocol, binding.address.port()))?;
        // The kernel decides between the sockets of one node.
        let after = from.checked_add(1).map(|next| sockets.range((next, 0)..));
        let others = sockets.range(..(from, 0)).chain(after.into_iter().flatten());
        let mut claims = others.filter_map(|key| Some((*key, self.claims.get(key)?)));
        claims
            .find(|(_, claim)| exclude(&claim.binding, claim.listens, binding))
            .map(|(key, claim)| (key, claim.binding.protocol))
    }

    /// Who takes what is sent to an address: how well it fits, its node, its claim.
    fn takers(
        &self,
        protocol: Protocol,
        target: std::net::SocketAddr,
    ) -> impl Iterator<Item = (u8, u16, &Claim)> {
        let sockets = self.by_port.get(&(protocol, target.port())).into_iter().flatten();
        sockets.filter_map(move |key| {
            let claim = self.claims.get(key)?;
            if protocol == Protocol::Tcp && !claim.listens {
                return None;
            }
            Some((fits(&claim.binding, protocol, target)?, key.0, claim))
        })
    }

    /// The answer to an [`Ask::Find`]. It stays true where a listener shares its port with nobody: then no other node
    /// takes these connections before it has claimed the port.
    fn found(&mut self, from: u16, protocol: Protocol, target: std::net::SocketAddr) -> Answer {
        let place = self.find(from, protocol, target);
        let stays = protocol == Protocol::Tcp
            && self.keepers.len() < MAX_KEEPERS
            && self.takers(protocol, target).all(|(.., claim)| !claim.binding.reuse_port);
        let Some(node) = place.filter(|_| stays) else { return Answer::At(place) };
        self.keepers.insert((target.port(), from));
        Answer::Stays(node)
    }

    /// Has the answers about a port forgotten; the tickets of all who have not confirmed that yet.
    fn recall(
        &mut self,
        port: u16,
        request: Option<u64>,
        commands: &mut Vec<Command>,
    ) -> BTreeSet<u64> {
        let keepers: Vec<_> = self.keepers.range((port, 0)..=(port, u16::MAX)).copied().collect();
        for (port, node) in keepers {
            self.keepers.remove(&(port, node));
            let ticket = self.ticket(node, About::Listeners(port), None);
            commands.push(Command::Tell { node, ticket, notice: Notice::Forget(port) });
        }
        self.wait_for(About::Listeners(port), request)
    }

    /// Has a request wait for all notices about something that are not confirmed yet; their tickets.
    fn wait_for(&mut self, about: About, request: Option<u64>) -> BTreeSet<u64> {
        let Some(number) = request else { return BTreeSet::new() };
        let open = self.tickets.iter_mut().filter(|(_, told)| told.about == about);
        open.map(|(ticket, told)| {
            told.requests.push(number);
            *ticket
        })
        .collect()
    }

    /// Who takes what a node sends to an address. Says nothing true while [`Server::is_restarting`].
    pub fn find(
        &mut self,
        from: u16,
        protocol: Protocol,
        target: std::net::SocketAddr,
    ) -> Option<u16> {
        // The best fit; among equals the own node's, which costs nothing to reach, then the youngest.
        let best = self
            .takers(protocol, target)
            .max_by_key(|(fit, node, claim)| (*fit, *node == from, claim.age));
        let (_, node, claim) = best?;
        if protocol == Protocol::Tcp && node != from && claim.binding.reuse_port {
            // Where several share a port, none of them here, each gets its turn.
            return self.spread(protocol, target);
        }
        Some(node)
    }

    /// The next in turn of the nodes on which somebody fits best.
    fn spread(&mut self, protocol: Protocol, target: std::net::SocketAddr) -> Option<u16> {
        let best = self.takers(protocol, target).map(|(fit, ..)| fit).max()?;
        let equals = self.takers(protocol, target).filter(|(fit, ..)| *fit == best);
        let nodes: BTreeSet<u16> = equals.map(|(_, node, _)| node).collect();
        let turn = self.turns.entry((protocol, target.port())).or_default();
        *turn = turn.wrapping_add(1);
        let next = turn.checked_rem(nodes.len())?;
        nodes.into_iter().nth(next)
    }

    fn confirmed(
        &mut self,
        ticket: u64,
        confirmation: Option<Confirmation>,
        commands: &mut Vec<Command>,
    ) {
        let Some(Ticket { node, about, requests }) = self.tickets.remove(&ticket) else { return };
        if let (About::Restart(told), None) = (about, confirmation) {
            self.announce(node, told, commands);
        }
        if let (About::Listeners(port), None) = (about, confirmation)
            && self.members.contains(&node)
        {
            // It may still keep the answer, so it is told again with the next change.
            self.keepers.insert((port, node));
        }
        if let About::Socket(rival) = about
            && confirmation == Some(Confirmation::Gone)
        {
            self.release(rival, commands);
        }
        for number in requests {
            let Some(pending) = self.pending.get_mut(&number) else { continue };
            pending.waits.remove(&ticket);
            if !pending.waits.is_empty() {
                continue;
            }
            let Some(pending) = self.pending.remove(&number) else { continue };
            match about {
                About::Route(_) | About::Listeners(_) | About::Restart(_) => {
                    commands.push(Command::Answer { number, answer: Answer::Done });
                }
                About::Socket(rival) if self.claims.contains_key(&rival) => {
                    commands.push(Command::Answer { number, answer: Answer::InUse });
                }
                // The rival is gone: there may be another.
                About::Socket(_) => self.ask(pending.from, number, pending.ask, commands),
            }
        }
    }

    fn lost(&mut self, node: u16, commands: &mut Vec<Command>) {
        self.members.remove(&node);
        self.keepers.retain(|(_, keeper)| *keeper != node);
        // What it asked is answered to nobody.
        self.pending.retain(|_, pending| pending.from != node);
        let gone: Vec<SocketKey> =
            self.claims.range((node, 0)..=(node, u64::MAX)).map(|(key, _)| *key).collect();
        for key in gone {
            self.release(key, commands);
        }
        for block in 0..BLOCKS {
            self.end_lease(node, block, commands);
        }
        let unanswered: Vec<u64> = self
            .tickets
            .iter()
            .filter(|(_, ticket)| ticket.node == node)
            .map(|(number, _)| *number)
            .collect();
        for ticket in unanswered {
            self.confirmed(ticket, None, commands);
        }
    }

    fn release(&mut self, key: SocketKey, commands: &mut Vec<Command>) {
        let Some(claim) = self.claims.remove(&key) else { return };
        self.unlist(key, &claim.binding);
        self.reroute(route_keys(&claim.binding), None, commands);
        if claim.listens {
            self.recall(claim.binding.address.port(), None, commands);
        }
    }

    fn unlist(&mut self, key: SocketKey, binding: &Binding) {
        let port = (binding.protocol, binding.address.port());
        if let Some(sockets) = self.by_port.get_mut(&port) {
            sockets.remove(&key);
            if sockets.is_empty() {
                self.by_port.remove(&port);
                self.turns.remove(&port);
            }
        }
    }

    /// Brings routes up to date; the tickets of those who are told, or were told before and have not
    /// confirmed yet.
    fn reroute(
        &mut self,
        keys: impl IntoIterator<Item = RouteKey>,
        request: Option<u64>,
        commands: &mut Vec<Command>,
    ) -> BTreeSet<u64> {
        let mut waits = BTreeSet::new();
        if self.is_restarting() {
            return waits;
        }
        for key in keys {
            let node = self.destination(key);
            if self.routes.get(&key).copied() == node {
                waits.extend(self.wait_for(About::Route(key), request));
                continue;
            }
            waits.extend(self.route(key, node, request, commands));
        }
        waits
    }

    /// Tells all members where a way leads; their tickets.
    fn route(
        &mut self,
        key: RouteKey,
        node: Option<u16>,
        request: Option<u64>,
        commands: &mut Vec<Command>,
    ) -> Vec<u64> {
        match node {
            Some(node) => self.routes.insert(key, node),
            None => self.routes.remove(&key),
        };
        self.version += 1;
        let notice = Notice::Route { version: self.version, key, node };
        let members = self.members.clone();
        let tell = |member| {
            let ticket = self.ticket(member, About::Route(key), request);
            commands.push(Command::Tell { node: member, ticket, notice });
            ticket
        };
        members.into_iter().map(tell).collect()
    }

    /// Tells one member all routes; the tickets.
    fn replay_routes(
        &mut self,
        member: u16,
        request: u64,
        commands: &mut Vec<Command>,
    ) -> BTreeSet<u64> {
        let routes = self.routes.clone();
        let tell = |(key, node)| {
            let ticket = self.ticket(member, About::Route(key), Some(request));
            let notice = Notice::Route { version: self.version, key, node: Some(node) };
            commands.push(Command::Tell { node: member, ticket, notice });
            ticket
        };
        routes.into_iter().map(tell).collect()
    }

    /// Where a way has to lead: to the youngest socket that takes its datagrams. Nowhere if its node holds
    /// the port as an ephemeral one, since that way is known.
    fn destination(&self, key: RouteKey) -> Option<u16> {
        let port = match key {
            RouteKey::Port(port, _) => port,
            RouteKey::Block(block) => return self.leases.get(&block).copied(),
        };
        let takers = self.by_port.get(&(Protocol::Udp, port))?.iter().filter_map(|socket| {
            let claim = self.claims.get(socket)?;
            route_keys(&claim.binding).contains(&key).then_some((claim.age, socket.0))
        });
        let (_, node) = takers.max()?;
        let (first, last) = share_of(&self.parts, node);
        let leased = block_of(port).is_some_and(|block| self.leases.get(&block) == Some(&node));
        let in_share = self.parts.contains(&node) && (first..=last).contains(&port);
        (!leased && !in_share).then_some(node)
    }

    fn ticket(&mut self, node: u16, about: About, request: Option<u64>) -> u64 {
        let number = self.number();
        let requests = request.into_iter().collect();
        self.tickets.insert(number, Ticket { node, about, requests });
        number
    }

    fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }
}

#[cfg(test)]
mod tests;
