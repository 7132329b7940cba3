//! Connections from the network whose handshake is not complete.
//!
//! Their number is bounded, and refusing the newest would let anybody who holds that many open keep nodes from
//! linking. So a newcomer always gets a place, at the cost of the address that holds the most.

use std::net::IpAddr;

/// Most connections whose handshake is not complete.
pub const MAX_UNKNOWN: usize = 64;

/// Number, source and handle of each connection, the oldest first.
#[derive(Debug)]
pub struct Strangers<T>(Vec<(u64, IpAddr, T)>);

impl<T> Default for Strangers<T> {
    fn default() -> Self {
        Strangers(Vec::new())
    }
}

impl<T> Strangers<T> {
    /// Adds a connection; returns the one that must be closed to make room for it.
    pub fn admit(&mut self, number: u64, source: IpAddr, handle: T) -> Option<T> {
        self.0.push((number, source, handle));
        if self.0.len() <= MAX_UNKNOWN {
            return None;
        }
        let held = |source| self.0.iter().filter(|other| other.1 == source).count();
        // Of equal ones the last is taken, which is the oldest here.
        let (index, _) = self.0.iter().enumerate().rev().max_by_key(|(_, it)| held(it.1))?;
        Some(self.0.remove(index).2)
    }

    /// The handles of all.
    pub fn handles(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|it| &it.2)
    }

    /// The handshake of a connection has ended, in whatever way.
    pub fn remove(&mut self, number: u64) {
        self.0.retain(|it| it.0 != number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_displaces_only_its_own_connections() {
        let (node, flood) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let mut strangers = Strangers::default();
        assert_eq!(strangers.admit(0, node, 0), None);
        let closed: Vec<u64> = (1..1000).filter_map(|n| strangers.admit(n, flood, n)).collect();
        assert_eq!(closed, (1..=1000 - MAX_UNKNOWN as u64).collect::<Vec<_>>());
        strangers.remove(0);
        assert_eq!(strangers.admit(1000, node, 1000), None);
    }
}
