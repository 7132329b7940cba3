//! A server that begins without its predecessor's tables: the members register what they were granted.
//!
//! Until the last one has, nothing is granted, refused or found: requests wait. Connections and routes are in the
//! nodes' kernels, and go on meanwhile.

use super::{About, Claim, Command, MAX_PENDING, MAX_SOCKETS, Server};
use crate::core::claims::route_keys;
use crate::messages::{Answer, Ask, Holding, Notice, RouteKey, first_number};
use dvs_container::network::ports::BLOCKS;
use std::collections::{BTreeMap, BTreeSet};

/// How often a member is told that does not confirm. It is waited for even then, until it is lost.
pub(super) const MAX_ANNOUNCEMENTS: u8 = 8;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Restart {
    incarnation: u16,
    registered: BTreeSet<u16>,
    /// The routes that members have, at most [`MAX_SOCKETS`].
    routes: BTreeMap<RouteKey, u16>,
    /// Who, under which number, what; in order.
    requests: Vec<(u16, u64, Ask)>,
}

impl Server {
    /// The successor of a server over these `parts`, of which some are `lost`; its `incarnation` is higher than all
    /// before, of which the first was 0. What the old one has not answered is to be answered with [`Answer::Again`].
    #[must_use]
    pub fn restarted(
        parts: impl IntoIterator<Item = u16>,
        lost: &BTreeSet<u16>,
        incarnation: u16,
    ) -> (Server, Vec<Command>) {
        let (mut server, mut commands) = (Server::new(parts), Vec::new());
        server.members.retain(|member| !lost.contains(member));
        (server.next, server.version) = (first_number(incarnation), first_number(incarnation));
        server.restart = Some(Restart { incarnation, ..Restart::default() });
        for member in server.members.clone() {
            server.announce(member, 0, &mut commands);
        }
        (server, commands)
    }

    /// Whether members have still to register.
    #[must_use]
    pub fn is_restarting(&self) -> bool {
        self.restart.is_some()
    }

    /// Asks a member to register, which was `told` so often before.
    pub(super) fn announce(&mut self, node: u16, told: u8, commands: &mut Vec<Command>) {
        if let Some(restart) = &self.restart
            && !restart.registered.contains(&node)
            && self.members.contains(&node)
            && told < MAX_ANNOUNCEMENTS
        {
            let notice = Notice::Register(restart.incarnation);
            let ticket = self.ticket(node, About::Restart(told + 1), None);
            commands.push(Command::Tell { node, ticket, notice });
        }
    }

    /// Keeps a request for later; the answer if there is no room.
    pub(super) fn put_off(&mut self, from: u16, number: u64, ask: Ask) -> Option<Answer> {
        let requests = &mut self.restart.as_mut()?.requests;
        // Each socket is released once, and nobody could be told that this was not heard.
        let most = match ask {
            Ask::Release { .. } | Ask::Return(_) => MAX_PENDING + MAX_SOCKETS,
            _ => MAX_PENDING,
        };
        if requests.len() >= most {
            return Some(Answer::Full);
        }
        requests.push((from, number, ask));
        None
    }

    /// Believes a member: no two of them were granted what excludes each other.
    pub(super) fn register(&mut self, from: u16, incarnation: u16, holding: Holding) {
        let age = self.number();
        let Some(restart) = &mut self.restart else { return };
        if restart.incarnation != incarnation || restart.registered.contains(&from) {
            return;
        }
        match holding {
            Holding::Socket { socket, binding, listens } if self.claims.len() < MAX_SOCKETS => {
                let key = (from, socket);
                if let Some(old) = self.claims.insert(key, Claim { binding, listens, age }) {
                    self.unlist(key, &old.binding);
                }
                let port = (binding.protocol, binding.address.port());
                self.by_port.entry(port).or_default().insert(key);
            }
            Holding::Block(block) if block < BLOCKS => drop(self.leases.insert(block, from)),
            Holding::Route(key, node) if restart.routes.len() < MAX_SOCKETS => {
                restart.routes.insert(key, node);
            }
            Holding::End => drop(restart.registered.insert(from)),
            Holding::Socket { .. } | Holding::Block(_) | Holding::Route(..) => {}
        }
    }

    /// Once all have registered: tells them every route, and turns to the requests that have waited.
    pub(super) fn resume(&mut self, commands: &mut Vec<Command>) {
        let complete = |restart: &mut Restart| self.members.is_subset(&restart.registered);
        let Some(Restart { routes, requests, .. }) = self.restart.take_if(complete) else { return };
        let mut keys: BTreeSet<RouteKey> = routes.keys().copied().collect();
        keys.extend(self.leases.keys().copied().map(RouteKey::Block));
        let youngest = self.number();
        for ((node, _), claim) in &mut self.claims {
            for key in route_keys(&claim.binding) {
                keys.insert(key);
                // Of several that share a port, datagrams go on to the one that has had them.
                if routes.get(&key) == Some(node) {
                    claim.age = youngest;
                }
            }
        }
        for key in keys {
            let node = self.destination(key);
            if node.is_some() || routes.contains_key(&key) {
                self.route(key, node, None, commands);
            }
        }
        for (from, number, ask) in requests {
            if self.members.contains(&from) {
                self.ask(from, number, ask, commands);
            }
        }
    }
}
