//! Programs that inherit both ends of one pipe.
//!
//! Elsewhere they would see a file in place of the reading end (see `dvs_carry`), and some look: Java starts every
//! program through a helper that refuses anything but a pipe. So they stay, unless the pipe is a jobserver, which
//! nearly all programs of a build inherit (GNU make's manual, "POSIX Jobserver Interaction").
//!
//! Rust's tools look at that, too, and would warn in every crate. A jobserver only says how many threads a program may
//! use beside its first; so these get one of their own, with a token for each further CPU of their node.

use crate::quirks::Quirk;
use dvs_carry::{InheritedDescriptor, Local, LocalDescriptor};
use dvs_sys::stat::fstat;
use dvs_sys::words::Words;
use std::io::Write;

/// How make names its jobserver in `MAKEFLAGS`, since version 4.2 and before.
const JOBSERVER: [&str; 2] = ["--jobserver-auth=", "--jobserver-fds="];

/// Most tokens of a program's own jobserver; they fit into any pipe.
const MAX_TOKENS: usize = 255;

/// What is to be done about a program's pipes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BothEnds {
    /// They are carried.
    Carried,
    /// They are carried, and one is a jobserver.
    Jobserver,
    /// It stays.
    Stay,
    /// It gets a jobserver of its own, read and written under these numbers.
    OwnJobserver([i32; 2]),
}

/// Looks for pipes of which the program at `path` has both ends.
pub(crate) fn look(
    path: &[u8],
    descriptors: &[InheritedDescriptor],
    environment: &Words,
) -> BothEnds {
    // One of them would not be a standard stream.
    if descriptors.iter().all(|it| it.number <= libc::STDERR_FILENO) {
        return BothEnds::Carried;
    }
    let ends = |access: i32| -> Vec<(i32, (u64, u64))> {
        // Pipes have no path.
        let fits = |it: &&InheritedDescriptor| {
            it.path.is_empty() && it.flags.cast_signed() & libc::O_ACCMODE == access
        };
        let end = |it: &InheritedDescriptor| {
            let found = fstat(&it.fd).ok().filter(|it| it.mode & libc::S_IFMT == libc::S_IFIFO)?;
            Some((it.number, (found.device, found.inode)))
        };
        descriptors.iter().filter(fits).filter_map(end).collect()
    };
    let (readers, writers) = (ends(libc::O_RDONLY), ends(libc::O_WRONLY));
    let mut found = BothEnds::Carried;
    for (reader, pipe) in readers {
        let mut own = writers.iter().filter(|it| it.1 == pipe).map(|it| [reader, it.0]).peekable();
        if own.peek().is_none() {
            continue;
        }
        match own.find(|ends| names_jobserver(environment, *ends)) {
            None => return BothEnds::Stay,
            Some(ends) if Quirk::OwnJobserver.applies_to(path) => {
                found = BothEnds::OwnJobserver(ends);
            }
            Some(_) => found = BothEnds::Jobserver,
        }
    }
    found
}

fn names_jobserver(environment: &Words, [reader, writer]: [i32; 2]) -> bool {
    let named = JOBSERVER.map(|option| format!("{option}{reader},{writer}"));
    let mut words = environment.iter().flat_map(|variable| variable.split(|byte| *byte == b' '));
    words.any(|word| named.iter().any(|named| word.ends_with(named.as_bytes())))
}

/// A jobserver for one program of this node.
pub(crate) fn own_jobserver(numbers: [i32; 2]) -> std::io::Result<[LocalDescriptor; 2]> {
    let (reader, mut writer) = std::io::pipe()?;
    let further = std::thread::available_parallelism().map_or(0, |cpus| cpus.get() - 1);
    writer.write_all(&[b'+'; MAX_TOKENS][..further.min(MAX_TOKENS)])?;
    let end = |number, fd| LocalDescriptor { number, what: Local::Fd(fd) };
    Ok([end(numbers[0], reader.into()), end(numbers[1], writer.into())])
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::OwnedFd;

    fn end(number: i32, fd: impl Into<OwnedFd>, flags: i32) -> InheritedDescriptor {
        let (fd, flags) = (fd.into(), flags.cast_unsigned());
        InheritedDescriptor { number, fd, flags, position: 0, path: Vec::new() }
    }

    #[test]
    fn only_a_jobserver_goes_along_with_both_ends() {
        let ((reader, writer), other) = (std::io::pipe().unwrap(), std::io::pipe().unwrap().1);
        let all = [
            end(5, other, libc::O_WRONLY),
            end(3, reader, libc::O_RDONLY),
            end(4, writer, libc::O_WRONLY),
        ];
        let of = |path: &str, count: usize, variable: &str| {
            look(path.as_bytes(), &all[..count], &[variable.as_bytes()].into_iter().collect())
        };
        assert_eq!(of("/bin/cc", 2, "A=b"), BothEnds::Carried);
        assert_eq!(of("/bin/cc", 3, "A=b"), BothEnds::Stay);
        assert_eq!(of("/bin/cc", 3, "MAKEFLAGS=-j4 --jobserver-auth=3,44"), BothEnds::Stay);
        assert_eq!(of("/bin/cc", 3, "MAKEFLAGS=--jobserver-auth=3,4 -j4"), BothEnds::Jobserver);
        let cargo = "CARGO_MAKEFLAGS=-j --jobserver-fds=3,4";
        assert_eq!(of("/bin/cc", 3, cargo), BothEnds::Jobserver);
        assert_eq!(of("/bin/rustc", 3, cargo), BothEnds::OwnJobserver([3, 4]));
    }
}
