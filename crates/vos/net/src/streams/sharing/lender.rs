//! The end of a shared connection that has the real socket.

use super::{Schedule, Sharing};
use crate::streams::flow::MAX_RECORD;
use crate::streams::messages::{Note, SharingNote, encode};
use crate::streams::{BUFFER, End, State, Streams};
use dvs_sys::error::SysError;
use dvs_sys::socket::{self, Ahead};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Most bytes of a stream that are copied and not yet read.
pub(in crate::streams) const COPY_WINDOW: usize = 64 << 10;

pub(in crate::streams) struct Lender {
    pub(super) schedule: Schedule,
    /// The bytes or the record at the front of the socket, of which the borrower has a copy.
    copied: Option<Vec<u8>>,
    is_recalling: bool,
    /// The message that passed the socket may still be queued on this node, where another program can receive it.
    pub(super) is_queued: bool,
    /// The monitor has found no other holder.
    pub(super) is_only_holder: bool,
    pub(super) has_requested_shutdown: bool,
    /// The totals of output whose flush the borrower has requested.
    pub(super) flushes: Vec<u64>,
}

impl Lender {
    pub(in crate::streams) fn new(inode: u64, is_queued: bool) -> Lender {
        Lender {
            schedule: Schedule::new(inode, Duration::ZERO),
            copied: None,
            is_recalling: false,
            is_queued,
            is_only_holder: false,
            has_requested_shutdown: false,
            flushes: Vec::new(),
        }
    }

    pub(super) fn has_copies(&self) -> bool {
        self.copied.is_some()
    }

    /// Removes so many bytes, or the record, from the socket. False if another holder has read them.
    pub(super) fn consume(&mut self, end: &End, count: usize) -> bool {
        let Some(mut read) = self.copied.take() else { return false };
        if !end.records && count < read.len() {
            self.copied = Some(read.split_off(count));
        }
        if std::mem::take(&mut self.is_queued) {
            self.schedule.search_now();
        }
        let mut found = vec![0; read.len()];
        let heard = skip_reset(end, || socket::receive_now(&end.socket, &mut found));
        heard.is_ok_and(|it| it.length == read.len() && !it.cut) && found == read
    }

    pub(super) fn recalled(&mut self) {
        (self.copied, self.is_recalling) = (None, false);
    }

    /// Whether the copied input is still at the front of the socket.
    fn is_current(&self, end: &End) -> bool {
        let Some(copied) = &self.copied else { return true };
        // Peeking at an empty socket would take its error from the other holders.
        if waiting(end) < copied.len() {
            return false;
        }
        let mut found = vec![0; copied.len()];
        let heard = skip_reset(end, || socket::peek_now(&end.socket, &mut found));
        heard.is_ok_and(|it| it.length == copied.len() && !it.cut) && found == *copied
    }
}

fn waiting(end: &End) -> usize {
    dvs_sys::pipe::available(&end.socket).unwrap_or(0)
}

/// Repeats a read that a Unix socket has answered with a reset, which it reports once and before its last input.
fn skip_reset<T>(end: &End, mut read: impl FnMut() -> Result<T, SysError>) -> Result<T, SysError> {
    match read() {
        Err(SysError { errno: libc::ECONNRESET, .. }) if end.passes => read(),
        result => result,
    }
}

/// Whether the socket is empty and its peer has stopped writing.
fn is_exhausted(end: &End) -> bool {
    let events = dvs_sys::poll::one(&end.socket, libc::POLLRDHUP, Some(Duration::ZERO));
    events.is_ok_and(|events| events & libc::POLLRDHUP != 0) && waiting(end) == 0
}

/// Peeks at the input after the `copied` bytes. `None` if it is a message with descriptors.
fn peek(end: &End, copied: &[u8], room: usize) -> Result<Option<Vec<u8>>, SysError> {
    BUFFER.with_borrow_mut(|buffer| {
        buffer.resize(buffer.len().max(MAX_RECORD), 0);
        let ahead = skip_reset(end, || socket::look_ahead(&end.socket, buffer, end.records))?;
        let Ahead::Plain(length) = ahead else { return Ok(None) };
        let length = if end.records {
            let heard = socket::peek_now(&end.socket, buffer)?;
            if heard.cut {
                return Err(SysError::new("recvmsg", libc::EMSGSIZE));
            }
            heard.length
        } else {
            length.min(COPY_WINDOW).min(copied.len() + room)
        };
        // If another holder has just read, the copies are stale and nothing may be appended.
        let fresh = buffer.get(..length).and_then(|bytes| bytes.strip_prefix(copied));
        Ok(Some(fresh.unwrap_or_default().to_vec()))
    })
}

impl Streams {
    /// Asks the borrower to discard its unread copies.
    pub(super) fn recall(&self, end: &End, lender: &mut Lender) {
        if lender.has_copies() && !std::mem::replace(&mut lender.is_recalling, true) {
            self.post_sharing(end, SharingNote::Recall);
        }
    }

    /// Recalls copies that another holder has read. True if it has.
    pub(super) fn recall_if_stale(&self, end: &End, lender: &mut Lender) -> bool {
        let is_stale = lender.is_recalling || !lender.is_current(end);
        if is_stale {
            self.recall(end, lender);
        }
        is_stale
    }

    /// Sends copies of a shared socket's new input. True if the socket may be read as an exclusive one.
    pub(in crate::streams) fn copy_input(
        self: &Arc<Self>,
        end: &Arc<End>,
        state: &mut State,
    ) -> Result<bool, i32> {
        let Sharing::Lender(lender) = &mut state.sharing else { return Ok(true) };
        if state.closing && lender.is_only_holder {
            (state.sharing, state.readable) = (Sharing::Exclusive, true);
            return Ok(true);
        }
        if state.closing
            || lender.is_recalling
            || !state.flow.has_begun()
            || !state.passing.may_read()
        {
            return Ok(false);
        }
        if self.recall_if_stale(end, lender) {
            return Ok(false);
        }
        if lender.is_only_holder {
            lender.consume(end, usize::MAX);
            self.post_sharing(end, SharingNote::Exclusive);
            (state.sharing, state.readable) = (Sharing::Exclusive, true);
            return Ok(true);
        }
        if is_exhausted(end) {
            state.readable = true;
            return Ok(!lender.has_copies());
        }
        let (skip, room) = (lender.copied.as_ref().map_or(0, Vec::len), state.flow.room());
        let has_more = if end.records {
            !lender.has_copies()
        } else {
            skip < COPY_WINDOW && skip < waiting(end)
        };
        if !has_more || room == 0 {
            return Ok(false);
        }
        // Another holder can read the input and tell the receiver before the copy is recorded.
        end.has_copies.store(true, Ordering::SeqCst);
        match peek(end, lender.copied.as_deref().unwrap_or_default(), room) {
            Ok(Some(bytes)) if end.records || !bytes.is_empty() => {
                state.flow.sent(bytes.len(), 0);
                self.note_copied(end, state, &bytes);
                let message = encode(end.id, Note::Data(&bytes));
                self.transport.post(end.peer, message).map_err(|_| libc::EHOSTUNREACH)?;
            }
            Ok(None) if skip == 0 => self.take_later(end, state)?,
            Ok(_) | Err(SysError { errno: libc::EAGAIN, .. }) => {}
            Err(error) => return Err(error.errno),
        }
        Ok(false)
    }

    /// Records bytes that are about to be sent, if they are copies.
    pub(in crate::streams) fn note_copied(&self, end: &End, state: &mut State, bytes: &[u8]) {
        if let Sharing::Lender(lender) = &mut state.sharing {
            lender.copied.get_or_insert_default().extend(bytes);
            self.monitor.poll_soon(end, &mut lender.schedule);
        }
    }
}
