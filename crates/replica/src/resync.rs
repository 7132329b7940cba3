//! Brings a stale or empty copy up to date while the folder keeps changing.
//!
//! Corrections travel in the backup's ordinary stream, between the live changes. Content is compared by hash, so only
//! chunks that differ are sent.

use crate::change::{Change, Inspection, Object, Target, WINDOW, encode};
use crate::dirty::regions::{Region, Regions};
use crate::folder::{self, has_hash, is_absent, next_data, read_chunk, window};
use crate::queue::{Phase, Queues};
use crate::snapshot::Unchanged;
use crate::stream::{Stream, detached};
use crate::worklist::{Job, NO_CONTENT, Worklist};
use serde_bytes::Bytes;
use std::collections::BTreeSet;
use std::io::Result;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The paths that are compared in one round trip.
pub(crate) const BATCH: usize = 32;

/// Makes the receiver's folder equal to `root`, and returns the bytes of content that this took.
///
/// If `root` changes meanwhile, the result is only a head start for another call.
pub fn send_folder(socket: &UnixStream, root: &Path) -> Result<u64> {
    let (stream, sent) = (Stream::new(root, Queues::new(0, None, [].into()))?, AtomicU64::new(0));
    stream.update(|state| state.queues.attach(0, None));
    stream.begin_resync(0);
    stream.send_with_resync(0, socket, &sent, || stream.update(|state| state.queues.detach(0)))?;
    Ok(sent.into_inner())
}

impl Stream {
    /// Must follow the backup's attachment under one [`Stream::exclusive`].
    pub(crate) fn begin_resync(&self, node: u16) {
        self.begin_resync_of(node, &Regions::everything());
    }

    /// Like [`Stream::begin_resync`], for a backup that is right outside some regions.
    pub(crate) fn begin_resync_of(&self, node: u16, regions: &Regions) {
        self.state().worklists.insert(node, Worklist::of(regions));
        self.push(Some(node), &Change::BeginResync);
        for (path, region) in regions.iter() {
            // The entries that differ get marks of their own.
            self.send_mark(
                node,
                path,
                if region == Region::Entries { Region::Attributes } else { region },
            );
        }
    }

    fn send_mark(&self, node: u16, path: &[u8], region: Region) {
        if self.tracking.is_some() {
            self.push(Some(node), &Change::Mark(path.into(), region));
        }
    }

    /// Like [`Stream::send`], and compares meanwhile. Calls `done` when the backup is in sync.
    pub(crate) fn send_with_resync(
        &self,
        node: u16,
        socket: &UnixStream,
        sent: &AtomicU64,
        done: impl FnOnce() + Send,
    ) -> Result<()> {
        self.send_with_checked_resync(node, socket, sent, || Ok(()), done)
    }

    /// Like [`Stream::send_with_resync`], and calls `check` when every path has been compared once.
    pub(crate) fn send_with_checked_resync(
        &self,
        node: u16,
        socket: &UnixStream,
        sent: &AtomicU64,
        check: impl FnOnce() -> Result<()> + Send,
        done: impl FnOnce() + Send,
    ) -> Result<()> {
        let abort = |_: &std::io::Error| {
            self.update(|state| {
                state.worklists.remove(&node);
                if !state.queues.in_sync().contains(&node) {
                    state.queues.detach(node);
                }
            });
        };
        std::thread::scope(|scope| {
            let compare = || self.resync(node, sent, check).map(|()| done()).inspect_err(abort);
            let thread = std::thread::Builder::new()
                .name("resync".into())
                .spawn_scoped(scope, compare)
                .inspect_err(abort)?;
            self.send(node, socket).inspect_err(abort).and(thread.join().map_err(|_| detached())?)
        })
    }

    fn resync(
        &self,
        node: u16,
        sent: &AtomicU64,
        check: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let mut check = Some(check);
        loop {
            let guard = self.exclusive()?;
            let mut jobs = self.with_worklist(node, |list| list.first(BATCH))?;
            if let Some(check) = check.take_if(|_| jobs.is_empty()) {
                drop(guard);
                check()?;
                continue;
            }
            if jobs.is_empty() {
                self.state().worklists.remove(&node);
                self.state()
                    .queues
                    .finish_resync(node, &Arc::new((encode(&Change::EndResync), None)));
                break;
            }
            if let Some(unchanged) = &self.unchanged {
                for (path, job) in
                    jobs.extract_if(.., |(path, _)| unchanged.contains(&self.root, path))
                {
                    self.with_worklist(node, |list| list.advance(&path, job, 0..0, &[]))?;
                }
            }
            let ask = |(path, job): &(Vec<u8>, Job)| {
                let offset = self.local_copy(*job).map_or(job.offset, |_| NO_CONTENT);
                self.ensure(node, path).map(|()| self.inspect(node, path, offset, false))
            };
            let answers = jobs.iter().map(ask).collect::<Result<Vec<_>>>()?;
            drop(guard);
            self.flush();
            for ((path, job), answer) in jobs.iter().zip(answers) {
                let theirs = answer.recv().map_err(|_| detached())?;
                let _guard = self.exclusive()?;
                if self.with_worklist(node, |list| list.is_current(path, *job))? {
                    match self.correct(node, (path, *job), &theirs) {
                        // Only an unmirrored folder changes under the lock. The job is repeated.
                        Err(error) if is_absent(&error) => {}
                        bytes => drop(sent.fetch_add(bytes?, Relaxed)),
                    }
                }
            }
        }
        self.flush();
        self.wait_until(|state| {
            state.queues.backups().get(&node).is_none_or(|it| it.phase == Phase::InSync)
        })
    }

    fn with_worklist<T>(&self, node: u16, action: impl FnOnce(&mut Worklist) -> T) -> Result<T> {
        self.state().worklists.get_mut(&node).map(action).ok_or_else(detached)
    }

    /// The way to read the copy directly, for a job that continues a regular file.
    fn local_copy(&self, job: Job) -> Option<&Unchanged> {
        self.unchanged.as_deref().filter(|it| job.offset > 0 && it.has_copy())
    }

    /// The object that the backup is about to get.
    fn find_original(&self, path: &[u8]) -> Result<Option<(OwnedFd, Object)>> {
        let found = self.root.find(path)?;
        if let Some(unchanged) = &self.unchanged {
            unchanged.record(path, found.as_ref().map(|(fd, _)| fd.as_fd()));
        }
        Ok(found)
    }

    /// Gives the backup the object at a path, without its content.
    fn ensure(&self, node: u16, path: &[u8]) -> Result<()> {
        let found = self.find_original(path)?;
        let change = found.as_ref().map_or(Change::Remove(path.into()), |(_, object)| {
            let is_linked = object.is_linked || self.state().unlinked.contains(&object.id);
            Change::Ensure(path.into(), Object { is_linked, ..object.clone() })
        });
        self.push(Some(node), &change);
        Ok(())
    }

    /// Acts on the backup's answer for one job, and returns the bytes of content that it queues.
    fn correct(&self, node: u16, (path, job): (&[u8], Job), theirs: &Inspection) -> Result<u64> {
        // The other names of a hard link may be outside the dirty regions.
        if theirs.object.as_ref().is_some_and(|it| it.is_linked)
            && self.with_worklist(node, Worklist::widen)?
        {
            self.send_mark(node, b"", Region::Tree);
            return Ok(0);
        }
        let (mut left, mut sent, mut names) = (0..0, 0, BTreeSet::new());
        match self.find_original(path)? {
            Some((fd, object)) if object.kind() == libc::S_IFDIR && job.offset == 0 => {
                names = folder::names(fd.as_fd())?;
            }
            Some((fd, object)) if object.kind() == libc::S_IFREG => {
                let (file, target) = (
                    folder::open(fd.as_fd(), libc::O_RDONLY)?,
                    Target { id: object.id, path: Some(path.into()) },
                );
                let copy = self.local_copy(job).map(|it| it.open_copy(path)).transpose()?;
                for (index, offset) in window(job.offset, object.size).enumerate() {
                    let data = read_chunk(&file, offset)?;
                    let is_equal = match &copy {
                        Some(copy) => read_chunk(copy, offset)? == data,
                        None => has_hash(&data, theirs.hash(index)),
                    };
                    if !is_equal {
                        self.push(
                            Some(node),
                            &Change::Write(target, offset, Bytes::new(&data), object.modified),
                        );
                        sent += data.len() as u64;
                    }
                }
                let next = copy.map_or(theirs.next, |it| next_data(&it, job.offset + WINDOW));
                left = next.min(next_data(&file, job.offset + WINDOW))..job.end.min(object.size);
                // Writing has cleared the file's capabilities.
                if sent > 0 {
                    self.push(Some(node), &Change::SetAttributes(target, object));
                }
            }
            _ => {}
        }
        let added = self
            .with_worklist(node, |list| list.advance(path, job, left, &[&names, &theirs.names]))?;
        added.iter().for_each(|path| self.send_mark(node, path, Region::Tree));
        Ok(sent)
    }
}
