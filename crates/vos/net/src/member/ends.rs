//! Sockets that have gone, and those that have to: `close` is not trapped, the kernel tells (sock_diag).

use super::Member;
use crate::messages::{Ask, Confirmation, Protocol};
use dvs_container::network::moved::End;
use dvs_container::network::node_of;
use dvs_sys::error::SysError;
use dvs_sys::netlink::diag;
use std::collections::HashSet;

impl Member {
    /// Whether a socket with a claim exists.
    pub(super) fn verify(&self, socket: u64, protocol: Protocol) -> Confirmation {
        match self.claims.lock().unwrap().by_socket.get(&socket) {
            None => return Confirmation::Gone,
            Some(claim) if claim.settling > 0 => return Confirmation::Yes,
            Some(_) => {}
        }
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
            cookies.insert(found.cookie);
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

    pub(super) fn listen_for_ends(&self) {
        self.listens_for_ends.call_once(|| {
            if let Err(error) = diag::listen_for_ends(&self.ends) {
                log::warn!("closed sockets will keep their ports for a while: {error}");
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

    fn look_for_all(&self) {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let mut claimed: Vec<u64> = {
                let claims = self.claims.lock().unwrap();
                let of_it =
                    claims.by_socket.iter().filter(|(_, claim)| claim.binding.protocol == protocol);
                of_it.map(|(socket, _)| *socket).collect()
            };
            if protocol == Protocol::Tcp {
                claimed.extend(self.moved().sockets.keys());
            }
            let Ok(existing) = self.existing(protocol) else { continue };
            for socket in claimed.into_iter().filter(|socket| !existing.contains(socket)) {
                self.socket_gone(socket);
            }
        }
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
