//! Bringing a piece of a copy from another node, in *blocks* of which each is asked for when the last one has come.
//!
//! No more is under way than keeps the link busy. Over a short one that fits the processors' caches, so that bytes are
//! still there when they are taken from the socket, decrypted and stored. The link's reader asks, so no other thread is
//! woken for a block.

use super::serve::{Here, PIECE, answer, taken};
use super::{RegionAddress, UNDER_WAY};
use crate::error::CallError;
use crate::ids::{Address, Lane};
use crate::message::ReplyTo;
use crate::service::ServiceRequest;
use dvs_sys::memory::SharedMemory;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

/// Bytes of the smallest block. With less, two nodes that share a core change places too often.
const LEAST: u64 = 192 << 10;
/// Bytes in a nanosecond that a link may be able to bring: more than one core decrypts and stores.
const RATE: u64 = 2;

/// How far away a node is: the least time of a round trip, in nanoseconds; 0: none was made.
#[derive(Debug, Default)]
pub(crate) struct Distance(AtomicU64);

impl Distance {
    fn learn(&self, time: u64) {
        let is_less = |least| (least == 0 || time < least).then_some(time);
        let _ = self.0.fetch_update(Relaxed, Relaxed, is_less);
    }

    /// Blocks tell nothing, since they queue behind each other. So unless the node is known to be near, an empty one is
    /// asked for on the other lane.
    fn wants_probe(&self) -> bool {
        self.0.load(Relaxed) == 0 || self.block() > LEAST
    }

    /// Bytes of a block, so that those of all pieces are the product of bandwidth and delay (RFC 7323, 1.1).
    fn block(&self) -> u64 {
        (self.0.load(Relaxed).saturating_mul(RATE) / UNDER_WAY as u64).clamp(LEAST, PIECE)
    }
}

/// What is left of a piece.
pub(super) struct Pull {
    pub(super) here: Here,
    pub(super) asker: Address,
    pub(super) from: RegionAddress,
    pub(super) to: RegionAddress,
    pub(super) length: u64,
    /// The memory of `to`.
    pub(super) target: Arc<SharedMemory>,
    pub(super) reply: ReplyTo,
}

impl Pull {
    /// Answers after the last block, or the first that fails.
    pub(super) fn start(self) {
        let (here, from) = (&self.here, self.from);
        let peer = here.shared.peer(from.endpoint.node);
        let block = peer.as_ref().map_or(LEAST, |it| it.distance.block());
        if let Some(peer) = peer.filter(|it| self.length > LEAST && it.distance.wants_probe()) {
            let probe = ServiceRequest::Read { from, length: 0, asker: self.asker };
            let asked = Instant::now();
            here.ask(Lane::Small, &from.endpoint, &probe, move |answer| {
                if answer.is_ok() {
                    peer.distance.learn(asked.elapsed().as_nanos().try_into().unwrap_or(u64::MAX));
                }
            });
        }
        self.go_on(block);
    }

    fn go_on(self, block: u64) {
        let (here, from, length) = (self.here.clone(), self.from, self.length.min(block));
        let request = ServiceRequest::Read { from, length, asker: self.asker };
        here.ask(Lane::Bulk, &from.endpoint, &request, move |bytes| {
            match bytes.and_then(taken).and_then(|bytes| self.store(&bytes, length)) {
                Ok(()) if length < self.length => {
                    let (from, to) = (from.at(length), self.to.at(length));
                    Pull { from, to, length: self.length - length, ..self }.go_on(block);
                }
                result => answer(self.reply, &result),
            }
        });
    }

    fn store(&self, bytes: &[u8], length: u64) -> Result<(), CallError> {
        if bytes.len() as u64 != length {
            return Err(CallError::Malformed);
        }
        let at = usize::try_from(self.to.offset).unwrap_or(usize::MAX);
        let address = self.to.endpoint;
        self.target.write(at, bytes).then_some(()).ok_or(CallError::NoRegion { address })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_follow_the_shortest_way_within_bounds() {
        let distance = Distance::default();
        assert_eq!((distance.block(), distance.wants_probe()), (LEAST, true));
        for (time, block) in [
            (u64::MAX, PIECE),
            (20_000_000, PIECE),
            (400_000, 200_000),
            (900_000, 200_000),
            (1, LEAST),
        ] {
            distance.learn(time);
            assert_eq!((distance.block(), distance.wants_probe()), (block, time > 1), "{time}");
        }
    }
}
