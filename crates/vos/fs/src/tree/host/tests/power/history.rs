//! The states of a file system in their order, and what syncs have made of them to last. The same rules say what the
//! disk gives to the tree and what the tree owes to programs.

use std::collections::BTreeMap;

/// Bytes that reach a disk whole or not at all.
pub(super) const SECTOR: usize = 512;

/// A file of any kind.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Object {
    pub(super) mode: u32,
    pub(super) owner: (u32, u32),
    pub(super) xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Of a link its text.
    pub(super) content: Vec<u8>,
    pub(super) entries: BTreeMap<Vec<u8>, u64>,
}

impl Object {
    pub(super) fn kind(&self) -> u32 {
        self.mode & libc::S_IFMT
    }

    /// `names`: as `listxattr(2)` gives them.
    pub(super) fn read_xattrs(&mut self, names: &[u8], value: impl Fn(&[u8]) -> Vec<u8>) {
        let names = names.split(|byte| *byte == 0).filter(|name| name.starts_with(b"user."));
        self.xattrs = names.map(|name| (name.to_vec(), value(name))).collect();
    }
}

/// Objects by their numbers.
pub(super) type State = BTreeMap<u64, Object>;

/// See the module. A *moment* is the index of a state.
#[derive(Default)]
pub(super) struct History {
    pub(super) states: Vec<State>,
    /// By which moment which object was synced, and whether its data only.
    syncs: Vec<(usize, u64, bool)>,
}

impl History {
    /// An object is synced as the next state will have it.
    pub(super) fn sync_by_next(&mut self, object: u64, data_only: bool) {
        self.syncs.push((self.states.len(), object, data_only));
    }

    /// The earliest moment to which a power cut can take names and attributes back.
    pub(super) fn committed(&self, moment: usize) -> usize {
        let syncs = self.syncs.iter().filter(|(at, ..)| *at <= moment);
        syncs.fold(0, |committed, (at, object, data_only)| {
            let changes = |at: &usize| {
                let [before, after] = [at - 1, *at].map(|at| &self.states[at]);
                let size = |state: &State| state.get(object).map(|it| it.content.len());
                if *data_only {
                    return size(before) != size(after);
                }
                before.get(object) != after.get(object)
                    || !names(before, *object).eq(names(after, *object))
            };
            (committed + 1..=*at).rev().find(changes).unwrap_or(committed)
        })
    }

    /// The contents that a file has had from its last sync before `moment` until `last`.
    pub(super) fn versions(&self, object: u64, moment: usize, last: usize) -> Vec<&[u8]> {
        let synced = self.syncs.iter().rfind(|it| it.0 <= moment && it.1 == object);
        let states = self.states[synced.map_or(0, |it| it.0)..=last].iter();
        let mut versions: Vec<_> =
            states.filter_map(|state| Some(&state.get(&object)?.content[..])).collect();
        versions.dedup();
        versions
    }
}

fn names(state: &State, object: u64) -> impl Iterator<Item = (u64, &[u8])> {
    state.iter().flat_map(move |(number, directory)| {
        let entries = directory.entries.iter().filter(move |(_, it)| **it == object);
        entries.map(|(name, _)| (*number, &name[..]))
    })
}

/// A sector of a file; zeros behind its end.
pub(super) fn sector(content: &[u8], index: usize) -> Vec<u8> {
    let mut sector = content.chunks(SECTOR).nth(index).unwrap_or_default().to_vec();
    sector.resize(SECTOR, 0);
    sector
}
