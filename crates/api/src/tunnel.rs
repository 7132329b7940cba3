//! The handshake between a command and a node that it starts over ssh.

use crate::protocol::Failure;
use dvs_dvk::tls::Credentials;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr};

/// Version of what is said before the stream is shared out.
const VERSION: u16 = 2;
/// Longest message of it.
const MAX_MESSAGE: usize = 64 << 10;

/// A node at the far end of a stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FarNode {
    /// Its number.
    pub id: u16,
    /// Its name.
    pub name: String,
    /// Where it takes direct links.
    pub address: Option<SocketAddr>,
}

/// What the command tells the node first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Begin {
    /// Its number.
    pub id: u16,
    /// Its name.
    pub name: String,
    /// The cluster: of this one command.
    pub cluster: [u8; 16],
    /// The node of the command.
    pub home: u16,
    /// Where it is to take direct links, and as who.
    pub direct: Option<(IpAddr, Credentials)>,
}

/// What it answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Begun {
    /// It is up, and takes direct links here.
    Ready(Option<SocketAddr>),
    /// It is not.
    Failed(Failure),
}

/// Writes one message: version, length, body.
///
/// # Errors
/// The stream's.
pub fn say<T: Serialize>(stream: &mut impl Write, message: &T) -> io::Result<()> {
    // Plain data into memory: it cannot fail.
    let body = postcard::to_stdvec(message).unwrap_or_default();
    let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
    let bytes = [&VERSION.to_le_bytes()[..], &length.to_le_bytes(), &body].concat();
    stream.write_all(&bytes)?;
    stream.flush()
}

/// Reads one message.
///
/// # Errors
/// The stream's; `InvalidData` for what is no message.
pub fn hear<T: DeserializeOwned>(stream: &mut impl Read) -> io::Result<T> {
    let wrong = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what.to_owned());
    let mut version = [0; 2];
    stream.read_exact(&mut version)?;
    if u16::from_le_bytes(version) != VERSION {
        return Err(wrong("another version of dvs"));
    }
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let length = usize::try_from(u32::from_le_bytes(length)).unwrap_or(usize::MAX);
    if length > MAX_MESSAGE {
        return Err(wrong("a message too long"));
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body)?;
    postcard::from_bytes(&body).map_err(|_| wrong("a message that is not understood"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_whole_bounded_and_of_our_version() {
        let begin = Begin { id: 2, name: "b".into(), cluster: [1; 16], home: 1, direct: None };
        let mut bytes = Vec::new();
        say(&mut bytes, &begin).unwrap();
        assert_eq!(hear::<Begin>(&mut bytes.as_slice()).unwrap(), begin);
        for end in 0..bytes.len() {
            assert!(hear::<Begin>(&mut &bytes[..end]).is_err());
        }
        let mut other = bytes.clone();
        other[0] = 9;
        assert!(hear::<Begin>(&mut other.as_slice()).unwrap_err().to_string().contains("version"));
        let mut long = bytes;
        long[2..6].copy_from_slice(&u32::MAX.to_le_bytes());
        assert!(hear::<Begin>(&mut long.as_slice()).unwrap_err().to_string().contains("long"));
    }
}
