//! OCI images in requests: digests, a container's image, and the transfer of images between hosts.

use crate::Failure;
use crate::protocol::Text;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::PathBuf;

const PREFIX: &str = "sha256:";

/// A SHA-256 digest. Its syntax is checked, so its digits are safe as a file name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Digest(String);

impl Digest {
    /// Parses 64 hexadecimal digits.
    #[must_use]
    pub fn from_hex(hex: &str) -> Option<Digest> {
        let is_valid =
            hex.len() == 64 && hex.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'));
        is_valid.then(|| Digest(format!("{PREFIX}{hex}")))
    }

    /// The digits.
    #[must_use]
    pub fn hex(&self) -> &str {
        &self.0[PREFIX.len()..]
    }

    /// The first twelve digits, for people.
    #[must_use]
    pub fn short(&self) -> &str {
        &self.hex()[..12]
    }
}

impl TryFrom<String> for Digest {
    type Error = Failure;

    fn try_from(text: String) -> Result<Digest, Failure> {
        text.strip_prefix(PREFIX).and_then(Digest::from_hex).ok_or_else(|| {
            Failure::new(format!(
                "the digest {text:.80} is not {PREFIX} with 64 hexadecimal digits"
            ))
        })
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(out)
    }
}

/// The stored image that a container was created from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerImage {
    /// What the user called it. The name may mean another image by now.
    pub name: String,
    /// The digest of its configuration.
    pub id: Digest,
    /// Mount points of volumes that do not get the image's files.
    pub no_copy: Vec<PathBuf>,
    /// The names of the anonymous volumes that were created for the container.
    pub anonymous_volumes: Vec<String>,
}

/// A question about the image stores of the other nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ImageRequest {
    /// Which node has the image with this full name or id? Answer: `Found`.
    Find(String),
    /// Read a part of a blob. Answer: `Data`, which is empty at the blob's end.
    Read {
        /// The node that has it.
        node: u16,
        /// The blob.
        digest: Digest,
        /// The first byte.
        offset: u64,
    },
}

/// The answer to an [`ImageRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ImageResponse {
    /// The node's number and name, and the digest of the manifest.
    Found(Option<(u16, String, Digest)>),
    /// Bytes of a blob.
    Data(Text),
}
