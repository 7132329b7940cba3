//! What a launcher is asked so that `/proc` shows the processes of all nodes.
//!
//! `/proc` stays the kernel's own. The folder of a process that runs elsewhere is *covered* by one of a FUSE file system,
//! the *view*, which the daemon serves; where no process has that pid here, a sleeping *placeholder* gives it a folder.
//! What is read there, the launcher of the process's node reads in its `/proc`, with the rights of who asks.

use crate::launch::Bytes;
use serde::{Deserialize, Serialize};

/// Most placeholders of a node.
pub const MAX_PLACEHOLDERS: usize = 8192;
/// Most bytes of a file; a longer one cannot be read (`EFBIG`).
pub const MAX_CONTENT: usize = 2 << 20;
/// Most processes, threads or descriptors in a list; a longer one cannot be read (`EOVERFLOW`).
pub const MAX_NUMBERS: usize = 1 << 18;
/// The files that say where a process stands, and are all that [`Cover::Standing`] covers.
pub const STANDING: [&str; 2] = ["stat", "status"];

/// What [`ViewRequest::Init`] covers in `/proc/1`.
pub const OF_INIT: [&str; 4] = ["cmdline", "comm", "environ", "fd"];

/// The tables of sockets in `net`, which [`Cover::Network`] has from all nodes.
pub const TABLES: [&str; 5] = ["tcp", "tcp6", "udp", "udp6", "unix"];

/// What [`ViewRequest::Machine`] covers: the name in the view's root, and the place.
pub const MACHINE: [(&str, &std::ffi::CStr); 4] = [
    ("cpuinfo", c"/proc/cpuinfo"),
    ("meminfo", c"/proc/meminfo"),
    ("stat", c"/proc/stat"),
    ("cpus", c"/sys/devices/system/cpu"),
];

/// What a name in the folder of a process is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A file that is read.
    File,
    /// One that tells of the process's memory.
    Memory,
    /// One that is written, too.
    Setting,
    /// A link, of which only the text is passed on.
    Link,
    /// A folder of numbers.
    Folder,
    /// The same for all processes of a node: a link to that of who looks.
    Common,
}

/// The names that the view has, as in proc_pid(5). Others are of no use from afar (`mem`, `pagemap`).
pub const ENTRIES: [(&str, Kind); 37] = [
    ("attr", Kind::Common),
    ("auxv", Kind::Memory),
    ("cgroup", Kind::File),
    ("children", Kind::File),
    ("cmdline", Kind::File),
    ("comm", Kind::File),
    ("coredump_filter", Kind::Setting),
    ("cwd", Kind::Link),
    ("environ", Kind::Memory),
    ("exe", Kind::Link),
    ("fd", Kind::Folder),
    ("fdinfo", Kind::Folder),
    ("gid_map", Kind::File),
    ("io", Kind::File),
    ("limits", Kind::File),
    ("loginuid", Kind::File),
    ("maps", Kind::Memory),
    ("mountinfo", Kind::Common),
    ("mounts", Kind::Common),
    ("net", Kind::Common),
    ("ns", Kind::Common),
    ("numa_maps", Kind::Memory),
    ("oom_adj", Kind::Setting),
    ("oom_score", Kind::File),
    ("oom_score_adj", Kind::Setting),
    ("root", Kind::Link),
    ("sched", Kind::File),
    ("schedstat", Kind::File),
    ("sessionid", Kind::File),
    ("smaps", Kind::Memory),
    ("smaps_rollup", Kind::Memory),
    ("stat", Kind::File),
    ("statm", Kind::File),
    ("status", Kind::File),
    ("task", Kind::Folder),
    ("uid_map", Kind::File),
    ("wchan", Kind::File),
];

/// Something in `/proc` that belongs to a process. It is numbers alone, so no peer can name anything else.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Object {
    /// The process.
    pub pid: u32,
    /// What of it.
    pub part: Part,
}

/// See [`Object`]. An entry is an index into [`ENTRIES`]; `None`: the folder itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Part {
    /// `PID/ENTRY`.
    Process(Option<u8>),
    /// `PID/task/THREAD/ENTRY`.
    Thread(u32, Option<u8>),
    /// `PID/fd/NUMBER`.
    Descriptor(u32),
    /// `PID/fdinfo/NUMBER`.
    Information(u32),
}

impl Object {
    /// The folder of a process.
    #[must_use]
    pub fn folder(pid: u32) -> Object {
        Object { pid, part: Part::Process(None) }
    }

    /// The entry with a name in the folder of a process.
    #[must_use]
    pub fn named(pid: u32, name: &[u8]) -> Option<Object> {
        Some(Object { pid, part: Part::Process(Some(entry(name)?)) })
    }

    /// Its name in [`ENTRIES`], if it has one.
    #[must_use]
    pub fn name(self) -> Option<&'static str> {
        match self.part {
            Part::Process(entry) | Part::Thread(_, entry) => {
                ENTRIES.get(usize::from(entry?)).map(|(name, _)| *name)
            }
            Part::Descriptor(_) | Part::Information(_) => None,
        }
    }

    /// Whether it is the standard output or error of pid 1, which the view shows as files that can be written.
    #[must_use]
    pub fn is_init_output(self) -> bool {
        self.pid == 1 && matches!(self.part, Part::Descriptor(1 | 2))
    }

    /// What it is; `None`: nothing that the view has.
    #[must_use]
    pub fn kind(self) -> Option<Kind> {
        match self.part {
            Part::Process(Some(entry)) | Part::Thread(_, Some(entry)) => {
                ENTRIES.get(usize::from(entry)).map(|(_, kind)| *kind)
            }
            Part::Process(None) | Part::Thread(_, None) => Some(Kind::Folder),
            Part::Descriptor(_) if self.is_init_output() => Some(Kind::Setting),
            Part::Descriptor(_) => Some(Kind::Link),
            Part::Information(_) => Some(Kind::File),
        }
    }

    /// Its path in a procfs.
    #[must_use]
    pub fn path(self) -> String {
        let (pid, name) = (self.pid, self.name().unwrap_or("."));
        match self.part {
            Part::Process(_) => format!("{pid}/{name}"),
            Part::Thread(thread, _) => format!("{pid}/task/{thread}/{name}"),
            Part::Descriptor(number) => format!("{pid}/fd/{number}"),
            Part::Information(number) => format!("{pid}/fdinfo/{number}"),
        }
    }
}

/// The index of a name in [`ENTRIES`].
#[must_use]
pub fn entry(name: &[u8]) -> Option<u8> {
    u8::try_from(ENTRIES.iter().position(|(known, _)| known.as_bytes() == name)?).ok()
}

/// The number that a name in `/proc` is: decimal, without a sign or a leading zero.
#[must_use]
pub fn number(name: &[u8]) -> Option<u32> {
    let is_plain = name.iter().all(u8::is_ascii_digit) && (name == b"0" || !name.starts_with(b"0"));
    std::str::from_utf8(name).ok().filter(|_| is_plain)?.parse().ok()
}

/// With whose rights something is looked at, in the container's ids.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Asker {
    /// User.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Effective capabilities; none count that the container's root lacks.
    pub capabilities: u64,
}

/// What is wanted of an object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    /// Answer: `Status`.
    Status,
    /// The content of a file or the text of a link (`Bytes`), or the names of a folder (`Numbers`).
    Read,
    /// Gives a setting this value. Answer: `Done`.
    /// Without bytes it only asks whether that is allowed.
    /// For the output of pid 1 the answer is `Numbers`, with the count of bytes written, or `EAGAIN`.
    Write(Bytes),
}

/// A question about a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Look {
    /// About what.
    pub object: Object,
    /// Which.
    pub question: Question,
    /// Whose.
    pub asker: Asker,
}

/// How much of a process the view shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cover {
    /// All of one that has no process here. Nothing is done if it has by now.
    Absent,
    /// The same for one of which a program makes a pidfd, and so would take the placeholder's end for that of the process:
    /// it gives its pid up to the process itself only, not to a helper that signals or connects in its name.
    Named,
    /// All of one that has its ghost here.
    Ghost,
    /// [`STANDING`] of one that runs here, and whose parent, group or session is another node's.
    Standing,
    /// `net` of one that runs here and looks at sockets.
    Network,
}

/// Daemon to launcher.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ViewRequest {
    /// Mounts the view; once. Answer: `Done`, with its `/dev/fuse`. Its root has, for this process alone, `PID` for the
    /// folder of each process, `PID.NAME` for each of [`STANDING`], and `net`; it must answer without asking this process.
    Begin,
    /// Covers these, where that is not done yet; one that is gone is left out. Answer: `Done`.
    Show(Vec<(u32, Cover)>),
    /// Takes their covers and placeholders away. Answer: `Done`.
    Hide(Vec<u32>),
    /// The pids of this node's processes, without placeholders. Answer: `Numbers`.
    List,
    /// See there. `ESRCH`: the process is not here.
    Look(Look),
    /// Opens one of [`TABLES`]. Answer: `Done`, with it: its ids are the container's whoever reads it, and that takes long.
    Table(u8),
    /// Covers the places of [`MACHINE`] for good. Answer: `Done`.
    Machine,
    /// Covers [`OF_INIT`] for good, on a node whose pid 1 is not the container's. Answer: `Done`.
    Init,
}

/// Launcher to daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Seen {
    /// Nothing to be said.
    Done,
    /// Of stat(2).
    Status {
        /// Type and permissions.
        mode: u32,
        /// Owner.
        uid: u32,
        /// Group.
        gid: u32,
        /// Number of names; of `task`, two more than threads.
        links: u32,
        /// Of `fd`, the number of descriptors.
        size: u64,
        /// All three times, in seconds.
        time: i64,
    },
    /// Content.
    Bytes(Bytes),
    /// Names.
    Numbers(Vec<u32>),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_made_of_numbers_and_known_names() {
        let stat = entry(b"stat");
        let path = |part| Object { pid: 9000, part }.path();
        assert_eq!(path(Part::Process(None)), "9000/.");
        assert_eq!(path(Part::Thread(9001, stat)), "9000/task/9001/stat");
        assert_eq!(path(Part::Descriptor(3)), "9000/fd/3");
        assert_eq!(Object { pid: 1, part: Part::Process(Some(200)) }.kind(), None);
        assert_eq!(Object::named(1, b"mem"), None);
    }

    #[test]
    fn numbers_are_written_as_the_kernel_writes_them() {
        assert_eq!((number(b"0"), number(b"8200")), (Some(0), Some(8200)));
        for name in ["", "007", "+7", "7x", "self", "99999999999"] {
            assert_eq!(number(name.as_bytes()), None, "{name}");
        }
    }
}
