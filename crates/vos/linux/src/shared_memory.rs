//! Which new programs stay with a caller that uses `/dev/shm`.
//!
//! Files in `/dev/shm` are coherent between nodes, but each handover of their pages takes milliseconds. A program
//! that is likely to use its caller's files therefore starts beside it. The balancer can move it later.
//!
//! A worker that shares only semaphores and pipes may be placed on trial: the balancer returns it if it runs slowly.

use crate::core::sharing::gathers;
use dvs_carry::InheritedDescriptor;
use dvs_fs_client::fifo::MEMORY_PREFIX;
use dvs_sys::hostfile;
use std::collections::HashSet;
use std::io::{BufRead, BufReader};
use std::os::fd::AsFd;

/// How a line of `/proc/PID/maps` bears on placement.
#[derive(Debug, PartialEq, Eq)]
enum Mapped {
    /// A segment that a child can open by name.
    Segment,
    /// A segment without a name, or a semaphore of a process that has moved.
    Unnamed,
    Semaphore,
}

/// What a new program is likely to share with its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shared {
    Nothing,
    /// Semaphores, which guard the queues that it inherits.
    Semaphores,
    /// Anything else, for which it stays beside its caller.
    Memory,
}

fn classify(line: &[u8]) -> Option<Mapped> {
    let path = &line[line.iter().position(|byte| *byte == b'/')? + 1..];
    match path.strip_prefix(b"dev/shm/") {
        Some(name) if gathers(name, false) && !name.ends_with(b" (deleted)") => {
            Some(Mapped::Segment)
        }
        Some(name) if name.starts_with(b"sem.") => Some(Mapped::Semaphore),
        Some(_) => Some(Mapped::Unnamed),
        None => path.starts_with(MEMORY_PREFIX.as_bytes()).then_some(Mapped::Unnamed),
    }
}

/// Whether a program inherits a queue, as the worker of a pool does.
fn has_both_ends_of_a_pipe(descriptors: &[InheritedDescriptor]) -> bool {
    let pipes = |access: i32| {
        let ends =
            descriptors.iter().filter(move |it| it.flags.cast_signed() & libc::O_ACCMODE == access);
        let files = ends.filter_map(|it| hostfile::status(it.fd.as_fd()).ok());
        files.filter(|it| it.mode & libc::S_IFMT == libc::S_IFIFO).map(|it| (it.device, it.inode))
    };
    let read_ends: HashSet<_> = pipes(libc::O_RDONLY).collect();
    pipes(libc::O_WRONLY).any(|pipe| read_ends.contains(&pipe))
}

/// What a program shares with the thread that executes it. Until its exec, a child has its parent's mappings.
///
/// Named segments always count. Other mappings count if it inherits more than its standard streams.
pub(crate) fn shared_with(thread: u32, descriptors: &[InheritedDescriptor]) -> Shared {
    let Ok(maps) = std::fs::File::open(format!("/proc/{thread}/maps")) else {
        return Shared::Memory;
    };
    let inherits_more = descriptors.iter().any(|it| it.number > libc::STDERR_FILENO);
    let is_worker = inherits_more && has_both_ends_of_a_pipe(descriptors);
    let shared = |line: Vec<u8>| match classify(&line) {
        Some(Mapped::Segment) => Shared::Memory,
        Some(Mapped::Semaphore) if is_worker => Shared::Semaphores,
        Some(_) if inherits_more => Shared::Memory,
        _ => Shared::Nothing,
    };
    let lines = BufReader::new(maps).split(b'\n').map_while(Result::ok);
    lines.map(shared).max().unwrap_or(Shared::Nothing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_named_segments_keep_every_child() {
        let of = |path: &str| classify(format!("1000-2000 rw-s 0 00:2e 8   {path}").as_bytes());
        assert_eq!(of("/dev/shm/ring"), Some(Mapped::Segment));
        for path in ["/dev/shm/ring (deleted)", "/.dvs-shm-1f"] {
            assert_eq!(of(path), Some(Mapped::Unnamed), "{path}");
        }
        for path in ["/dev/shm/sem.jobs", "/dev/shm/sem.Xa31 (deleted)"] {
            assert_eq!(of(path), Some(Mapped::Semaphore), "{path}");
        }
        assert_eq!([of("/srv/dev/shm/ring"), of("[heap]")], [None, None]);
    }
}
