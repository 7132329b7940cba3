//! What the successor of a daemon must know and can find nowhere else: small values in memory that
//! another process keeps. Storing one costs less than a system call.
//!
//! - [`store`] is the store itself.
//! - [`Journal`] is it for all threads of a daemon, and what was found in it.
//! - [`seat`] holds one request at a time, so that a successor answers what its predecessor has taken.

#![forbid(unsafe_code)]

pub mod seat;
pub mod store;

use dvs_sys::shared::SharedMemory;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cell::Cell;
use std::collections::HashMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering, compiler_fence};
use std::sync::{Mutex, PoisonError};
use store::{Key, Memory, Store};

/// Address space of a journal; pages that are not used take no memory.
const LENGTH: usize = 256 << 20;
/// Kind of the facts of requests that have begun.
const BEGUN: u32 = 0;

impl Memory for SharedMemory {
    fn bytes(&self) -> &[u8] {
        SharedMemory::bytes(self)
    }

    fn store(&mut self, at: usize, bytes: &[u8]) {
        if let Some(place) = self.bytes_mut().get_mut(at..at + bytes.len()) {
            place.copy_from_slice(bytes);
        }
        // The process may die between any two instructions: stores must happen in the order of the program.
        compiler_fence(Ordering::SeqCst);
    }

    fn clear(&mut self, start: usize, length: usize) {
        if SharedMemory::clear(self, start, length).is_err()
            && let Some(place) = self.bytes_mut().get_mut(start..start + length)
        {
            place.fill(0);
        }
    }
}

thread_local! {
    /// The request that this thread serves, 0 for none.
    static SERVED: Cell<u64> = const { Cell::new(0) };
}

/// Values by kind.
type Found = HashMap<u32, Vec<(Key, Vec<u8>)>>;

/// See the module.
#[derive(Debug)]
pub struct Journal {
    store: Mutex<Store<SharedMemory>>,
    memory: OwnedFd,
    /// Something was lost: no successor can go on.
    broken: AtomicBool,
    /// What the predecessor has left, by kind, until somebody takes it.
    found: Mutex<Found>,
    begun: Mutex<HashMap<u64, Vec<u8>>>,
}

impl Journal {
    /// An empty journal.
    ///
    /// # Errors
    /// When there is no memory for it.
    pub fn new() -> std::io::Result<Journal> {
        Journal::over(SharedMemory::new(c"dvs-journal", LENGTH)?)
    }

    /// The journal of a predecessor, which must be dead.
    ///
    /// # Errors
    /// When the descriptor is none of a journal.
    pub fn open(memory: OwnedFd) -> std::io::Result<Journal> {
        Journal::over(SharedMemory::map(memory)?)
    }

    fn over(memory: SharedMemory) -> std::io::Result<Journal> {
        let descriptor = memory.as_fd().try_clone_to_owned()?;
        let (store, values) = Store::open(memory);
        if store.is_given_up() {
            return Err(std::io::Error::other("more was to be remembered than there was room for"));
        }
        let mut found = Found::new();
        for (key, value) in values {
            found.entry(key.kind).or_default().push((key, value));
        }
        let begun = found.remove(&BEGUN).unwrap_or_default();
        let begun = begun.into_iter().map(|(key, value)| (key.first, value)).collect();
        Ok(Journal {
            store: Mutex::new(store),
            memory: descriptor,
            broken: AtomicBool::new(false),
            found: Mutex::new(found),
            begun: Mutex::new(begun),
        })
    }

    /// Stores a value.
    pub fn put(&self, key: Key, value: &impl Serialize) {
        match postcard::to_stdvec(value) {
            Ok(bytes) => self.change(|store| store.put(key, &bytes)),
            Err(_) => self.broken.store(true, Ordering::SeqCst),
        }
    }

    /// Removes a value.
    pub fn remove(&self, key: Key) {
        self.change(|store| store.remove(key));
    }

    fn change(&self, change: impl FnOnce(&mut Store<SharedMemory>) -> Result<(), store::Full>) {
        let mut store = self.store.lock().unwrap_or_else(PoisonError::into_inner);
        if change(&mut store).is_err() {
            store.give_up();
            self.broken.store(true, Ordering::SeqCst);
        }
    }

    /// Whether something did not fit: then no successor can go on with it.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        self.broken.load(Ordering::SeqCst)
    }

    /// What the predecessor has stored of a kind, in the order in which it was stored; once. A value that
    /// cannot be read is left out.
    pub fn take<T: DeserializeOwned>(&self, kind: u32) -> Vec<(Key, T)> {
        let found = self.found.lock().unwrap_or_else(PoisonError::into_inner).remove(&kind);
        let read = |(key, bytes): (Key, Vec<u8>)| Some((key, postcard::from_bytes(&bytes).ok()?));
        found.unwrap_or_default().into_iter().filter_map(read).collect()
    }

    /// Does something for the request of this number; what it stores by [`Journal::begin`] stays until
    /// [`Journal::answered`].
    pub fn serve<T>(number: u64, work: impl FnOnce() -> T) -> T {
        let before = SERVED.replace(number);
        let done = work();
        SERVED.set(before);
        done
    }

    /// The request that this thread serves, to be handed to another thread that goes on with it.
    #[must_use]
    pub fn served() -> u64 {
        SERVED.get()
    }

    /// The request served is about to change something that must not be changed twice; `fact` is what a
    /// successor needs to tell whether it was.
    pub fn begin(&self, fact: &impl Serialize) {
        let number = SERVED.get();
        if number != 0 {
            self.put(Key::new(BEGUN, number), fact);
        }
    }

    /// What a predecessor has said by [`Journal::begin`] of the request that is served now.
    #[must_use]
    pub fn begun<T: DeserializeOwned>(&self) -> Option<T> {
        let number = SERVED.get();
        let begun = self.begun.lock().unwrap_or_else(PoisonError::into_inner);
        if number == 0 || begun.is_empty() {
            return None;
        }
        postcard::from_bytes(begun.get(&number)?).ok()
    }

    /// A request has been answered.
    pub fn answered(&self, number: u64) {
        self.remove(Key::new(BEGUN, number));
    }

    /// All requests of the predecessor have been answered.
    pub fn all_answered(&self) {
        let begun = std::mem::take(&mut *self.begun.lock().unwrap_or_else(PoisonError::into_inner));
        for number in begun.into_keys() {
            self.remove(Key::new(BEGUN, number));
        }
    }
}

impl AsFd for Journal {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.memory.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_successor_knows_what_had_begun() {
        let journal = Journal::new().unwrap();
        journal.put(Key::new(7, 1), &"value");
        Journal::serve(41, || journal.begin(&"old"));
        journal.answered(41);
        Journal::serve(42, || {
            assert_eq!(journal.begun::<String>(), None);
            journal.begin(&"absent");
        });
        let kept = journal.as_fd().try_clone_to_owned().unwrap();
        drop(journal);
        let next = Journal::open(kept).unwrap();
        assert_eq!(next.take::<String>(7), [(Key::new(7, 1), "value".to_owned())]);
        assert_eq!(next.take::<String>(7), []);
        Journal::serve(41, || assert_eq!(next.begun::<String>(), None));
        Journal::serve(42, || assert_eq!(next.begun::<String>().unwrap(), "absent"));
        next.all_answered();
        Journal::serve(42, || assert_eq!(next.begun::<String>(), None));
        assert!(!next.is_broken());
    }

    #[test]
    fn a_journal_that_was_full_is_refused() {
        let journal = Journal::new().unwrap();
        journal.put(Key::new(7, 1), &vec![1_u8; store::MAX_VALUE + 1]);
        assert!(journal.is_broken());
        let kept = journal.as_fd().try_clone_to_owned().unwrap();
        drop(journal);
        assert!(Journal::open(kept).is_err());
    }
}
