//! What the ends of carried connections say to each other. A connection is asked for by a call with an
//! [`Open`]; everything after it is posted, in order, as a [`Note`] with a short header.

use crate::outside::neighbours::Dial;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// Bytes before the content of a note.
pub const HEADER: usize = 11;
/// Most supplementary groups that are told of a program.
pub const MAX_GROUPS: usize = 64;

/// A connection of the DC: the node that asked for it, and its number there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StreamId {
    /// Who asked.
    pub opener: u16,
    /// Never given twice by a life of that node.
    pub number: u64,
}

/// Asks for a connection to something on the other node. Answer: an [`Opened`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Open {
    /// Its number.
    pub number: u64,
    /// To what.
    pub target: Target,
}

/// What can be connected to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// A TCP port of the DC's address, for a client outside.
    Port {
        /// Which.
        port: u16,
        /// Address and port that the program sees as its client's.
        client: (IpAddr, u16),
    },
    /// A neighbour of the DC, at its home.
    Neighbour(Dial),
    /// Between daemons: a container whose home is the other one, for a neighbour.
    Resident {
        /// What of it.
        dial: Dial,
        /// The neighbour's address.
        client: Ipv4Addr,
        /// The named networks that the neighbour is in.
        networks: Vec<String>,
    },
    /// A program's unix socket.
    Unix {
        /// `SOCK_*`.
        kind: i32,
        /// A path, or after a NUL an abstract name.
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
        /// How the name is looked for.
        standpoint: dvs_container::launch::Standpoint,
        /// Whom the program sees as its client.
        client: Owner,
    },
    /// A line for one more stand-in of a listening socket, by its `SO_COOKIE` (see [`crate::lending`]).
    Listener(u64),
    /// No new connection: the socket of this one is to be parked under the token (see [`crate::handover`]).
    Divert(StreamId, u64),
    /// Between daemons: the socket that is parked under this token.
    Parked(u64),
}

/// Who has a socket, as `SO_PEERCRED` tells it, in the container's numbers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Owner {
    /// Process.
    pub pid: u32,
    /// Effective user.
    pub uid: u32,
    /// Effective group.
    pub gid: u32,
    /// Supplementary groups, by which a path may be allowed.
    pub groups: Vec<u32>,
}

/// How it went.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Opened {
    /// There is a connection.
    Yes(Other),
    /// errno.
    No(i32),
}

/// The other end of a connection, where that is of interest.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Other {
    /// What it is bound to, as the program wrote it.
    #[serde(with = "serde_bytes")]
    pub name: Vec<u8>,
    /// Whose it is.
    pub owner: Owner,
}

/// What happens on a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Note<'a> {
    /// Bytes, or one record.
    Data(&'a [u8]),
    /// The same, with descriptors.
    Passing(Parcel<'a>, &'a [u8]),
    /// A parcel could not be opened there: what was kept for it is not needed.
    Returned(Parcel<'a>),
    /// So many more bytes are taken.
    Room(u32),
    /// Nothing more is sent.
    End,
    /// Nothing more is read (`SHUT_RD`).
    Deaf,
    /// It is over in both directions; with an error (`true`), as when a program died with unread data.
    Over(bool),
    /// Sent only where passed connections are [shared](super::Streams::share_connections).
    Sharing(SharingNote),
}

/// A message about a passed connection that may have other holders on the lending node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SharingNote {
    /// The borrower's program has read so many more bytes, or records.
    Read(u32),
    /// The lender wants the unread copies discarded. The borrower sends it to ask for that.
    Recall,
    /// The borrower has discarded them, and reported all reads.
    Recalled,
    /// The lender is the only holder, and has consumed all that it has sent.
    Exclusive,
    /// The borrower is to shut its stand-in down for writing, which ends its output.
    Shutdown,
    /// Another holder has also read what the borrower reported.
    DoubleRead,
    /// The borrower asks for `Flushed` once so many bytes of its output have reached the real socket.
    Flush(u64),
    /// They have.
    Flushed(u64),
}

/// Descriptors on their way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parcel<'a> {
    /// How many.
    pub count: u16,
    /// What they become, as [`Doors::pack`](super::Doors::pack) has written it.
    pub content: &'a [u8],
}

impl<'a> Parcel<'a> {
    fn write(&self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(&self.count.to_le_bytes());
        bytes.extend_from_slice(
            &u32::try_from(self.content.len()).unwrap_or(u32::MAX).to_le_bytes(),
        );
        bytes.extend_from_slice(self.content);
    }

    /// The parcel, and what follows it.
    fn read(bytes: &'a [u8]) -> Option<(Parcel<'a>, &'a [u8])> {
        let (count, bytes) = bytes.split_first_chunk()?;
        let (length, bytes) = bytes.split_first_chunk()?;
        let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
        let (content, rest) = bytes.split_at_checked(length)?;
        Some((Parcel { count: u16::from_le_bytes(*count), content }, rest))
    }
}

/// The header of a note, to which its content is appended.
#[must_use]
pub fn header(stream: StreamId, note: &Note<'_>) -> [u8; HEADER] {
    let kind = match note {
        Note::Data(_) => 0,
        Note::Room(_) => 1,
        Note::End => 2,
        Note::Over(false) => 3,
        Note::Over(true) => 4,
        Note::Passing(..) => 5,
        Note::Returned(_) => 6,
        Note::Deaf => 7,
        Note::Sharing(_) => 8,
    };
    let mut bytes = [kind; HEADER];
    bytes[1..3].copy_from_slice(&stream.opener.to_le_bytes());
    bytes[3..].copy_from_slice(&stream.number.to_le_bytes());
    bytes
}

/// A whole note.
#[must_use]
pub fn encode(stream: StreamId, note: Note<'_>) -> Vec<u8> {
    let mut bytes = header(stream, &note).to_vec();
    match note {
        Note::Data(data) => bytes.extend_from_slice(data),
        Note::Passing(parcel, data) => {
            parcel.write(&mut bytes);
            bytes.extend_from_slice(data);
        }
        Note::Returned(parcel) => parcel.write(&mut bytes),
        Note::Room(room) => bytes.extend_from_slice(&room.to_le_bytes()),
        Note::Sharing(note) => bytes.extend(crate::messages::encode(&note)),
        Note::End | Note::Deaf | Note::Over(_) => {}
    }
    bytes
}

/// Reads one; `None` if it is none.
#[must_use]
pub fn decode(bytes: &[u8]) -> Option<(StreamId, Note<'_>)> {
    let (header, content) = bytes.split_first_chunk::<HEADER>()?;
    let [kind, node @ .., _, _, _, _, _, _, _, _] = header;
    let number = header.last_chunk::<8>()?;
    let stream =
        StreamId { opener: u16::from_le_bytes(*node), number: u64::from_le_bytes(*number) };
    let note = match (kind, content) {
        (0, data) => Note::Data(data),
        (1, room) => Note::Room(u32::from_le_bytes(room.try_into().ok()?)),
        (2, []) => Note::End,
        (3, []) => Note::Over(false),
        (4, []) => Note::Over(true),
        (5, content) => {
            let (parcel, data) = Parcel::read(content)?;
            Note::Passing(parcel, data)
        }
        (6, content) => {
            Note::Returned(Parcel::read(content).filter(|(_, rest)| rest.is_empty())?.0)
        }
        (7, []) => Note::Deaf,
        (8, note) => Note::Sharing(crate::messages::decode(note).ok()?),
        _ => return None,
    };
    Some((stream, note))
}

/// What a published port is reached by: the address that stands for clients that cannot be shown as
/// they are (the host itself, and those of IPv6 to a program that takes none).
pub const HOST: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 254));

/// How a client outside is shown to programs.
#[must_use]
pub fn shown(client: SocketAddr) -> (IpAddr, u16) {
    let address = match client.ip().to_canonical() {
        address if crate::outside::packet::is_outside(address) => address,
        _ => HOST,
    };
    (address, client.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_are_read_as_they_are_written() {
        let stream = StreamId { opener: 0x1234, number: u64::MAX - 5 };
        let parcel = Parcel { count: 3, content: b"three" };
        for note in [
            Note::Passing(parcel, b"abc"),
            Note::Passing(Parcel { count: 0, content: b"" }, b""),
            Note::Returned(parcel),
            Note::Data(b""),
            Note::Data(b"abc"),
            Note::Room(70_000),
            Note::End,
            Note::Deaf,
            Note::Over(false),
            Note::Over(true),
            Note::Sharing(SharingNote::Read(70_000)),
            Note::Sharing(SharingNote::Exclusive),
        ] {
            let bytes = encode(stream, note);
            assert_eq!(decode(&bytes), Some((stream, note)));
            for length in 0..HEADER {
                assert_eq!(decode(&bytes[..length]), None);
            }
        }
        let mut bytes = encode(stream, Note::End);
        bytes.push(0);
        assert_eq!(decode(&bytes), None);
        bytes[0] = 9;
        assert_eq!(decode(&bytes), None);
        assert_eq!(decode(&encode(stream, Note::Room(1))[..HEADER + 3]), None);
        let passing = encode(stream, Note::Passing(parcel, b""));
        assert!((HEADER..passing.len()).all(|length| decode(&passing[..length]).is_none()));
    }

    #[test]
    fn nobody_outside_is_shown_as_one_of_the_containers_own() {
        for (client, expected) in [
            ("192.0.2.7:5", "192.0.2.7"),
            ("[::ffff:192.0.2.7]:5", "192.0.2.7"),
            ("127.0.0.1:5", "10.77.0.254"),
            ("10.77.0.1:5", "10.77.0.254"),
            ("[2001:db8::1]:5", "2001:db8::1"),
            ("[fd77::1]:5", "10.77.0.254"),
            ("[::1]:5", "10.77.0.254"),
        ] {
            let expected = (expected.parse().unwrap(), 5);
            assert_eq!(shown(client.parse().unwrap()), expected, "{client}");
        }
    }
}
