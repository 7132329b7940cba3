//! The table of known objects: which number means which file of which layer.
//!
//! An object is identified by its backing file (device, inode, birth time: inode numbers are used
//! again, births are not). It keeps its number when it is renamed and when it is copied up, for the
//! number then means both files. Descriptors are a cache: an object is found again by its parent and
//! name, or by its path in an immutable layer; only what has lost its name keeps one for good.
//!
//! All of this is one short lock; no system call is made under it.

use super::shortage::Shortage;
use crate::messages::{InodeId, ROOT, Stale};
use rustc_hash::FxHashMap as HashMap;
use serde::{Deserialize, Serialize};
use std::collections::{HashSet, VecDeque};
use std::ffi::CString;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};

/// Most cached descriptors, while there is no [`Shortage`]; the least recently used are closed.
pub(super) const MAX_CACHED: usize = 2048;
/// Most files of the host's root whose descriptors are retained beyond that.
const MAX_RETAINED: usize = 8192;
/// Most numbers that are remembered for objects that nobody refers to.
const MAX_NUMBERS: usize = 1 << 21;

/// Other names that are remembered of one file.
const MAX_OTHER_NAMES: usize = 64;

/// Numbers are below this: a double holds each exactly, as some languages want it.
const NUMBERS: u64 = (1 << 53) - 1;

/// A number for a backing file that is the same whenever it is asked for, so that the next server
/// shows the same. (A mix of 64 bits as of splitmix64, Steele and others, OOPSLA 2014.)
fn stable_number(region: usize, key: &Key) -> u64 {
    let device = if key.born == (0, 0) { key.device } else { 0 };
    let parts = [region as u64, device, key.inode, key.born.0 as u64, u64::from(key.born.1)];
    let mixed = parts.into_iter().fold(0_u64, |state, part| {
        let mut z = (state ^ part).wrapping_add(0x9E37_79B9_7F4A_7C15);
        z = (z ^ z >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ z >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ z >> 31
    });
    mixed & NUMBERS
}

/// A directory's number and a name in it.
pub(super) type Place = (u64, Vec<u8>);

/// A removed file with its last descriptor, whose closing frees its blocks: that takes too long for the table's lock.
pub(super) type Dead = (Key, Option<Arc<OwnedFd>>);

/// Identity of a backing file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Key {
    pub(super) device: u64,
    pub(super) inode: u64,
    pub(super) born: (i64, u32),
}

impl From<&dvs_sys::hostfile::Status> for Key {
    fn from(status: &dvs_sys::hostfile::Status) -> Self {
        Key { device: status.device, inode: status.inode, born: status.born }
    }
}

/// An object of a read-only layer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Lower {
    /// Path from the layer's root; `.` for the root.
    pub(super) path: Arc<CString>,
    pub(super) key: Key,
    /// A directory whose content is not shown.
    pub(super) empty: bool,
}

/// Which of an object's two files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Side {
    Upper,
    Lower,
}

/// A known object.
#[derive(Debug, Clone)]
pub(super) struct Record {
    pub(super) number: u64,
    pub(super) region: usize,
    /// `S_IFMT` bits.
    pub(super) kind: u32,
    /// One of its names; none for the root and for what has lost its name.
    pub(super) place: Option<(u64, Vec<u8>)>,
    /// Other names by which it was found (hard links), oldest first, each with the layer that has the name. A client
    /// may use any of them without asking again. Their directories may be forgotten, and then it does not.
    pub(super) others: Vec<(Place, Side)>,
    pub(super) upper: Option<Key>,
    pub(super) lower: Option<Lower>,
    pub(super) upper_fd: Option<Arc<OwnedFd>>,
    pub(super) lower_fd: Option<Arc<OwnedFd>>,
    /// The upper file as somebody has it open, see [`super::HostTree::quickest`].
    pub(super) opened: Weak<OwnedFd>,
    /// The descriptors stay: the root of a region, or something without a name or about to be renamed.
    pub(super) pinned: u32,
    /// Root of a region, or covered by one: never forgotten.
    pub(super) permanent: bool,
    /// Its last name has been removed.
    pub(super) gone: bool,
    /// Whether it may have access control lists; `None`: its file must be asked.
    pub(super) has_acls: Option<bool>,
    /// References that the core holds.
    pub(super) references: u64,
    /// Records whose place is in this directory.
    children: u64,
    open: u64,
    /// Used since the descriptor cache last looked.
    used: bool,
}

impl Record {
    pub(super) fn id(&self) -> InodeId {
        InodeId { number: self.number, generation: 0 }
    }

    pub(super) fn is_directory(&self) -> bool {
        self.kind == libc::S_IFDIR
    }

    /// The file that counts.
    pub(super) fn side(&self) -> Side {
        if self.upper.is_some() { Side::Upper } else { Side::Lower }
    }

    /// Whether it is copied up, and has names that the copy has yet to get.
    pub(super) fn lacks_names(&self) -> bool {
        self.upper.is_some() && self.others.iter().any(|(_, side)| *side == Side::Lower)
    }

    fn fd(&self, side: Side) -> Option<&Arc<OwnedFd>> {
        match side {
            Side::Upper => self.upper_fd.as_ref(),
            Side::Lower => self.lower_fd.as_ref(),
        }
    }

    fn descriptors(&self) -> usize {
        usize::from(self.upper_fd.is_some()) + usize::from(self.lower_fd.is_some())
    }
}

/// A newly found object.
#[derive(Debug)]
pub(super) struct New {
    pub(super) region: usize,
    pub(super) kind: u32,
    pub(super) place: Option<(u64, Vec<u8>)>,
    pub(super) upper: Option<(Key, Arc<OwnedFd>)>,
    pub(super) lower: Option<(Lower, Option<Arc<OwnedFd>>)>,
}

impl New {
    fn keys(&self) -> [Option<Key>; 2] {
        [self.upper.as_ref().map(|(key, _)| *key), self.lower.as_ref().map(|(lower, _)| lower.key)]
    }
}

/// All known objects.
#[derive(Debug, Default)]
pub(super) struct Table {
    records: HashMap<u64, Record>,
    by_key: HashMap<(usize, Key), u64>,
    /// Numbers of objects, also of those that have been forgotten.
    numbers: HashMap<(usize, Key), u64>,
    /// Numbers that came from another tree. No other file may derive one of them.
    reserved: HashSet<u64>,
    /// The places of the forgotten objects in `numbers`. A program may still remember their numbers.
    forgotten: HashMap<u64, Place>,
    /// A program may remember the number of an object that still has a name, but no place here.
    pub(super) lacks_places: bool,
    /// Files that exist no longer.
    dead: Vec<Dead>,
    /// Records with descriptors, in the order in which they will be looked at.
    cached: VecDeque<u64>,
    /// Files of the image that keep their descriptors, because the host may replace them while a program has them open
    /// or mapped. Clients open them without the server. `None` unless the image is the host's root.
    retained: Option<HashSet<u64>>,
    /// Objects that have changed since that was last asked, where somebody asks.
    changed: Option<Vec<u64>>,
}

impl Table {
    pub(super) fn new(has_host_root: bool) -> Table {
        Table { retained: has_host_root.then(HashSet::new), ..Table::default() }
    }

    pub(super) fn get(&self, inode: InodeId) -> Result<&Record, i32> {
        self.records.get(&inode.number).filter(|_| inode.generation == 0).ok_or(libc::ESTALE)
    }

    pub(super) fn get_mut(&mut self, number: u64) -> Result<&mut Record, i32> {
        self.records.get_mut(&number).ok_or(libc::ESTALE)
    }

    /// All known objects.
    pub(super) fn all(&self) -> impl Iterator<Item = &Record> {
        self.records.values()
    }

    /// The numbers of the objects that were known, and still have a name.
    pub(super) fn forgotten(&self) -> impl Iterator<Item = u64> {
        self.forgotten.keys().copied()
    }

    /// The place of a known or forgotten object.
    pub(super) fn place_of(&self, number: u64) -> Option<&Place> {
        self.records.get(&number).map_or(self.forgotten.get(&number), |it| it.place.as_ref())
    }

    /// The number of a backing file, for a listing.
    pub(super) fn number(&mut self, region: usize, key: Key) -> u64 {
        if let Some(number) = self.numbers.get(&(region, key)) {
            return *number;
        }
        // A reserved number cannot be derived again. A copied-up file has two keys.
        if self.numbers.len() >= MAX_NUMBERS + 2 * self.reserved.len() {
            let (records, reserved) = (&self.records, &self.reserved);
            self.numbers.retain(|_, it| records.contains_key(it) || reserved.contains(it));
            self.forgotten.clear();
            self.lacks_places = true;
        }
        let mut number = stable_number(region, &key);
        while number <= ROOT.number
            || self.records.contains_key(&number)
            || self.reserved.contains(&number)
        {
            number = number.wrapping_add(1) & NUMBERS;
        }
        self.numbers.insert((region, key), number);
        number
    }

    /// The object of a backing file, if it is known, and where it was found.
    pub(super) fn known(&self, region: usize, key: Key) -> Option<(InodeId, Option<Place>)> {
        let record = self.records.get(self.by_key.get(&(region, key))?)?;
        Some((record.id(), record.place.clone()))
    }

    /// What is known of a region's lower layer, without what only stands there.
    pub(super) fn lowers(&self, region: usize) -> Vec<Lower> {
        let lowers = self.records.values().filter(|record| record.region == region);
        lowers.filter_map(|record| record.lower.clone()).filter(|lower| !lower.empty).collect()
    }

    /// All that clients may keep of the objects of some regions.
    pub(super) fn shown_of(&self, wanted: impl Fn(usize) -> bool) -> Vec<Stale> {
        let mut all = Vec::new();
        for record in self.records.values().filter(|record| wanted(record.region)) {
            all.push(Stale::Content(record.id()));
            if let Some((parent, name)) = &record.place {
                all.push(Stale::Name(InodeId { number: *parent, generation: 0 }, name.clone()));
            }
        }
        all
    }

    /// Whether a backing file's number is remembered.
    pub(super) fn has_number(&self, region: usize, key: Key) -> bool {
        self.numbers.contains_key(&(region, key))
    }

    /// A backing file's number, as an earlier server or its maker gave it.
    pub(super) fn know_number(&mut self, region: usize, key: Key, number: u64) {
        self.numbers.insert((region, key), number & NUMBERS);
    }

    /// Reserves those of the numbers that are valid and unused, and returns them.
    pub(super) fn reserve_numbers(&mut self, numbers: impl Iterator<Item = u64>) -> HashSet<u64> {
        let mut free =
            HashSet::from_iter(numbers.filter(|it| (ROOT.number + 1..=NUMBERS).contains(it)));
        for used in self.numbers.values().chain(self.records.keys()) {
            free.remove(used);
        }
        self.reserved.extend(&free);
        free
    }

    /// Gives a reserved number to an object, unless the object is still referenced. Returns the keys that got it.
    pub(super) fn renumber(&mut self, old: &Record, number: u64) -> Vec<Key> {
        if self.records.contains_key(&old.number) || self.records.contains_key(&number) {
            return Vec::new();
        }
        let keys = Vec::from_iter(old.upper.into_iter().chain(old.lower.as_ref().map(|it| it.key)));
        self.numbers.extend(keys.iter().map(|key| ((old.region, *key), number)));
        let place = self.forgotten.remove(&old.number);
        self.forgotten.extend(place.map(|place| (number, place)));
        keys
    }

    /// The known object that a file is taken for.
    fn meant_by(&self, new: &New) -> Option<u64> {
        let keys = new.keys();
        let known = keys.iter().flatten().find_map(|key| self.by_key.get(&(new.region, *key)));
        // By its number alone: a copy that a server made just before it died.
        let copy = || {
            let numbers =
                keys.iter().flatten().filter_map(|key| self.numbers.get(&(new.region, *key)));
            numbers.copied().find(|number| self.records.contains_key(number))
        };
        known.copied().or_else(copy)
    }

    /// That object, if it has another name and only one of the two is a copy.
    pub(super) fn other_side(&self, new: &New) -> Option<Record> {
        let known = self.records.get(&self.meant_by(new)?)?;
        (known.upper.is_some() != new.upper.is_some() && known.place != new.place)
            .then(|| known.clone())
    }

    /// A copy and its original are two objects from now on; the one that is known keeps the number.
    pub(super) fn part(&mut self, number: u64, copy: Key, original: Key) {
        let Some(record) = self.records.get_mut(&number) else { return };
        let other = (record.region, if record.upper.is_some() { original } else { copy });
        if record.upper.is_some() {
            (record.lower, record.lower_fd) = (None, None);
        }
        self.by_key.remove(&other);
        self.numbers.remove(&other);
        self.note(number);
    }

    /// Adds an object, or learns a place of a known one. Answers its record.
    pub(super) fn learn(&mut self, new: New) -> Result<&mut Record, i32> {
        let keys = new.keys();
        let number = match self.meant_by(&new) {
            Some(number) => {
                let side = if new.upper.is_some() { Side::Upper } else { Side::Lower };
                match new.place {
                    Some(place) if new.kind != libc::S_IFDIR => self.add_name(number, place, side),
                    place => self.set_place(number, place),
                }
                number
            }
            None => {
                let first = keys.iter().flatten().next().copied().ok_or(libc::EIO)?;
                let number = self.number(new.region, first);
                self.insert(number, new.region, new.kind, new.place);
                number
            }
        };
        if let Some((key, fd)) = new.upper {
            self.set_upper(number, key, fd);
        }
        if let Some((lower, fd)) = new.lower {
            let record = self.get_mut(number)?;
            let region = record.region;
            if record.lower.is_none() {
                record.lower = Some(lower.clone());
                self.note(number);
            }
            self.by_key.insert((region, lower.key), number);
            self.numbers.insert((region, lower.key), number);
            if let Some(fd) = fd {
                self.cache(number, Side::Lower, fd);
            }
        }
        self.get_mut(number)
    }

    /// Adds the root of the tree or of a region.
    pub(super) fn add_root(&mut self, number: Option<u64>, new: New) -> Result<u64, i32> {
        if let Some(number) = number {
            for key in new.keys().into_iter().flatten() {
                self.numbers.insert((new.region, key), number);
            }
        }
        let record = self.learn(new)?;
        record.permanent = true;
        record.pinned += 1;
        Ok(record.number)
    }

    fn insert(&mut self, number: u64, region: usize, kind: u32, place: Option<(u64, Vec<u8>)>) {
        let record = Record {
            number,
            region,
            kind,
            place: None,
            others: Vec::new(),
            upper: None,
            lower: None,
            upper_fd: None,
            lower_fd: None,
            opened: Weak::new(),
            pinned: 0,
            permanent: false,
            gone: false,
            has_acls: None,
            references: 0,
            children: 0,
            open: 0,
            used: true,
        };
        self.records.insert(number, record);
        self.forgotten.remove(&number);
        self.note(number);
        self.set_place(number, place);
    }

    /// An object has changed.
    fn note(&mut self, number: u64) {
        if let Some(changed) = &mut self.changed
            && changed.last() != Some(&number)
        {
            changed.push(number);
        }
    }

    /// From now on [`Table::take_changed`] answers what has changed.
    pub(super) fn keep_account(&mut self) {
        self.changed = Some(Vec::new());
    }

    /// The objects that have changed, or gone, since this was last asked.
    pub(super) fn take_changed(&mut self) -> Vec<u64> {
        let mut changed = self.changed.as_mut().map(std::mem::take).unwrap_or_default();
        changed.sort_unstable();
        changed.dedup();
        changed
    }

    /// An object as an earlier server knew it, without its place. One that is known already gets what it
    /// lacks.
    pub(super) fn recall_one(
        &mut self,
        number: u64,
        region: usize,
        kind: u32,
        (upper, lower): (Option<Key>, Option<Lower>),
        gone: bool,
    ) {
        self.lacks_places = true;
        if !self.records.contains_key(&number) {
            self.insert(number, region, kind, None);
            if let Some(record) = self.records.get_mut(&number) {
                record.gone = gone;
                // As everything without a place, which it may get.
                record.pinned = 1;
            }
        }
        let Some(record) = self.records.get_mut(&number) else { return };
        record.upper = record.upper.or(upper);
        record.lower = record.lower.take().or(lower);
        let keys = [record.upper, record.lower.as_ref().map(|lower| lower.key)];
        if keys.iter().flatten().all(|key| stable_number(region, key) != number) {
            self.reserved.insert(number);
        }
        for key in keys.into_iter().flatten() {
            self.by_key.insert((region, key), number);
            self.numbers.insert((region, key), number);
        }
    }

    /// The file of an object that an earlier server had open, maybe without a name. False: the object is
    /// not known.
    pub(super) fn recall_file(&mut self, number: u64, file: Arc<OwnedFd>, nameless: bool) -> bool {
        if !self.records.contains_key(&number) {
            return false;
        }
        if nameless {
            self.set_place(number, None);
            if let Some(record) = self.records.get_mut(&number) {
                record.gone = true;
            }
        }
        self.cache(number, Side::Upper, file);
        true
    }

    /// Drops all objects that nothing needs.
    pub(super) fn sweep(&mut self) {
        let numbers: Vec<u64> = self.records.keys().copied().collect();
        for number in numbers {
            self.release(number);
        }
    }

    /// Whether somebody has the object open.
    pub(super) fn is_open(&self, number: u64) -> bool {
        self.records.get(&number).is_some_and(|record| record.open > 0)
    }

    /// A file has this name in a layer, maybe besides others. Its place stays one of the layer that counts.
    pub(super) fn add_name(&mut self, number: u64, place: Place, side: Side) {
        let Some(record) = self.records.get_mut(&number) else { return };
        record.others.retain(|(other, _)| *other != place);
        if record.others.len() >= MAX_OTHER_NAMES {
            record.others.remove(0);
        }
        if side == Side::Lower && record.upper.is_some() {
            record.others.push((place, side));
            return self.note(number);
        }
        if let Some(old) = record.place.as_ref().filter(|old| **old != place) {
            record.others.push((old.clone(), record.side()));
        }
        self.set_place(number, Some(place));
    }

    /// A file is not found by this other name any more.
    pub(super) fn drop_name(&mut self, number: u64, place: &Place) {
        if let Some(record) = self.records.get_mut(&number) {
            record.others.retain(|(other, _)| other != place);
            self.note(number);
        }
    }

    /// A name means this object or none, whatever an earlier server knew. It looks at all objects.
    pub(super) fn correct_name(&mut self, place: &Place, means: Option<u64>) {
        let has_it = |record: &&Record| {
            record.place.iter().chain(record.others.iter().map(|(it, _)| it)).any(|it| it == place)
        };
        let wrong = self.all().filter(has_it).filter(|it| Some(it.number) != means);
        let wrong: Vec<_> = wrong.map(|it| (it.number, it.place.as_ref() == Some(place))).collect();
        for (number, is_its_place) in wrong {
            self.drop_name(number, place);
            if is_its_place {
                self.lose_place(number, false);
            }
        }
    }

    /// An object has lost the name that is its place; another one takes over, unless it was the last.
    pub(super) fn lose_place(&mut self, number: u64, last: bool) {
        let Some(record) = self.records.get(&number) else { return };
        let serves = |((parent, _), side): &&(Place, Side)| {
            !last && *side == record.side() && self.records.contains_key(parent)
        };
        let next = record.others.iter().rfind(serves).map(|(place, _)| place.clone());
        if let Some(place) = &next {
            self.drop_name(number, place);
        }
        self.lacks_places |= next.is_none() && !last;
        self.set_place(number, next);
        if let Some(record) = self.records.get_mut(&number) {
            record.gone = last;
        }
        if last {
            self.leave_original(number);
        }
    }

    /// A file's copy has no name and can get none: names of its original mean another object from now on.
    pub(super) fn leave_original(&mut self, number: u64) {
        if let Some(record) = self.records.get_mut(&number)
            && record.upper.is_some()
            && !record.is_directory()
            && let Some(lower) = record.lower.take()
        {
            record.others.clear();
            self.by_key.remove(&(record.region, lower.key));
            self.numbers.remove(&(record.region, lower.key));
            self.note(number);
        }
    }

    /// The object is now found there, or nowhere.
    pub(super) fn set_place(&mut self, number: u64, place: Option<(u64, Vec<u8>)>) {
        let Some(record) = self.records.get_mut(&number) else { return };
        if record.place == place || record.permanent {
            return;
        }
        self.note(number);
        if let Some((parent, _)) = &place
            && let Some(parent) = self.records.get_mut(parent)
        {
            parent.children += 1;
        }
        let Some(record) = self.records.get_mut(&number) else { return };
        let had_place = record.place.is_some();
        if place.is_none() && had_place {
            record.pinned += 1;
        } else if place.is_some() && !had_place {
            record.pinned = record.pinned.saturating_sub(1);
        }
        if let Some((old, _)) = std::mem::replace(&mut record.place, place)
            && let Some(old_parent) = self.records.get_mut(&old)
        {
            old_parent.children = old_parent.children.saturating_sub(1);
            self.release(old);
        }
    }

    /// The object has a file in the upper layer.
    pub(super) fn set_upper(&mut self, number: u64, key: Key, fd: Arc<OwnedFd>) {
        let Some(record) = self.records.get_mut(&number) else { return };
        let region = record.region;
        let changed = record.upper != Some(key);
        record.upper = Some(key);
        if changed {
            record.opened = Weak::new();
            self.note(number);
        }
        self.by_key.insert((region, key), number);
        self.numbers.insert((region, key), number);
        self.cache(number, Side::Upper, fd);
    }

    /// The descriptor of an object, if there is one.
    pub(super) fn cached(&mut self, number: u64, side: Side) -> Option<Arc<OwnedFd>> {
        let record = self.records.get_mut(&number)?;
        let fd = record.fd(side).cloned();
        record.used |= fd.is_some();
        fd
    }

    /// Keeps a descriptor, and closes those that were not used for long.
    pub(super) fn cache(&mut self, number: u64, side: Side, fd: Arc<OwnedFd>) {
        let Some(record) = self.records.get_mut(&number) else { return };
        let (before, is_short) = (record.descriptors(), Shortage::after(&fd) >= Shortage::Paths);
        match side {
            Side::Upper => record.upper_fd = Some(fd),
            Side::Lower => record.lower_fd = Some(fd),
        }
        record.used = true;
        if before == 0 {
            self.cached.push_back(number);
        }
        // The clock algorithm: what was used since the last round gets another one.
        let most = if is_short { self.cached.len().min(MAX_CACHED) / 2 } else { MAX_CACHED };
        for number in self.retained.iter_mut().filter(|_| is_short).flat_map(HashSet::drain) {
            self.cached.push_front(number);
        }
        let mut looks = 2 * self.cached.len().min(MAX_CACHED);
        while self.cached.len() > most && looks > 0 {
            looks -= 1;
            let Some(oldest) = self.cached.pop_front() else { break };
            let Some(record) = self.records.get_mut(&oldest) else { continue };
            // The new one may be about to be pinned.
            if record.pinned > 0 || record.used || oldest == number {
                record.used = false;
                self.cached.push_back(oldest);
            } else if let Some(retained) =
                self.retained.as_mut().filter(|it| !is_short && it.len() < MAX_RETAINED)
                && (record.region, record.kind, record.side())
                    == (super::places::REGION, libc::S_IFREG, Side::Lower)
            {
                retained.insert(oldest);
            } else {
                record.upper_fd = None;
                record.lower_fd = None;
            }
        }
    }

    /// The descriptors of regular files in some regions that are only cached.
    pub(super) fn idle_files(&self, wanted: impl Fn(usize) -> bool) -> Vec<(u64, Arc<OwnedFd>)> {
        let records = self.cached.iter().filter_map(|number| self.records.get(number));
        let idle =
            records.filter(|it| it.kind == libc::S_IFREG && it.open == 0 && wanted(it.region));
        idle.filter_map(|it| Some((it.number, it.upper_fd.clone()?))).collect()
    }

    /// Closes the descriptors of an object, unless it needs them.
    pub(super) fn uncache(&mut self, number: u64) {
        if let Some(record) = self.records.get_mut(&number).filter(|record| record.pinned == 0)
            && record.descriptors() > 0
        {
            (record.upper_fd, record.lower_fd) = (None, None);
            self.cached.retain(|other| *other != number);
        }
    }

    /// Gives references back.
    pub(super) fn forget(&mut self, number: u64, references: u64) {
        if let Some(record) = self.records.get_mut(&number) {
            record.references = record.references.saturating_sub(references);
        }
        self.release(number);
    }

    /// An open file of the object begins or ends.
    pub(super) fn count_open(&mut self, number: u64, more: bool) {
        if let Some(record) = self.records.get_mut(&number) {
            record.open = if more { record.open + 1 } else { record.open.saturating_sub(1) };
        }
        if !more {
            self.release(number);
        }
    }

    /// Drops an object that nothing needs, and its parents likewise.
    pub(super) fn release(&mut self, mut number: u64) {
        loop {
            let Some(record) = self.records.get(&number) else { return };
            if record.references > 0 || record.children > 0 || record.open > 0 || record.permanent {
                return;
            }
            let Some(record) = self.records.remove(&number) else { return };
            self.retained.as_mut().map(|it| it.remove(&number));
            self.note(number);
            let keys = [record.upper, record.lower.as_ref().map(|lower| lower.key)];
            for key in keys.into_iter().flatten() {
                self.by_key.remove(&(record.region, key));
                if record.gone {
                    self.numbers.remove(&(record.region, key));
                    self.dead.push((key, record.upper_fd.clone()));
                }
            }
            let Some((parent, name)) = record.place else { return };
            if !record.gone {
                self.forgotten.insert(number, (parent, name));
            }
            let Some(parent_record) = self.records.get_mut(&parent) else { return };
            parent_record.children = parent_record.children.saturating_sub(1);
            number = parent;
        }
    }

    /// The files that exist no longer since this was last asked.
    pub(super) fn take_dead(&mut self) -> Vec<Dead> {
        std::mem::take(&mut self.dead)
    }

    /// Known objects and cached descriptors.
    #[cfg(test)]
    pub(super) fn load(&self) -> (usize, usize) {
        (self.records.len(), self.records.values().map(Record::descriptors).sum())
    }
}
