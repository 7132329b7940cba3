//! What nodes say to each other because endpoints move: frames on behalf of somebody else, and
//! notices.
//!
//! A link says which node a frame comes from. That is not enough for a message that another node has
//! passed on, nor for one of an endpoint that was made elsewhere: a passed frame names both behind
//! its body.

use super::exchange::Key;
use super::frame::{Frame, Header, Kind};
use crate::ids::{Address, Lane, NodeId, Place};
use serde::{Deserialize, Serialize};

/// Bytes behind the body of a passed frame: two places and the kind of the frame.
pub const TRAILER: usize = 21;

/// A frame, with whom it comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Passed {
    /// Where the endpoint was made that it comes from.
    pub source: Place,
    /// Who sent it, waits for its answer, and gets credit for it.
    pub sender: Place,
    /// The frame.
    pub frame: Frame,
}

impl Passed {
    /// As a frame for a link of the node `own`.
    #[must_use]
    pub fn wrap(self, own: Place) -> Frame {
        let Passed { source, sender, frame } = self;
        if frame.header.kind == Kind::Notice || (source == own && sender == own) {
            return frame;
        }
        let Frame { header, mut body } = frame;
        body.reserve_exact(TRAILER);
        for place in [source, sender] {
            body.extend_from_slice(&place.node.0.to_le_bytes());
            body.extend_from_slice(&place.incarnation.to_le_bytes());
        }
        body.push(header.kind as u8);
        Frame { header: Header { kind: Kind::Passed, ..header }, body }
    }

    /// From a frame that came by the link of a node; `None`: no node makes such a frame.
    #[must_use]
    pub fn unwrap(link: Place, frame: Frame) -> Option<Passed> {
        if frame.header.kind != Kind::Passed {
            return Some(Passed { source: link, sender: link, frame });
        }
        let Frame { header, mut body } = frame;
        let at = body.len().checked_sub(TRAILER)?;
        let trailer: [u8; TRAILER] = body.get(at..)?.try_into().ok()?;
        body.truncate(at);
        let place = |at: usize| {
            let mut life = [0; 8];
            life.copy_from_slice(&trailer[at + 2..at + 10]);
            let node = NodeId(u16::from_le_bytes([trailer[at], trailer[at + 1]]));
            Place { node, incarnation: u64::from_le_bytes(life) }
        };
        let kind = Kind::parse(trailer[20])?;
        if kind.is_control() || matches!(kind, Kind::Passed | Kind::Notice) {
            return None;
        }
        let frame = Frame { header: Header { kind, ..header }, body };
        Some(Passed { source: place(0), sender: place(10), frame })
    }
}

/// The destination of a message, passed on or not. `None` for frames that do not follow a moved endpoint.
pub(crate) fn destination(frame: &Frame) -> Option<Key> {
    let kind = match frame.header.kind {
        Kind::Passed => frame.body.last().copied().and_then(Kind::parse),
        kind => Some(kind),
    };
    matches!(kind, Some(Kind::Post | Kind::Call | Kind::Send | Kind::Notify | Kind::Cancel))
        .then(|| frame.key())
}

/// What nodes tell each other about endpoints that move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Notice {
    /// An endpoint has moved.
    Moved {
        /// The endpoint.
        endpoint: Address,
        /// Where it is now.
        place: Place,
        /// How often it has moved.
        epoch: u64,
    },
    /// Say so when this has come, the way that messages on its lane go: everything that was sent
    /// before has come, too.
    Flush {
        /// The way to this endpoint, wherever it is; to the node itself if there is none.
        endpoint: Option<Address>,
        /// Names the question.
        token: u64,
        /// Who asks.
        asker: Place,
    },
    /// The answer.
    Flushed {
        /// Of the question.
        token: u64,
        /// The lane that it came by.
        lane: Lane,
        /// How often the endpoint had moved when it came.
        epoch: u64,
    },
    /// What waited at the endpoint before it moved was sent after it, on this lane.
    Handed {
        /// The endpoint.
        endpoint: Address,
        /// The move.
        epoch: u64,
    },
}

impl Notice {
    /// As a frame.
    #[must_use]
    pub fn frame(&self) -> Frame {
        let endpoint = match self {
            Notice::Moved { endpoint, .. } | Notice::Handed { endpoint, .. } => Some(*endpoint),
            Notice::Flush { endpoint, .. } => *endpoint,
            Notice::Flushed { .. } => None,
        };
        let body = postcard::to_stdvec(self).unwrap_or_default();
        let header = Header {
            kind: Kind::Notice,
            status: 0,
            sequence: 0,
            dc: endpoint.map(|endpoint| endpoint.dc).unwrap_or_default(),
            source: 0,
            destination: endpoint.map_or(0, |endpoint| endpoint.number),
            request: 0,
        };
        Frame { header, body }
    }

    /// From a frame; `None`: no node makes such a frame.
    #[must_use]
    pub fn parse(frame: &Frame) -> Option<Notice> {
        let (notice, rest) = postcard::take_from_bytes(&frame.body).ok()?;
        rest.is_empty().then_some(notice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::DcId;

    const OWN: Place = Place { node: NodeId(1), incarnation: 7 };
    const OTHER: Place = Place { node: NodeId(0x203), incarnation: u64::MAX - 5 };

    fn frame() -> Frame {
        let header = Header {
            kind: Kind::Call,
            status: 0,
            sequence: 3,
            dc: DcId(7),
            source: 1,
            destination: 2,
            request: 99,
        };
        Frame { header, body: vec![1, 2, 3] }
    }

    #[test]
    fn a_passed_frame_is_the_same_again_and_an_own_one_is_not_wrapped() {
        let passed = Passed { source: OTHER, sender: OWN, frame: frame() };
        let wrapped = passed.clone().wrap(OWN);
        assert_eq!(wrapped.header.kind, Kind::Passed);
        assert_eq!(Passed::unwrap(OWN, wrapped.clone()), Some(passed));
        assert_eq!(Passed { source: OWN, sender: OWN, frame: frame() }.wrap(OWN), frame());
        let plain = Passed { source: OTHER, sender: OTHER, frame: frame() };
        assert_eq!(Passed::unwrap(OTHER, frame()), Some(plain));
        for kind in [Kind::Passed as u8, Kind::Notice as u8, Kind::Hello as u8, 200] {
            let mut wrong = wrapped.clone();
            *wrong.body.last_mut().unwrap() = kind;
            assert_eq!(Passed::unwrap(OWN, wrong), None, "kind {kind}");
        }
        let short = Frame { body: vec![0; TRAILER - 1], ..wrapped };
        assert_eq!(Passed::unwrap(OWN, short), None, "too short");
    }

    #[test]
    fn notices_are_read_back_and_nothing_may_follow_them() {
        let endpoint = Address { dc: DcId(3), node: NodeId(1), incarnation: 7, number: 9 };
        for notice in [
            Notice::Moved { endpoint, place: OTHER, epoch: 3 },
            Notice::Flush { endpoint: Some(endpoint), token: 5, asker: OWN },
            Notice::Flushed { token: 5, lane: Lane::Bulk, epoch: 8 },
            Notice::Handed { endpoint, epoch: 1 },
        ] {
            let mut frame = notice.frame();
            assert_eq!(Notice::parse(&frame), Some(notice));
            frame.body.push(0);
            assert_eq!(Notice::parse(&frame), None);
            frame.body.truncate(2);
            assert_eq!(Notice::parse(&frame), None);
        }
    }
}
