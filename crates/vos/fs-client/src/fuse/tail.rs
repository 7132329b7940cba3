//! The last page of a file that grows while it is read. Pure.
//!
//! The kernel fills that page up with zeros, and raises the size before it drops the page. If one program is answered a
//! larger size just when another is about to copy from the page, that one reads zeros which were never written. So the size
//! stays at the end of such a page while the write that has made the file longer waits for it to be dropped; and a page is
//! read again if a larger size has overtaken it. Nothing here helps a reader that is descheduled while it has the old page.
//!
//! So the kernel is not told a larger size unasked ([`crate::growth`]) while `read` may have such a page.

/// Most times that a page is read for one request.
pub(super) const MAX_READS: usize = 8;

/// The smallest page of any kernel.
const PAGE: u64 = 4096;
/// Milliseconds for which a reader may still have a page that was dropped.
const IN_HAND: u64 = 1000;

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
    /// The end of the kernel's last write since.
    written: u64,
    /// The latest read of an incomplete page for `read`, while the kernel has that; and until when a reader may have one.
    zeros: Option<Began>,
    zeros_until: u64,
    /// A lower bound of the size that the kernel has. It may have ignored a larger size that it was shown.
    least: Option<u64>,
    /// The `shown` size that a notification has carried last.
    notified: Began,
}

impl Tail {
    pub(super) fn begin(&mut self) -> Began {
        self.last.0 += 1;
        self.last
    }

    /// Pages were read up to the file's end. Whether the kernel may have them.
    pub(super) fn read_short(&mut self, began: Began, end: u64) -> bool {
        self.short = self.short.max(Some((began, end)));
        self.least = self.least.min(Some(end));
        self.shown.0 < began || self.shown.1 <= end
    }

    /// The kernel has dropped its pages.
    pub(super) fn dropped(&mut self, began: Began) {
        self.void = self.void.max(began);
    }

    /// Such a short read may have been for `read`, and not for a mapping.
    pub(super) fn read_by_call(&mut self, began: Began, end: u64) {
        if !end.is_multiple_of(PAGE) {
            self.zeros = self.zeros.max(Some(began));
        }
    }

    /// As [`Tail::dropped`], where none is left.
    pub(super) fn dropped_all(&mut self, began: Began, now: u64) {
        self.dropped(began);
        if self.zeros.take_if(|read| *read < began).is_some() {
            self.zeros_until = now + IN_HAND;
        }
    }

    /// The kernel has written up to there.
    pub(super) fn wrote(&mut self, end: u64) {
        self.written = self.written.max(end);
        self.extended(end);
    }

    /// The kernel has raised its size to at least this.
    pub(super) fn extended(&mut self, end: u64) {
        self.least = self.least.max(Some(end));
    }

    /// The kernel takes exactly this size.
    pub(super) fn resized(&mut self, size: u64) {
        self.least = Some(size);
    }

    /// Whether the kernel may believe that the file ends at this offset or before it.
    pub(super) fn may_be_end(&self, offset: u64) -> bool {
        self.least <= Some(offset)
    }

    /// Whether the kernel has a smaller size, and no reader can get zeros if it is told this one.
    pub(super) fn may_rise_to(&self, size: u64, now: u64) -> bool {
        self.shown.1.max(self.written) < size && self.zeros.is_none() && now >= self.zeros_until
    }

    /// The kernel will ignore the size that was just shown. True if it may have a smaller one, once for each size.
    pub(super) fn needs_notification(&mut self) -> bool {
        let (since, size) = self.shown;
        self.least < Some(size) && std::mem::replace(&mut self.notified, since) != since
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
        self.written = 0;
        self.least = Some(self.least.map_or(size, |least| least.min(size)));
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
    fn an_ignored_larger_size_is_notified_once() {
        let mut tail = Tail::default();
        let needs = [100, 200, 200, 50, 200].map(|size| {
            tail.show(size, || false);
            tail.needs_notification()
        });
        assert_eq!(needs, [false, true, false, false, true]);
    }

    #[test]
    fn no_size_is_told_unasked_while_a_reader_may_have_an_incomplete_page() {
        let mut tail = Tail::default();
        let (whole, incomplete, dropping) = (tail.begin(), tail.begin(), tail.begin());
        tail.read_by_call(whole, PAGE);
        tail.wrote(100);
        assert!(tail.may_rise_to(101, 0) && !tail.may_rise_to(100, 0));
        tail.read_by_call(incomplete, 100);
        tail.dropped_all(whole, 0);
        assert!(!tail.may_rise_to(101, 2 * IN_HAND), "it was read after that began");
        tail.dropped_all(dropping, 5);
        assert!(!tail.may_rise_to(101, 4 + IN_HAND) && tail.may_rise_to(101, 5 + IN_HAND));
    }

    #[test]
    fn every_size_that_the_kernel_may_have_can_be_the_end() {
        let mut tail = Tail::default();
        tail.show(100, || false);
        tail.show(200, || false);
        assert_eq!([99, 100, 200].map(|offset| tail.may_be_end(offset)), [false, true, true]);
        tail.wrote(300);
        assert!(!tail.may_be_end(299));
        tail.show(50, || false);
        assert!(tail.may_be_end(50));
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
