//! Which threads read the device, and when one more is needed. Pure: the caller sleeps and starts threads.
//!
//! A thread counts as *ready* from just before its reply. The program that it answers often takes its CPU at once,
//! and asks again before the thread is back in `read`; were it counted only then, each request on a busy CPU would
//! call one more thread.
//!
//! The kernel gives each request to the thread that has waited longest. So only a few wait there, and the others
//! rest: what few threads do in a row finds its memory in the caches.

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
}

impl Turns {
    pub(super) fn new(cores: usize) -> Turns {
        Turns { cores: cores.max(LEAST_READY), threads: 0, ready: 0, resting: 0, calls: 0 }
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
        self.ready == 0 && (may_wait || self.threads - self.resting < self.cores)
    }

    pub(super) fn not_started(&mut self) {
        self.ready -= 1;
        self.end();
    }

    /// A ready thread has come out of `read`.
    pub(super) fn take(&mut self) {
        self.ready -= 1;
    }

    /// A thread is about to reply. Whether it reads again; if not, it [rests](Turns::rest).
    pub(super) fn come_back(&mut self) -> bool {
        // One beyond the cores, for the closings that nobody waits for: they come together with the next request.
        let reads = self.ready <= self.cores;
        self.ready += usize::from(reads);
        reads
    }

    /// A thread that has replied is to rest. It is called at once if nobody has been found to read meanwhile.
    pub(super) fn rest(&mut self) {
        self.resting += 1;
        if self.ready == 0 {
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
            assert!(turns.come_back());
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
        assert_eq!((0..MAX_READERS).filter(|_| turns.come_back()).count(), 3);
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

    #[test]
    fn the_last_that_could_read_does_not_rest() {
        let mut turns = with(2, 1);
        turns.take();
        turns.rest();
        assert!(turns.is_called() && turns.get_up());
    }
}
