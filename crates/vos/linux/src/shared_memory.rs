//! Which new programs stay with a caller that uses `/dev/shm`.
//!
//! Files in `/dev/shm` are coherent between nodes, but each handover of their pages takes milliseconds. A program
//! that is likely to use its caller's files therefore starts beside it. The balancer can move it later.

use crate::core::sharing::gathers;
use dvs_carry::InheritedDescriptor;
use dvs_fs_client::fifo::MEMORY_PREFIX;
use std::io::{BufRead, BufReader};

/// How a line of `/proc/PID/maps` bears on placement.
#[derive(Debug, PartialEq, Eq)]
enum Mapped {
    /// A segment that a child can open by name.
    Segment,
    /// A semaphore, or a segment without a name.
    Other,
}

fn classify(line: &[u8]) -> Option<Mapped> {
    let path = &line[line.iter().position(|byte| *byte == b'/')? + 1..];
    match path.strip_prefix(b"dev/shm/") {
        Some(name) if gathers(name, false) && !name.ends_with(b" (deleted)") => {
            Some(Mapped::Segment)
        }
        Some(_) => Some(Mapped::Other),
        None => path.starts_with(MEMORY_PREFIX.as_bytes()).then_some(Mapped::Other),
    }
}

/// Whether a program is related to the shared memory of the thread that executes it.
///
/// It is if the caller maps a named segment, or maps semaphores and passes on more than its standard streams, as
/// the parent of a worker does. Until its exec, a child has its parent's mappings.
pub(crate) fn is_related(thread: u32, descriptors: &[InheritedDescriptor]) -> bool {
    let Ok(maps) = std::fs::File::open(format!("/proc/{thread}/maps")) else { return true };
    let is_worker = descriptors.iter().any(|it| it.number > libc::STDERR_FILENO);
    let mut mapped = BufReader::new(maps).split(b'\n').map_while(Result::ok);
    mapped.any(|line| classify(&line).is_some_and(|it| is_worker || it == Mapped::Segment))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_named_segments_keep_every_child() {
        let of = |path: &str| classify(format!("1000-2000 rw-s 0 00:2e 8   {path}").as_bytes());
        assert_eq!(of("/dev/shm/ring"), Some(Mapped::Segment));
        for path in ["/dev/shm/ring (deleted)", "/dev/shm/sem.jobs", "/.dvs-shm-1f"] {
            assert_eq!(of(path), Some(Mapped::Other), "{path}");
        }
        assert_eq!([of("/srv/dev/shm/ring"), of("[heap]")], [None, None]);
    }
}
