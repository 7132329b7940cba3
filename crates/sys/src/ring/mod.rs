//! A queue of records in shared memory, from one process to another: one direction of a carrier.
//!
//! ```text
//!    0  u32 tail: bytes ever written       256  u32 the reader sleeps
//!    4  u32 the writer's CPU               384  u32 the writer sleeps
//!    8  u32 label of the mailbox           512  `CAPACITY` bytes: records, each a u32 length and
//!   12  u32 receipt for the opposite one        as many bytes, filled up to whole cache lines
//!   16  the mailbox (`mailbox.rs`)
//!  128  u32 head: bytes ever read
//!  132  u32 label that was taken last
//! ```
//! What a message costs between two cores is mostly the cache lines that go from one to the other, so a
//! record shares none with the next one, and both sides ask for them before they are needed.
//!
//! The other side may be hostile and write anything anywhere at any time. So each shared word is read
//! once for each decision and checked, positions of our own are kept outside, and a record is copied
//! out before it is looked at: at worst we receive nonsense, or [`Broken`], or nothing.

mod mailbox;
mod patience;
mod signal;

pub use mailbox::MAX_SHORT;
pub use patience::Patience;

use crate::futex;
use crate::memory::{LINE, Part, SharedMemory};
use crate::process::current_cpu;
use mailbox::Label;
use signal::Flag;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering, fence};

/// Bytes of records that fit; a power of two.
pub const CAPACITY: usize = 256 << 10;
/// Bytes of shared memory of one direction.
pub const SIZE: usize = HEADER + CAPACITY;
/// Most bytes of one record: a part of the ring, so that both sides can work at the same time.
pub const MAX_RECORD: usize = PART as usize - 4;
/// A quarter of the ring, and the longest record with its length.
const PART: u32 = CAPACITY as u32 / 4;
/// Short records have so many bytes with their length.
const SHORT: usize = 2 * LINE;

const HEADER: usize = 512;
const TAIL: usize = 0;
const WRITER_CPU: usize = 4;
const LABEL: usize = 8;
const RECEIPT: usize = 12;
const MAILBOX: usize = 16;
const HEAD: usize = 128;
const TAKEN: usize = 132;
const READER_SLEEPS: usize = 256;
const WRITER_SLEEPS: usize = 384;

/// Bytes of the queue that a record takes.
#[inline]
const fn room_for(length: usize) -> usize {
    (4 + length + LINE - 1) & !(LINE - 1)
}

/// The other side wrote what no honest one does. The ring is of no use any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the other side of a shared ring broke it")]
pub struct Broken;

impl Flag for AtomicU32 {
    fn get(&self) -> u32 {
        self.load(Ordering::Relaxed)
    }
    fn clear(&self) {
        self.store(0, Ordering::Relaxed);
    }
    fn exchange(&self, value: u32) -> u32 {
        self.swap(value, Ordering::AcqRel)
    }
    fn barrier() {
        fence(Ordering::SeqCst);
    }
}

/// A word of the ring that a side sleeps on, while it is 1.
#[derive(Debug, Clone)]
pub struct Bell {
    memory: Part<SIZE>,
    at: usize,
}

impl Bell {
    /// For [`futex::wait_any`], with the value 1.
    #[must_use]
    pub fn word(&self) -> &AtomicU32 {
        self.memory.word(self.at)
    }
}

/// What both sides have.
#[derive(Debug)]
struct Side {
    memory: Part<SIZE>,
    /// The CPU that the other side was told.
    cpu: u32,
}

impl Side {
    /// `None`: the memory does not reach so far.
    fn new(memory: Arc<SharedMemory>, at: usize) -> Option<Side> {
        let memory = Part::new(memory, at).filter(|_| at.is_multiple_of(128))?;
        Some(Side { memory, cpu: u32::MAX })
    }

    #[inline(always)]
    fn word(&self, offset: usize) -> &AtomicU32 {
        self.memory.word(offset)
    }

    fn bell(&self, offset: usize) -> Bell {
        Bell { memory: self.memory.clone(), at: offset }
    }

    #[inline]
    fn tell_cpu(&mut self) {
        let cpu = current_cpu();
        if cpu != self.cpu {
            self.cpu = cpu;
            self.word(WRITER_CPU).store(cpu, Ordering::Relaxed);
        }
    }

    #[inline]
    fn ring(&self, flag: usize) {
        let flag = self.word(flag);
        if signal::wanted(flag) {
            futex::wake(flag, 1);
        }
    }

    #[inline]
    fn data(&self, position: u32) -> (usize, usize) {
        let offset = position as usize % CAPACITY;
        (HEADER + offset, CAPACITY - offset)
    }

    #[inline]
    fn write(&self, position: u32, bytes: &[u8]) -> u32 {
        let (at, rest) = self.data(position);
        let written = if bytes.len() <= rest {
            self.memory.write(at, bytes)
        } else {
            let (first, second) = bytes.split_at(rest);
            self.memory.write(at, first) && self.memory.write(self.data(0).0, second)
        };
        debug_assert!(written, "positions are taken modulo the capacity");
        position.wrapping_add(bytes.len() as u32)
    }
}

/// The writing side.
#[derive(Debug)]
pub struct Producer {
    side: Side,
    tail: u32,
    /// Where the reader was when it was last looked at.
    head: u32,
    /// The opposite direction, if the mailbox is used; and what was put into that last.
    back: Option<Part<SIZE>>,
    label: Label,
}

impl Producer {
    /// The writer of the direction at an offset (a multiple of 128) of fresh memory. `None`: it does
    /// not fit there.
    #[must_use]
    pub fn new(memory: Arc<SharedMemory>, at: usize) -> Option<Producer> {
        let side = Side::new(memory, at)?;
        Some(Producer { side, tail: 0, head: 0, back: None, label: Label::default() })
    }

    #[inline]
    fn room(&mut self, wanted: usize) -> Result<bool, Broken> {
        let used = self.tail.wrapping_sub(self.head) as usize;
        if used + wanted <= CAPACITY {
            return Ok(true);
        }
        let head = self.side.word(HEAD).load(Ordering::Acquire);
        let used = self.tail.wrapping_sub(head) as usize;
        if used > CAPACITY {
            return Err(Broken);
        }
        self.head = head;
        Ok(used + wanted <= CAPACITY)
    }

    /// Writes one record, made of pieces, and wakes the reader if it sleeps. False: there is no room
    /// now. Never blocks.
    ///
    /// # Errors
    /// The reader broke the ring.
    ///
    /// # Panics
    /// When the record is longer than [`MAX_RECORD`].
    #[inline]
    pub fn push(&mut self, pieces: &[&[u8]]) -> Result<bool, Broken> {
        let length: usize = pieces.iter().map(|piece| piece.len()).sum();
        assert!(length <= MAX_RECORD, "a record of {length} bytes");
        let whole = room_for(length);
        if !self.room(whole)? {
            return Ok(false);
        }
        let mut position = self.side.write(self.tail, &(length as u32).to_le_bytes());
        for piece in pieces {
            position = self.side.write(position, piece);
        }
        self.drop_old_label();
        self.publish(whole);
        // The reader has had these lines. They come back while it is at work.
        let (at, rest) = self.side.data(self.tail);
        self.side.memory.will_write(at, rest.min(SHORT));
        Ok(true)
    }

    /// Lets the reader see a record that takes so much of the queue.
    #[inline(always)]
    fn publish(&mut self, whole: usize) {
        self.give_receipt();
        self.tail = self.tail.wrapping_add(whole as u32);
        self.side.word(TAIL).store(self.tail, Ordering::Release);
        self.side.tell_cpu();
        self.side.ring(READER_SLEEPS);
    }

    /// Says that we are going to sleep, on [`Producer::bell`], until there is room for any record.
    /// False: there is.
    ///
    /// # Errors
    /// The reader broke the ring.
    pub fn sleep(&mut self) -> Result<bool, Broken> {
        signal::announce(self.side.word(WRITER_SLEEPS));
        let room = self.room(PART as usize)?;
        if room {
            self.side.word(WRITER_SLEEPS).clear();
        }
        Ok(!room)
    }

    /// What the reader rings when there is room.
    #[must_use]
    pub fn bell(&self) -> Bell {
        self.side.bell(WRITER_SLEEPS)
    }
}

/// The reading side.
#[derive(Debug)]
pub struct Consumer {
    side: Side,
    head: u32,
    /// Where the writer was when it was last looked at.
    tail: u32,
    /// That of the mailbox then; it holds for all records before `tail`.
    label: Label,
    /// And the writer's CPU.
    writer_cpu: u32,
    /// The opposite direction, if its mailbox is used.
    back: Option<Part<SIZE>>,
    /// Where we are in a record that is being read, and how much of it is left.
    position: u32,
    left: usize,
}

impl Consumer {
    /// The reader of the direction at an offset of fresh memory, see [`Producer::new`].
    #[must_use]
    pub fn new(memory: Arc<SharedMemory>, at: usize) -> Option<Consumer> {
        let side = Side::new(memory, at)?;
        Some(Consumer {
            side,
            head: 0,
            tail: 0,
            label: Label::default(),
            writer_cpu: u32::MAX,
            back: None,
            position: 0,
            left: 0,
        })
    }

    /// Whether a record waits. Cheap: one read of a word that only changes when one comes.
    #[must_use]
    #[inline]
    pub fn ready(&self) -> bool {
        self.tail != self.head || self.side.word(TAIL).load(Ordering::Acquire) != self.head
    }

    /// Begins to read the next record; its length, or `None` if there is none. What is read of it is
    /// copied out by [`Consumer::read`] and [`Consumer::append`]; [`Consumer::end`] goes on.
    ///
    /// # Errors
    /// The writer broke the ring.
    #[inline]
    pub fn begin(&mut self) -> Result<Option<usize>, Broken> {
        if !self.has_record()? {
            return Ok(None);
        }
        if self.label.is_for(self.head) {
            self.empty_mailbox()?;
        }
        let available = self.tail.wrapping_sub(self.head) as usize;
        self.position = self.head;
        let (at, rest) = self.side.data(self.head);
        self.side.memory.will_read(at, rest.min(available).min(SHORT));
        self.left = 4;
        let mut length = [0; 4];
        self.read(&mut length);
        let length = u32::from_le_bytes(length) as usize;
        if length > MAX_RECORD || room_for(length) > available {
            return Err(Broken);
        }
        self.left = length;
        Ok(Some(length))
    }

    #[inline(always)]
    fn has_record(&mut self) -> Result<bool, Broken> {
        if self.tail == self.head {
            let tail = self.side.word(TAIL).load(Ordering::Acquire);
            if tail == self.head {
                return Ok(false);
            }
            if tail.wrapping_sub(self.head) as usize > CAPACITY
                || !(tail as usize).is_multiple_of(LINE)
            {
                return Err(Broken);
            }
            self.tail = tail;
            self.label = Label(self.side.word(LABEL).load(Ordering::Relaxed));
            self.writer_cpu = self.side.word(WRITER_CPU).load(Ordering::Relaxed);
        }
        Ok(true)
    }

    /// Copies the next bytes of the record out; false, and nothing, if it has fewer left.
    #[inline]
    pub fn read(&mut self, into: &mut [u8]) -> bool {
        if into.len() > self.left {
            return false;
        }
        let (at, rest) = self.side.data(self.position);
        let done = if into.len() <= rest {
            self.side.memory.read(at, into)
        } else {
            let (first, second) = into.split_at_mut(rest);
            self.side.memory.read(at, first) && self.side.memory.read(self.side.data(0).0, second)
        };
        self.advance(into.len());
        done
    }

    /// Appends all that is left of the record to a vector.
    #[inline]
    pub fn append(&mut self, into: &mut Vec<u8>) {
        let length = self.left;
        let (at, rest) = self.side.data(self.position);
        let first = length.min(rest);
        let done = self.side.memory.append(at, first, into)
            && (first == length
                || self.side.memory.append(self.side.data(0).0, length - first, into));
        debug_assert!(done, "positions are taken modulo the capacity");
        self.advance(length);
    }

    fn advance(&mut self, length: usize) {
        self.position = self.position.wrapping_add(length as u32);
        self.left -= length;
    }

    /// Gives the room of the record back, and wakes the writer if it sleeps and there is much now.
    #[inline]
    pub fn end(&mut self) {
        let end = self.position.wrapping_add(self.left as u32);
        self.left = 0;
        self.go_to(end.wrapping_add(LINE as u32 - 1) & !(LINE as u32 - 1));
    }

    #[inline(always)]
    fn go_to(&mut self, head: u32) {
        let before = std::mem::replace(&mut self.head, head);
        self.side.word(HEAD).store(self.head, Ordering::Release);
        // To look whether it sleeps costs as much as a record, so that is done once in each part of the
        // ring. A writer goes to sleep when more than three parts are to be read, so the last look that
        // is due then comes later, with less than a part left.
        let next_part = before / PART != self.head / PART;
        if next_part && self.tail.wrapping_sub(self.head) as usize <= CAPACITY / 2 {
            self.side.ring(WRITER_SLEEPS);
        }
    }

    /// Whether the writer was last seen on the CPU that we are on: then it cannot write while we
    /// spin.
    #[must_use]
    #[inline]
    pub fn shares_cpu(&self) -> bool {
        self.side.word(WRITER_CPU).load(Ordering::Relaxed) == current_cpu()
    }

    /// Says that we are going to sleep, on [`Consumer::bell`], until a record comes. False: one is
    /// there.
    #[must_use]
    pub fn sleep(&self) -> bool {
        let word = self.side.word(READER_SLEEPS);
        signal::announce(word);
        let ready = self.ready();
        if ready {
            word.clear();
        }
        !ready
    }

    /// What the writer rings when a record comes.
    #[must_use]
    pub fn bell(&self) -> Bell {
        self.side.bell(READER_SLEEPS)
    }

    /// We are awake again, whoever woke us.
    pub fn awake(&self) {
        self.side.word(READER_SLEEPS).clear();
    }
}

#[cfg(test)]
mod tests;
