//! Whole-file locks: Linux's open file description locks (`fcntl(2)`, `F_OFD_SETLK`). They are held
//! by an open file description, so they pass to forked children and are gone with the last
//! descriptor, also when its process is killed. Unlike `flock` they can be tested without being
//! taken. The file must be open for writing for an exclusive lock, for reading for a shared one.

use crate::error::{Result, SysError};
use std::ops::RangeInclusive;
use std::os::fd::{AsFd, AsRawFd};

/// Takes the shared lock if nobody holds the exclusive one. False: somebody does.
///
/// # Errors
/// What `fcntl` says, other than that the lock is taken.
pub fn try_shared(file: impl AsFd) -> Result<bool> {
    try_lock(file, libc::F_RDLCK)
}

/// Takes the exclusive lock if nobody holds any. False: somebody does.
///
/// # Errors
/// What `fcntl` says, other than that the lock is taken.
pub fn try_exclusive(file: impl AsFd) -> Result<bool> {
    try_lock(file, libc::F_WRLCK)
}

/// Waits for the shared lock.
///
/// # Errors
/// What `fcntl` says.
pub fn shared(file: impl AsFd) -> Result<()> {
    call(file, libc::F_OFD_SETLKW, libc::F_RDLCK).map(|_| ())
}

/// Gives the lock up, also where another process has a copy of the descriptor.
///
/// # Errors
/// What `fcntl` says.
pub fn unlock(file: impl AsFd) -> Result<()> {
    call(file, libc::F_OFD_SETLK, libc::F_UNLCK).map(|_| ())
}

/// Whether anybody else holds a lock, shared or exclusive. Takes nothing.
///
/// # Errors
/// What `fcntl` says.
pub fn is_held(file: impl AsFd) -> Result<bool> {
    Ok(call(file, libc::F_OFD_GETLK, libc::F_WRLCK)? != libc::F_UNLCK)
}

/// Takes a shared lock on one byte, and keeps it only if nobody else has one. This excludes others on a file that is open
/// only for reading. False: somebody else has that lock, or is trying too.
///
/// # Errors
/// What `fcntl` says.
pub fn try_own_byte(file: impl AsFd, byte: i64) -> Result<bool> {
    call_on(&file, libc::F_OFD_SETLK, libc::F_RDLCK, (byte, 1))?;
    let is_own = call_on(&file, libc::F_OFD_GETLK, libc::F_WRLCK, (byte, 1))? == libc::F_UNLCK;
    if !is_own {
        call_on(&file, libc::F_OFD_SETLK, libc::F_UNLCK, (byte, 1))?;
    }
    Ok(is_own)
}

/// Takes or releases a shared lock on one byte. A directory can have such locks, and never an exclusive one.
///
/// # Errors
/// What `fcntl` says.
pub fn share_byte(file: impl AsFd, offset: u8, is_locked: bool) -> Result<()> {
    let kind = if is_locked { libc::F_RDLCK } else { libc::F_UNLCK };
    call_on(file, libc::F_OFD_SETLK, kind, (offset.into(), 1)).map(drop)
}

/// Whether anybody else holds a lock on one byte.
///
/// # Errors
/// What `fcntl` says.
pub fn is_byte_held(file: impl AsFd, offset: u8) -> Result<bool> {
    Ok(call_on(file, libc::F_OFD_GETLK, libc::F_WRLCK, (offset.into(), 1))? != libc::F_UNLCK)
}

/// Sets `F_RDLCK`, `F_WRLCK` or `F_UNLCK` on a range, without waiting. A range that reaches `i64::MAX` has no end.
///
/// # Errors
/// `EAGAIN` or `EACCES` for a conflict.
pub fn set_range(file: impl AsFd, kind: libc::c_int, range: RangeInclusive<u64>) -> Result<()> {
    call_on(file, libc::F_OFD_SETLK, kind, start_and_length(&range)).map(drop)
}

/// The kind and range of a lock that conflicts with this one.
///
/// # Errors
/// What `fcntl` says.
pub fn test_range(
    file: impl AsFd,
    kind: libc::c_int,
    range: RangeInclusive<u64>,
) -> Result<Option<(libc::c_int, RangeInclusive<u64>)>> {
    let found = exchange(file, libc::F_OFD_GETLK, kind, start_and_length(&range))?;
    let last = if found.l_len == 0 { i64::MAX } else { found.l_start + (found.l_len - 1) };
    let (kind, range) = (found.l_type.into(), found.l_start as u64..=last as u64);
    Ok((kind != libc::F_UNLCK).then_some((kind, range)))
}

fn start_and_length(range: &RangeInclusive<u64>) -> (i64, i64) {
    let [start, end] =
        [range.start(), range.end()].map(|it| i64::try_from(*it).unwrap_or(i64::MAX));
    (start, if end == i64::MAX { 0 } else { end - start + 1 })
}

fn try_lock(file: impl AsFd, kind: libc::c_int) -> Result<bool> {
    match call(file, libc::F_OFD_SETLK, kind) {
        Ok(_) => Ok(true),
        Err(error) if matches!(error.errno, libc::EAGAIN | libc::EACCES) => Ok(false),
        Err(error) => Err(error),
    }
}

/// One call on the whole file; returns the kind that the kernel left in the structure.
fn call(file: impl AsFd, command: libc::c_int, kind: libc::c_int) -> Result<libc::c_int> {
    call_on(file, command, kind, (0, 0))
}

fn call_on(
    file: impl AsFd,
    command: libc::c_int,
    kind: libc::c_int,
    range: (i64, i64),
) -> Result<libc::c_int> {
    exchange(file, command, kind, range).map(|lock| lock.l_type.into())
}

fn exchange(
    file: impl AsFd,
    command: libc::c_int,
    kind: libc::c_int,
    (l_start, l_len): (i64, i64),
) -> Result<libc::flock> {
    let mut lock = libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start,
        l_len,
        // Must be 0 for this family of locks.
        l_pid: 0,
    };
    loop {
        // SAFETY: the descriptor is open for the length of the call and the structure is valid for
        // reading and writing.
        let result = unsafe { libc::fcntl(file.as_fd().as_raw_fd(), command, &raw mut lock) };
        if result == 0 {
            return Ok(lock);
        }
        let error = SysError::last("fcntl");
        if error.errno != libc::EINTR {
            return Err(error);
        }
    }
}
