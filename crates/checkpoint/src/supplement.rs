//! State that is stored behind an [`Image`], where a release that does not know it ignores it.

use crate::connection::Endpoint;
use crate::error::{Result, failed};
use crate::file_ids::{CallSites, FileIds};
use crate::image::Image;
use crate::page_log::LoggedPages;
use crate::protection_keys::ProtectionKeys;
use crate::restart::Waited;
use crate::restore::Orphan;
use crate::segments::Attachment;
use crate::terminal::TerminalState;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// Version of the encoding. New kinds of [`Supplement`] are appended without a change of it.
const VERSION: u8 = 2;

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
    /// The name under which an entry of [`Image::objects`] is in the [`Archive`](crate::Archive).
    ObjectPath(usize, ByteBuf),
    /// By index of the process.
    Attachment(usize, Attachment),
    Terminal(Pseudoterminal),
    /// By index into [`Image::channels`].
    Endpoints(usize, [Endpoint; 2]),
    /// See [`Image::annotate`].
    Annotation(ByteBuf),
    /// By index of the process.
    ProtectionKeys(usize, ProtectionKeys),
    /// By index of the process.
    CallSites(usize, CallSites),
    /// Of the root.
    Orphan(Orphan),
    LoggedPages(LoggedPages),
    FileIds(FileIds),
    /// A process outside the tree shares the open file with this index among the external ones.
    SharedExternal(usize),
    /// See [`crate::start_node`].
    StartNode(u16),
    /// By thread id, for a call with a relative timeout.
    Waited(u32, Waited),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pseudoterminal {
    pub(crate) number: u32,
    /// Of the slave's file.
    pub(crate) attributes: ObjectAttributes,
    /// Its session and foreground process group.
    pub(crate) foreground: Option<(u32, u32)>,
    pub(crate) state: TerminalState,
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
    /// `None` for a memfd.
    pub(crate) location: Option<Location>,
}

/// Where a file without a name was.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Location {
    pub(crate) directory: ByteBuf,
    /// It was created with `O_TMPFILE`, so it can still be linked.
    pub(crate) is_tmpfile: bool,
}

impl ObjectAttributes {
    /// From the start of a `struct stat`.
    pub(crate) fn of(stat: &[u64; 13]) -> ObjectAttributes {
        let [_, _, _, mode_and_user, group, _, _, _, _, times @ ..] = *stat;
        let owner = [(mode_and_user >> 32) as u32, group as u32];
        ObjectAttributes { mode: mode_and_user as u32 & 0o7777, owner, times, location: None }
    }
}

impl Image {
    /// Stores bytes of the caller's among the supplements.
    pub fn annotate(&mut self, bytes: Vec<u8>) {
        self.supplements.push(Supplement::Annotation(bytes.into()));
    }

    /// What [`Image::annotate`] has stored.
    #[must_use]
    pub fn annotation(&self) -> Option<&[u8]> {
        self.supplements.iter().find_map(|it| match it {
            Supplement::Annotation(bytes) => Some(&bytes[..]),
            _ => None,
        })
    }

    /// Records that pid 1 has adopted the root.
    pub fn set_orphan(&mut self, orphan: Orphan) {
        self.supplements.push(Supplement::Orphan(orphan));
    }

    /// What [`Image::set_orphan`] has stored.
    #[must_use]
    pub fn orphan(&self) -> Option<Orphan> {
        self.supplements.iter().find_map(|it| match it {
            Supplement::Orphan(orphan) => Some(*orphan),
            _ => None,
        })
    }

    /// Gives the restored processes a [start node](crate::start_node).
    pub fn set_start_node(&mut self, node: u16) {
        self.supplements.push(Supplement::StartNode(node));
    }

    /// The keys of the System V segments that its processes have attached.
    pub fn segment_keys(&self) -> impl Iterator<Item = i32> {
        self.attachments().map(|(_, attachment)| attachment.key())
    }

    pub(crate) fn attachments(&self) -> impl Iterator<Item = (usize, &Attachment)> {
        self.supplements.iter().filter_map(|it| match it {
            Supplement::Attachment(process, attachment) => Some((*process, attachment)),
            _ => None,
        })
    }

    pub(crate) fn terminals(&self) -> impl Iterator<Item = &Pseudoterminal> {
        self.supplements.iter().filter_map(|it| match it {
            Supplement::Terminal(terminal) => Some(terminal),
            _ => None,
        })
    }

    pub(crate) fn object_path(&self, object: usize) -> Option<&[u8]> {
        self.supplements.iter().find_map(|it| match it {
            Supplement::ObjectPath(index, path) if *index == object => Some(&path[..]),
            _ => None,
        })
    }

    pub(crate) fn endpoints(&self, channel: usize) -> Option<&[Endpoint; 2]> {
        self.supplements.iter().find_map(|it| match it {
            Supplement::Endpoints(index, ends) if *index == channel => Some(ends),
            _ => None,
        })
    }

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

    pub(crate) fn waited(&self, thread: u32) -> Option<Waited> {
        self.supplements.iter().find_map(|it| match it {
            Supplement::Waited(id, waited) if *id == thread => Some(*waited),
            _ => None,
        })
    }

    pub(crate) fn protection_keys(&self, process: usize) -> Option<&ProtectionKeys> {
        self.supplements.iter().find_map(|it| match it {
            Supplement::ProtectionKeys(index, keys) if *index == process => Some(keys),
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
