//! What a client has done by itself in leased directories, as it is sent to the server.

use crate::decode::{DecodeError, check};
use crate::messages::{Attributes, Credentials, Handle, InodeId, Operation, Time};
use serde::{Deserialize, Serialize};

/// Most steps of one [`Operation::Commit`].
pub const MAX_STEPS: usize = 512;
/// Most directories that are leased to one client at a time, without those that it has made in them.
pub const MAX_LEASES: usize = 16;
/// Most names of a directory that is to be leased.
pub const MAX_LISTED: usize = 1024;
/// How many objects can be made under one lease.
pub const LEASE_NUMBERS: u64 = 1 << 16;

/// Marks the handles that clients choose.
const CHOSEN: u64 = 1 << 61;

/// The answer to [`Operation::LeaseDirectory`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leased {
    /// The directory.
    pub attributes: Attributes,
    /// All names in it.
    pub names: Vec<Vec<u8>>,
    /// The first of [`LEASE_NUMBERS`] numbers, which the client gives in their order to what it makes.
    pub first_number: u64,
    /// The server's time.
    pub now: Time,
}

/// An operation that was answered on the client's node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// On whose behalf.
    pub credentials: Credentials,
    /// The number of the object that it makes.
    pub number: Option<u64>,
    /// What.
    pub operation: Operation,
}

/// The handle of the file that a step has made with this number.
#[must_use]
pub fn handle_of(number: u64) -> Handle {
    Handle(CHOSEN | number)
}

/// Whether a handle is one of [`handle_of`] this object.
#[must_use]
pub fn is_chosen(handle: Handle, inode: InodeId) -> bool {
    handle == handle_of(inode.number)
}

/// Steps as bytes. They are no part of [`Operation`], which would then contain itself to any depth.
#[must_use]
pub fn encode(steps: &[Step]) -> Vec<u8> {
    // Plain data into memory cannot fail.
    postcard::to_stdvec(steps).unwrap_or_default()
}

/// The steps of a commit.
///
/// # Errors
/// They are malformed, too many, or break a limit.
pub fn decode(bytes: &[u8]) -> Result<Vec<Step>, DecodeError> {
    let (count, mut rest) = postcard::take_from_bytes::<usize>(bytes)?;
    if count > MAX_STEPS {
        return Err(DecodeError::Limit("a commit"));
    }
    let mut steps = Vec::with_capacity(count);
    for _ in 0..count {
        let step: Step;
        (step, rest) = postcard::take_from_bytes(rest)?;
        check(&step.operation)?;
        steps.push(step);
    }
    if rest.is_empty() { Ok(steps) } else { Err(DecodeError::Trailing(rest.len())) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::{MAX_NAME, ROOT};

    fn unlink(length: usize) -> Step {
        let credentials = Credentials { uid: 0, gid: 0, pid: 0, umask: 0 };
        let operation = Operation::Unlink { parent: ROOT, name: vec![b'x'; length] };
        Step { credentials, number: None, operation }
    }

    #[test]
    fn steps_are_bounded_and_checked_like_requests() {
        let most = vec![unlink(3); MAX_STEPS];
        let bytes = encode(&most);
        assert_eq!(decode(&bytes), Ok(most));
        assert!((0..200).all(|length| decode(&bytes[..length]).is_err()));
        assert_eq!(decode(&[bytes, vec![0]].concat()), Err(DecodeError::Trailing(1)));
        let too_many = encode(&vec![unlink(3); MAX_STEPS + 1]);
        assert_eq!(decode(&too_many), Err(DecodeError::Limit("a commit")));
        assert_eq!(decode(&encode(&[unlink(MAX_NAME + 2)])), Err(DecodeError::Limit("a name")));
    }
}
