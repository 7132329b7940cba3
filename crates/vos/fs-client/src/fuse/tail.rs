//! The last page of a file that grows while it is read. Pure.
//!
//! The kernel fills that page up with zeros, and raises the size before it drops the page. If one program is answered a
//! larger size just when another is about to copy from the page, that one reads zeros which were never written. So the size
//! stays at the end of such a page while the write that has made the file longer waits for it to be dropped; and a page is
//! read again if a larger size has overtaken it. Nothing here helps a reader that is descheduled while it has the old page.

/// Most times that a page is read for one request.
pub(super) const MAX_READS: usize = 8;

/// When something began, in the order of one file's events.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Began(u64);

/// Of one node of the kernel's.
#[derive(Debug, Clone, Default)]
pub(super) struct Tail {
    last: Began,
    /// The latest read that was short, and where it ended.
    short: Option<(Began, u64)>,
    /// Reads before this hold nothing back.
    void: Began,
    /// The size that was answered last, and since when.
    shown: (Began, u64),
}

impl Tail {
    pub(super) fn begin(&mut self) -> Began {
        self.last.0 += 1;
        self.last
    }

    /// Pages were read up to the file's end. Whether the kernel may have them.
    pub(super) fn read_short(&mut self, began: Began, end: u64) -> bool {
        self.short = self.short.max(Some((began, end)));
        self.shown.0 < began || self.shown.1 <= end
    }

    /// The kernel has dropped its pages.
    pub(super) fn dropped(&mut self, began: Began) {
        self.void = self.void.max(began);
    }

    /// No change may wait for the pages that were read so far: the kernel has made one itself, or closed the file.
    pub(super) fn forget(&mut self) {
        self.void = self.begin();
    }

    /// The size to be answered. `is_awaited`: whether a change of the file may still wait for its answer.
    pub(super) fn show(&mut self, mut size: u64, is_awaited: impl FnOnce() -> bool) -> u64 {
        // Programs take a size that goes back for a truncation.
        if let Some((began, end)) = self.short
            && began > self.void
            && (self.shown.1..size).contains(&end)
        {
            if is_awaited() { size = end } else { self.forget() }
        }
        if size != self.shown.1 {
            self.shown = (self.begin(), size);
        }
        size
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_up_to(end: u64) -> Tail {
        let mut tail = Tail::default();
        let began = tail.begin();
        assert!(tail.read_short(began, end));
        tail
    }

    #[test]
    fn the_size_waits_for_the_page_and_no_longer() {
        let mut tail = read_up_to(100);
        assert_eq!([137, 50].map(|size| tail.show(size, || true)), [100, 50]);
        let (dropping, reading) = (tail.begin(), tail.begin());
        tail.dropped(dropping);
        assert_eq!(tail.show(137, || true), 137);
        assert!(tail.read_short(reading, 137));
        assert_eq!(tail.show(174, || true), 137, "that page was read after the write");
        tail.forget();
        assert_eq!(tail.show(174, || true), 174);
    }

    #[test]
    fn a_change_that_is_over_is_shown_and_never_taken_back() {
        let mut tail = read_up_to(100);
        assert_eq!([tail.show(137, || false), tail.show(174, || true)], [137, 174]);
    }

    #[test]
    fn a_page_that_a_size_has_overtaken_is_read_again() {
        let mut tail = Tail::default();
        let began = tail.begin();
        tail.show(137, || true);
        assert!(!tail.read_short(began, 100));
        assert_eq!(tail.show(174, || true), 174);
        let again = tail.begin();
        assert!(tail.read_short(again, 100), "it was truncated");
    }
}
