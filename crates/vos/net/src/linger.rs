//! How long a container whose programs have ended waits for what they have sent to the outside. Pure.
//!
//! A kernel goes on sending what a closed socket has. Here that is in the container's network and in the daemons, and
//! would end with them; it is safe once a socket of the host has all of it.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The wait is given up when nothing has moved for so long, and after so long in any case.
pub const MAX_STALL: Duration = Duration::from_secs(10);
/// See [`MAX_STALL`].
pub const MAX_LINGER: Duration = Duration::from_secs(300);

/// What has yet to go out.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unsent {
    /// Connections whose last byte no socket of a host has.
    pub connections: u64,
    /// Changes whenever one of their bytes moves.
    pub progress: u64,
}

impl Unsent {
    /// Of one connection: bytes that were written to the host's socket, and those of them that it still has.
    pub(crate) fn one(written: u64, queued: Option<u32>) -> Unsent {
        Unsent { connections: 1, progress: written << 32 ^ u64::from(queued.unwrap_or(0)) }
    }
}

impl std::iter::Sum for Unsent {
    fn sum<I: Iterator<Item = Unsent>>(all: I) -> Unsent {
        all.fold(Unsent::default(), |sum, one| Unsent {
            connections: sum.connections.saturating_add(one.connections),
            progress: sum.progress.wrapping_add(one.progress),
        })
    }
}

/// One wait.
#[derive(Debug, Default)]
pub struct Linger {
    last: Unsent,
    moved: Duration,
}

impl Linger {
    /// Whether to wait on, so long after the beginning.
    pub fn goes_on(&mut self, now: Duration, unsent: Unsent) -> bool {
        if std::mem::replace(&mut self.last, unsent) != unsent {
            self.moved = now;
        }
        unsent.connections > 0 && now < MAX_LINGER.min(self.moved + MAX_STALL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_ends_when_all_is_sent_nothing_moves_or_time_is_over() {
        let end = |unsent: fn(u64) -> Unsent| {
            let mut linger = Linger::default();
            (0..).map(Duration::from_secs).find(|now| !linger.goes_on(*now, unsent(now.as_secs())))
        };
        assert_eq!(end(|_| Unsent::default()), Some(Duration::ZERO));
        assert_eq!(
            end(|now| Unsent::one(now.min(3), None)),
            Some(Duration::from_secs(3) + MAX_STALL)
        );
        assert_eq!(end(|now| Unsent::one(0, Some(now as u32))), Some(MAX_LINGER));
    }
}
