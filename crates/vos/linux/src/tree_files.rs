//! Looks programs up through the node's client of the DC's file tree.
//!
//! Answers are kept for a moment, because the same few programs are asked for again and again. An
//! outdated answer is harmless: whoever executes the program finds out what is true.

use crate::core::sharing::is_own_file;
use crate::files::{Files, Opener, Probe, Verdict};
use crate::quirks::Quirk;
use dvs_fs::messages::{
    Attributes, Credentials, DirectoryEntry, InodeId, LockKind, Operation, Outcome,
};
use dvs_fs_client::{Client, OpenFolder};
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Most symbolic links on the way, as Linux has it.
const MAX_LINKS: usize = 40;
/// Most components looked at.
const MAX_COMPONENTS: usize = 1024;
/// How long an answer is kept.
const KEPT: Duration = Duration::from_secs(2);
/// Most answers kept.
const MAX_KEPT: usize = 4096;
/// Folders whose content is not the tree's.
const ELSEWHERE: [&[u8]; 3] = [b"proc", b"sys", b"dev"];

/// The programs of a DC's tree.
pub struct TreeFiles {
    client: Arc<Client>,
    kept: Mutex<HashMap<Question, (Instant, Verdict)>>,
}

/// Working directory (for a relative path), path, user.
type Question = (Vec<u8>, Vec<u8>, (u32, u32));

impl TreeFiles {
    /// Asks this client.
    #[must_use]
    pub fn new(client: Arc<Client>) -> Self {
        TreeFiles { client, kept: Mutex::default() }
    }

    fn child(
        &self,
        credentials: Credentials,
        parent: InodeId,
        name: &[u8],
    ) -> Result<Option<Attributes>, i32> {
        let found = self.client.lookup(credentials, parent, name)?;
        if let (true, Some(attributes)) = (found.counted, found.attributes) {
            // The kernel's mount counts references of its own.
            self.client.forget(&[(attributes.inode, 1)]);
        }
        Ok(found.attributes)
    }

    /// The file that a path leads to, or what is known without it.
    fn find(&self, probe: &Probe<'_>) -> Result<Result<Attributes, Verdict>, i32> {
        let credentials = Credentials { uid: probe.user.0, gid: probe.user.1, pid: 0, umask: 0 };
        let root = self.client.root().ok_or(libc::EIO)?;
        let mut pending: Vec<Vec<u8>> = Vec::new();
        let push = |pending: &mut Vec<Vec<u8>>, path: &[u8]| {
            for component in path.split(|byte| *byte == b'/').rev() {
                if !component.is_empty() && component != b"." {
                    pending.push(component.to_vec());
                }
            }
        };
        push(&mut pending, probe.path);
        if probe.path.first() != Some(&b'/') {
            push(&mut pending, probe.directory);
        }
        // The folders from the root down to where the walk is.
        let mut way = vec![root];
        let mut links = 0;
        let mut components = 0;
        while let Some(name) = pending.pop() {
            components += 1;
            if components > MAX_COMPONENTS || pending.len() > MAX_COMPONENTS {
                return Ok(Err(Verdict::Unknown));
            }
            let here = *way.last().unwrap_or(&root);
            if name == b".." {
                if way.len() > 1 {
                    way.pop();
                }
                continue;
            }
            if way.len() == 1 && ELSEWHERE.contains(&name.as_slice()) {
                return Ok(Err(Verdict::Outside));
            }
            if here.mode & libc::S_IFMT != libc::S_IFDIR {
                return Ok(Err(Verdict::Absent));
            }
            let Some(found) = self.child(credentials, here.inode, &name)? else {
                return Ok(Err(Verdict::Absent));
            };
            if found.mode & libc::S_IFMT == libc::S_IFLNK {
                links += 1;
                if links > MAX_LINKS {
                    return Ok(Err(Verdict::Absent));
                }
                let read = Operation::ReadLink { inode: found.inode };
                let answer = self.client.perform(credentials, read)?;
                let Outcome::Data(target) = answer.outcome else {
                    return Ok(Err(Verdict::Unknown));
                };
                let target: &[u8] = target.as_ref();
                if target.first() == Some(&b'/') {
                    way.truncate(1);
                }
                push(&mut pending, target);
                continue;
            }
            way.push(found);
        }
        Ok(Ok(*way.last().unwrap_or(&root)))
    }
}

fn verdict(mode: u32) -> Verdict {
    if mode & libc::S_IFMT != libc::S_IFREG || mode & 0o111 == 0 {
        Verdict::Absent
    } else if mode & (libc::S_ISUID | libc::S_ISGID) != 0 {
        Verdict::Privileged
    } else {
        Verdict::Ordinary
    }
}

/// On whose behalf directories are read.
const US: Credentials = Credentials { uid: 0, gid: 0, pid: 0, umask: 0 };

fn is_name(entry: &DirectoryEntry) -> bool {
    entry.name != b"." && entry.name != b".."
}

/// Bytes of names asked for at a time when a directory is read.
const LISTING: u32 = 64 << 10;
/// Most pieces of one directory that are read.
const MAX_PIECES: usize = 4096;

impl TreeFiles {
    /// The first entry of a directory that `wanted` accepts.
    fn entry(
        &self,
        directory: InodeId,
        wanted: impl Fn(&DirectoryEntry) -> bool,
    ) -> Result<Option<DirectoryEntry>, i32> {
        let open = Operation::Open { inode: directory, flags: libc::O_DIRECTORY.cast_unsigned() };
        let Outcome::Opened { handle, .. } = self.client.perform(US, open)?.outcome else {
            return Err(libc::EIO);
        };
        let mut cookie = 0;
        let mut found = Err(libc::EIO);
        for _ in 0..MAX_PIECES {
            let read = Operation::ReadDirectory {
                inode: directory,
                handle,
                cookie,
                bytes: LISTING,
                plus: false,
            };
            let answer = self.client.perform(US, read).map(|answer| answer.outcome);
            let Ok(Outcome::Directory(entries)) = answer else { break };
            let last = entries.last().map(|last| last.cookie);
            match (entries.into_iter().find(&wanted), last) {
                (None, Some(last)) => cookie = last,
                (entry, _) => {
                    found = Ok(entry);
                    break;
                }
            }
        }
        let release = Operation::Release { inode: directory, handle, owner: None };
        let _ = self.client.perform(US, release);
        found
    }
}

/// Most bytes of a script's first line.
const FIRST_LINE: u32 = 256;

/// The program of a script's first line, without its folder; through `env`, what that looks for.
fn interpreter(start: &[u8]) -> Option<Vec<u8>> {
    let line = start.strip_prefix(b"#!")?.split(|byte| *byte == b'\n').next()?;
    let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    let base = |path: &[u8]| path.rsplit(|byte| *byte == b'/').next().map(<[u8]>::to_vec);
    let first = base(words.next()?)?;
    if Quirk::InterpreterWrapper.applies_to(&first) {
        words.find(|word| !word.starts_with(b"-")).and_then(base)
    } else {
        Some(first)
    }
}

impl Files for TreeFiles {
    fn interpreter(&self, probe: Probe<'_>) -> Option<Vec<u8>> {
        let inode = self.find(&probe).ok()?.ok()?.inode;
        let us = Credentials { uid: probe.user.0, gid: probe.user.1, pid: 0, umask: 0 };
        let open = Operation::Open { inode, flags: 0 };
        let Outcome::Opened { handle, .. } = self.client.perform(us, open).ok()?.outcome else {
            return None;
        };
        let read = Operation::Read { inode, handle, offset: 0, length: FIRST_LINE };
        let start = self.client.perform(us, read);
        let _ = self.client.perform(us, Operation::Release { inode, handle, owner: None });
        let Outcome::Data(start) = start.ok()?.outcome else { return None };
        interpreter(start.as_ref())
    }

    fn has_shared_memory(&self) -> bool {
        let below = |parent: Attributes, name: &[u8]| self.child(US, parent.inode, name).ok()?;
        let folder = self.client.root().and_then(|root| below(below(root, b"dev")?, b"shm"));
        let gathers = |entry: &DirectoryEntry| is_name(entry) && !is_own_file(&entry.name);
        folder.is_none_or(|folder| self.entry(folder.inode, gathers) != Ok(None))
    }

    fn open_shared_memory(&self, inode: u64, open: &Opener<'_>) -> Result<OwnedFd, i32> {
        self.client.open_shared_memory(InodeId { number: inode, generation: 0 }, open)
    }

    fn open_deleted(&self, inode: u64, open: &Opener<'_>) -> Result<OwnedFd, i32> {
        self.client.open_deleted(InodeId { number: inode, generation: 0 }, open)
    }

    fn reuse_tmpfile(&self, thread: u32, inode: Option<u64>) {
        self.client.reuse_tmpfile(thread, inode.map(|number| InodeId { number, generation: 0 }));
    }

    fn forwards_locks(&self) -> bool {
        self.client.forwards_locks()
    }

    fn open_folder(&self, directory: &std::fs::File) -> Option<OpenFolder> {
        self.client.open_folder(directory)
    }

    fn lock_folder(&self, folder: OpenFolder, kind: LockKind, sure: bool) -> Result<(), i32> {
        self.client.lock_folder(folder, kind, sure)
    }

    fn watch(&self) -> Result<(), i32> {
        self.client.watch()
    }

    fn flush(&self) -> Result<(), i32> {
        self.client.flush_tree()
    }

    fn write_back_mapped(&self, inode: u64) {
        self.client.write_back_mapped(InodeId { number: inode, generation: 0 });
    }

    fn expect_append_flags(&self, thread: Option<u32>) {
        self.client.expect_append_flags(thread);
    }

    fn keep_error(&self, errno: i32) {
        self.client.keep_error(errno);
    }

    fn sync(&self) -> Result<(), i32> {
        self.client.sync_tree()
    }

    fn is_unsettled(&self) -> bool {
        self.client.is_unsettled()
    }

    fn settle(&self) {
        self.client.settle();
    }

    fn has_moved(&self, directory: u64, path: &[u8]) -> bool {
        self.client.object_at(path).is_ok_and(|found| found.map(|it| it.number) != Some(directory))
    }

    fn is_known(&self, inode: InodeId) -> bool {
        self.client.is_known(inode)
    }

    fn is_changing(&self) -> bool {
        self.client.is_changing()
    }

    /// As `getcwd` did before kernels knew it: up to the root, looking for each name.
    fn path_of(&self, directory: u64) -> Option<Vec<u8>> {
        let root = self.client.root()?.inode;
        let id = |number| InodeId { number, generation: 0 };
        let mut names = Vec::new();
        let mut here = directory;
        while here != root.number {
            if names.len() >= MAX_COMPONENTS {
                return None;
            }
            let above = self.entry(id(here), |entry| entry.name == b"..").ok()??.inode;
            names.push(self.entry(id(above), |entry| entry.inode == here && is_name(entry)).ok()??);
            here = above;
        }
        let names = names.iter().rev().flat_map(|entry| [b"/", entry.name.as_slice()]);
        Some(names.flatten().copied().collect())
    }

    fn probe(&self, probe: Probe<'_>) -> Verdict {
        let absolute = probe.path.first() == Some(&b'/');
        let directory = if absolute { Vec::new() } else { probe.directory.to_vec() };
        let question = (directory, probe.path.to_vec(), probe.user);
        if let Some((since, verdict)) = self.kept.lock().unwrap().get(&question)
            && since.elapsed() < KEPT
        {
            return *verdict;
        }
        let verdict = match self.find(&probe) {
            Ok(found) => found.map_or_else(|verdict| verdict, |found| verdict(found.mode)),
            Err(libc::ENOENT | libc::ENOTDIR | libc::EACCES | libc::ELOOP) => Verdict::Absent,
            Err(_) => return Verdict::Unknown,
        };
        let mut kept = self.kept.lock().unwrap();
        if kept.len() >= MAX_KEPT {
            kept.retain(|_, (since, _)| since.elapsed() < KEPT);
        }
        if kept.len() < MAX_KEPT {
            kept.insert(question, (Instant::now(), verdict));
        }
        verdict
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interpreters_are_read_from_scripts() {
        let of = |text: &str| interpreter(text.as_bytes());
        assert_eq!(of("#!/bin/sh -e\necho").as_deref(), Some(&b"sh"[..]));
        assert_eq!(of("#! /usr/bin/env -S bash x\n").as_deref(), Some(&b"bash"[..]));
        assert_eq!(of("#!/usr/bin/python3").as_deref(), Some(&b"python3"[..]));
        assert_eq!((of("\x7fELF"), of("#!"), of("#!/usr/bin/env")), (None, None, None));
    }

    #[test]
    fn modes_decide() {
        assert_eq!(verdict(libc::S_IFREG | 0o755), Verdict::Ordinary);
        assert_eq!(verdict(libc::S_IFREG | 0o4755), Verdict::Privileged);
        assert_eq!(verdict(libc::S_IFREG | 0o2755), Verdict::Privileged);
        assert_eq!(verdict(libc::S_IFREG | 0o644), Verdict::Absent);
        assert_eq!(verdict(libc::S_IFDIR | 0o755), Verdict::Absent);
    }
}
