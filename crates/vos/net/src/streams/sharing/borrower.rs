//! The end of a shared connection whose program has a stand-in socket.
//!
//! Only the stand-in itself shows how much is unread, and only until its last close. So input is written to it only
//! while this end has a duplicate. That hides the program's close, which the monitor has to find.

use super::flush::Flushes;
use super::{Schedule, Sharing};
use crate::streams::messages::SharingNote;
use crate::streams::{COPY_WINDOW, End, State, Streams};
use dvs_sys::socket;
use std::os::fd::OwnedFd;
use std::time::Duration;

/// Most connections are exclusive after this time, and need no search.
const FIRST_SEARCH: Duration = Duration::from_millis(10);

pub(in crate::streams) struct Borrower {
    pub(super) schedule: Schedule,
    /// `None` while the stand-in is closed, or in a message that no program has received.
    pub(super) duplicate: Option<OwnedFd>,
    /// No holder was found, so the duplicate is closed as soon as the stand-in is empty.
    has_no_holder: bool,
    /// Bytes written to the stand-in.
    written: u64,
    /// Bytes or records that were written to it and not reported as read.
    unreported: usize,
    pub(super) is_recalled: bool,
    pub(super) must_shut_down: bool,
    pub(super) was_shut_down: bool,
    pub(super) flushes: Flushes,
}

impl Borrower {
    pub(in crate::streams) fn new(inode: u64, duplicate: OwnedFd) -> Borrower {
        Borrower {
            schedule: Schedule::new(inode, FIRST_SEARCH),
            duplicate: Some(duplicate),
            has_no_holder: false,
            written: 0,
            unreported: 0,
            is_recalled: false,
            must_shut_down: false,
            was_shut_down: false,
            flushes: Flushes::default(),
        }
    }

    pub(super) fn accepts_input(&self) -> bool {
        self.duplicate.is_some() && !self.has_no_holder && !self.is_recalled
    }

    pub(super) fn has_copies(&self) -> bool {
        self.unreported > 0
    }

    /// Bytes or records that the program has not read.
    fn unread(&self, end: &End) -> usize {
        let Some(duplicate) = &self.duplicate else { return self.unreported };
        if end.records {
            return usize::from(!socket::is_all_read(&end.socket));
        }
        // Asked first, so that bytes which arrive in between count twice rather than not at all.
        let arrived = if end.passes { None } else { socket::bytes_received(duplicate).ok() };
        let in_transit = arrived.map_or(0, |arrived| self.written.saturating_sub(arrived));
        dvs_sys::pipe::available(duplicate).unwrap_or(self.unreported) + in_transit as usize
    }

    /// Discards the input that has arrived in the stand-in.
    fn discard_input(&mut self, end: &End) {
        let mut buffer = vec![0; COPY_WINDOW];
        while self.unread(end) > 0
            && let Some(duplicate) = &self.duplicate
            && let Ok(heard) = socket::receive_now(duplicate, &mut buffer)
            && (end.records || heard.length > 0)
        {
            let count = if end.records { 1 } else { heard.length };
            self.unreported = self.unreported.saturating_sub(count);
        }
    }
}

impl Streams {
    /// Records bytes that were written to the end's socket, if they are copies.
    pub(in crate::streams) fn note_written(&self, end: &End, state: &mut State, length: usize) {
        if let Sharing::Borrower(borrower) = &mut state.sharing {
            borrower.written += length as u64;
            borrower.unreported += if end.records { 1 } else { length };
            self.monitor.poll_soon(end, &mut borrower.schedule);
        }
    }

    /// Reports what the program has read. Called before its output is sent, which may be the answer to that input.
    pub(super) fn report_reads(&self, end: &End, state: &mut State) {
        if let Sharing::Borrower(borrower) = &mut state.sharing
            && borrower.has_copies()
            && let read @ 1.. = borrower.unreported.saturating_sub(borrower.unread(end))
        {
            borrower.unreported -= read;
            self.post_sharing(end, SharingNote::Read(u32::try_from(read).unwrap_or(u32::MAX)));
        }
    }

    /// Applies the result of a search for the stand-in's holders.
    pub(super) fn update_holder(&self, end: &End, borrower: &mut Borrower) {
        let Some(holder) = borrower.schedule.holder else {
            if !std::mem::replace(&mut borrower.has_no_holder, true) && borrower.has_copies() {
                self.post_sharing(end, SharingNote::Recall);
            }
            return;
        };
        let inode = borrower.schedule.inode;
        borrower.duplicate = borrower.duplicate.take().or_else(|| holder.duplicate(inode));
        borrower.has_no_holder = false;
    }

    /// Reports reads, and carries out the lender's requests as far as possible.
    pub(in crate::streams) fn pump_borrower(&self, end: &End, state: &mut State) {
        if let Sharing::Borrower(borrower) = &mut state.sharing
            && borrower.is_recalled
        {
            borrower.discard_input(end);
        }
        self.report_reads(end, state);
        let Sharing::Borrower(borrower) = &mut state.sharing else { return };
        if borrower.is_recalled {
            while let Some(length) = state.flow.next().map(<[u8]>::len)
                && (state.flow.next_passes() == 0 || state.passing.discard_next())
            {
                self.grant(end, state.flow.took(length));
            }
            if state.flow.next().is_none() && !borrower.has_copies() {
                borrower.is_recalled = false;
                self.post_sharing(end, SharingNote::Recalled);
            }
        }
        if let Some(duplicate) = &borrower.duplicate
            && std::mem::take(&mut borrower.must_shut_down)
        {
            borrower.was_shut_down = true;
            self.monitor.shut_down(duplicate);
        }
        if borrower.has_no_holder && !borrower.has_copies() && borrower.duplicate.is_some() {
            self.retain_flush(end, borrower, &state.flow);
            borrower.duplicate = None;
        }
    }
}
