//! Finds out whether a passed regular file leaves its offset with anybody on the sending node.
//!
//! A receiver cannot be made to trap `lseek`, so its kernel's offset is right only if nobody else moves it.
//! Any other file becomes [unseekable](UNSEEKABLE) there.

use dvs_carry::{InheritedDescriptor, inode_number};
use dvs_fs::messages::InodeId;
use dvs_fs_client::Client;
use dvs_fs_client::attach::{SHARED_PAGES, UNSEEKABLE};
use dvs_fs_client::fifo::MEMORY_PREFIX;
use dvs_sys::guest_file::descriptor_numbers;
use dvs_sys::ptrace::{self, Shared};
use dvs_sys::task::{self, TaskStat};
use std::cell::Cell;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

/// All flags that [`OffsetCheck::flags`] can add.
pub(super) const ADDED_FLAGS: u32 = UNSEEKABLE | SHARED_PAGES;
/// How long a sender gets to close its copy.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);
/// The wait ends earlier if so many scans in a row find the sender blocked. A pause of the whole node counts as none.
const MAX_BLOCKED_SCANS: u32 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(1);

pub(super) fn is_shared_memory(path: &[u8]) -> bool {
    path.starts_with(b"/dev/shm/")
        || path.strip_prefix(b"/").is_some_and(|it| it.starts_with(MEMORY_PREFIX.as_bytes()))
}

/// The regular files of one message, and the processes that may share them.
pub(super) struct OffsetCheck<'a> {
    files: &'a [InheritedDescriptor],
    /// Pid 1 and the launcher.
    roots: [u32; 2],
    since: Instant,
    blocked_scans: Cell<u32>,
}

impl<'a> OffsetCheck<'a> {
    pub(super) fn new(files: &'a [InheritedDescriptor], roots: [u32; 2]) -> Self {
        OffsetCheck { files, roots, since: Instant::now(), blocked_scans: Cell::new(0) }
    }

    /// The container's processes, and this one, which keeps descriptions for other nodes.
    fn processes(&self) -> impl Iterator<Item = u32> {
        let [init, launcher] = self.roots;
        dvs_container::pids::for_listing(init, launcher)
            .into_iter()
            .map(|it| it.0)
            .chain([std::process::id()])
    }

    /// The processes that have the description of `file`, apart from this message.
    fn holders(&self, file: &InheritedDescriptor) -> Vec<u32> {
        let own = std::process::id();
        let is_in_message = |number| self.files.iter().any(|it| it.fd.as_raw_fd() == number);
        let holds = |process: &u32| {
            descriptor_numbers(*process).into_iter().map(u32::cast_signed).any(|number| {
                !(*process == own && is_in_message(number))
                    && ptrace::share(own, *process, Shared::File(file.fd.as_raw_fd(), number))
                        == Ok(true)
            })
        };
        self.processes().filter(holds).collect()
    }

    /// Whether a descriptor waits in a socket, where it cannot be compared.
    fn is_any_queued(&self) -> bool {
        self.processes().any(|process| {
            descriptor_numbers(process).into_iter().any(|number| {
                task::link(process, &format!("fd/{number}"))
                    .is_ok_and(|it| it.starts_with(b"socket:"))
                    && task::text(process, &format!("fdinfo/{number}"))
                        .is_ok_and(|info| has_queued(&info))
            })
        })
    }

    /// The flags to add for the receiver. Waits briefly for a sender that is about to close its copy.
    pub(super) fn flags(&self, file: &InheritedDescriptor, client: &Client) -> u32 {
        let is_memory = is_shared_memory(&file.path) || client.shares_pages(&file.path);
        let shared = if is_memory { UNSEEKABLE | SHARED_PAGES } else { UNSEEKABLE };
        let is_locked = |number| client.was_locked(InodeId { number, generation: 0 });
        if dvs_fs_client::is_attached_link(&file.path)
            || is_memory && inode_number(&file.fd).is_ok_and(is_locked)
        {
            return shared;
        }
        loop {
            // Before the scan, whose result is stale if the node is throttled meanwhile.
            let is_late = self.since.elapsed() >= CLOSE_TIMEOUT;
            let (was_queued, holders) = (self.is_any_queued(), self.holders(file));
            if holders.is_empty() && !was_queued && !self.is_any_queued() {
                return 0;
            }
            let is_running =
                holders.iter().filter(|it| **it != std::process::id()).any(|it| is_running(*it));
            self.blocked_scans.set(if is_running { 0 } else { self.blocked_scans.get() + 1 });
            if is_late || self.blocked_scans.get() >= MAX_BLOCKED_SCANS {
                return shared;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

fn has_queued(fdinfo: &[u8]) -> bool {
    fdinfo
        .split(|byte| *byte == b'\n')
        .filter_map(|line| line.strip_prefix(b"scm_fds:"))
        .any(|count| count.trim_ascii() != b"0")
}

fn is_running(process: u32) -> bool {
    task::threads(process)
        .any(|thread| TaskStat::of_thread(thread).is_ok_and(|it| it.state == b'R'))
}
