//! The data of a dump. Pids and ids are those inside the sandbox.

use crate::error::{Result, failed};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::ops::Range;

/// Version of the encoding of [`Record`] and [`Image`]. Checkpoints store it, so a change needs a migration.
pub const VERSION: u16 = 1;
/// Most bytes of page content in one [`Record`].
pub const MAX_PAGE_BYTES: usize = 1 << 20;
/// Most bytes of shared memory and deleted files inside one image. Any more are streamed as records.
pub const MAX_OBJECT_BYTES: u64 = 64 << 20;
/// Most open descriptors of one process.
pub const MAX_DESCRIPTORS: usize = 4096;
/// Most processes in one image.
pub const MAX_PROCESSES: usize = 256;

/// One step in building the address spaces at the destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// The processes and their mappings, parents first. Pages of unchanged mappings stay.
    Layout(Vec<Space>),
    /// Page contents. Records of this kind may be applied concurrently.
    Pages {
        /// The process.
        pid: u32,
        /// The addresses.
        runs: Vec<Range<u64>>,
        /// The contents of all runs, concatenated.
        bytes: ByteBuf,
    },
    /// Pages that were sent earlier and have since been freed.
    Discard {
        /// The process.
        pid: u32,
        /// The addresses.
        runs: Vec<Range<u64>>,
    },
    /// Shared memory, tmpfs files and terminals. Records of this kind are applied in order.
    Extension(crate::Extension),
}

/// The path of a deleted file that is reopened by its inode number. That of one in `/dev/shm` is empty.
pub(crate) const DELETED: &[u8] = b"(deleted)";

/// A file by name. With `O_TMPFILE`, the name is that of its directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedFile {
    pub(crate) path: ByteBuf,
    /// The inode number that the path must lead to, if the file is on a shared file system.
    pub(crate) inode: Option<u64>,
}

/// The address space of one process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    pub(crate) identity: Identity,
    pub(crate) mappings: Vec<Mapping>,
}

/// What is fixed when the destination creates a process. A change makes it start over.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) pid: u32,
    /// `None` for the root of the tree.
    pub(crate) parent: Option<u32>,
    pub(crate) leads_session: bool,
    pub(crate) executable: ByteBuf,
    pub(crate) vdso: Vdso,
}

/// The kernel's code and data pages in a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Vdso {
    /// Address of the first data page.
    pub(crate) start: u64,
    pub(crate) code: u64,
    /// CRC-32 of the code.
    pub(crate) checksum: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mapping {
    pub(crate) range: Range<u64>,
    pub(crate) protection: u8,
    pub(crate) backing: Backing,
    /// Bit n stands for `layout::ADVICE[n]`.
    pub(crate) advice: u8,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Backing {
    Anonymous,
    Stack,
    File {
        file: NamedFile,
        /// The address of file offset 0, wrapping. Splitting a mapping does not change it.
        base: u64,
        shared: bool,
        may_write: bool,
    },
}

/// All state of a process tree except its private pages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// Parents first.
    pub(crate) processes: Vec<Process>,
    pub(crate) files: Vec<OpenFile>,
    pub(crate) objects: Vec<MemoryObject>,
    pub(crate) channels: Vec<Channel>,
    #[serde(skip)]
    pub(crate) supplements: Vec<crate::supplement::Supplement>,
}

impl Image {
    /// The status flags of the external file with this index.
    #[must_use]
    pub fn external_flags(&self, index: usize) -> Option<i32> {
        let is_wanted =
            |file: &&OpenFile| matches!(file.kind, FileKind::External(it) if it == index);
        self.files.iter().find(is_wanted).map(|file| file.flags)
    }

    /// Encodes the image with its version and a checksum.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // Encoding plain data into memory cannot fail, and an empty result would fail to decode.
        let mut bytes =
            postcard::to_extend(self, VERSION.to_le_bytes().to_vec()).unwrap_or_default();
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }

    /// Decodes an image.
    ///
    /// # Errors
    /// The bytes are damaged or have another version.
    pub fn decode(bytes: &[u8]) -> Result<Image> {
        let damaged = || failed("the process image is damaged");
        let (body, checksum) = bytes.split_last_chunk().ok_or_else(damaged)?;
        if crc32fast::hash(body) != u32::from_le_bytes(*checksum) {
            return Err(damaged());
        }
        let (version, body) = body.split_first_chunk().ok_or_else(damaged)?;
        let version = u16::from_le_bytes(*version);
        if version != VERSION {
            return Err(failed(format!(
                "the process image has version {version}, and this dvs reads version {VERSION}"
            )));
        }
        match postcard::take_from_bytes(body) {
            Ok((image, [])) => Ok(image),
            _ => Err(damaged()),
        }
    }

    /// The pids of the processes, the root first.
    pub fn pids(&self) -> impl Iterator<Item = u32> {
        self.processes.iter().map(|process| process.pid)
    }

    /// All numbers that it takes from the pid space: of threads, zombies, and an orphan's group and session.
    pub fn ids(&self) -> impl Iterator<Item = u32> {
        let threads = self.processes.iter().flat_map(|it| &it.threads).map(|thread| thread.id);
        let zombies = self.processes.iter().flat_map(|it| &it.zombies).map(|zombie| zombie.0);
        threads
            .chain(zombies)
            .chain(self.orphan().into_iter().flat_map(|it| [it.group, it.session]))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Process {
    pub(crate) pid: u32,
    /// `None` for the group of the tree's root.
    pub(crate) group: Option<u32>,
    pub(crate) directory: NamedFile,
    pub(crate) umask: u32,
    /// The addresses of `struct prctl_mm_map`.
    pub(crate) segments: [u64; 11],
    pub(crate) auxv: ByteBuf,
    /// Resource, soft limit, hard limit.
    pub(crate) limits: Vec<(u32, u64, u64)>,
    pub(crate) credentials: Credentials,
    pub(crate) dumpable: bool,
    pub(crate) keeps_capabilities: bool,
    pub(crate) parent_death_signal: u64,
    pub(crate) is_subreaper: bool,
    pub(crate) membarrier: u64,
    /// Signal numbers with their kernel `struct sigaction`. Others have the default action.
    pub(crate) actions: Vec<(u64, [u64; 4])>,
    pub(crate) timers: Vec<Timer>,
    /// The main thread first.
    pub(crate) threads: Vec<Thread>,
    pub(crate) descriptors: Vec<Descriptor>,
    pub(crate) locks: Vec<Lock>,
    pub(crate) shared_memory: Vec<SharedMapping>,
    /// Pids and wait statuses of children that have ended.
    pub(crate) zombies: Vec<(u32, i32)>,
}

/// The ids and capabilities of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    /// Real, effective, saved and file-system user id.
    pub uids: [u32; 4],
    /// The same for groups.
    pub gids: [u32; 4],
    /// Supplementary groups.
    pub groups: Vec<u32>,
    /// Inheritable, permitted, effective, bounding and ambient capabilities.
    pub capabilities: [u64; 5],
    /// `PR_SET_NO_NEW_PRIVS`.
    pub no_new_privileges: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Thread {
    pub(crate) id: u32,
    pub(crate) name: ByteBuf,
    pub(crate) registers: [u64; 27],
    pub(crate) extended_state: ByteBuf,
    pub(crate) blocked: u64,
    pub(crate) signal_stack: [u64; 3],
    pub(crate) tid_address: u64,
    pub(crate) robust_list: [u64; 2],
    pub(crate) rseq: [u64; 3],
    pub(crate) nice: i32,
    pub(crate) affinity: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Timer {
    pub(crate) kind: TimerKind,
    /// Interval and remaining time, as `struct itimerval` or `struct itimerspec`.
    pub(crate) setting: [u64; 4],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TimerKind {
    /// `ITIMER_*`.
    Interval(u64),
    Posix {
        id: u32,
        clock: i32,
        signal: u32,
        value: u64,
        notify: u32,
        thread: u32,
    },
}

/// A queued signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingSignal {
    pub(crate) pid: u32,
    /// `None` if any thread may take it.
    pub(crate) thread: Option<u32>,
    pub(crate) info: [u64; 16],
}

impl PendingSignal {
    pub(crate) fn number(&self) -> u64 {
        self.info[0] & 0xffff_ffff
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Descriptor {
    pub(crate) number: i32,
    /// Index into [`Image::files`].
    pub(crate) file: usize,
    pub(crate) close_on_exec: bool,
}

/// An open file description.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OpenFile {
    pub(crate) kind: FileKind,
    /// Access mode and status flags.
    pub(crate) flags: i32,
    pub(crate) position: u64,
    /// With `O_ASYNC`, its `struct f_owner_ex` and signal.
    pub(crate) owner: Option<(u64, u64)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FileKind {
    Named(NamedFile),
    /// Index into [`Image::objects`].
    Object(usize),
    /// Index into [`Image::channels`], and the end: 0 for a pipe's read end.
    Channel(usize, usize),
    /// A Unix socket without a peer.
    Unix(UnixSocket),
    /// Descriptor number, events and data of each registration.
    Epoll(Vec<(i32, u32, u64)>),
    EventFd {
        count: u64,
        semaphore: bool,
    },
    TimerFd {
        clock: u64,
        ticks: u64,
        setting: [u64; 4],
    },
    SignalFd(u64),
    /// Watch descriptor, file and mask of each watch, ascending.
    Inotify(Vec<(u64, NamedFile, u64)>),
    /// Index into the list that the caller supplies.
    External(usize),
    /// Of the process with this pid.
    PidFd(u32),
    /// Of the pseudoterminal with this number.
    Master(u32),
    Slave(u32),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnixSocket {
    pub(crate) kind: i32,
    pub(crate) options: SocketOptions,
    /// A path, a NUL and an abstract name, or empty if unbound.
    pub(crate) name: ByteBuf,
    /// Permissions of the socket file.
    pub(crate) mode: u64,
    /// Set if the socket listens.
    pub(crate) backlog: Option<u32>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SocketOptions {
    pub(crate) values: Vec<Option<dvs_sys::listener::Value>>,
    pub(crate) buffers: [i32; 2],
}

/// A memfd, anonymous shared memory or a deleted file. It is restored as a memfd.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemoryObject {
    pub(crate) name: ByteBuf,
    pub(crate) content: ByteBuf,
    pub(crate) seals: i32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SharedMapping {
    pub(crate) range: Range<u64>,
    pub(crate) protection: u8,
    pub(crate) object: usize,
    pub(crate) offset: u64,
}

/// A pipe or socket pair that no process outside the image holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Channel {
    Pipe { capacity: usize, content: ByteBuf },
    Sockets { kind: i32, ends: [SocketEnd; 2] },
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SocketEnd {
    /// `None` if this end is closed.
    pub(crate) options: Option<SocketOptions>,
    pub(crate) unread: ByteBuf,
    /// Bit 0: reading is shut down. Bit 1: writing is.
    pub(crate) shutdown: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lock {
    pub(crate) number: i32,
    pub(crate) kind: LockKind,
    /// `struct flock`.
    pub(crate) range: [u64; 4],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LockKind {
    Process,
    Description,
    Flock,
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{Rng, SeedableRng, rngs::StdRng};

    fn example() -> Image {
        let kind = FileKind::Epoll(vec![(3, 1, u64::MAX)]);
        Image {
            processes: Vec::new(),
            files: vec![OpenFile { kind, flags: 2, position: 0, owner: None }],
            objects: vec![MemoryObject {
                name: b"a".to_vec().into(),
                content: vec![7; 99].into(),
                seals: 1,
            }],
            channels: vec![Channel::Pipe { capacity: 4096, content: b"x".to_vec().into() }],
            supplements: Vec::new(),
        }
    }

    #[test]
    fn truncated_and_altered_images_are_refused() {
        let bytes = example().encode();
        assert_eq!(Image::decode(&bytes), Ok(example()));
        for at in 0..bytes.len() {
            assert!(Image::decode(&bytes[..at]).is_err(), "truncated to {at}");
            let mut altered = bytes.clone();
            altered[at] ^= 0x10;
            assert!(Image::decode(&altered).is_err(), "altered at {at}");
        }
    }

    #[test]
    fn mutations_with_a_valid_checksum_decode_consistently_or_fail() {
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..5000 {
            let mut bytes = example().encode();
            bytes.truncate(bytes.len() - 4);
            let at = random.random_range(0..bytes.len());
            bytes[at] = random.random();
            bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
            match Image::decode(&bytes) {
                Ok(image) => assert_eq!(Image::decode(&image.encode()), Ok(image)),
                Err(error) => assert_eq!(error.to_string().contains("version"), at < 2),
            }
        }
    }
}
