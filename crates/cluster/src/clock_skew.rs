//! Whether the clocks of linked hosts agree. All nodes of a container have the same monotonic clock, but
//! the time of day is each host's own, while the times of files come from the container's home: where
//! the two differ, `make` builds too much or too little.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

/// Clocks that are less apart, in nanoseconds, are told nobody.
const TOLERATED: i64 = 500_000_000;

/// How far the clocks of other nodes are ahead of the own one (less than 0: behind), in nanoseconds.
#[derive(Debug, Default)]
pub struct Clocks(Mutex<BTreeMap<u16, i64>>);

impl Clocks {
    /// A node said its time of day between two moments of the own clock.
    pub fn heard(&self, node: u16, theirs: i64, asked: i64, answered: i64) {
        let mut clocks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        clocks.insert(node, ahead(theirs, asked, answered));
    }

    /// What was measured of a node's clock is out of date.
    pub fn forget(&self, node: u16) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(&node);
    }

    /// A sentence about one of these nodes whose clock is wrong, or else the own one is.
    pub fn warning(&self, linked: &[u16], name: impl Fn(u16) -> String) -> Option<String> {
        let clocks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let apart = clocks.iter().filter(|(node, _)| linked.contains(node));
        let (node, ahead) = apart.max_by_key(|(_, ahead)| ahead.unsigned_abs())?;
        if ahead.abs() < TOLERATED {
            return None;
        }
        let seconds = std::time::Duration::from_nanos(ahead.unsigned_abs()).as_secs_f64();
        let way = if *ahead > 0 { "ahead of" } else { "behind" };
        Some(format!(
            "the clock of node {} is {seconds:.1} s {way} this host's, so make may build too much or too little; synchronize both (Debian: apt install systemd-timesyncd)",
            name(*node)
        ))
    }
}

/// At least so far a clock is ahead that showed `theirs` at some moment between the two.
fn ahead(theirs: i64, asked: i64, answered: i64) -> i64 {
    if theirs > answered { theirs - answered } else { (theirs - asked).min(0) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_certain_counts() {
        assert_eq!(ahead(15, 10, 20), 0);
        assert_eq!(ahead(25, 10, 20), 5);
        assert_eq!(ahead(4, 10, 20), -6);
    }

    #[test]
    fn the_worst_clock_of_a_linked_node_is_named() {
        let clocks = Clocks::default();
        let second = 1_000_000_000;
        let warning = |linked: &[u16]| clocks.warning(linked, |node| format!("n{node}"));
        clocks.heard(2, 100, 0, 200);
        assert_eq!(warning(&[2]), None);
        clocks.heard(3, -40 * second, 0, 2 * second);
        clocks.heard(4, 7 * second, 0, 0);
        assert!(warning(&[2, 3, 4]).unwrap().contains("node n3 is 40.0 s behind"));
        assert!(warning(&[2, 4]).unwrap().contains("node n4 is 7.0 s ahead of"));
        assert_eq!(warning(&[2]), None, "who is not linked is not told of");
        clocks.heard(4, 0, 0, 0);
        assert_eq!(warning(&[4]), None, "it was put right");
    }
}
