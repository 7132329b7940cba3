//! The archive of a volume: a pax tar stream with a version and a checksum.
//!
//! ```text
//! global header   comment=dvs-volume-backup 1
//! ./              the root
//! ./PATH ...      depth first, so each entry follows its directory
//! global header   comment=sha256:HEX, of all bytes before this header
//! ./              the root again, byte for byte, since some readers reject a header without an entry
//! 1,024 zeros
//! ```
//!
//! Owners and modes are those that containers see, so root and ordinary users can exchange archives. Files with holes
//! use GNU's sparse format 1.0.
//!
//! Layers have their own reader, which must accept any tar stream and may drop what it cannot represent. This one
//! accepts only what the writer produces and drops nothing.

mod header;
mod pack;
#[cfg(test)]
mod tests;
mod unpack;

pub use pack::pack;
pub use unpack::unpack;

use dvs_fs::acl::is_acl;
use dvs_fs::tree::host::xattr;

/// The version of the format.
const VERSION: u32 = 1;
/// Precedes the version in the first header.
const MAGIC: &str = "dvs-volume-backup ";
const BLOCK: usize = 512;
/// Most directories above an entry.
const MAX_DEPTH: usize = 256;
/// Most bytes of one entry's path, link target and extended attributes.
const MAX_RECORDS: usize = 256 << 10;
/// Most ranges of data in one file. Later holes are stored as zeros.
const MAX_EXTENTS: usize = 1 << 20;

/// What was packed or unpacked.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Summary {
    /// Files, directories and links, without the root.
    pub entries: u64,
    /// The size of the uncompressed archive.
    pub bytes: u64,
    /// A sentence for each kind of thing that was left out.
    pub warnings: Vec<String>,
}

impl Summary {
    /// Records a warning about the first path that it applies to.
    fn warn(&mut self, what: &str, path: &[u8]) {
        if !self.warnings.iter().any(|it| it.starts_with(what)) {
            self.warnings.push(format!("{what}, such as {:.200}", String::from_utf8_lossy(path)));
        }
    }
}

/// Whether a container can have this extended attribute.
fn is_archived(name: &[u8]) -> bool {
    xattr::is_shown(name) || is_acl(name)
}

/// The zeros that fill a block after so many bytes.
fn padding(length: u64) -> &'static [u8] {
    &[0; BLOCK][..length.wrapping_neg() as usize % BLOCK]
}

/// Adds a path to an error's message.
fn at(path: &[u8]) -> impl Fn(std::io::Error) -> std::io::Error {
    move |error| {
        let (path, reason) = (String::from_utf8_lossy(path), dvs_api::error::reason(&error));
        std::io::Error::new(error.kind(), format!("{path:.200}: {reason}"))
    }
}
