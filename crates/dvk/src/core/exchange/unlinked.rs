//! Answers for nodes to which there is no link yet.
//!
//! A message follows its endpoint when that moves, and so can reach a node that has never met its sender's. What the
//! endpoint answers waits here until the two are linked.

use super::routes::transmit;
use super::{Command, Exchange};
use crate::core::frame::{Frame, Kind};
use crate::ids::{Lane, Place};
use std::collections::VecDeque;

/// Most answers that wait, and most bytes of them. The oldest make room: their node may never come.
const MAX_UNLINKED: usize = 4096;
const MAX_UNLINKED_BYTES: usize = 32 << 20;

#[derive(Debug, Default)]
pub(super) struct Unlinked {
    frames: VecDeque<(Place, Lane, Frame)>,
    bytes: usize,
}

/// Whether a frame is an answer, or credit, of an endpoint that has moved.
pub(crate) fn is_passed_answer(frame: &Frame) -> bool {
    let is_answer = |kind| matches!(Kind::parse(kind), Some(Kind::Reply | Kind::Credit));
    frame.header.kind == Kind::Passed && frame.body.last().copied().is_some_and(is_answer)
}

impl<W> Exchange<W> {
    /// A frame was not sent, since there was no session with its life. It is dropped unless somebody may wait for it.
    pub fn unlinked(&mut self, to: Place, lane: Lane, frame: Frame, out: &mut Vec<Command<W>>) {
        if !is_passed_answer(&frame) || self.moves.is_over(to) {
            return;
        }
        if self.reaches(to.node, to.incarnation) {
            // The session has begun meanwhile.
            return out.push(transmit(to, lane, frame));
        }
        let Unlinked { frames, bytes } = &mut self.unlinked;
        *bytes += frame.body.len();
        frames.push_back((to, lane, frame));
        while frames.len() > MAX_UNLINKED || *bytes > MAX_UNLINKED_BYTES {
            *bytes -= frames.pop_front().map_or(0, |(_, _, frame)| frame.body.len());
        }
    }

    /// A session has begun: what waited for it goes, and what waited for an earlier life is dropped.
    pub(super) fn linked(&mut self, peer: Place, out: &mut Vec<Command<W>>) {
        for (to, lane, frame) in std::mem::take(&mut self.unlinked).frames {
            if to.node != peer.node || self.reaches(to.node, to.incarnation) {
                self.unlinked(to, lane, frame, out);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::passed::Passed;
    use crate::ids::NodeId;

    const FAR: Place = Place { node: NodeId(2), incarnation: 5 };

    fn frame(kind: Kind, request: u64, length: usize) -> Frame {
        let frame = Frame::control(kind, 0, request, vec![0; length]);
        let own = Place { node: NodeId(1), incarnation: 1 };
        Passed { source: Place { node: NodeId(3), ..own }, sender: own, frame }.wrap(own)
    }

    /// The numbers of those of some frames that are sent when a life of the node comes.
    fn sent(frames: impl IntoIterator<Item = Frame>, incarnation: u64) -> Vec<u64> {
        let (mut exchange, mut out) = (Exchange::<()>::new(NodeId(1), 1), Vec::new());
        frames.into_iter().for_each(|frame| exchange.unlinked(FAR, Lane::Small, frame, &mut out));
        for (node, incarnation) in [(NodeId(3), 1), (FAR.node, incarnation)] {
            assert!(out.is_empty());
            exchange.peer_up(node, incarnation);
            exchange.introduce(node, incarnation, &mut out);
        }
        assert_eq!((exchange.unlinked.frames.len(), exchange.unlinked.bytes), (0, 0));
        let number = |command| match command {
            Command::Transmit { frame, .. } => frame.header.request,
            other => panic!("{other:?}"),
        };
        out.into_iter().map(number).collect()
    }

    #[test]
    fn answers_and_credit_wait_for_their_life_and_nothing_else_does() {
        let frames =
            || [frame(Kind::Reply, 1, 9), frame(Kind::Post, 2, 9), frame(Kind::Credit, 3, 0)];
        assert_eq!(sent(frames(), FAR.incarnation), [1, 3]);
        assert_eq!(sent(frames(), FAR.incarnation + 1), []);
    }

    #[test]
    fn the_oldest_make_room() {
        let many = (0..=MAX_UNLINKED as u64).map(|number| frame(Kind::Reply, number, 0));
        assert!(sent(many, FAR.incarnation).into_iter().eq(1..=MAX_UNLINKED as u64));
        let large = (0..3).map(|number| frame(Kind::Reply, number, MAX_UNLINKED_BYTES / 3));
        assert_eq!(sent(large, FAR.incarnation), [1, 2]);
    }
}
