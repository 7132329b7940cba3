//! Sockets that have gone, and those that have to: `close` is not trapped, the kernel tells (sock_diag).
//!
//! It tells of all sockets of a protocol or of none, and wakes two threads for each. So a node with a few TCP ports that
//! it shares with nobody does not ask. If one of those is closed, its claim misleads nobody: clients are refused by this
//! node, and a rival has it looked for.

use super::{Claim, Member};
use crate::messages::{Ask, Binding, Confirmation, Protocol};
use dvs_container::network::moved::End;
use dvs_container::network::node_of;
use dvs_sys::error::SysError;
use dvs_sys::netlink::diag;
use std::collections::HashSet;

/// Most claims of a node that does not hear of the ends of TCP sockets.
pub const MAX_UNWATCHED: usize = 32;

impl Member {
    /// Whether a socket with a claim exists.
    pub(super) fn verify(&self, socket: u64, protocol: Protocol) -> Confirmation {
        let binding = match self.claims.lock().unwrap().by_socket.get(&socket) {
            None => return Confirmation::Gone,
            Some(claim) if claim.settling > 0 => return Confirmation::Yes,
            Some(claim) => claim.binding,
        };
        self.settle_lent(&binding);
        match self.existing(protocol) {
            Ok(cookies) if !cookies.contains(&socket) => {
                self.forget(socket);
                Confirmation::Gone
            }
            Ok(_) => Confirmation::Yes,
            Err(error) => {
                log::warn!("looking for a socket: {error}");
                Confirmation::Yes
            }
        }
    }

    /// All sockets of a protocol.
    fn existing(&self, protocol: Protocol) -> Result<HashSet<u64>, SysError> {
        let mut cookies = HashSet::new();
        self.list_sockets(protocol, |found| {
            if !found.time_wait {
                cookies.insert(found.cookie);
            }
        })?;
        Ok(cookies)
    }

    pub(super) fn list_sockets(
        &self,
        protocol: Protocol,
        mut each: impl FnMut(diag::Found),
    ) -> Result<(), SysError> {
        let netlink = self.sockets.lock().unwrap();
        [libc::AF_INET, libc::AF_INET6]
            .into_iter()
            .try_for_each(|family| diag::list(&netlink, family, number_of(protocol), &mut each))
    }

    /// A socket is gone. True if it had a claim.
    fn forget(&self, socket: u64) -> bool {
        let mut claims = self.claims.lock().unwrap();
        if claims.by_socket.get(&socket).is_none_or(|claim| claim.settling > 0) {
            return false;
        }
        claims.remove(socket)
    }

    /// Sees to it that the end of a socket that is about to claim this is heard of, if that matters.
    pub(super) fn watch(&self, binding: &Binding) {
        if binding.protocol == Protocol::Udp
            || binding.reuse_port
            // Clients by IPv6 would be ended, not refused.
            || !self.ipv6
            || self.claims.lock().unwrap().by_socket.len() >= MAX_UNWATCHED
        {
            self.listen_for_ends(binding.protocol);
        }
    }

    pub(super) fn listen_for_ends(&self, protocol: Protocol) {
        self.listens_for_ends[protocol as usize].call_once(|| {
            if let Err(error) = diag::listen_for_ends(&self.ends, number_of(protocol)) {
                log::warn!("closed sockets will keep their ports for a while: {error}");
            }
            // Before Linux 6.8 a TCP socket that is only bound is not listed, and would be taken for gone.
            let listed =
                self.settled_claims(protocol, |it| it.listens || protocol == Protocol::Udp);
            if !listed.is_empty() {
                self.run(move |member| member.look_for(protocol, listed));
            }
        });
    }

    pub(super) fn hear_ends(&self) {
        let mut gone = Vec::new();
        let heard = diag::ends(&self.ends, |end| gone.push(end.cookie));
        for socket in gone {
            self.socket_gone(socket);
        }
        if heard.is_err() {
            // Some were lost: look for all.
            self.run(Member::look_for_all);
        }
    }

    fn socket_gone(&self, socket: u64) {
        self.moved_socket_gone(socket);
        if self.forget(socket) {
            self.transport.tell(&Ask::Release { socket });
        }
    }

    /// Gives up the claims of listeners that share their port and were shut down, of which nothing tells: clients
    /// would be refused here while other nodes listen.
    pub(super) fn look_for_shut_down(&self) {
        let netlink = self.sockets.lock().unwrap();
        // Held throughout, so that none begins to listen again meanwhile.
        let mut claims = self.claims.lock().unwrap();
        let shares = |it: &Claim| it.listens && it.binding.reuse_port && it.settling == 0;
        let sharing = claims.by_socket.iter().filter(|(_, claim)| shares(claim));
        let mut silent: HashSet<u64> = sharing.map(|(socket, _)| *socket).collect();
        // Twice: a list can miss one while others come and go.
        for family in [libc::AF_INET, libc::AF_INET6].repeat(2) {
            if silent.is_empty()
                || diag::listeners(&netlink, family, |it| _ = silent.remove(&it.cookie)).is_err()
            {
                return;
            }
        }
        for socket in silent {
            claims.remove(socket);
            self.transport.tell(&Ask::Release { socket });
        }
    }

    fn look_for_all(&self) {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let mut sockets = self.settled_claims(protocol, |_| true);
            if protocol == Protocol::Tcp {
                sockets.extend(self.moved().sockets.keys());
            }
            self.look_for(protocol, sockets);
        }
    }

    fn look_for(&self, protocol: Protocol, mut gone: Vec<u64>) {
        // A list can miss a socket that begins to listen while it is made.
        for _ in 0..2 {
            if !gone.is_empty() {
                let existing = self.existing(protocol);
                gone.retain(|socket| existing.as_ref().is_ok_and(|all| !all.contains(socket)));
            }
        }
        gone.into_iter().for_each(|socket| self.socket_gone(socket));
    }

    /// The sockets whose claim the kernel has granted, and that are `wanted`.
    fn settled_claims(&self, protocol: Protocol, wanted: impl Fn(&Claim) -> bool) -> Vec<u64> {
        let claims = self.claims.lock().unwrap();
        let settled = claims.by_socket.iter().filter(|(_, claim)| {
            claim.binding.protocol == protocol && claim.settling == 0 && wanted(claim)
        });
        settled.map(|(socket, _)| *socket).collect()
    }

    /// Ends the connections whose other end was on a lost node.
    pub(super) fn end_connections(&self, lost: u16) {
        let mut ends = Vec::new();
        let listed = self.list_sockets(Protocol::Tcp, |found| {
            let moved = self.moved().flows.location(End::new(found.peer, found.own));
            if moved.map(|at| at.node).or(found.mark.and_then(node_of)) == Some(lost) {
                ends.push(found);
            }
        });
        if let Err(error) = listed {
            log::warn!("looking for connections to a lost node: {error}");
        }
        let netlink = self.sockets.lock().unwrap();
        for socket in ends {
            // It may have ended by itself.
            if let Err(error) = diag::destroy(&netlink, libc::IPPROTO_TCP, &socket)
                && error.errno != libc::ENOENT
            {
                log::warn!("ending a connection to a lost node: {error}");
            }
        }
    }
}

fn number_of(protocol: Protocol) -> i32 {
    match protocol {
        Protocol::Tcp => libc::IPPROTO_TCP,
        Protocol::Udp => libc::IPPROTO_UDP,
    }
}
