//! Carries the inode numbers of regular files and directories into a copy of the tree.
//!
//! A number derives from the backing file, so a copy has other numbers. A restored process may compare them with those
//! that it remembers: SQLite stops writing to a database whose number has changed.

use super::HostTree;
use super::layout::components;
use super::nodes::{Record, Table};
use super::walk::MAX_DEPTH;
use crate::messages::{InodeId, ROOT};
use crate::tree::Tree;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Most files that are carried without being open. Each costs a lookup while the container is frozen.
const MAX_CLOSED: usize = 16_384;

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

    /// Gives files the numbers that they had in the original tree. Runs before the first client.
    pub(super) fn adopt_numbers(&self, files: &[(PathBuf, u64)]) {
        let mut free = self.table().reserve_numbers(files.iter().map(|(_, number)| *number));
        for (path, number) in files {
            if free.remove(number)
                && let Some(record) = self.unreferenced_record(path).filter(is_carried)
            {
                self.table().renumber(&record, *number);
            }
        }
    }

    /// Looks a path up without keeping references.
    fn unreferenced_record(&self, path: &Path) -> Option<Record> {
        let mut held = Vec::new();
        let found = components(path).ok()?.into_iter().try_fold(ROOT, |at, name| {
            let inode = self.lookup(at, name).ok()?.found?.attributes.inode;
            held.push(inode);
            Some(inode)
        });
        let record = found.and_then(|inode| self.record(inode).ok());
        held.into_iter().rev().for_each(|inode| self.forget(inode, 1));
        record
    }
}
