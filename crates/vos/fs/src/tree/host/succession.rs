//! Going on where a server died, while the programs that use the tree live on.
//!
//! What a server knows of the tree beside what the files themselves say is small, and is kept in a
//! journal as it changes: which object of the client's has which number and name, and how the layers
//! meet. Its successor reads that back instead of looking through the tree.
//!
//! A change of the host's files and the journal's word of it are two steps. So before a change that must
//! not be made twice the journal is told what is about to happen ([`Begun`]); the successor, which is
//! asked for the same once more, sees from the files whether it has. What is kept in memory alone is
//! either written before the change (masks, copies) or found by the next look at the name.

use super::listing::Listed;
use super::locking::HostLock;
use super::nodes::{Key, Lower, Place, Record, Side, Table};
use super::places::SavedPlaces;
use super::union::Held;
use super::{HostTree, Override, write};
use crate::messages::{InodeId, LockFamily};
use crate::tree::{Caller, Found, Renamed, Result};
use dvs_journal::Journal;
use dvs_journal::store;
use dvs_sys::hostfile;
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};
use std::ffi::CString;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

// Kinds of values in the journal.
const OBJECT: u32 = 1;
const MASK: u32 = 2;
const PARTNER: u32 = 3;
const OVERRIDE: u32 = 4;
const COPY: u32 = 5;
const LISTING: u32 = 6;
const PLACES: u32 = 7;
const OTHER_NAMES: u32 = 9;

/// Keeps open files that have no name beyond the life of this process.
pub trait KeepFiles: Send + Sync {
    /// Keeps a descriptor of an object.
    fn keep(&self, number: u64, file: BorrowedFd<'_>);
    /// The object is gone.
    fn release(&self, number: u64);
    /// Keeps the descriptor that holds an object's locks on the host, or with `None` releases it.
    fn keep_lock(&self, _number: u64, _family: LockFamily, _file: Option<BorrowedFd<'_>>) {}
    /// Takes those that a predecessor had.
    fn inherited_locks(&self) -> Vec<(u64, LockFamily, OwnedFd)> {
        Vec::new()
    }
}

/// What a tree needs to outlive its server.
pub struct Succession {
    /// Where the server writes, and where a predecessor has written.
    pub journal: Arc<Journal>,
    /// Keeps files without names.
    pub files: Arc<dyn KeepFiles>,
    /// There was a predecessor; the files without names that it had.
    pub predecessor: Option<Vec<(u64, OwnedFd)>>,
}

/// A directory's number, and that of one who reads it.
type Reader = (u64, u64);
/// The numbers of readers come round: they are the high half of cookies, which are positive.
const READERS: u64 = 1 << 31;
/// Most bytes of listings in the journal. Further ones are stored as their [`digest`].
const MAX_LISTED: usize = 32 << 20;

/// At most so many bytes a listing takes there.
fn size(listing: &[Listed]) -> usize {
    listing.iter().map(|(name, ..)| name.len() + 16).sum()
}

/// Stands for a listing that is too large for the journal. No real entry has an empty name.
pub(super) fn digest(listing: &[Listed]) -> [Listed; 1] {
    let mut hasher = crc32fast::Hasher::new();
    listing.iter().for_each(|(name, ..)| name.hash(&mut hasher));
    [(Vec::new(), listing.len() as u64, hasher.finalize())]
}

/// The part of it that a tree keeps.
pub(super) struct Heritage {
    journal: Arc<Journal>,
    files: Arc<dyn KeepFiles>,
    /// Objects whose files are kept.
    nameless: Mutex<HashSet<u64>>,
    /// Listings that the predecessor had begun, and nobody has read on in yet.
    listings: Mutex<HashMap<Reader, Vec<Listed>>>,
    next_reader: AtomicU64,
    /// The bytes of each listing in the journal.
    listed: Mutex<HashMap<Reader, usize>>,
}

impl std::fmt::Debug for Heritage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Heritage").finish_non_exhaustive()
    }
}

/// What is about to happen, and from what it can be told whether it has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Begun {
    /// A name is made that was not there.
    Make,
    /// A name of this object is removed.
    Remove(u64),
    /// This object moves to the new name.
    Move(u64),
    /// Bytes are appended to a file that was so long.
    Append(u64),
    /// An extended attribute is made or removed.
    Xattr,
}

/// A known object, as the successor needs it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Saved {
    pub(super) region: usize,
    pub(super) kind: u32,
    pub(super) place: Option<(u64, Vec<u8>)>,
    pub(super) upper: Option<Key>,
    pub(super) lower: Option<SavedLower>,
    pub(super) gone: bool,
}

/// A [`Lower`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedLower(Vec<u8>, Key, bool);

impl From<&Lower> for SavedLower {
    fn from(lower: &Lower) -> Self {
        SavedLower(lower.path.as_bytes().to_vec(), lower.key, lower.empty)
    }
}

impl From<SavedLower> for Lower {
    fn from(SavedLower(path, key, empty): SavedLower) -> Self {
        Lower { path: Arc::new(CString::new(path).unwrap_or_default()), key, empty }
    }
}

impl From<&Record> for Saved {
    fn from(record: &Record) -> Self {
        Saved {
            region: record.region,
            kind: record.kind,
            place: record.place.clone(),
            upper: record.upper,
            lower: record.lower.as_ref().map(SavedLower::from),
            gone: record.gone,
        }
    }
}

fn hashed(kind: u32, key: &Key, name: &[u8]) -> store::Key {
    let mut hasher = DefaultHasher::new();
    (key.device, key.born, name).hash(&mut hasher);
    store::Key { kind, first: key.inode, second: hasher.finish() }
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl HostTree {
    /// From now on the tree can outlive this server. Answers the files without names that a predecessor
    /// had; `None`: there was none.
    pub(super) fn set_succession(&mut self, succession: Succession) -> Option<Vec<(u64, OwnedFd)>> {
        let Succession { journal, files, predecessor } = succession;
        self.table().keep_account();
        for (number, family, fd) in files.inherited_locks() {
            lock(&self.host_locks).insert((number, family), HostLock::inherit(fd, family));
        }
        let (nameless, listings, next_reader, listed) = Default::default();
        self.heritage = Some(Heritage { journal, files, nameless, listings, next_reader, listed });
        predecessor
    }

    fn journal(&self) -> Option<&Journal> {
        self.heritage.as_ref().map(|heritage| &*heritage.journal)
    }

    /// Writes down what has changed of the known objects. To be called before an answer goes out.
    pub(super) fn write_down(&self) {
        let Some(heritage) = &self.heritage else { return };
        let mut released = Vec::new();
        let mut table = self.table();
        for number in table.take_changed() {
            let key = store::Key::new(OBJECT, number);
            let record = table.get(InodeId { number, generation: 0 });
            let names = store::Key::new(OTHER_NAMES, number);
            match record.ok().filter(|record| !record.others.is_empty()) {
                Some(record) => heritage.journal.put(names, &record.others),
                None => heritage.journal.remove(names),
            }
            match record {
                Ok(record) => heritage.journal.put(key, &Saved::from(record)),
                Err(_) => {
                    heritage.journal.remove(key);
                    for (reader, _) in
                        lock(&heritage.listings).extract_if(|(of, _), _| *of == number)
                    {
                        self.note_listing(reader, None);
                    }
                    released.push(number);
                }
            }
        }
        drop(table);
        let mut nameless = lock(&heritage.nameless);
        for number in released {
            if nameless.remove(&number) {
                heritage.files.release(number);
            }
        }
    }

    pub(super) fn note_mask(&self, region: usize, lower: &Key, name: &[u8]) {
        if let Some(journal) = self.journal() {
            let key = hashed(MASK, lower, &[&region.to_le_bytes(), name].concat());
            journal.put(key, &(lower, name, region));
        }
    }

    pub(super) fn note_partner(&self, upper: &Key, lower: Option<&Lower>) {
        let Some(journal) = self.journal() else { return };
        let key = hashed(PARTNER, upper, &[]);
        match lower {
            Some(lower) => journal.put(key, &(upper, SavedLower::from(lower))),
            None => journal.remove(key),
        }
    }

    pub(super) fn note_override(&self, key: &Key, kept: Option<&Override>) {
        let Some(journal) = self.journal() else { return };
        let at = hashed(OVERRIDE, key, &[]);
        match kept {
            Some(kept) => journal.put(at, &(key, kept)),
            None => journal.remove(at),
        }
    }

    /// The layout is made: its places do not change any more.
    pub(super) fn note_places(&self) {
        if let Some(journal) = self.journal() {
            journal.put(store::Key::new(PLACES, 0), &self.places.save());
        }
    }

    /// Journals the inode number of a file that is copied up, or adopted from a checkpoint.
    pub(super) fn note_inode_number(&self, region: usize, key: &Key, number: u64) {
        if let Some(journal) = self.journal() {
            journal.put(hashed(COPY, key, &[]), &(region, key, number));
        }
    }

    /// A listing was begun, or its directory closed. What was answered need not have been read, so all is kept till then.
    pub(super) fn note_listing(&self, (first, second): Reader, listing: Option<&[Listed]>) {
        let Some(Heritage { journal, listed, .. }) = &self.heritage else { return };
        let (key, mut listed) = (store::Key { kind: LISTING, first, second }, lock(listed));
        listed.remove(&(first, second));
        let room = MAX_LISTED.saturating_sub(listed.values().sum()).min(store::MAX_VALUE);
        match listing {
            Some(listing) if size(listing) <= room => {
                listed.insert((first, second), size(listing));
                journal.put(key, &listing);
            }
            Some(listing) => journal.put(key, &digest(listing).as_slice()),
            None => journal.remove(key),
        }
    }

    /// A number for one who begins a listing; 0 where there will be no successor.
    pub(super) fn new_reader(&self) -> u64 {
        self.heritage.as_ref().map_or(0, |it| it.next_reader.fetch_add(1, Relaxed) % READERS)
    }

    /// Takes a listing that a predecessor had begun.
    pub(super) fn listing_before(&self, reader: Reader) -> Option<Vec<Listed>> {
        lock(&self.heritage.as_ref()?.listings).remove(&reader)
    }

    /// An object that had no name has got one.
    pub(super) fn release_nameless(&self, number: u64) {
        if let Some(heritage) = &self.heritage {
            self.write_down();
            if lock(&heritage.nameless).remove(&number) {
                heritage.files.release(number);
            }
        }
    }

    /// The object is about to lose the name at which it is known while it is open.
    pub(super) fn keep_nameless(&self, number: u64, file: BorrowedFd<'_>) {
        if let Some(heritage) = &self.heritage
            && lock(&heritage.nameless).insert(number)
        {
            heritage.files.keep(number, file);
        }
    }

    /// See [`KeepFiles::keep_lock`].
    pub(super) fn keep_lock(
        &self,
        (number, family): (u64, LockFamily),
        fd: Option<BorrowedFd<'_>>,
    ) {
        self.heritage.iter().for_each(|it| it.files.keep_lock(number, family, fd));
    }

    /// See [`Begun`].
    pub(super) fn begin(&self, what: Begun) {
        if let Some(journal) = self.journal() {
            journal.begin(&what);
        }
    }

    /// What a predecessor had begun of the same request.
    pub(super) fn begun(&self) -> Option<Begun> {
        self.journal()?.begun()
    }

    /// What a predecessor has made by a name for the same request, finished.
    pub(super) fn made_before(
        &self,
        caller: &Caller,
        parent: InodeId,
        name: &[u8],
        mode: u32,
    ) -> Result<Option<Found>> {
        if self.begun() != Some(Begun::Make) {
            return Ok(None);
        }
        let directory = self.directory(parent)?;
        let Some(made) = self.peek(&directory, name)?.filter(|made| made.upper.is_some()) else {
            return Ok(None);
        };
        let fd = self.descriptor(&made)?;
        let above = self.found(&directory)?.attributes;
        self.set_new_attributes(&directory, fd.as_fd(), caller, mode, &above)?;
        let found = self.found(&made)?;
        made.keep();
        Ok(Some(found))
    }

    /// Whether a predecessor has removed a name for the same request; the object.
    pub(super) fn removed_before(&self, parent: InodeId, name: &[u8]) -> Result<Option<InodeId>> {
        let Some(Begun::Remove(number)) = self.begun() else { return Ok(None) };
        let directory = self.directory(parent)?;
        if self.peek(&directory, name)?.is_some() {
            return Ok(None);
        }
        self.table().correct_name(&(parent.number, name.to_vec()), None);
        Ok(Some(InodeId { number, generation: 0 }))
    }

    /// Whether a predecessor has renamed something for the same request.
    pub(super) fn moved_before(
        &self,
        (parent, name): (InodeId, &[u8]),
        (new_parent, new_name): (InodeId, &[u8]),
    ) -> Result<Option<Renamed>> {
        let Some(Begun::Move(number)) = self.begun() else { return Ok(None) };
        let is_it = |held: &Option<Held<'_>>| held.as_ref().is_some_and(|it| it.number == number);
        let old = self.peek(&self.directory(parent)?, name)?;
        let new = self.peek(&self.directory(new_parent)?, new_name)?;
        if is_it(&old) || !is_it(&new) {
            return Ok(None);
        }
        let other = old.as_ref().map(|held| held.id());
        self.table().correct_name(&(parent.number, name.to_vec()), other.map(|it| it.number));
        self.table().correct_name(&(new_parent.number, new_name.to_vec()), Some(number));
        Ok(Some(Renamed { moved: new.as_ref().map(|held| held.id()), other }))
    }

    /// How the layers meet, as the predecessor knew it, and what its layout had put there.
    pub(super) fn recall_union(&mut self) {
        let Some(heritage) = &self.heritage else { return };
        let journal = Arc::clone(&heritage.journal);
        if let Some((_, places)) = journal.take::<SavedPlaces>(PLACES).pop() {
            self.places.recall(places);
        }
        for (_, (lower, name, region)) in journal.take::<(Key, Vec<u8>, usize)>(MASK) {
            write(&self.masks).entry((region, lower)).or_default().insert(name);
        }
        for (_, (upper, lower)) in journal.take::<(Key, SavedLower)>(PARTNER) {
            write(&self.partners).insert(upper, lower.into());
        }
        for (_, (key, kept)) in journal.take::<(Key, Override)>(OVERRIDE) {
            write(&self.overrides).insert(key, kept);
        }
        let mut table = self.table();
        for (_, (region, key, number)) in journal.take::<(usize, Key, u64)>(COPY) {
            table.know_number(region, key, number);
        }
    }

    /// The objects that the predecessor knew, and its files without names.
    pub(super) fn recall_objects(&self, files: Vec<(u64, OwnedFd)>) {
        let Some(heritage) = &self.heritage else { return };
        let objects = heritage.journal.take::<Saved>(OBJECT);
        let listings = heritage.journal.take::<Vec<Listed>>(LISTING);
        let next = listings.iter().map(|(key, _)| key.second + 1).max();
        heritage.next_reader.store(next.unwrap_or(0), Relaxed);
        *lock(&heritage.listed) =
            listings.iter().map(|(key, it)| ((key.first, key.second), size(it))).collect();
        *lock(&heritage.listings) =
            listings.into_iter().map(|(key, listing)| ((key.first, key.second), listing)).collect();
        let mut table = self.table();
        table.recall(objects.into_iter().map(|(key, saved)| (key.first, saved)).collect());
        for (key, others) in heritage.journal.take::<Vec<(Place, Side)>>(OTHER_NAMES) {
            if let Ok(record) = table.get_mut(key.first) {
                record.others = others;
            }
        }
        for (number, file) in files {
            let nameless = hostfile::status(file.as_fd()).is_ok_and(|status| status.links == 0);
            if table.recall_file(number, Arc::new(file), nameless) {
                lock(&heritage.nameless).insert(number);
            } else {
                heritage.files.release(number);
            }
        }
    }
}

impl Table {
    /// The objects that a predecessor knew. Those of the layout are known already.
    fn recall(&mut self, objects: Vec<(u64, Saved)>) {
        let mut places = Vec::new();
        for (number, saved) in objects {
            let Saved { region, kind, place, upper, lower, gone } = saved;
            places.push((number, place));
            self.recall_one(number, region, kind, (upper, lower.map(Lower::from)), gone);
        }
        // Once all are there, so that each counts as a child of its directory.
        for (number, place) in places {
            self.set_place(number, place);
        }
    }
}
