//! The mailbox of a ring: one short record in the two cache lines that the reader is looking at anyway.
//!
//! A record in the queue crosses from core to core twice: the word that tells of it, then its own lines. One in the
//! mailbox crosses once. It keeps its place in the queue, which stays unwritten.
//!
//! The mailbox is free again when the *receipt* for its record has come. That travels with the records of the opposite
//! direction, as an acknowledgement of TCP does; so it serves questions and answers, and costs a one-way flow nothing.

use super::{
    Broken, CAPACITY, Consumer, HEAD, LABEL, MAILBOX, Patience, Producer, RECEIPT, TAKEN, room_for,
};
use crate::memory::{LINE, Part};
use crate::process::current_cpu;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Most bytes of a record in the mailbox.
pub const MAX_SHORT: usize = HEAD - MAILBOX;

/// Says which record the mailbox holds: its length, its place in the queue, that it is one, and a bit by which it
/// differs from the one before. 0: none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Label(pub(super) u32);

impl Label {
    const ALTERNATES: u32 = 1;
    const USED: u32 = 2;
    const PLACE: u32 = CAPACITY as u32 - LINE as u32;
    const LENGTH: u32 = CAPACITY.trailing_zeros();

    fn next(self, position: u32, length: usize) -> Label {
        let turn = !self.0 & Label::ALTERNATES;
        Label((length as u32) << Label::LENGTH | position & Label::PLACE | Label::USED | turn)
    }

    #[inline]
    pub(super) fn is_for(self, position: u32) -> bool {
        self.0 & (Label::PLACE | Label::USED) == position & Label::PLACE | Label::USED
    }

    #[inline]
    fn length(self) -> usize {
        (self.0 >> Label::LENGTH) as usize
    }
}

impl Producer {
    /// Lets it use the mailbox. `back`: where the opposite direction is, whose reader is in this process. `None`: that
    /// does not fit there.
    #[must_use]
    pub fn answering(self, back: usize) -> Option<Producer> {
        let back = Part::new(Arc::clone(self.side.memory.whole()), back)?;
        Some(Producer { back: Some(back), ..self })
    }

    /// As [`Producer::push`] of two pieces, by the mailbox. False, and nothing is written: the record is too long for
    /// it, or it is not free.
    #[inline(always)]
    pub fn push_short<const N: usize>(&mut self, head: &[u8; N], body: &[u8]) -> bool {
        let Some(back) = self.back.as_ref().filter(|_| N + body.len() <= MAX_SHORT) else {
            return false;
        };
        let is_free = back.word(RECEIPT).load(Ordering::Acquire) == self.label.0;
        let whole = room_for(N + body.len());
        if !is_free || self.room(whole) != Ok(true) {
            return false;
        }
        self.label = self.label.next(self.tail, N + body.len());
        let memory = &self.side.memory;
        let written = memory.write(MAILBOX, head) && memory.write(MAILBOX + N, body);
        debug_assert!(written, "the mailbox lies within the ring");
        self.side.word(LABEL).store(self.label.0, Ordering::Relaxed);
        self.publish(whole);
        true
    }

    /// Says which record was taken last from the opposite mailbox.
    #[inline(always)]
    pub(super) fn give_receipt(&self) {
        if let Some(back) = &self.back {
            self.side
                .word(RECEIPT)
                .store(back.word(TAKEN).load(Ordering::Acquire), Ordering::Release);
        }
    }

    /// Before a record is written to the queue: one of an earlier round that had its place was read long ago, and must
    /// not be taken for it.
    #[inline]
    pub(super) fn drop_old_label(&self) {
        if self.label.is_for(self.tail) {
            self.side.word(LABEL).store(0, Ordering::Relaxed);
        }
    }
}

impl Consumer {
    /// Tells it where the opposite direction is, as [`Producer::answering`] does.
    #[must_use]
    pub fn answering(self, back: usize) -> Option<Consumer> {
        let back = Part::new(Arc::clone(self.side.memory.whole()), back)?;
        Some(Consumer { back: Some(back), ..self })
    }

    /// Looks for a record for as long as a writer on another CPU needs who answers at once; whether one waits.
    #[inline(always)]
    pub fn glance(&self, patience: &mut Patience) -> bool {
        // The writer's CPU as last seen: to read it anew would be a look that comes too early.
        let is_ready = self.writer_cpu != current_cpu()
            && patience.glance(
                #[inline(always)]
                || {
                    // So the rest of the mailbox comes together with the word that tells of it.
                    self.side.memory.will_read(LINE, LINE);
                    self.ready()
                },
            );
        if is_ready && let Some(back) = &self.back {
            // The lines of the answer travel while the record is looked at.
            back.will_write(0, HEAD);
        }
        is_ready
    }

    /// If the next record is in the mailbox: its first bytes, and how many more it has. It stays there.
    #[inline(always)]
    pub fn peek_short<const N: usize>(&mut self) -> Option<([u8; N], usize)> {
        if self.has_record() != Ok(true) {
            return None;
        }
        let rest = self.short()?.checked_sub(N)?;
        let mut head = [0; N];
        self.side.memory.read(MAILBOX, &mut head).then_some((head, rest))
    }

    /// Takes the record that [`Consumer::peek_short`] has shown, and appends the rest of it to a vector. False, and
    /// nothing: the next record is not such a one.
    #[inline(always)]
    pub fn take_short<const N: usize>(&mut self, into: &mut Vec<u8>) -> bool {
        let Some(length) = self.short().filter(|length| *length >= N) else { return false };
        let done = self.side.memory.append(MAILBOX + N, length - N, into);
        self.free_mailbox();
        self.go_to(self.head.wrapping_add(room_for(length) as u32));
        done
    }

    /// Puts the mailbox's record into its place in the queue, for who reads it as any other.
    #[cold]
    pub(super) fn empty_mailbox(&mut self) -> Result<(), Broken> {
        let length = self.short().ok_or(Broken)?;
        let mut bytes = [0; MAX_SHORT];
        let read = self.side.memory.read(MAILBOX, &mut bytes);
        debug_assert!(read, "the mailbox lies within the ring");
        let position = self.side.write(self.head, &(length as u32).to_le_bytes());
        self.side.write(position, &bytes[..length]);
        self.free_mailbox();
        Ok(())
    }

    /// The length of the next record, if that is in the mailbox and as it should be.
    #[inline(always)]
    fn short(&self) -> Option<usize> {
        let (length, available) = (self.label.length(), self.tail.wrapping_sub(self.head) as usize);
        (self.label.is_for(self.head) && length <= MAX_SHORT && room_for(length) <= available)
            .then_some(length)
    }

    #[inline(always)]
    fn free_mailbox(&mut self) {
        self.side.word(TAKEN).store(std::mem::take(&mut self.label).0, Ordering::Release);
    }
}
