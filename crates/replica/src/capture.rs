//! Turns the file server's reports into changes, by reading their results from the folder.

use crate::change::{CHUNK, Change, FileId, Target};
use crate::folder::{self, absent, describe, next_data, read_chunk};
use crate::stream::Stream;
use crate::worklist::Worklist;
use dvs_fs::tree::host::mirror::{Edit, Intent, Mirror, Mutation};
use dvs_sys::hostfile;
use serde_bytes::Bytes;
use std::io::{self, Result};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::MutexGuard;

impl Mirror for Stream {
    fn lock(&self) -> dvs_fs::tree::Result<MutexGuard<'_, ()>> {
        let guard = self.exclusive().map_err(|_| libc::EIO)?;
        self.checkpoint_if_due(&guard);
        Ok(guard)
    }

    fn intend(&self, path: Option<&[u8]>, intent: Intent) -> dvs_fs::tree::Result<()> {
        self.mark_intent(path, intent).map_err(|error| error.raw_os_error().unwrap_or(libc::EIO))
    }

    fn record(&self, mutation: Mutation<'_>) {
        if let Err(error) = self.mark_mutation(mutation).and_then(|()| self.capture(mutation)) {
            log::warn!("a change cannot be replicated, so all backups are compared again: {error}");
            if let Err(error) = self.mark_everything() {
                log::error!("the dirty log cannot be written, so the copy is closed: {error}");
                self.update(|state| state.is_closed = true);
            }
            self.update(|state| state.queues.diverge());
        }
    }

    fn ticket(&self) -> u64 {
        self.state().queues.ticket()
    }

    fn wait(&self, ticket: u64) -> dvs_fs::tree::Result<()> {
        self.wait_until(|state| state.queues.is_acknowledged(ticket)).map_err(|_| libc::EIO)?;
        self.await_synchronous_checkpoint();
        Ok(())
    }

    fn is_congested(&self) -> bool {
        self.state().queues.is_congested()
    }
}

impl Stream {
    fn capture(&self, mutation: Mutation<'_>) -> Result<()> {
        match mutation {
            Mutation::Created(path) | Mutation::Removed(path) => {
                self.replace(path)?;
                self.each_worklist(|list| list.remove(path));
                self.touch_parent(path)
            }
            Mutation::Unlinking(path) => {
                match self.root.find(path)? {
                    Some((_, object)) if object.is_linked => {
                        self.state().unlinked.insert(object.id);
                        self.push(None, &Change::Ensure(path.into(), object));
                    }
                    Some((_, object)) => drop(self.state().unlinked.remove(&object.id)),
                    None => {}
                }
                Ok(())
            }
            Mutation::Renamed(from, to, is_exchange) => {
                let leftover = self.root.find(from)?.map_or(0, |_| libc::RENAME_WHITEOUT);
                self.push(
                    None,
                    &Change::Rename(
                        from.into(),
                        to.into(),
                        if is_exchange { libc::RENAME_EXCHANGE } else { leftover },
                    ),
                );
                self.each_worklist(|list| list.renamed(from, to, is_exchange));
                self.touch_parent(from).and_then(|()| self.touch_parent(to))
            }
            Mutation::Edited(fd, path, edit) => self.edit(fd, path, edit),
            Mutation::SyncAll => self.sync_all(),
            Mutation::Unknown(errno) => Err(io::Error::from_raw_os_error(errno)),
        }
    }

    fn edit(&self, fd: BorrowedFd<'_>, path: Option<&[u8]>, edit: Edit<'_>) -> Result<()> {
        let status = hostfile::status(fd)?;
        let target = Target { id: FileId::from(&status), path: path.map(Bytes::new) };
        match edit {
            Edit::Attributes => self.push(None, &Change::SetAttributes(target, describe(fd)?)),
            Edit::Wrote(offset, data) => {
                self.push(None, &Change::Write(target, offset, data.into(), status.modified));
                self.tracking.iter().for_each(|_| folder::write_behind(fd, offset, data.len()));
            }
            Edit::Copied(offset, length) => {
                let file = folder::open(fd, libc::O_RDONLY)?;
                for offset in (offset..offset + length).step_by(CHUNK as usize) {
                    self.wait_for_room()?;
                    self.push(
                        None,
                        &Change::Write(
                            target,
                            offset,
                            Bytes::new(&read_chunk(&file, offset)?),
                            status.modified,
                        ),
                    );
                }
            }
            Edit::Allocated(mode, offset, length) => {
                self.push(None, &Change::Allocate(target, mode, offset, length));
            }
            Edit::Linked(new) => {
                for name in path.into_iter().chain([new]) {
                    self.push(
                        None,
                        &Change::Ensure(name.into(), self.root.find(name)?.ok_or_else(absent)?.1),
                    );
                }
                self.each_worklist(|list| list.linked(path, new));
                self.touch_parent(new)?;
            }
            Edit::Sync(data_only) => self.push_sync(Change::Sync(target, data_only))?,
        }
        Ok(())
    }

    /// Sends whatever is at a path, with its content.
    fn replace(&self, path: &[u8]) -> Result<()> {
        let Some((fd, object)) = self.root.find(path)? else {
            self.push(None, &Change::Remove(path.into()));
            return Ok(());
        };
        if object.kind() == libc::S_IFREG {
            self.push(None, &Change::Stage);
        }
        if object.size > 0 {
            let file = folder::open(fd.as_fd(), libc::O_RDONLY)?;
            let mut offset = next_data(&file, 0);
            while offset < object.size {
                self.wait_for_room()?;
                self.push(
                    None,
                    &Change::WriteStaged(offset, Bytes::new(&read_chunk(&file, offset)?)),
                );
                offset = next_data(&file, offset + CHUNK);
            }
        }
        self.push(None, &Change::Create(path.into(), object));
        Ok(())
    }

    fn touch_parent(&self, path: &[u8]) -> Result<()> {
        let (parent, _) = folder::split(path);
        self.edit(self.root.resolve(parent)?.as_fd(), Some(parent), Edit::Attributes)
    }

    pub(crate) fn each_worklist(&self, change: impl FnMut(&mut Worklist)) {
        self.state().worklists.values_mut().for_each(change);
    }
}
