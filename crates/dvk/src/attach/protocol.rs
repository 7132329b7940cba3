//! What a process and its node's daemon say beside their ring, by the socket that the process came
//! by: messages of a fixed length, some with the memory of a ring.

use crate::ids::{DcId, NodeId};
use dvs_sys::descriptor::{DONT_WAIT, Received, receive, receive_patiently, send};
use std::io::{Error, ErrorKind, Result};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// Bytes of a message.
const LENGTH: usize = 48;
/// Changes when a process and a daemon of different builds would misunderstand each other.
const VERSION: u8 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Control {
    /// To the process, first, with the ring between both: who it is and where.
    Welcome { node: NodeId, home: NodeId, node_life: u64, life: u64, dc: DcId },
    /// To the daemon: make a ring to another process.
    Introduce { life: u64 },
    /// To the process, with a ring to another one; who has asked is not said.
    Ring { life: u64 },
    /// There will be no ring to that process.
    NoRing { life: u64 },
    /// To the daemon, with its memory: an endpoint shares a region.
    Share { endpoint: u64, region: u64, length: u64 },
    /// To the process: the daemon has the region, or does not take it.
    Shared { region: u64, taken: bool },
    /// To the daemon: an endpoint of the process, `user`, wants to map a region of its node.
    Map { life: u64, endpoint: u64, region: u64, user: u64 },
    /// To the process, with the region's memory if it may have it. It has asked for one at a time.
    Mapped { length: u64 },
    /// To the process: a region that it has mapped is shared no more.
    Unmap { life: u64, endpoint: u64, region: u64 },
    /// Instead of a welcome: as many processes are attached as may be.
    Full,
}

impl Control {
    fn encode(self) -> [u8; LENGTH] {
        let (kind, nodes, lives, dc) = match self {
            Control::Welcome { node, home, node_life, life, dc } => {
                (1, [node.0, home.0], [node_life, life], dc.0)
            }
            Control::Introduce { life } => (2, [0; 2], [0, life], 0),
            Control::Ring { life } => (3, [0; 2], [0, life], 0),
            Control::NoRing { life } => (4, [0; 2], [0, life], 0),
            Control::Full => (5, [0; 2], [0; 2], 0),
            Control::Share { endpoint, region, length } => (6, [0; 2], [endpoint, region], length),
            Control::Shared { region, taken } => (7, [0; 2], [u64::from(taken), region], 0),
            Control::Map { life, endpoint, region, .. } => (8, [0; 2], [life, endpoint], region),
            Control::Mapped { length } => (9, [0; 2], [0; 2], length),
            Control::Unmap { life, endpoint, region } => (10, [0; 2], [life, endpoint], region),
        };
        let mut bytes = [0; LENGTH];
        bytes[0] = VERSION;
        bytes[1] = kind;
        bytes[2..4].copy_from_slice(&nodes[0].to_le_bytes());
        bytes[4..6].copy_from_slice(&nodes[1].to_le_bytes());
        bytes[8..16].copy_from_slice(&lives[0].to_le_bytes());
        bytes[16..24].copy_from_slice(&lives[1].to_le_bytes());
        bytes[24..32].copy_from_slice(&dc.to_le_bytes());
        if let Control::Map { user, .. } = self {
            bytes[32..40].copy_from_slice(&user.to_le_bytes());
        }
        bytes
    }

    fn decode(bytes: &[u8; LENGTH]) -> Result<Control> {
        let node = |at: usize| NodeId(u16::from_le_bytes([bytes[at], bytes[at + 1]]));
        let word = |at: usize| {
            let mut word = [0; 8];
            word.copy_from_slice(&bytes[at..at + 8]);
            u64::from_le_bytes(word)
        };
        let (node_life, life) = (word(8), word(16));
        Ok(match (bytes[0], bytes[1]) {
            (VERSION, 1) => Control::Welcome {
                node: node(2),
                home: node(4),
                node_life,
                life,
                dc: DcId(word(24)),
            },
            (VERSION, 2) => Control::Introduce { life },
            (VERSION, 3) => Control::Ring { life },
            (VERSION, 4) => Control::NoRing { life },
            (VERSION, 5) => Control::Full,
            (VERSION, 6) => Control::Share { endpoint: node_life, region: life, length: word(24) },
            (VERSION, 7) => Control::Shared { region: life, taken: node_life != 0 },
            (VERSION, 8) => {
                let (region, user) = (word(24), word(32));
                Control::Map { life: node_life, endpoint: life, region, user }
            }
            (VERSION, 9) => Control::Mapped { length: word(24) },
            (VERSION, 10) => Control::Unmap { life: node_life, endpoint: life, region: word(24) },
            (VERSION, _) => return Err(Error::new(ErrorKind::InvalidData, "unknown message")),
            _ => {
                let text = "this program and the daemon are of different versions of dvs";
                return Err(Error::new(ErrorKind::InvalidData, text));
            }
        })
    }

    /// Sends it at once, or fails: a socket that is full has an owner who does not read it.
    pub(super) fn send(self, socket: &UnixStream, memory: Option<BorrowedFd<'_>>) -> Result<()> {
        let sent = send(socket.as_fd(), &self.encode(), memory.as_slice(), DONT_WAIT)?;
        if sent == LENGTH { Ok(()) } else { Err(ErrorKind::WriteZero.into()) }
    }

    /// The next message and what came with it; `None` at the end.
    pub(super) fn receive(
        socket: &UnixStream,
        flags: i32,
    ) -> Result<Option<(Control, Option<OwnedFd>)>> {
        let mut bytes = [0; LENGTH];
        Control::parse(receive(socket.as_fd(), &mut bytes, 1, flags)?, &bytes)
    }

    /// The same, as soon as this process has a free descriptor for it: another process may be writing to that ring already.
    pub(super) fn receive_patiently(
        socket: &UnixStream,
    ) -> Result<Option<(Control, Option<OwnedFd>)>> {
        let mut bytes = [0; LENGTH];
        Control::parse(receive_patiently(socket.as_fd(), &mut bytes, 1, Duration::MAX)?, &bytes)
    }

    fn parse(
        mut received: Received,
        bytes: &[u8; LENGTH],
    ) -> Result<Option<(Control, Option<OwnedFd>)>> {
        match received.length {
            0 => Ok(None),
            LENGTH => Ok(Some((Control::decode(bytes)?, received.descriptors.pop()))),
            // Both sides write whole messages.
            _ => Err(ErrorKind::InvalidData.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_the_same_again() {
        let (one, two) = UnixStream::pair().unwrap();
        let welcome = Control::Welcome {
            node: NodeId(1),
            home: NodeId(2),
            node_life: 3,
            life: 4,
            dc: DcId(5),
        };
        let others = [
            Control::Introduce { life: 6 },
            Control::Ring { life: 7 },
            Control::NoRing { life: 8 },
            Control::Share { endpoint: 1, region: 2, length: 3 },
            Control::Shared { region: 9, taken: true },
            Control::Map { life: 1, endpoint: 2, region: 3, user: 4 },
            Control::Mapped { length: 5 },
            Control::Unmap { life: 1, endpoint: 2, region: 3 },
            Control::Full,
        ];
        for message in others.into_iter().chain([welcome]) {
            message.send(&one, None).unwrap();
            assert_eq!(Control::receive(&two, 0).unwrap().unwrap().0, message);
        }
        let mut other = welcome.encode();
        other[0] = 99;
        assert!(Control::decode(&other).unwrap_err().to_string().contains("versions"));
        drop(one);
        assert!(Control::receive(&two, 0).unwrap().is_none());
    }
}
