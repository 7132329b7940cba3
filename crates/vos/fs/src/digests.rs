//! Names the blocks of a file by their content, so that a node can take them from a source of its own.

use serde::{Deserialize, Serialize};

/// Bytes of a block. The last block of a file may be shorter.
pub const BLOCK: usize = 64 << 10;
/// Bytes that one [`Operation::Digests`](crate::messages::Operation::Digests) covers.
pub const SPAN: u64 = 2 << 20;
/// Largest file that has digests. Larger ones are data, which would displace the toolchains from a cache.
pub const MAX_FILE: u64 = 512 << 20;
/// Largest file that [`Operation::ImageDigests`](crate::messages::Operation::ImageDigests) covers.
pub const SMALL_FILE: u64 = 128 << 10;
/// Most files of one such operation.
pub const MAX_BATCH: usize = 64;
/// Seconds since its last change after which a file has digests. Within one tick of the kernel's clock, a second
/// change could leave all its times the same.
pub const MIN_AGE: i64 = 2;

/// The BLAKE3 hash of a block.
pub type Digest = [u8; 32];

/// Hashes a block.
#[must_use]
pub fn digest(block: &[u8]) -> Digest {
    blake3::hash(block).into()
}

/// The digests of one span of a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digests {
    /// In the order of the blocks.
    pub blocks: Vec<Digest>,
    /// Where the file is on the server's host. Another host may have the same file there.
    #[serde(with = "serde_bytes")]
    pub path: Vec<u8>,
}
