//! Carries the inode numbers and change times of files into a copy of the tree.
//!
//! A number derives from the backing file, so a copy has other numbers. A restored process may compare them with those
//! that it remembers: SQLite stops writing to a database whose number has changed, and `tar` fails if a file's
//! change time moves while it reads.

use super::HostTree;
use super::layout::components;
use super::nodes::{Record, Table};
use super::walk::MAX_DEPTH;
use crate::messages::{Attributes, InodeId, ROOT, Time};
use crate::tree::Tree;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The change time of a file in the original tree. It applies to a copy with the same size and modification time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeTime {
    number: u64,
    size: u64,
    modified: Time,
    changed: Time,
}

fn is_carried(record: &Record) -> bool {
    record.number != ROOT.number
}

fn path_of(table: &Table, mut number: u64) -> Option<PathBuf> {
    let mut names = Vec::new();
    while number != ROOT.number && names.len() < MAX_DEPTH {
        let (parent, name) = table.place_of(number)?;
        names.push(OsStr::from_bytes(name));
        number = *parent;
    }
    (number == ROOT.number).then(|| Path::new("/").join(PathBuf::from_iter(names.iter().rev())))
}

/// What a copy of the tree replaces besides the writable layer.
#[derive(Debug, Clone, Copy, Default)]
pub struct CopyScope {
    /// The shared folders and volumes.
    pub shares: bool,
    /// The image's layers.
    pub image: bool,
}

impl HostTree {
    /// Makes [`Tree::inode_numbers`] complete by walking the tree, if the table has lost names: at a restart of the
    /// server, beyond its size limit, or with the only known link of a file. Returns false if there are too many files.
    #[must_use]
    pub fn complete_numbers(&self, scope: CopyScope) -> bool {
        if !std::mem::take(&mut self.table().lacks_places) {
            return true;
        }
        let is_copied = |it: &Record| match it.region {
            super::places::REGION => it.upper.is_some() || scope.image,
            region => scope.shares && self.regions[region].root != it.id(),
        };
        // A share can be mounted below a directory that is not copied.
        let roots = (0..self.regions.len()).map(|region| self.regions[region].root);
        let shares = roots.filter(|it| scope.shares && *it != ROOT);
        // Each with the references that this walk holds.
        let mut directories = Vec::from_iter(shares.chain([ROOT]).map(|root| (root, 0)));
        while let Some((directory, references)) = directories.pop() {
            let names = self.record(directory).and_then(|it| self.names(&it));
            for (name, ..) in names.unwrap_or_default() {
                let Some(found) = self.lookup(directory, &name).ok().and_then(|it| it.found) else {
                    continue;
                };
                let inode = found.attributes.inode;
                if self.record(inode).is_ok_and(|it| it.is_directory() && is_copied(&it)) {
                    directories.push((inode, 1));
                } else {
                    self.forget(inode, 1);
                }
            }
            self.forget(directory, references);
        }
        let mut table = self.table();
        let is_complete = !table.lacks_places;
        // A later copy may include the shares.
        table.lacks_places |= !scope.shares;
        is_complete
    }

    /// Implements [`Tree::inode_numbers`].
    pub(super) fn list_numbers(&self) -> Vec<(PathBuf, u64)> {
        let table = self.table();
        let known = table.all().filter(|it| is_carried(it)).map(|it| it.number);
        known.chain(table.forgotten()).filter_map(|it| Some((path_of(&table, it)?, it))).collect()
    }

    /// The change times of the files that [`Tree::inode_numbers`] has listed. Those in shares are left out unless
    /// `with_shares`, because others may change them before the copy is used.
    #[must_use]
    pub fn change_times(&self, files: &[(PathBuf, u64)], with_shares: bool) -> Vec<ChangeTime> {
        let is_wanted = |it: &Record| with_shares || it.region == super::places::REGION;
        let describe = |(path, number): &(PathBuf, u64)| {
            let Attributes { size, modified, changed, .. } =
                match self.record(InodeId { number: *number, generation: 0 }) {
                    Ok(record) => self.found(&Some(record).filter(is_wanted)?).ok()?.attributes,
                    Err(_) => self.unreferenced_record(path).filter(|it| is_wanted(&it.0))?.1,
                };
            Some(ChangeTime { number: *number, size, modified, changed })
        };
        files.iter().filter_map(describe).collect()
    }

    /// Gives files the numbers and change times that they had in the original tree. Runs before the first client.
    pub(super) fn adopt_numbers(&self, files: &[(PathBuf, u64)], times: &[ChangeTime]) {
        let mut free = self.table().reserve_numbers(files.iter().map(|(_, number)| *number));
        let times = HashMap::<_, _>::from_iter(times.iter().map(|it| (it.number, it)));
        let mut replaced = HashMap::new();
        // A file's place names the number of its directory, so that comes first.
        let mut files = Vec::from_iter(files);
        files.sort_by_key(|(path, _)| path.as_os_str().len());
        for (path, number) in files {
            let Some((record, now)) = self.unreferenced_record(path).filter(|it| is_carried(&it.0))
            else {
                continue;
            };
            if free.remove(number) {
                let keys = self.table().renumber(&record, *number);
                // A restarted daemon could not derive these numbers.
                keys.iter().for_each(|key| self.note_inode_number(record.region, key, *number));
            }
            if let Some(old) = times.get(number)
                && old.modified == now.modified
                && (old.size == now.size || record.is_directory())
                && old.changed != now.changed
            {
                replaced.insert(*number, (now.changed, old.changed));
            }
        }
        self.change_times.get_or_init(|| replaced);
    }

    /// The change time that a file shows. The original's lasts until the copy changes.
    pub(super) fn shown_change_time(&self, number: u64, actual: Time) -> Time {
        let replaced = self.change_times.get().and_then(|all| all.get(&number));
        replaced.filter(|(of_copy, _)| *of_copy == actual).map_or(actual, |(_, original)| *original)
    }

    /// Looks a path up without keeping references.
    fn unreferenced_record(&self, path: &Path) -> Option<(Record, Attributes)> {
        let mut held: Vec<Attributes> = Vec::new();
        let found = components(path).ok()?.into_iter().try_fold(ROOT, |at, name| {
            let attributes = self.lookup(at, name).ok()?.found?.attributes;
            held.push(attributes);
            Some(attributes.inode)
        });
        let record = found.and_then(|inode| self.record(inode).ok()).zip(held.last().copied());
        held.into_iter().rev().for_each(|it| self.forget(it.inode, 1));
        record
    }
}
