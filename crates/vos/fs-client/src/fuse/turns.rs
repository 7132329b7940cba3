//! Which threads read the device, and when one more is needed. Pure: the caller sleeps and starts threads.
//!
//! A thread counts as *ready* from just before its reply. The program that it answers often takes its CPU at once,
//! and asks again before the thread is back in `read`; were it counted only then, each request on a busy CPU would
//! call one more thread.
//!
//! The kernel gives each request to the thread that has waited longest. So only a few wait there, and the others
//! rest: what few threads do in a row finds its memory in the caches.
//!
//! During a [burst](super::burst) none waits there, since the kernel would wake it: one polls, and one that rests
//! *stands by*. That one looks at short intervals, and takes over if the other is held up by a request.

use super::burst::Burst;

/// Most threads that read the device.
pub const MAX_READERS: usize = 64;
/// So many read from the beginning: with only one, each request that may wait would have to call another.
pub(super) const LEAST_READY: usize = 2;

/// Where one more reader comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Call {
    /// One that rests is to be woken.
    Wake,
    /// A thread is to be started; [`Turns::not_started`] if that fails.
    Start,
}

/// What a thread does after its reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    /// It sleeps in `read`.
    Read,
    /// It polls for a moment before that.
    Poll,
    /// It [rests](Turns::rest).
    Rest,
}

/// The readers of one mount, counted.
#[derive(Debug)]
pub(super) struct Turns {
    /// So many can work at once.
    cores: usize,
    threads: usize,
    /// Those that wait in the device, or will without waiting for anything else.
    ready: usize,
    /// Those that rest and were not called.
    resting: usize,
    /// Calls that no resting thread has followed yet.
    calls: usize,
    pub(super) burst: Burst,
    /// One of those that rest stands by.
    standing_by: bool,
}

impl Turns {
    pub(super) fn new(cores: usize) -> Turns {
        Turns {
            cores: cores.max(LEAST_READY),
            threads: 0,
            ready: 0,
            resting: 0,
            calls: 0,
            burst: Burst::default(),
            standing_by: false,
        }
    }

    pub(super) fn threads(&self) -> usize {
        self.threads
    }

    /// One more is to read. `None`: there are as many as may be.
    pub(super) fn call(&mut self) -> Option<Call> {
        let call = if self.resting > 0 {
            self.resting -= 1;
            self.calls += 1;
            Call::Wake
        } else if self.threads < MAX_READERS {
            self.threads += 1;
            Call::Start
        } else {
            return None;
        };
        self.ready += 1;
        Some(call)
    }

    /// Whether one more should read before a request is done that may wait, or that only takes its time.
    pub(super) fn lacks_one(&self, may_wait: bool) -> bool {
        self.ready == 0 && !self.polls() && (may_wait || self.threads - self.resting < self.cores)
    }

    fn polls(&self) -> bool {
        self.burst.is_on() && self.standing_by
    }

    pub(super) fn not_started(&mut self) {
        self.ready -= 1;
        self.end();
    }

    /// A ready thread has come out of `read`.
    pub(super) fn take(&mut self) {
        self.ready -= 1;
    }

    /// A thread is about to reply.
    pub(super) fn come_back(&mut self) -> Next {
        // One beyond the cores, for the closings that nobody waits for: they come together with the next request.
        let others = if self.burst.is_on() { 0 } else { self.cores };
        if self.ready > others {
            return Next::Rest;
        }
        self.ready += 1;
        if self.polls() { Next::Poll } else { Next::Read }
    }

    /// A thread that has replied is to rest. It is called at once if nobody has been found to read meanwhile. True:
    /// it stands by, and [looks](Turns::look) at intervals.
    pub(super) fn rest(&mut self) -> bool {
        self.resting += 1;
        let stands_by = self.burst.is_on() && !self.standing_by;
        self.standing_by |= stands_by;
        self.call_if_none_reads();
        stands_by
    }

    /// The thread that stands by looks. Whether it goes on; if not, it rests like the others.
    pub(super) fn look(&mut self) -> bool {
        self.burst.look();
        self.standing_by = self.burst.is_on() && !self.is_called();
        self.call_if_none_reads();
        self.standing_by
    }

    fn call_if_none_reads(&mut self) {
        if self.lacks_one(true) {
            self.call();
        }
    }

    pub(super) fn is_called(&self) -> bool {
        self.calls > 0
    }

    /// A thread's rest is over. Whether it reads again; if not, it [ends](Turns::end).
    pub(super) fn get_up(&mut self) -> bool {
        let called = self.is_called();
        *(if called { &mut self.calls } else { &mut self.resting }) -= 1;
        called
    }

    /// A thread that is not ready ends.
    pub(super) fn end(&mut self) {
        self.threads -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(cores: usize, threads: usize) -> Turns {
        let mut turns = Turns::new(cores);
        (0..threads).for_each(|_| assert_eq!(turns.call(), Some(Call::Start)));
        turns
    }

    #[test]
    fn requests_in_a_row_call_nobody() {
        let mut turns = with(1, LEAST_READY);
        for _ in 0..10 {
            turns.take();
            assert!(!turns.lacks_one(true));
            assert_eq!(turns.come_back(), Next::Read);
        }
    }

    #[test]
    fn one_reads_while_all_others_wait_up_to_the_bound() {
        let mut turns = with(2, 1);
        for _ in 1..MAX_READERS {
            turns.take();
            assert!(turns.lacks_one(true));
            assert_eq!(turns.call(), Some(Call::Start));
            assert!(!turns.lacks_one(true), "one that is on its way counts");
        }
        turns.take();
        assert_eq!(turns.call(), None);
        assert_eq!((0..MAX_READERS).filter(|_| turns.come_back() == Next::Read).count(), 3);
    }

    #[test]
    fn work_that_does_not_wait_gets_a_thread_for_each_core() {
        let mut turns = with(3, 2);
        (0..2).for_each(|_| turns.take());
        assert!(turns.lacks_one(false));
        turns.call();
        turns.take();
        assert!(!turns.lacks_one(false));
    }

    #[test]
    fn a_resting_thread_is_called_once_and_before_a_new_one() {
        let mut turns = with(2, 3);
        for _ in 0..2 {
            turns.take();
            turns.rest();
        }
        assert_eq!(turns.call(), Some(Call::Wake));
        assert!(turns.get_up());
        assert!(!turns.get_up(), "its time is over");
        turns.end();
        assert_eq!(turns.call(), Some(Call::Start));
        turns.not_started();
        assert_eq!((turns.threads(), turns.ready), (2, 2));
    }

    /// Of three threads one polls, and has taken a request.
    fn in_a_burst() -> Turns {
        let mut turns = with(2, 3);
        turns.burst.convince();
        for stands_by in [true, false] {
            turns.take();
            assert_eq!(turns.come_back(), Next::Rest);
            assert_eq!(turns.rest(), stands_by);
        }
        turns.take();
        assert_eq!(turns.come_back(), Next::Poll);
        turns.take();
        assert!(!turns.lacks_one(true));
        turns
    }

    #[test]
    fn who_stands_by_takes_over_from_a_reader_that_is_held_up() {
        let mut turns = in_a_burst();
        assert!(turns.look() && !turns.is_called());
        assert!(!turns.look() && turns.get_up());
        assert_eq!(turns.come_back(), Next::Read);
    }

    #[test]
    fn a_second_caller_gets_a_second_reader_at_once() {
        let mut turns = in_a_burst();
        turns.burst.asked(8, 0);
        assert!(turns.lacks_one(true));
    }

    #[test]
    fn nobody_polls_without_one_who_stands_by() {
        let mut turns = with(2, 1);
        turns.burst.convince();
        turns.take();
        assert!(turns.lacks_one(true));
        assert_eq!(turns.come_back(), Next::Read);
    }

    #[test]
    fn the_last_that_could_read_does_not_rest() {
        let mut turns = with(2, 1);
        turns.take();
        turns.rest();
        assert!(turns.is_called() && turns.get_up());
    }
}
