//! Keeps a lock from being taken for that of a closed file.
//!
//! The kernel derives the owner of a `flock` or OFD lock from the open file's address, and reuses that address before the
//! RELEASE is served. A new file would inherit the old one's lock, and then lose its own. So an owner's first request
//! through a file waits for the release of its other files.

use dvs_fs::messages::LockOwner;
use std::collections::HashMap;
use std::sync::{Condvar, Mutex};

struct Use {
    handle: u64,
    owner: LockOwner,
    is_releasing: bool,
}

/// By object: the owners that have locked it, and their open files.
#[derive(Default)]
pub(super) struct ReusedOwners {
    uses: Mutex<HashMap<u64, Vec<Use>>>,
    released: Condvar,
}

impl ReusedOwners {
    /// Records a lock request. `settle` must wait until the releases that the kernel has queued have begun.
    pub(super) fn register(
        &self,
        object: u64,
        handle: u64,
        owner: LockOwner,
        settle: impl FnOnce(),
    ) {
        let mut all = self.uses.lock().unwrap();
        let uses = all.entry(object).or_default();
        if uses.iter().any(|it| (it.handle, it.owner) == (handle, owner)) {
            return;
        }
        let is_reused = uses.iter().any(|it| it.owner == owner);
        uses.push(Use { handle, owner, is_releasing: false });
        drop(all);
        if is_reused {
            settle();
            let is_releasing = |all: &mut HashMap<u64, Vec<Use>>| {
                all.get(&object)
                    .into_iter()
                    .flatten()
                    .any(|it| it.owner == owner && it.is_releasing)
            };
            drop(self.released.wait_while(self.uses.lock().unwrap(), is_releasing));
        }
    }

    /// Forgets a process's use of a file that it has closed.
    pub(super) fn flushed(&self, object: u64, handle: u64, owner: LockOwner) {
        self.remove(object, |it| (it.handle, it.owner) == (handle, owner) && !it.is_releasing);
    }

    /// Runs the release of an open file.
    pub(super) fn release<T>(&self, object: u64, handle: u64, release: impl FnOnce() -> T) -> T {
        let mut all = self.uses.lock().unwrap();
        let uses = all.get_mut(&object).into_iter().flatten().filter(|it| it.handle == handle);
        let count = uses.map(|it| it.is_releasing = true).count();
        drop(all);
        let result = release();
        if count > 0 {
            self.remove(object, |it| it.handle == handle && it.is_releasing);
            self.released.notify_all();
        }
        result
    }

    fn remove(&self, object: u64, is_over: impl Fn(&Use) -> bool) {
        let mut all = self.uses.lock().unwrap();
        let Some(uses) = all.get_mut(&object) else { return };
        uses.retain(|it| !is_over(it));
        if uses.is_empty() {
            all.remove(&object);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
    use std::sync::mpsc::channel;

    #[test]
    fn a_reused_owner_waits_for_the_release_of_its_previous_file() {
        let (table, owner, is_released) =
            (ReusedOwners::default(), LockOwner(9), AtomicBool::new(false));
        table.register(1, 10, owner, || panic!("the owner is new"));
        table.register(1, 10, owner, || panic!("the file is the same"));
        let ((begin, begun), (finish, may_finish)) = (channel(), channel());
        std::thread::scope(|scope| {
            let (table, is_released) = (&table, &is_released);
            scope.spawn(move || {
                table.release(1, 10, || {
                    begin.send(()).unwrap();
                    may_finish.recv().unwrap();
                    std::thread::sleep(std::time::Duration::from_millis(20));
                    is_released.store(true, SeqCst);
                });
            });
            begun.recv().unwrap();
            table.register(1, 11, owner, || finish.send(()).unwrap());
            assert!(is_released.load(SeqCst));
        });
        table.flushed(1, 11, owner);
        assert!(table.uses.lock().unwrap().is_empty());
    }
}
