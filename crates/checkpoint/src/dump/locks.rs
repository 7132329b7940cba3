//! The file locks of a frozen process. The file server or the kernel has them.

use super::Dumper;
use super::survey::{Class, Open};
use crate::error::{Result, failed};
use crate::image::{Lock, LockKind};
use crate::proc::{self, Mounts};
use crate::tracee::{DATA, Tracee, syscall};

const MAX_LOCKS: usize = 4096;
/// Completes "descriptor N is".
pub(super) const LOCAL_LOCK: &str = "a file with a lock or lease that only this node knows";

/// The locks that the process with this index restores.
pub(super) fn dump(
    dumper: &Dumper<'_>,
    tracee: &Tracee,
    index: usize,
    opens: &[Open],
) -> Result<Vec<Lock>> {
    let mut locks = of_kernel(dumper, tracee, index, opens)?;
    if dumper.sandbox.forwards_locks() {
        dumper.sandbox.transfer_locks(tracee.pid, true);
        let listed = of_server(tracee, index, opens, &dumper.mounts);
        dumper.sandbox.transfer_locks(tracee.pid, false);
        locks.extend(listed?);
    }
    Ok(locks)
}

/// On a named file, only a stored dump can hold these: a second copy could not take them while the first one lives.
fn of_kernel(
    dumper: &Dumper<'_>,
    tracee: &Tracee,
    index: usize,
    opens: &[Open],
) -> Result<Vec<Lock>> {
    let mut locks = Vec::new();
    for open in opens {
        let Some(&(_, number, _)) = open.holders.iter().find(|holder| holder.0 == index) else {
            continue;
        };
        // Record locks show only in the process that owns them.
        let is_first = open.holders[0].0 == index;
        let info = if is_first {
            open.info.clone()
        } else {
            proc::text(tracee.pid, &format!("fdinfo/{number}"))?
        };
        let can_move = open.class == Class::Object
            || !dumper.sandbox.keeps_inodes() && open.class == Class::Named { verify: true };
        for line in info.lines().filter(|line| line.starts_with("lock:")) {
            let Some(lock) = parse(line, number).filter(|_| can_move) else {
                return open.refuse(LOCAL_LOCK);
            };
            locks.extend((is_first || lock.kind == LockKind::Process).then_some(lock));
        }
    }
    Ok(locks)
}

/// Parses a line of `fdinfo`. `None` for a lease.
fn parse(line: &str, number: i32) -> Option<Lock> {
    let [_, _, kind, _, mode, _, _, first, last] = Vec::from_iter(line.split_whitespace())[..]
    else {
        return None;
    };
    let kind = match kind {
        "POSIX" => LockKind::Process,
        "OFDLCK" => LockKind::Description,
        "FLOCK" => LockKind::Flock,
        _ => return None,
    };
    let (mode, first) =
        (if mode == "READ" { libc::F_RDLCK } else { libc::F_WRLCK }, first.parse().ok()?);
    let length = if last == "EOF" { 0 } else { last.parse::<u64>().ok()?.checked_sub(first)? + 1 };
    Some(Lock { number, kind, range: [mode as u64, first, length, 0] })
}

/// Lists a process's locks on files of the tree, through [`crate::Sandbox::transfer_locks`].
fn of_server(tracee: &Tracee, index: usize, opens: &[Open], mounts: &Mounts) -> Result<Vec<Lock>> {
    let probes = [
        (LockKind::Process, libc::F_GETLK, libc::F_WRLCK),
        (LockKind::Description, libc::F_OFD_GETLK, libc::F_WRLCK),
        (LockKind::Flock, libc::F_OFD_GETLK, libc::F_RDLCK),
    ];
    let mut locks = Vec::new();
    for open in opens
        .iter()
        .filter(|it| matches!(it.class, Class::Named { verify: true } | Class::Object))
        .filter(|it| it.flags & libc::O_PATH == 0)
        // Any other file system would answer with the locks of other processes.
        .filter(|it| mounts.by_device(it.device) == "fuse")
    {
        let Some(&(_, number, _)) = open.holders.iter().find(|holder| holder.0 == index) else {
            continue;
        };
        // The first holder restores the locks that belong to the description.
        for &(kind, command, probe) in &probes[..if open.holders[0].0 == index { 3 } else { 1 }] {
            let mut start = 0;
            loop {
                syscall!(
                    tracee,
                    SYS_fcntl,
                    number,
                    command,
                    tracee.put(&[probe as u64, start, 0, 0])?
                )?;
                let [kind_and_whence, first, length] = tracee.words(DATA)?;
                let mode = kind_and_whence & 0xffff;
                if mode == libc::F_UNLCK as u64 {
                    break;
                }
                if locks.len() == MAX_LOCKS {
                    return Err(failed(format!("it has more than {MAX_LOCKS} file locks")));
                }
                locks.push(Lock { number, kind, range: [mode, first, length, 0] });
                if length == 0 {
                    break;
                }
                start = first + length;
            }
        }
    }
    Ok(locks)
}
