//! Maps the ids that the kernel gives files to those that a process knows. Pure.

use dvs_sys::call_stub::{self, ANY_INODE, ENTRY_LENGTH};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// No driver has this major number.
const UNUSED_MAJOR: u32 = 0xfff;

/// What identifies a file in `struct stat`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileId {
    pub(super) device: u32,
    pub(super) inode: u64,
    /// The `S_IFMT` bits. In a [`Table`], those that differ.
    pub(super) kind: u32,
    /// Seconds and nanoseconds; zero unless a restore recreates the file under its name.
    pub(super) changed: [u64; 2],
}

impl FileId {
    fn new(device: u32, inode: u64) -> FileId {
        FileId { device, inode, kind: 0, changed: [0; 2] }
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Entry {
    shown: FileId,
    /// The change time of `shown` applies while the file has this one.
    changed: [u64; 2],
}

impl Entry {
    fn new(device: u32, inode: u64) -> Entry {
        Entry { shown: FileId::new(device, inode), changed: [0; 2] }
    }
}

/// A file whose id must not change.
#[derive(Debug, Clone, Copy)]
pub(super) struct Replacement {
    pub(super) actual: FileId,
    pub(super) known: FileId,
    /// It relays to the known file, which still exists.
    pub(super) is_stand_in: bool,
}

/// By device and inode; see [`call_stub::ENTRY_LENGTH`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Table(BTreeMap<(u32, u64), Entry>);

impl Table {
    /// `devices` are pairs of an actual and a known number, the root's first. Another device or file that has a known
    /// number gets an unused one.
    pub(super) fn new(devices: &[(u32, u32)], files: &[Replacement]) -> Table {
        let (mut table, root) = (Table::default(), devices.first().map(|it| it.1));
        let of_files = files.iter().map(|it| (it.actual.device, it.known.device));
        let whole = |device| Entry::new(device, ANY_INODE);
        let mut known = BTreeSet::new();
        for (actual, device) in devices.iter().copied().chain(of_files) {
            if !table.0.contains_key(&(actual, ANY_INODE)) && known.insert(device) {
                table.0.insert((actual, ANY_INODE), whole(device));
            }
        }
        let unused = (0..).map(|minor| libc::makedev(UNUSED_MAJOR, minor) as u32);
        for (device, other) in known.iter().zip(unused.filter(|it| !known.contains(it))) {
            table.0.entry((*device, ANY_INODE)).or_insert(whole(other));
        }
        for Replacement { actual, known, .. } in files {
            let key = (table.device(actual.device), actual.inode);
            let shown = FileId { kind: actual.kind ^ known.kind, ..*known };
            table.0.entry(key).or_insert(Entry { shown, changed: actual.changed });
        }
        let mut taken =
            BTreeSet::from_iter(files.iter().map(|it| (it.known.device, it.known.inode)));
        for file in files.iter().filter(|it| !it.is_stand_in || Some(it.known.device) != root) {
            let FileId { device, mut inode, .. } = file.known;
            table.0.entry((device, inode)).or_insert_with(|| {
                while !taken.insert((device, inode)) {
                    inode = inode.wrapping_add(1 << 32);
                }
                Entry::new(device, inode)
            });
        }
        table.0.retain(|&(device, inode), it| *it != Entry::new(device, inode));
        table
    }

    pub(super) fn device(&self, actual: u32) -> u32 {
        self.0.get(&(actual, ANY_INODE)).map_or(actual, |it| it.shown.device)
    }

    /// What the stubs make of an id.
    pub(super) fn translate(&self, actual: FileId) -> FileId {
        let device = self.device(actual.device);
        match self.0.get(&(device, actual.inode)) {
            Some(Entry { shown, changed }) => {
                let changed =
                    if *changed == actual.changed { shown.changed } else { actual.changed };
                FileId { kind: actual.kind ^ shown.kind, changed, ..*shown }
            }
            None => FileId { device, ..actual },
        }
    }

    /// The hash table that the stubs read, and its number of buckets.
    pub(super) fn encode(&self) -> (Vec<u8>, u32) {
        const EMPTY: [u8; ENTRY_LENGTH] = [0; ENTRY_LENGTH];
        let buckets = 2 * self.0.len() + 1;
        let mut entries = vec![EMPTY; buckets + 1];
        for (&(device, inode), Entry { shown: to, changed }) in &self.0 {
            let mut at = call_stub::bucket(device, inode, buckets as u32);
            while entries[at] != EMPTY {
                at += 1;
            }
            let id =
                [u64::from(device) | u64::from(to.device) << 32, inode, to.inode, to.kind.into()];
            let words = [&id[..], changed, &to.changed].concat();
            entries[at]
                .copy_from_slice(&Vec::from_iter(words.into_iter().flat_map(u64::to_le_bytes)));
            entries.resize(entries.len().max(at + 2), EMPTY);
        }
        (entries.into_flattened(), buckets as u32)
    }

    pub(super) fn decode(bytes: &[u8]) -> Table {
        let words = Vec::from_iter(bytes.as_chunks().0.iter().map(|it| u64::from_le_bytes(*it)));
        let entry = |&[devices, key, inode, kind, a, b, c, d]: &[u64; 8]| {
            let shown = FileId {
                device: (devices >> 32) as u32,
                inode,
                kind: kind as u32,
                changed: [c, d],
            };
            (devices as u32 != 0)
                .then_some(((devices as u32, key), Entry { shown, changed: [a, b] }))
        };
        Table(words.as_chunks().0.iter().filter_map(entry).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::seq::SliceRandom;
    use rand::{Rng, SeedableRng, rngs::StdRng};

    const fn id(device: u32, inode: u64) -> FileId {
        FileId { device, inode, kind: libc::S_IFREG, changed: [0; 2] }
    }

    #[test]
    fn replaced_files_keep_their_ids_and_no_two_files_share_one() {
        for seed in 0..300 {
            let mut random = StdRng::seed_from_u64(seed);
            let (mut devices, mut inodes) = (Vec::from_iter(1..=6), Vec::from_iter(1..=12));
            devices.shuffle(&mut random);
            let (devices, mut files) = (Vec::from_iter((1..=3).zip(devices)), Vec::new());
            for &(actual, known) in &devices {
                inodes.shuffle(&mut random);
                for (new, old) in (1..).zip(&inodes).take(random.random_range(0..8)) {
                    let (actual, known) = (id(actual, new), id(known, *old));
                    files.push(Replacement { actual, known, is_stand_in: false });
                }
            }
            let table = Table::new(&devices, &files);
            assert_eq!(Table::decode(&table.encode().0), table);
            assert!(files.iter().all(|it| table.translate(it.actual) == it.known), "seed {seed}");
            let all = (1..=6).flat_map(|device| (1..=12).map(move |inode| id(device, inode)));
            let shown = all.map(|it| table.translate(it)).map(|it| (it.device, it.inode));
            assert_eq!(BTreeSet::from_iter(shown).len(), 6 * 12, "seed {seed}");
        }
    }

    #[test]
    fn a_stand_in_for_a_file_of_the_tree_equals_that_file() {
        let (actual, known) = (FileId { kind: libc::S_IFIFO, ..id(9, 500) }, id(1, 7));
        let table = Table::new(&[(2, 1)], &[Replacement { actual, known, is_stand_in: true }]);
        assert_eq!([actual, id(2, 7)].map(|it| table.translate(it)), [known; 2]);
    }
}
