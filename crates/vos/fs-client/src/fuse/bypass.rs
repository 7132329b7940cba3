//! Writes that bypass the page cache, beside pages of the same file.
//!
//! The kernel drops the pages that such a write touches *before* it sends it. One that a mapping reads in between lacks
//! the write, and undoes it when it is written back. So where pages may have been read, they are dropped once more before
//! the write is answered; and until then what is written back gets its bytes.

use dvs_fs::bytes::SharedBytes;
use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

/// The part of a file from the first to the last byte that the kernel has read for its page cache.
#[derive(Debug, Clone, Default)]
pub(super) struct Paged(Range<u64>);

impl Paged {
    pub(super) fn add(&mut self, part: Range<u64>) {
        let start = if self.0.is_empty() { part.start } else { self.0.start.min(part.start) };
        self.0 = start..self.0.end.max(part.end);
    }

    pub(super) fn meets(&self, part: &Range<u64>) -> bool {
        !common(&self.0, part).is_empty()
    }
}

/// Detects a page that was dropped and read again while a buffered write to it was on its way to the server. Like a
/// page that was bypassed, it lacks the write.
#[derive(Debug, Clone, Default)]
pub(super) struct Refills {
    /// What was read since the last buffered write.
    read: Paged,
    /// The kernel's number of the last read request.
    last_read: u64,
    /// The kernel was told to drop pages since that write.
    pub(super) was_dropped: bool,
}

impl Refills {
    pub(super) fn note_read(&mut self, request: u64, part: Range<u64>) {
        self.read.add(part);
        self.last_read = self.last_read.max(request);
    }

    /// The server has done a buffered write. Whether a page may lack it.
    pub(super) fn end_write(&mut self, request: u64, part: &Range<u64>) -> bool {
        let Refills { read, last_read, was_dropped } = std::mem::take(self);
        read.meets(part) && (was_dropped || last_read > request)
    }
}

/// So many bytes from an offset on.
pub(super) fn part(offset: u64, length: usize) -> Range<u64> {
    offset..offset.saturating_add(length as u64)
}

fn common(one: &Range<u64>, other: &Range<u64>) -> Range<u64> {
    one.start.max(other.start)..one.end.min(other.end)
}

#[derive(Debug)]
struct Write {
    number: u64,
    node: u64,
    part: Range<u64>,
    /// `None`: pages are written back.
    bypassing: Option<SharedBytes>,
}

#[derive(Debug, Default)]
struct State {
    last: u64,
    /// Oldest first; one for each thread that serves a request at most.
    writes: Vec<Write>,
    /// How many threads wait for one of them to end.
    waiting: usize,
}

/// The writes of a mount that are under way.
#[derive(Debug, Default)]
pub(super) struct Writes {
    state: Mutex<State>,
    ended: Condvar,
}

/// One of them, until this is dropped.
pub(super) struct UnderWay(Arc<Writes>, u64);

impl Writes {
    /// A write bypasses the pages. Returns when those that were on their way back without it have arrived.
    pub(super) fn bypass(self: &Arc<Self>, node: u64, offset: u64, data: &SharedBytes) -> UnderWay {
        let (mut state, part) = (self.state.lock().unwrap(), part(offset, data.len()));
        let own = self.add(&mut state, node, part.clone(), Some(data.clone()));
        let is_before = |write: &Write| {
            (write.number < own.1 && write.node == node && write.bypassing.is_none())
                && !common(&write.part, &part).is_empty()
        };
        while state.writes.iter().any(is_before) {
            state.waiting += 1;
            state = self.ended.wait(state).unwrap();
            state.waiting -= 1;
        }
        own
    }

    /// Whether a write to this file has yet to be answered.
    pub(super) fn is_writing(&self, node: u64) -> bool {
        self.state.lock().unwrap().writes.iter().any(|write| write.node == node)
    }

    /// An append bypasses the pages; none that is written back reaches so far.
    pub(super) fn append(self: &Arc<Self>, node: u64) -> UnderWay {
        self.add(&mut self.state.lock().unwrap(), node, 0..0, Some(Vec::new().into()))
    }

    /// Pages are written back: `data` gets what bypasses them just now.
    pub(super) fn write_back(
        self: &Arc<Self>,
        node: u64,
        offset: u64,
        data: &mut SharedBytes,
    ) -> UnderWay {
        let (mut state, part) = (self.state.lock().unwrap(), part(offset, data.len()));
        for write in state.writes.iter().filter(|write| write.node == node) {
            let both = common(&write.part, &part);
            let Some(bytes) = write.bypassing.as_ref().filter(|_| !both.is_empty()) else {
                continue;
            };
            let within = |start| (both.start - start) as usize..(both.end - start) as usize;
            let mut mended = data.to_vec();
            mended[within(offset)].copy_from_slice(&bytes[within(write.part.start)]);
            *data = mended.into();
        }
        self.add(&mut state, node, part, None)
    }

    fn add(
        self: &Arc<Self>,
        state: &mut MutexGuard<'_, State>,
        node: u64,
        part: Range<u64>,
        bypassing: Option<SharedBytes>,
    ) -> UnderWay {
        state.last += 1;
        let number = state.last;
        state.writes.push(Write { number, node, part, bypassing });
        UnderWay(Arc::clone(self), number)
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        let mut state = self.0.state.lock().unwrap();
        state.writes.retain(|write| write.number != self.1);
        if state.waiting > 0 {
            self.0.ended.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(text: &str) -> SharedBytes {
        text.as_bytes().to_vec().into()
    }

    #[test]
    fn pages_get_what_bypasses_them_while_that_is_under_way() {
        let writes = Arc::<Writes>::default();
        let written_back = |node| {
            let mut pages = bytes("......");
            writes.write_back(node, 10, &mut pages);
            pages
        };
        let both = [writes.bypass(1, 8, &bytes("abcd")), writes.bypass(1, 15, &bytes("xyz"))];
        assert_eq!([written_back(1), written_back(2)], [bytes("cd...x"), bytes("......")]);
        drop(both);
        assert_eq!(written_back(1), bytes("......"));
    }

    #[test]
    fn a_write_waits_for_pages_that_lack_it_and_for_no_others() {
        let writes = Arc::<Writes>::default();
        let pages = writes.write_back(1, 10, &mut bytes("......"));
        writes.bypass(1, 16, &bytes("behind"));
        writes.bypass(2, 10, &bytes("other"));
        std::thread::scope(|scope| {
            let write = scope.spawn(|| drop(writes.bypass(1, 15, &bytes("a"))));
            while writes.state.lock().unwrap().waiting == 0 {
                assert!(!write.is_finished());
                std::thread::yield_now();
            }
            drop(pages);
        });
    }

    #[test]
    fn a_buffered_write_is_suspect_after_a_drop_or_a_later_read() {
        let is_suspect = |was_dropped, read_request, written| {
            let mut refills = Refills { was_dropped, ..Refills::default() };
            refills.note_read(read_request, 0..10);
            refills.end_write(5, &written)
        };
        assert!(is_suspect(true, 4, 0..1) && is_suspect(false, 6, 0..1));
        assert!(!is_suspect(false, 4, 0..1) && !is_suspect(true, 6, 10..11));
    }

    #[test]
    fn what_was_read_is_known_by_its_ends() {
        let mut paged = Paged::default();
        assert!(!paged.meets(&(0..u64::MAX)));
        paged.add(40..50);
        paged.add(10..20);
        let met = [0..10, 9..11, 25..26, 50..60].map(|part| paged.meets(&part));
        assert_eq!(met, [false, true, true, false]);
    }
}
