//! State that is stored behind an [`Image`], where a release that does not know it ignores it.

use crate::error::{Result, failed};
use crate::image::Image;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// Version of the encoding. New kinds of [`Supplement`] are appended without a change of it.
const VERSION: u8 = 1;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Supplement {
    /// For each process, by its index.
    Clocks(usize, ProcessClocks),
    /// See [`dvs_sys::xsave::components`].
    RegisterLayout(Vec<[u32; 3]>),
    /// By index into [`Image::objects`].
    Object(usize, ObjectAttributes),
    /// The user and group of a Unix socket's file, by index into [`Image::files`].
    SocketOwner(usize, [u32; 2]),
    /// See [`dvs_sys::socket_options::changed`]. By index into [`Image::files`].
    SocketOptions(usize, Vec<[i32; 3]>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProcessClocks {
    /// The vDSO that the program has linked to; empty if an earlier restore has redirected it.
    pub(crate) vdso: ByteBuf,
    /// Nanoseconds of CPU time of the process, then of each thread.
    pub(crate) cpu_times: Vec<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ObjectAttributes {
    pub(crate) mode: u32,
    pub(crate) owner: [u32; 2],
    /// Access and modification time, as two `struct timespec`.
    pub(crate) times: [u64; 4],
    /// The directory of a file that was created with `O_TMPFILE`.
    pub(crate) directory: Option<ByteBuf>,
}

impl Image {
    /// Encodes the state that [`Image::encode`] leaves out. The caller appends it to its own encoding.
    #[must_use]
    pub fn encode_supplements(&self) -> Vec<u8> {
        // Encoding plain data into memory cannot fail.
        postcard::to_extend(&self.supplements, vec![VERSION]).unwrap_or_default()
    }

    /// Adds what [`Image::encode_supplements`] has encoded. An image of an earlier release has no such bytes.
    ///
    /// # Errors
    /// The bytes are damaged or come from a later release.
    pub fn with_supplements(self, bytes: &[u8]) -> Result<Image> {
        match bytes.split_first().map(|(version, rest)| (*version, postcard::take_from_bytes(rest)))
        {
            None => Ok(self),
            Some((VERSION, Ok((supplements, [])))) => Ok(Image { supplements, ..self }),
            _ => Err(failed("the process image has state that this dvs does not know; upgrade it")),
        }
    }

    pub(crate) fn clocks(&self, process: usize) -> Option<&ProcessClocks> {
        self.supplements.iter().find_map(|it| match it {
            Supplement::Clocks(index, clocks) if *index == process => Some(clocks),
            _ => None,
        })
    }

    pub(crate) fn register_layout(&self) -> Option<&[[u32; 3]]> {
        self.supplements.iter().find_map(|it| match it {
            Supplement::RegisterLayout(layout) => Some(&layout[..]),
            _ => None,
        })
    }

    pub(crate) fn object_attributes(&self, object: usize) -> Option<&ObjectAttributes> {
        self.supplements.iter().find_map(|it| match it {
            Supplement::Object(index, attributes) if *index == object => Some(attributes),
            _ => None,
        })
    }

    pub(crate) fn socket_owner(&self, file: usize) -> Option<[u32; 2]> {
        self.supplements.iter().find_map(|it| match it {
            Supplement::SocketOwner(index, owner) if *index == file => Some(*owner),
            _ => None,
        })
    }

    pub(crate) fn socket_options(&self, file: usize) -> Option<&[[i32; 3]]> {
        self.supplements.iter().find_map(|it| match it {
            Supplement::SocketOptions(index, options) if *index == file => Some(&options[..]),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn supplements_are_optional_and_never_read_in_part() {
        let plain = Image::default();
        let whole =
            Image { supplements: vec![Supplement::SocketOwner(3, [33, 34])], ..plain.clone() };
        assert_eq!(whole.encode(), plain.encode());
        let (bytes, read) =
            (whole.encode_supplements(), |it: &[u8]| plain.clone().with_supplements(it));
        assert_eq!((read(&[]), read(&bytes)), (Ok(plain.clone()), Ok(whole)));
        assert!((1..bytes.len()).all(|length| read(&bytes[..length]).is_err()));
        assert!(read(&[VERSION, 1, 99]).is_err() && read(&[VERSION + 1, 0]).is_err());
    }
}
