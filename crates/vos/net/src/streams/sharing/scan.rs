//! Finds the holders of sockets in `/proc`.

use dvs_sys::{guest_file, stat, task};
use std::collections::HashMap;
use std::os::fd::{OwnedFd, RawFd};

/// A descriptor of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Holder {
    pub(super) process: u32,
    number: RawFd,
}

impl Holder {
    pub(super) fn has(self, inode: u64) -> bool {
        let link = task::link(self.process, &format!("fd/{}", self.number));
        link.is_ok_and(|link| inode_of(&link) == Some(inode))
    }

    pub(super) fn duplicate(self, inode: u64) -> Option<OwnedFd> {
        let process = dvs_sys::process::pidfd_open(self.process).ok()?;
        let socket = task::duplicate_descriptor(&process, self.number).ok()?;
        // The number may have been reused.
        (inode_of(&task::target(&socket).ok()?) == Some(inode)).then_some(socket)
    }

    fn has_queued_descriptors(self) -> bool {
        let info = task::text(self.process, &format!("fdinfo/{}", self.number));
        let info = info.unwrap_or_default();
        let mut counts =
            info.split(|it| *it == b'\n').filter_map(|it| it.strip_prefix(b"scm_fds:"));
        counts.any(|count| count.trim_ascii() != b"0")
    }
}

fn inode_of(link: &[u8]) -> Option<u64> {
    std::str::from_utf8(link.strip_prefix(b"socket:[")?.strip_suffix(b"]")?).ok()?.parse().ok()
}

pub(super) fn inode(socket: &OwnedFd) -> Option<u64> {
    stat::fstat(socket).ok().map(|it| it.inode)
}

/// The sockets of the container's processes, and those that this process holds for other nodes.
pub(super) struct Scan(HashMap<u64, Vec<Holder>>);

impl Scan {
    pub(super) fn new(processes: Vec<u32>) -> Scan {
        let mut holders = HashMap::<_, Vec<_>>::new();
        for process in processes.into_iter().chain([std::process::id()]) {
            for (number, link) in guest_file::descriptor_links(process) {
                if let Some(inode) = inode_of(&link) {
                    holders.entry(inode).or_default().push(Holder { process, number });
                }
            }
        }
        Scan(holders)
    }

    /// A holder of a socket, other than this process's descriptor `own`.
    pub(super) fn holder(&self, inode: u64, own: Option<RawFd>) -> Option<Holder> {
        let own = own.map(|number| Holder { process: std::process::id(), number });
        self.0.get(&inode)?.iter().copied().find(|holder| Some(*holder) != own)
    }

    /// Whether a program has not yet received some descriptors, which could be any.
    pub(super) fn has_queued_descriptors(&self) -> bool {
        let holders = self.0.values().filter_map(|holders| holders.first());
        holders.filter(|it| it.process != std::process::id()).any(|it| it.has_queued_descriptors())
    }
}
