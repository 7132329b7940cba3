//! Carries the inode numbers and change times of regular files and directories into a copy of the tree.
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

/// Most files that are carried without being open. Each costs a lookup while the container is frozen.
const MAX_CLOSED: usize = 16_384;

/// The change time of a file in the original tree. It applies to a copy with the same size and modification time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeTime {
    number: u64,
    size: u64,
    modified: Time,
    changed: Time,
}

fn is_carried(record: &Record) -> bool {
    [libc::S_IFREG, libc::S_IFDIR].contains(&record.kind) && record.number != ROOT.number
}

fn path_of(table: &Table, record: &Record) -> Option<PathBuf> {
    let (mut names, mut at) = (Vec::new(), record);
    while at.number != ROOT.number && names.len() < MAX_DEPTH {
        let (parent, name) = at.place.as_ref()?;
        names.push(OsStr::from_bytes(name));
        at = table.get(InodeId { number: *parent, generation: 0 }).ok()?;
    }
    (at.number == ROOT.number).then(|| Path::new("/").join(PathBuf::from_iter(names.iter().rev())))
}

impl HostTree {
    /// Implements [`Tree::inode_numbers`].
    pub(super) fn list_numbers(&self, open: &[u64]) -> Vec<(PathBuf, u64)> {
        let (table, open) = (self.table(), std::collections::HashSet::<&u64>::from_iter(open));
        let is_open = |it: &Record| open.contains(&it.number) || table.is_open(it.number);
        let mut files = Vec::from_iter(table.all().filter(|it| is_carried(it)));
        files.sort_by_key(|it| (!is_open(it), it.kind != libc::S_IFDIR, it.upper.is_none()));
        files.truncate(files.partition_point(|it| is_open(it)) + MAX_CLOSED);
        files.into_iter().filter_map(|it| Some((path_of(&table, it)?, it.number))).collect()
    }

    /// The change times of the files that [`Tree::inode_numbers`] has listed. Those in shares are left out unless
    /// `with_shares`, because others may change them before the copy is used.
    #[must_use]
    pub fn change_times(&self, files: &[(PathBuf, u64)], with_shares: bool) -> Vec<ChangeTime> {
        let describe = |&(_, number): &(PathBuf, u64)| {
            let record = self.record(InodeId { number, generation: 0 }).ok();
            let record = record.filter(|it| with_shares || it.region == super::places::REGION)?;
            let Attributes { size, modified, changed, .. } = self.found(&record).ok()?.attributes;
            Some(ChangeTime { number, size, modified, changed })
        };
        files.iter().filter_map(describe).collect()
    }

    /// Gives files the numbers and change times that they had in the original tree. Runs before the first client.
    pub(super) fn adopt_numbers(&self, files: &[(PathBuf, u64)], times: &[ChangeTime]) {
        let mut free = self.table().reserve_numbers(files.iter().map(|(_, number)| *number));
        let times = HashMap::<_, _>::from_iter(times.iter().map(|it| (it.number, it)));
        let mut replaced = HashMap::new();
        for (path, number) in files {
            let Some((record, now)) = self.unreferenced_record(path).filter(|it| is_carried(&it.0))
            else {
                continue;
            };
            if free.remove(number) {
                self.table().renumber(&record, *number);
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
