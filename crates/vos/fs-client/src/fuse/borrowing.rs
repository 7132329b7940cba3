//! Attached descriptions that are read or written in many blocks, as by `sed <in >out`.
//!
//! Each block would be a round trip to the description's home. So its offset is *borrowed* for a moment
//! ([`crate::lending`]), and the file is used like any other of the tree: read ahead and written back under the server's
//! recalls. Whoever shares the offset waits until it is back, and finds it where it would natively be.

use super::attached::{AttachedFile, is_attached};
use super::convert;
use super::serve::{Served, Session};
use crate::attach::{Position, UNSEEKABLE};
use crate::cache::Mark;
use crate::gather::MAX_PIECE;
use crate::lending::Seek;
use crate::write_call::WriteCall;
use dvs_fs::messages::{Handle, InodeId, Operation as Ask, Outcome};
use dvs_sys::fuse::reply::Body;
use dvs_sys::fuse::{Device, Header};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Bytes of a block: shorter writes are lines of a log that many share, and longer ones gain nothing.
const BLOCK: RangeInclusive<usize> = 1024..=MAX_PIECE;
/// The offset is borrowed after so many blocks in a row, without a [`PAUSE`] and with nobody else in between.
const BLOCKS: u32 = 16;
const PAUSE: Duration = Duration::from_millis(5);
/// A loan lasts so many times as long as it took to get, within these bounds.
const TRIPS: u32 = 20;
const LOAN: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(200)];
/// Bytes that are read at a time.
const AHEAD: u32 = 256 << 10;
/// With these each write must be done at home.
const AT_HOME: u32 = (libc::O_APPEND | libc::O_SYNC | libc::O_DIRECT).cast_unsigned();

/// Milliseconds after a loan in which a call may still come that has taken the offset during it.
const OUTDATED_FOR: u64 = 1000;

/// At home: an offset that is lent, or was, and is wrong therefore.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lent {
    handle: u64,
    offset: u64,
    until: u64,
}

/// Of one attached description.
#[derive(Debug, Default)]
pub(super) struct Borrowing {
    blocks: u32,
    last: Option<Instant>,
    /// The shared offset after the last block; during a loan the true one.
    offset: u64,
    /// The present loan, by when it began.
    loan: Option<Instant>,
    /// What was read during it: from where, and since when it is true.
    ahead: Option<(u64, Mark, Vec<u8>)>,
    /// The file has been written past the home's kernel.
    has_written: bool,
}

impl Borrowing {
    /// As [`Borrowing::moved`], by the home. A `pread` can have been overtaken by a loan.
    pub(super) fn moved_at_home(&mut self, position: Position, length: usize, offset: u64) {
        if self.loan.is_none() {
            self.moved(position, length, offset);
        }
    }

    /// So many bytes were read or written, and the shared offset is here now.
    fn moved(&mut self, position: Position, length: usize, offset: u64) {
        let follows = match position {
            Position::Sequential => self.offset.checked_add(length as u64) == Some(offset),
            // A shell's `read` goes back to the end of its line.
            Position::At(_) => true,
            Position::Apart(_) => false,
        };
        self.blocks =
            if follows && BLOCK.contains(&length) { self.blocks.saturating_add(1) } else { 0 };
        (self.last, self.offset) = (Some(Instant::now()), offset);
    }

    /// Another request comes. Whether it is worth a loan.
    fn goes_on(&mut self) -> bool {
        if self.loan.is_none() && self.last.is_none_or(|last| last.elapsed() > PAUSE) {
            self.blocks = 0;
        }
        self.loan.is_some() || self.blocks >= BLOCKS
    }

    /// Where a request begins, if the offset is here.
    fn place(&self, position: Position) -> Option<u64> {
        self.loan?;
        Some(if let Position::At(offset) = position { offset } else { self.offset })
    }
}

impl AttachedFile {
    /// Ends a loan, or whichever there is.
    fn return_offset(&self, only: Option<Instant>) {
        let mut state = self.borrowing.lock().unwrap();
        if state.loan.take_if(|loan| only.is_none_or(|only| only == *loan)).is_some() {
            let (began, offset) = (Instant::now(), state.offset);
            // If the home is gone, the next request is told.
            let _ = self.description.return_offset(offset);
            (state.ahead, state.last) = (None, state.last.map(|last| last + began.elapsed()));
        }
    }

    /// `lseek`, here if the offset is borrowed and at its home otherwise.
    pub(super) fn seek_shared(&self, offset: i64, whence: i32) -> Result<u64, i32> {
        if [libc::SEEK_SET, libc::SEEK_CUR].contains(&whence) {
            let mut state = self.borrowing.lock().unwrap();
            if state.loan.is_some() {
                let base = if whence == libc::SEEK_CUR { state.offset.cast_signed() } else { 0 };
                let position = base.checked_add(offset).and_then(|it| u64::try_from(it).ok());
                state.offset = position.ok_or(libc::EINVAL)?;
                return Ok(state.offset);
            }
        } else {
            self.end_borrowing();
        }
        let position = self.description.seek_shared(offset, whence)?;
        let mut state = self.borrowing.lock().unwrap();
        if state.loan.is_none() {
            state.offset = position;
        }
        Ok(position)
    }

    /// The program does something else, or is done: the home has the offset, and its kernel knows the size.
    pub(super) fn end_borrowing(&self) {
        self.return_offset(None);
        self.tell_size();
    }

    fn tell_size(&self) {
        let mut state = self.borrowing.lock().unwrap();
        if state.loan.is_none() && std::mem::take(&mut state.has_written) {
            self.description.learn_size();
        }
    }
}

impl Session {
    /// Borrows the offset if that pays. The file at the server, and whether the loan is new.
    fn borrow(
        &self,
        h: &Header,
        file: &Arc<AttachedFile>,
        position: Position,
    ) -> Option<(InodeId, Handle, bool)> {
        // Watchers hear of a description's writes and of its one closing from the home.
        let is_watched =
            self.client.is_watching() || self.client.watching.elsewhere.load(Ordering::Relaxed);
        // The server lacks the stores of this node's mappings.
        let is_mapped = self.inode(h.node).is_ok_and(|it| self.client.mapped.uses_token(it));
        if is_watched || is_mapped || matches!(position, Position::Apart(_)) {
            file.end_borrowing();
            return None;
        }
        (file.flags & (AT_HOME | UNSEEKABLE) == 0 && file.borrowing.lock().unwrap().goes_on())
            .then_some(())?;
        let inode = self.inode(h.node).ok()?;
        let handle = self.side_handle(h, inode, file);
        let mut state = file.borrowing.lock().unwrap();
        if state.loan.is_some() {
            return Some((inode, handle.ok()?, false));
        }
        let (began, blocks) = (Instant::now(), std::mem::take(&mut state.blocks));
        let (handle, offset) = (handle.ok()?, file.description.borrow_offset().ok()?);
        if offset == state.offset {
            state.blocks = blocks;
        }
        (state.loan, state.offset) = (Some(began), offset);
        drop(state);
        let (lent, time) =
            (Arc::downgrade(file), (began.elapsed() * TRIPS).clamp(LOAN[0], LOAN[1]));
        let end = move || {
            std::thread::sleep(time);
            lent.upgrade().inspect(|file| file.return_offset(Some(began)));
            // Not between two loans, since it recalls what is held back.
            std::thread::sleep(time);
            lent.upgrade().inspect(|file| file.tell_size());
        };
        if self.waiters.run(end).is_err() {
            file.return_offset(None);
        }
        Some((inode, handle, true))
    }

    /// Reads with a borrowed offset. `None`: the home has it, and is to do this.
    pub(super) fn read_borrowed(
        &self,
        h: &Header,
        file: &Arc<AttachedFile>,
        position: Position,
        length: usize,
    ) -> Option<Vec<u8>> {
        let (inode, handle, _) = self.borrow(h, file, position)?;
        let take = || {
            let mut state = file.borrowing.lock().unwrap();
            let (place, (from, mark, data)) = (state.place(position)?, state.ahead.as_ref()?);
            let skipped = usize::try_from(place.checked_sub(*from)?).ok()?;
            let block = data.get(skipped..)?.get(..length)?.to_vec();
            (!self.client.has_changed_since(*mark, inode)).then_some(())?;
            state.moved(position, length, place + length as u64);
            Some(block)
        };
        let block = take().or_else(|| {
            let (offset, mark) =
                (file.borrowing.lock().unwrap().place(position)?, self.client.mark());
            let read = Ask::Read { inode, handle, offset, length: AHEAD };
            let Outcome::Data(data) =
                self.client.perform(convert::credentials(h), read).ok()?.outcome
            else {
                return None;
            };
            let mut state = file.borrowing.lock().unwrap();
            state.ahead = state.loan.map(|_| (offset, mark, data));
            drop(state);
            take()
        });
        // The file's end, an error, or somebody writes to it.
        if block.is_none() && file.borrowing.lock().unwrap().loan.is_some() {
            file.return_offset(None);
            file.borrowing.lock().unwrap().blocks = 0;
        }
        block
    }

    /// Writes likewise; how many bytes.
    pub(super) fn write_borrowed(
        &self,
        h: &Header,
        file: &Arc<AttachedFile>,
        position: Position,
        (data, kill_privileges): (&[u8], bool),
    ) -> Option<Result<u32, i32>> {
        let ((inode, handle, is_new), credentials) =
            (self.borrow(h, file, position)?, convert::credentials(h));
        let mut state = file.borrowing.lock().unwrap();
        // The loan does not end in the middle of a write, whose length is not known before.
        let offset = state.place(position)?;
        let (append, data) = (false, data.to_vec().into());
        let written = self.client.perform(
            credentials,
            Ask::Write { inode, handle, offset, append, kill_privileges, data },
        );
        let written = written.and_then(|answer| match answer.outcome {
            Outcome::Written { length, .. } => Ok(length),
            _ => Err(libc::EIO),
        });
        let length = written.unwrap_or(0);
        state.moved(position, length as usize, offset.saturating_add(length.into()));
        state.has_written = true;
        drop(state);
        if is_new {
            self.client.ask_to_gather(credentials, (inode, handle), offset);
        }
        // This kernel can have the file by its name, too, and the server recalls nothing from who writes.
        self.client.invalidators().iter().for_each(|kernel| kernel.content(inode));
        Some(written)
    }

    /// Answers a lender's seek when the offset is back.
    pub(super) fn lend(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        handle: u64,
        seek: Seek,
    ) -> Served {
        // The offset of an attached description is not this kernel's.
        let is_own = |(_, flags): &(u64, u32)| flags & AT_HOME == 0 && !is_attached(handle);
        let (offset, flags) = seek.state().filter(is_own).ok_or(libc::ENXIO)?;
        let lent = move |until| Some(Lent { handle, offset, until });
        self.node(h.node, |node| node.lent = lent(u64::MAX))?;
        let (session, header) = (Arc::clone(self), *h);
        self.later(device, h, libc::ENXIO, move || {
            let (returned, client) = ((seek.lend)(offset), &session.client);
            let outdated = lent(client.now() + OUTDATED_FOR).filter(|_| returned != Some(offset));
            session.node(header.node, |node| node.lent = outdated)?;
            let offset = match returned {
                Some(offset) => offset,
                None if flags.cast_signed() & libc::O_ACCMODE == libc::O_RDONLY => offset,
                // Nobody knows how far the lost one has written; at the end nothing is overwritten.
                None => {
                    let inode = session.inode(header.node)?;
                    offset.max(client.attributes(convert::credentials(&header), inode)?.0.size)
                }
            };
            let mut body = Body::new();
            body.u64(offset);
            Ok(body.bytes().to_vec())
        })
    }

    /// `copy_file_range` takes an offset without its lock. If that may have been during a loan it is refused, after which
    /// programs read and write.
    pub(super) fn refuse_lent(&self, node: u64, place: (u64, u64)) -> Result<(), i32> {
        let is_it = |it: Lent| (it.handle, it.offset) == place && self.client.now() < it.until;
        if self.node(node, |node| node.lent.is_some_and(is_it))? {
            Err(libc::EINVAL)
        } else {
            Ok(())
        }
    }

    /// The same for `sendfile` and `splice`, which arrive as ordinary writes.
    pub(super) fn refuse_lent_splice(&self, h: &Header, place: (u64, u64)) -> Result<(), i32> {
        match self.refuse_lent(h.node, place) {
            Err(libc::EINVAL) if self.hooks.write_call(h.pid) != Some(WriteCall::Splice) => Ok(()),
            result => result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_and_blocks_between_those_of_others_do_not_count() {
        let blocks = |length: usize, stride: u64| {
            let mut state = Borrowing::default();
            (1..=20).for_each(|turn| state.moved(Position::Sequential, length, turn * stride));
            state.blocks
        };
        assert_eq!([blocks(4096, 4096), blocks(80, 80), blocks(4096, 4097)], [20, 0, 0]);
    }
}
