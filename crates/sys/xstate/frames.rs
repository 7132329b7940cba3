//! Stores the part of the XSAVE area that the signal frames of User-Mode Linux 6.1 omit.
//!
//! The kernel copies only the *head* of a thread's area to a frame and back. The *tail* holds the AVX-512 registers.
//! Both get a serial number in unused bytes whenever the kernel reads the area. The tail is stored when a handler
//! starts, and different numbers show that a handler has returned.

use core::ops::Range;

/// The size of the kernel's copy of a thread's area.
pub(crate) const AREA_BYTES: usize = 2696;
const HEAD_BYTES: usize = 832;
const HEAD_SERIAL: Range<usize> = 416..420;
const STACK_POINTER: Range<usize> = 424..432;
/// The padding after PKRU, or beyond the host's area.
const TAIL_SERIAL: Range<usize> = 2692..AREA_BYTES;
/// How many handlers can be running. Those that never return count until they are the oldest.
const CAPACITY: usize = 1024;

pub(crate) type Area = [u8; AREA_BYTES];

#[derive(Clone, Copy)]
struct Entry {
    serial: [u8; 4],
    /// The entry outlives the handler, because a handler that forks returns twice.
    is_running: bool,
    last_use: u64,
}

/// The tail of a handler that has returned is no longer stored.
pub(crate) struct Evicted;

pub(crate) struct Frames {
    reads: u32,
    uses: u64,
    entries: [Entry; CAPACITY],
    tails: [[u8; AREA_BYTES - HEAD_BYTES]; CAPACITY],
}

impl Frames {
    pub(crate) const EMPTY: Frames = Frames {
        reads: 0,
        uses: 0,
        entries: [Entry { serial: [0; 4], is_running: false, last_use: 0 }; CAPACITY],
        tails: [[0; AREA_BYTES - HEAD_BYTES]; CAPACITY],
    };

    /// Marks an area that the kernel has read from a thread with this stack pointer.
    pub(crate) fn mark(&mut self, area: &mut Area, stack_pointer: u64) {
        self.reads = self.reads.checked_add(1).unwrap_or(1);
        area[HEAD_SERIAL].copy_from_slice(&self.reads.to_ne_bytes());
        area[TAIL_SERIAL].copy_from_slice(&self.reads.to_ne_bytes());
        area[STACK_POINTER].copy_from_slice(&stack_pointer.to_ne_bytes());
    }

    /// Prepares an area for the host. `frame` is the stack pointer if the thread resumes at the start of a handler.
    pub(crate) fn resume(&mut self, area: &mut Area, frame: Option<u64>) -> Result<(), Evicted> {
        let mut serial = [0; 4];
        serial.copy_from_slice(&area[HEAD_SERIAL]);
        // A program has made this frame itself.
        let is_unmarked = serial == [0; 4];
        let has_returned = !is_unmarked && area[TAIL_SERIAL] != serial;
        // A fault at a handler's first instruction leaves the stack pointer as it was.
        let has_started = frame.is_some_and(|it| area[STACK_POINTER] != it.to_ne_bytes());
        if has_returned || has_started {
            let slots = self.entries.iter_mut().zip(&mut self.tails);
            let best =
                slots.min_by_key(|(it, _)| (it.serial != serial, it.is_running, it.last_use));
            let (entry, tail) = best.ok_or(Evicted)?;
            match (has_returned, entry.serial == serial) {
                (true, true) => area[HEAD_BYTES..].copy_from_slice(tail),
                (true, false) => return Err(Evicted),
                (false, _) => tail.copy_from_slice(&area[HEAD_BYTES..]),
            }
            self.uses += 1;
            *entry = Entry { serial, is_running: has_started, last_use: self.uses };
        }
        for unused in [HEAD_SERIAL, STACK_POINTER, TAIL_SERIAL] {
            area[unused].fill(0);
        }
        Ok(())
    }
}
