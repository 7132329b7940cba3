//! What a member keeps of the server's answers about listeners, so that only the first connect asks.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// Most answers that are kept; with one more all are forgotten.
const MAX_KEPT: usize = 1024;

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Listeners {
    nodes: BTreeMap<(u16, IpAddr), u16>,
    /// How often something had to be forgotten.
    changes: u64,
}

impl Listeners {
    /// The node that listens at an address.
    #[must_use]
    pub fn get(&self, target: SocketAddr) -> Option<u16> {
        self.nodes.get(&(target.port(), target.ip())).copied()
    }

    /// To be noted before the server is asked.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.changes
    }

    /// Keeps an answer, unless a notice has come since it was `asked` for: that may have overtaken it.
    pub fn keep(&mut self, asked: u64, target: SocketAddr, node: u16) {
        if asked != self.changes {
            return;
        }
        if self.nodes.len() >= MAX_KEPT {
            self.nodes.clear();
        }
        self.nodes.insert((target.port(), target.ip()), node);
    }

    /// The listeners of a port have changed.
    pub fn forget(&mut self, port: u16) {
        self.changes += 1;
        self.nodes.retain(|(its, _), _| *its != port);
    }

    /// The server was restarted, and does not know what is kept here.
    pub fn forget_all(&mut self) {
        self.changes += 1;
        self.nodes.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_kept_within_a_bound_until_a_notice_comes() {
        let mut listeners = Listeners::default();
        let at = |port| SocketAddr::from(([127, 0, 0, 1], port));
        for port in 0..=MAX_KEPT as u16 + 1 {
            listeners.keep(listeners.now(), at(port), 2);
            assert!(listeners.nodes.len() <= MAX_KEPT && listeners.get(at(port)) == Some(2));
        }
        let (port, asked) = (MAX_KEPT as u16, listeners.now());
        listeners.forget(port);
        listeners.keep(asked, at(port), 2);
        assert_eq!([port, port + 1].map(|port| listeners.get(at(port))), [None, Some(2)]);
    }
}
