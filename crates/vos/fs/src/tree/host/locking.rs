//! The server's own locks on the files of shared folders.
//!
//! Each locked file has one descriptor per family, which is independent of the clients' open files.

use super::files::lock;
use super::nodes::Record;
use super::resolve::errno;
use super::{HostTree, Upper};
use crate::coverage::Coverage;
use crate::messages::{InodeId, LockFamily, LockKind, LockRange, Stale};
use crate::tree::{Outside, Result, Tree};
use dvs_sys::{filelock, flock::flock, hostfile};
use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

const TMPFS: u64 = libc::TMPFS_MAGIC as u64;

/// How long a page of the host can stay dirty: twice what the kernel is set to.
static WRITEBACK_DELAY: LazyLock<Duration> = LazyLock::new(|| {
    let setting = |name: &str, default: u64| {
        let text = std::fs::read_to_string(format!("/proc/sys/vm/dirty_{name}_centisecs"));
        text.ok().and_then(|it| it.trim().parse().ok()).unwrap_or(default)
    };
    Duration::from_millis(2 * 10 * (setting("expire", 3000) + setting("writeback", 500)))
});

/// By inode number.
pub(super) type HostLocks = Mutex<HashMap<(u64, LockFamily), HostLock>>;

#[derive(Debug)]
pub(super) struct HostLock {
    fd: OwnedFd,
    family: LockFamily,
    /// At most this is locked.
    held: Coverage,
    /// It can take write locks.
    is_writable: bool,
}

fn lock_type(kind: LockKind) -> i32 {
    match kind {
        LockKind::Read => libc::F_RDLCK,
        LockKind::Write => libc::F_WRLCK,
        LockKind::Unlock => libc::F_UNLCK,
    }
}

impl HostLock {
    /// A descriptor through which a predecessor held locks.
    pub(super) fn inherit(fd: OwnedFd, family: LockFamily) -> HostLock {
        let is_writable = dvs_sys::descriptor::status_flags(fd.as_fd())
            .is_ok_and(|flags| flags & libc::O_ACCMODE == libc::O_RDWR);
        HostLock { fd, family, held: Coverage::exclusive(), is_writable }
    }

    /// After a failure, any part of `wanted` may be locked.
    fn change(&mut self, wanted: &Coverage) -> Result<()> {
        let old = std::mem::replace(&mut self.held, wanted.clone());
        let set = |range: LockRange| match self.family {
            LockFamily::Record => {
                filelock::set_range(&self.fd, lock_type(range.kind), range.start..=range.end)
            }
            LockFamily::Flock => {
                let operation = match range.kind {
                    LockKind::Read => libc::LOCK_SH,
                    LockKind::Write => libc::LOCK_EX,
                    LockKind::Unlock => libc::LOCK_UN,
                };
                flock(&self.fd, operation | libc::LOCK_NB)
            }
        };
        match old.changes_to(wanted).into_iter().try_for_each(set).map_err(errno) {
            Err(libc::EACCES) => Err(libc::EAGAIN),
            // Nobody else can lock the file either.
            Err(libc::ENOSYS | libc::EOPNOTSUPP) => Ok(()),
            result => result,
        }
    }
}

impl HostTree {
    fn is_on_host(&self, record: &Record) -> bool {
        self.regions[record.region].upper == Upper::Host
    }

    fn open_for_locks(&self, record: &Record, is_writable: bool) -> Result<OwnedFd> {
        let path = self.descriptor(record)?;
        let access = if is_writable { libc::O_RDWR } else { libc::O_RDONLY };
        self.as_root(&[record], || hostfile::reopen(path.as_fd(), access).map_err(errno))
    }

    pub(super) fn change_host_locks(
        &self,
        (inode, family): (InodeId, LockFamily),
        keep: &Coverage,
        wanted: &Coverage,
    ) -> Result<()> {
        let (mut all, key) = (lock(&self.host_locks), (inode.number, family));
        let mut own = all.remove(&key);
        let mut result = own.as_mut().map_or(Ok(()), |own| own.change(keep));
        if result.is_ok() && wanted != keep {
            let is_writable = family == LockFamily::Record && wanted.strongest() == LockKind::Write;
            result = self.acquire((inode, family), &mut own, wanted, is_writable);
            // NFS and SMB implement `flock` with record locks.
            if let (Err(libc::EBADF), Some(old)) = (result, &mut own) {
                old.held = keep.clone();
                result = self.acquire((inode, family), &mut own, wanted, true);
            }
            if let (Err(_), Some(own)) = (result, &mut own) {
                // Releasing does not conflict.
                let _ = own.change(keep);
            }
        }
        match own {
            Some(own) if own.held.is_empty() => self.keep_lock(key, None),
            Some(own) => drop(all.insert(key, own)),
            None => {}
        }
        result
    }

    fn acquire(
        &self,
        (inode, family): (InodeId, LockFamily),
        own: &mut Option<HostLock>,
        wanted: &Coverage,
        is_writable: bool,
    ) -> Result<()> {
        let record = self.record(inode)?;
        if !self.is_on_host(&record) {
            return Ok(());
        }
        if own.as_ref().is_none_or(|own| is_writable && !own.is_writable) {
            let fd = self.open_for_locks(&record, is_writable)?;
            let mut new = HostLock { fd, family, held: Coverage::default(), is_writable };
            // The old descriptor has only read locks.
            own.iter().try_for_each(|old| new.change(&old.held))?;
            self.keep_lock((inode.number, family), Some(new.fd.as_fd()));
            own.replace(new).map_or(Ok(()), |mut old| old.change(&Coverage::default()))?;
        }
        own.as_mut().map_or(Ok(()), |own| own.change(wanted))
    }

    pub(super) fn find_host_lock(
        &self,
        inode: InodeId,
        wish: &LockRange,
    ) -> Result<Option<LockRange>> {
        let record = self.record(inode)?;
        if !self.is_on_host(&record) {
            return Ok(None);
        }
        let test = |fd: &OwnedFd| {
            filelock::test_range(fd, lock_type(wish.kind), wish.start..=wish.end).map_err(errno)
        };
        let found = match lock(&self.host_locks).get(&(inode.number, LockFamily::Record)) {
            Some(own) => test(&own.fd)?,
            None => test(&self.open_for_locks(&record, false)?)?,
        };
        Ok(found.map(|(kind, range)| LockRange {
            start: *range.start(),
            end: *range.end(),
            kind: if kind == libc::F_RDLCK { LockKind::Read } else { LockKind::Write },
            pid: 0,
        }))
    }

    /// Releases the host locks for which `is_unwanted` holds, also if another process has their descriptors.
    pub(crate) fn release_host_locks(&self, is_unwanted: impl Fn(u64, LockFamily) -> bool) {
        for (key, mut own) in lock(&self.host_locks).extract_if(|key, _| is_unwanted(key.0, key.1))
        {
            let _ = own.change(&Coverage::default());
            self.keep_lock(key, None);
        }
    }

    /// Whether the host may have stored to a mapping of the file within this time.
    ///
    /// Only the first store to a clean page sets the change time. A tmpfs never cleans its pages.
    pub(super) fn may_have_stores(&self, inode: InodeId, within: Duration) -> bool {
        let Some(record) = self.record(inode).ok().filter(|it| self.is_on_host(it)) else {
            return false;
        };
        let examine = || {
            let fd = self.descriptor(&record).ok()?;
            let changed = hostfile::status(fd.as_fd()).ok()?.changed.0;
            let age = dvs_sys::clock::real() / 1_000_000_000 - changed;
            let is_recent = age <= (within + *WRITEBACK_DELAY).as_secs().cast_signed() + 1;
            Some(is_recent || hostfile::file_system(fd.as_fd()).ok()?.magic == TMPFS)
        };
        examine().unwrap_or(true)
    }

    /// Adds the current state of leased names and attributes in the host's folders.
    pub(super) fn look_again(&self, leases: &[Stale], outside: &mut Outside) {
        let is_on_host = |inode| self.record(inode).is_ok_and(|it| self.is_on_host(&it));
        for lease in leases {
            match *lease {
                Stale::Name(parent, ref name) if is_on_host(parent) => {
                    match self.lookup(parent, name).map(|it| it.found) {
                        Ok(Some(found)) => {
                            outside.found.push((parent, name.clone(), found.attributes.inode));
                            self.forget(found.attributes.inode, 1);
                        }
                        _ => outside.stale.push(lease.clone()),
                    }
                }
                Stale::Attributes(inode) if is_on_host(inode) => match self.attributes(inode) {
                    Ok(found) => outside.touched.push(found.attributes),
                    Err(_) => outside.stale.push(lease.clone()),
                },
                _ => {}
            }
        }
    }
}
