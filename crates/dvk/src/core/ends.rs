//! Word of a life's end. It must not overtake what that life has sent, so it goes on both lanes, and the later one counts.

use super::frame::{Frame, Header, Kind};
use crate::ids::{Lane, NodeId};
use std::collections::BTreeMap;

/// Bits of the frame's status: it is one of two (older versions send one, and heed the first).
const PAIRED: u8 = 1;
/// The life is over for good, and nothing of it is on another way. Else it may only be out of reach for now.
const FINAL: u8 = 2;
/// Most lives of which only one lane has told; of further ones the first word counts.
const MAX_HALVES: usize = 4096;

/// The frames that tell of it.
pub(crate) fn word(life: u64, is_final: bool) -> [(Lane, Frame); 2] {
    [Lane::Small, Lane::Bulk].map(|lane| {
        let status = PAIRED | if is_final { FINAL } else { 0 };
        let mut frame = Frame::control(Kind::Ended, status, life, Vec::new());
        frame.header.sequence = 1;
        (lane, frame)
    })
}

pub(crate) fn is_final(header: &Header) -> bool {
    header.status & FINAL != 0
}

/// The receiver's side: for each life, by how many words the small lane is ahead.
#[derive(Debug, Default)]
pub(crate) struct Ends(BTreeMap<(NodeId, u64), i64>);

impl Ends {
    /// A word about a life on a node has come. Whether it counts.
    pub(crate) fn hear(&mut self, node: NodeId, lane: Lane, header: &Header) -> bool {
        let life = (node, header.request);
        if header.status & PAIRED == 0 || self.0.len() >= MAX_HALVES && !self.0.contains_key(&life)
        {
            return true;
        }
        let before = self.0.remove(&life).unwrap_or(0);
        let ahead = before + if lane == Lane::Small { 1 } else { -1 };
        if ahead != 0 {
            self.0.insert(life, ahead);
        }
        ahead.abs() < before.abs()
    }

    /// The link to a node is over, and brings no second words.
    pub(crate) fn node_gone(&mut self, node: NodeId) {
        self.0.retain(|(of, _), _| *of != node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Lane::{Bulk, Small};

    #[test]
    fn the_later_lane_counts_as_long_as_there_is_room() {
        let mut ends = Ends::default();
        assert!(ends.hear(NodeId(1), Small, &Frame::control(Kind::Ended, 0, 7, Vec::new()).header));
        let mut hear = |lane, life| ends.hear(NodeId(1), lane, &word(life, true)[0].1.header);
        let counted = [Small, Small, Bulk, Bulk, Bulk, Small].map(|lane| hear(lane, 7));
        assert_eq!(counted, [false, false, true, true, false, true]);
        assert_eq!((0..).find(|life| hear(Small, *life)), Some(MAX_HALVES as u64));
    }
}
