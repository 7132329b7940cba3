//! Who has taken record locks through which open file.
//!
//! The kernel does not say whether a record lock is a process's (POSIX) or an open file's (OFD), and sends no
//! unlock when either ends. A process's locks end with the FLUSH that names it. So the owners that no FLUSH has named
//! when a file is released are the open file itself, and their locks end with it.
//!
//! Files of an image are closed without a FLUSH until a first lock is asked for. A POSIX lock that is taken through
//! such a file so lasts until its last descriptor is closed, and not its first.

use dvs_fs::messages::LockOwner;
use std::collections::HashMap;
use std::sync::Mutex;

/// Most owners with locks through one open file.
pub(super) const MAX_OWNERS: usize = 4096;

/// By open file: the number of its object, and owners of locks.
#[derive(Debug, Default)]
pub(super) struct Owners(Mutex<HashMap<u64, (u64, Vec<LockOwner>)>>);

impl Owners {
    /// A record lock is asked for through an open file.
    ///
    /// # Errors
    /// `ENOLCK` over [`MAX_OWNERS`].
    pub(super) fn locks(&self, handle: u64, object: u64, owner: LockOwner) -> Result<(), i32> {
        let mut table = self.0.lock().unwrap();
        let (_, owners) = table.entry(handle).or_insert((object, Vec::new()));
        if !owners.contains(&owner) {
            if owners.len() >= MAX_OWNERS {
                return Err(libc::ENOLCK);
            }
            owners.push(owner);
        }
        Ok(())
    }

    /// A process has closed a descriptor of the open file.
    pub(super) fn flushed(&self, handle: u64, owner: LockOwner) {
        if let Some((_, owners)) = self.0.lock().unwrap().get_mut(&handle) {
            owners.retain(|other| *other != owner);
        }
    }

    /// The owners with locks through an open file. They do not change during the call.
    pub(super) fn with(&self, handle: u64, call: impl FnOnce(&[LockOwner])) {
        call(self.0.lock().unwrap().get(&handle).map_or(&[], |(_, owners)| owners));
    }

    /// The open file is released: who has locks that end with it.
    pub(super) fn take(&self, handle: u64) -> Vec<LockOwner> {
        self.0.lock().unwrap().remove(&handle).unwrap_or_default().1
    }

    /// Whether somebody may hold a record lock of an object.
    pub(super) fn any_of(&self, object: u64) -> bool {
        self.0.lock().unwrap().values().any(|(of, owners)| *of == object && !owners.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locks_end_with_the_open_file_and_are_bounded() {
        let table = Owners::default();
        table.locks(7, 70, LockOwner(1)).unwrap();
        table.locks(7, 70, LockOwner(2)).unwrap();
        table.flushed(7, LockOwner(1));
        assert!(table.any_of(70) && !table.any_of(50));
        assert_eq!(table.take(7), [LockOwner(2)], "the process may lock through another file");
        for owner in 0..MAX_OWNERS as u64 {
            table.locks(5, 50, LockOwner(owner)).unwrap();
            table.locks(5, 50, LockOwner(owner)).unwrap();
        }
        assert_eq!(table.locks(5, 50, LockOwner(u64::MAX)), Err(libc::ENOLCK));
        assert_eq!(table.take(5).len(), MAX_OWNERS);
        assert!(table.take(5).is_empty());
    }
}
