//! `WRITE` requests: writes of programs, and write-backs of mapped pages.

use super::appends::Target;
use super::bypass::{UnderWay, part};
use super::convert;
use super::files::has;
use super::nodes::Node;
use super::serve::{Answer, Served, Session};
use crate::client::Client;
use crate::mapped::Fill;
use dvs_fs::bytes::SharedBytes;
use dvs_fs::messages::{InodeId, MAX_IO, Operation as Ask, Outcome};
use dvs_sys::fuse::abi::flag;
use dvs_sys::fuse::reply::Body;
use dvs_sys::fuse::{Device, Header};
use std::sync::Arc;
use std::time::Duration;

/// Least write that is not copied out of the reader's buffer.
const MIN_HELD: usize = 64 << 10;
/// A buffered write locks a partial page that was not cached until it is answered. If dropping its pages takes this
/// long, that is assumed to be the cause.
const LOCKED_PAGE_TIMEOUT: Duration = Duration::from_millis(50);

/// Cached pages that may lack a write.
struct StalePages {
    caches: Vec<u64>,
    offset: u64,
    length: u32,
    /// By the write itself.
    may_be_locked: bool,
}

impl Session {
    pub(super) fn write(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        (handle, mut offset): (u64, u64),
        (write_flags, flags): (u32, u32),
        (data, whole): (&[u8], Option<&Arc<Vec<u8>>>),
        body: &mut Body,
    ) -> Served {
        if data.len() > MAX_IO {
            return Err(libc::EINVAL);
        }
        // Pages written back belong where they are, whatever file the kernel found to write them.
        let from_pages = write_flags & flag::WRITE_CACHE != 0;
        let kill_privileges = write_flags & flag::WRITE_KILL_SUIDGID != 0;
        let mut appending = None;
        if let Some(file) = self.description_for(h, handle, from_pages) {
            if file.description.is_stream() {
                return self.send_attached(device, h, file, data, flags);
            }
            if file.is_for_mapping_only() {
                return Err(libc::EINVAL);
            }
            if !file.shares_pages() {
                let flags = (!from_pages).then_some(flags);
                return self.write_attached(
                    device,
                    h,
                    file,
                    (offset, flags),
                    (data, kill_privileges),
                );
            }
            match file.reserve(data.len(), flags)? {
                Some(reserved) => offset = reserved,
                None => appending = Some(file),
            }
        }
        let inode = self.inode(h.node)?;
        let mut append = false;
        if !from_pages {
            self.refuse_lent_splice(h, (handle, offset))?;
            append = appending.is_some()
                || self.target(h, flags, (offset, data.len()))? != Target::Offset;
        }
        if has(flags, libc::O_DSYNC) {
            // The file may be delegated through another descriptor.
            self.client.end_gathering_of(inode);
        }
        let held = whole.filter(|_| data.len() >= MIN_HELD);
        let held = held.and_then(|whole| SharedBytes::of(whole, data));
        let mut shared = held.unwrap_or_else(|| data.to_vec().into());
        let handle = self.tree_handle(h, inode, handle)?;
        let bypasses = !from_pages && !self.writes_through_pages(flags);
        let fills_pages = !from_pages && self.writes_through_pages(flags) && self.has_tokens();
        let access = bypasses.then(|| self.bypass_pages(h.node, inode));
        let filled = (part(offset, data.len()), Fill::Store);
        // Pages are written back up to the old end only.
        let under_way = if from_pages {
            Some(self.writes.write_back(h.node, offset, &mut shared))
        } else if append {
            bypasses.then(|| self.writes.append(h.node))
        } else {
            (bypasses || fills_pages).then(|| self.writes.bypass(h.node, offset, &shared))
        };
        let operation = Ask::Write { inode, handle, offset, append, kill_privileges, data: shared };
        // Of a write-back the kernel looks at the error alone.
        let write = if from_pages { Client::write_whole } else { Client::perform };
        let write = || write(&self.client, convert::credentials(h), operation);
        let answer =
            if fills_pages { self.fill_pages((h.node, inode), filled, write) } else { write() };
        drop(access);
        if let (true, Err(errno)) = (from_pages, &answer) {
            // The kernel tells `msync`, but does not know that `syncfs` waits for this.
            self.client.keep_error(*errno);
        }
        match answer?.outcome {
            Outcome::Written { length, size } if length as usize <= data.len() => {
                let synced = self.sync_write(h, (inode, handle), flags);
                if let Some(file) = appending {
                    file.description.seek_shared(size.cast_signed(), libc::SEEK_SET)?;
                }
                if kill_privileges {
                    self.may_have_lost_set_id(h.node, inode);
                }
                if append && fills_pages && size != offset.saturating_add(length.into()) {
                    // Another node was faster: the kernel's page has it where it is not.
                    self.client.release_token(inode);
                }
                self.node(h.node, |node| node.tail.wrote(offset.saturating_add(length.into())))?;
                let offset = if append { size.saturating_sub(length.into()) } else { offset };
                let written = part(offset, length as usize);
                let may_wait = bypasses && !append && !has(flags, libc::O_SYNC | libc::O_DIRECT);
                if may_wait
                    && self.node(h.node, |node| node.pieces.add(self.client.now(), &written))?
                {
                    // The kernel has the file locked until it is answered.
                    self.client.ask_to_gather(convert::credentials(h), (inode, handle), offset);
                }
                let is_refilled = |node: &mut Node| node.refills.end_write(h.unique, &written);
                let caches = if bypasses {
                    self.caches_with(inode, &written)
                } else if fills_pages && self.node(h.node, is_refilled)? {
                    vec![h.node]
                } else {
                    Vec::new()
                };
                if !caches.is_empty() {
                    let stale = StalePages { caches, offset, length, may_be_locked: fills_pages };
                    return self.drop_bypassed(device, h, stale, under_way, synced);
                }
                self.node(h.node, |node| node.tail.forget())?;
                body.size(length);
                synced.map(|()| Answer::Body)
            }
            _ => Err(libc::EIO),
        }
    }

    /// After a write a kernel asks for the size again, but would go on executing the file by its old mode.
    pub(super) fn may_have_lost_set_id(&self, node: u64, inode: InodeId) {
        if self.node(node, |node| node.had_set_id) == Ok(true) {
            self.client.invalidators().iter().for_each(|kernel| kernel.attributes(inode));
        }
    }

    /// Answers a write when the kernel has no pages that lack it: see [`super::bypass`].
    fn drop_bypassed(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        StalePages { caches, offset, length, may_be_locked }: StalePages,
        under_way: Option<UnderWay>,
        synced: Result<(), i32>,
    ) -> Served {
        let (session, device) = (Arc::clone(self), Arc::clone(device));
        let (node, unique) = (h.node, h.unique);
        let began = self.node(node, |node| node.tail.begin())?;
        let job = move || {
            let (kernel, (done, wait)) = (Arc::clone(&device), std::sync::mpsc::channel());
            let drop_pages = move || {
                for cache in caches {
                    let _ = kernel.invalidate_inode(cache, offset.cast_signed(), length.into());
                }
                let _ = done.send(());
            };
            if may_be_locked {
                let _ = session.waiters.run(drop_pages);
                let _ = wait.recv_timeout(LOCKED_PAGE_TIMEOUT);
            } else {
                drop_pages();
            }
            let _ = session.node(node, |node| node.tail.dropped(began));
            drop(under_way);
            let mut body = Body::default();
            body.size(length);
            let _ = match synced {
                Ok(()) => device.reply(unique, 0, body.bytes()),
                Err(errno) => device.reply(unique, errno, &[]),
            };
        };
        self.waiters.run(job).map(|()| Answer::Later).map_err(|_| libc::EIO)
    }
}
