//! The state of a server as bytes, from which one on another node goes on.
//!
//! The bytes are the server's own types as they are, so only the same version reads them. They are hostile: what
//! is read is checked for all that the code relies on not to panic or loop (`is_sound` beside each type). That it is
//! the truth about clients and files cannot be checked; the nodes of a cluster trust each other in that.

use crate::config::ConfigError;
use crate::messages::PROTOCOL;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Version of the form; raised when a type of the core or of a tree changes.
pub const FORM: u32 = 5;
/// Most bytes of a state.
pub const MAX_STATE: usize = 64 << 20;

/// No time or counter gets so far, and from below it none overflows.
pub(crate) const FAR: u64 = 1 << 62;
/// The same for counts of what is in memory.
pub(crate) const MANY: u32 = 1 << 31;

/// Why a server cannot be sent, or not be made of what was sent.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// It is of a kind that does not move.
    #[error("the file-system server cannot move: {0}")]
    Stays(&'static str),
    /// Operations at the tree did not end in time.
    #[error("the file-system server did not come to rest in time; try again")]
    NotStill,
    /// More than [`MAX_STATE`].
    #[error("the file-system server's state has {0} bytes; at most {MAX_STATE} can be sent")]
    TooLong(usize),
    /// Made by another version.
    #[error("the file-system server's state is of another version; use one dvs on all nodes")]
    Version,
    /// No server has made this.
    #[error("the file-system server's state is damaged: {0}")]
    Damaged(&'static str),
    /// This node does not have the folders or files that the old one had.
    #[error("the file-system server's files are not the same on this node: {0}")]
    Elsewhere(String),
    /// A folder of the configuration cannot be used.
    #[error("the file-system server's files: {0}")]
    Config(#[from] ConfigError),
}

/// What goes along of a tree.
#[derive(Debug, Serialize, Deserialize)]
pub enum PackedTree {
    /// All of one in memory.
    Memory(#[serde(with = "serde_bytes")] Vec<u8>),
    /// What is known of folders that both nodes reach.
    Host(#[serde(with = "serde_bytes")] Vec<u8>),
}

/// What the bytes begin with, in every version.
fn head() -> Vec<u8> {
    postcard::to_stdvec(&(FORM, PROTOCOL, env!("CARGO_PKG_VERSION"))).unwrap_or_default()
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    // Plain data into memory: it cannot fail; and nothing at all is refused by who reads it.
    postcard::to_extend(value, head()).unwrap_or_default()
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, StateError> {
    if bytes.len() > MAX_STATE {
        return Err(StateError::TooLong(bytes.len()));
    }
    let body = bytes.strip_prefix(head().as_slice()).ok_or(StateError::Version)?;
    match postcard::take_from_bytes(body) {
        Ok((value, [])) => Ok(value),
        _ => Err(StateError::Damaged("it cannot be decoded")),
    }
}

pub(crate) fn require(is_sound: bool, what: &'static str) -> Result<(), StateError> {
    if is_sound { Ok(()) } else { Err(StateError::Damaged(what)) }
}

/// The bytes with each one replaced by each of the numbers that break arithmetic and indices.
#[cfg(test)]
pub(crate) fn damaged(bytes: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let numbers = [0, 1, 2, 3, u32::MAX.into(), u64::MAX];
    (head().len()..bytes.len()).flat_map(move |at| {
        numbers.map(|number: u64| {
            let number = postcard::to_stdvec(&number).expect("encoded");
            [&bytes[..at], &number, &bytes[at + 1..]].concat()
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_states_of_this_version_are_read() {
        let good = encode(&(7_u64, 8_u64));
        let read = decode::<(u64, u64)>;
        assert_eq!(read(&good).expect("read"), (7, 8));
        assert!(matches!(read(&[&[good[0] + 1], &good[1..]].concat()), Err(StateError::Version)));
        assert!(matches!(read(&good[..good.len() - 1]), Err(StateError::Damaged(_))));
        assert!(matches!(read(&[&good[..], &[0]].concat()), Err(StateError::Damaged(_))));
        assert!(matches!(read(&vec![0; MAX_STATE + 1]), Err(StateError::TooLong(_))));
    }
}
