//! Polling for a moment before sleeping, as the kernel's `net.core.busy_poll` and haltpoll do.
//!
//! Waking a thread on an idle CPU costs more than a short message does. So a thread whose last waits were all short
//! polls during the next one. Unlike [`crate::ring`] it cannot know on which CPU its peer runs, so it yields between two
//! polls; where that gives the CPU away for long, the wait counts as a long one, and polling becomes rare.

use crate::descriptor::{Poll, poll, wait_readable};
use crate::errand::Taken;
use std::os::fd::BorrowedFd;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// A wait is short up to this, and no longer is polled.
const SHORT: Duration = Duration::from_micros(200);
/// Short waits in a row before polling begins: at first, and at most where it has not paid.
const LEAST_PROOF: u32 = 16;
const MOST_PROOF: u32 = 4096;
/// Polling has paid if it has saved so many wake-ups before it failed.
const PAID: u32 = 64;
/// Short waits in a row before an errand is taken.
const LIVELY: u32 = 4;
/// A thread sleeps so long at most with an errand, which it keeps alive; milliseconds.
const ERRAND_SLEEP: u32 = 10;

/// How many CPUs this process could keep busy when it first asked, by its affinity and its quota.
pub(crate) fn cpus() -> usize {
    static CPUS: OnceLock<usize> = OnceLock::new();
    *CPUS.get_or_init(|| std::thread::available_parallelism().map_or(1, usize::from))
}

/// What was learned from the waits for one descriptor.
#[derive(Debug)]
pub struct BusyPoll {
    /// Short waits in a row.
    streak: u32,
    proof: u32,
    /// With one CPU, whatever it waits for would have to run between its polls.
    has_cpus: bool,
    errand: Option<Taken>,
}

impl Default for BusyPoll {
    fn default() -> Self {
        BusyPoll { streak: 0, proof: LEAST_PROOF, has_cpus: cpus() > 1, errand: None }
    }
}

impl BusyPoll {
    /// Calls `wait`, which sleeps until `fd` is readable; before that, polls if that is likely to pay. `wait` is told
    /// whether polling has found it readable, and need not look again then.
    pub fn wait<T>(&mut self, fd: BorrowedFd<'_>, wait: impl FnOnce(bool) -> T) -> T {
        let start = Instant::now();
        let mut seen = Ok(false);
        while self.polls() {
            seen = wait_readable(fd, Some(0));
            if seen != Ok(false) || start.elapsed() >= SHORT {
                break;
            }
            std::thread::yield_now();
        }
        let result = wait(seen == Ok(true));
        self.learn(start.elapsed());
        result
    }

    /// As [`BusyPoll::wait`], but runs the [errand](crate::errand) that this thread was offered, while waits are short.
    /// `ran` is called after each run.
    pub fn wait_helping<T>(
        &mut self,
        fd: BorrowedFd<'_>,
        ran: impl Fn(),
        wait: impl FnOnce(bool) -> T,
    ) -> T {
        if self.errand.is_none() && self.streak >= LIVELY {
            self.errand = Taken::offered();
        }
        let mut start = Instant::now();
        while let Some(errand) = self.errand.take() {
            let polls = self.polls() && start.elapsed() < SHORT;
            let mut both = [Poll::readable(fd), Poll::readable(errand.look())];
            let polled = poll(&mut both, Some(if polls { 0 } else { ERRAND_SLEEP }));
            let [own, other] = both.map(|entry| entry.ready != 0);
            if polls && !own && !other && polled.is_ok() {
                self.errand = Some(errand);
                std::thread::yield_now();
                continue;
            }
            self.learn(if own || other { start.elapsed() } else { SHORT });
            let willing = !other || errand.run();
            if other {
                ran();
            }
            self.errand = (willing && self.streak > 0).then_some(errand);
            if own {
                return wait(true);
            }
            start = Instant::now();
        }
        self.wait(fd, wait)
    }

    /// Gives an errand back, since this thread is not going to wait here for a while.
    pub fn end_errand(&mut self) {
        self.errand = None;
    }

    fn polls(&self) -> bool {
        self.streak >= self.proof && self.has_cpus
    }

    fn learn(&mut self, waited: Duration) {
        if waited < SHORT {
            self.streak = self.streak.saturating_add(1);
        } else if let Some(saved) = std::mem::take(&mut self.streak).checked_sub(self.proof) {
            self.proof = if saved >= PAID { LEAST_PROOF } else { (self.proof * 2).min(MOST_PROOF) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::errand::tests::Relay;
    use std::os::fd::AsFd;

    /// Short waits until it polls.
    fn convince(poll: &mut BusyPoll) -> u32 {
        let mut waits = 0;
        poll.has_cpus = true;
        while !poll.polls() {
            poll.learn(Duration::ZERO);
            waits += 1;
        }
        waits
    }

    #[test]
    fn polling_in_vain_becomes_rare_until_it_pays_again() {
        let mut poll = BusyPoll::default();
        for failures in 0..12 {
            assert_eq!(convince(&mut poll), (LEAST_PROOF << failures).min(MOST_PROOF));
            poll.learn(SHORT);
        }
        convince(&mut poll);
        (0..PAID).for_each(|_| poll.learn(Duration::ZERO));
        poll.learn(SHORT);
        assert_eq!(convince(&mut poll), LEAST_PROOF);
    }

    #[test]
    fn nobody_polls_on_one_cpu() {
        let mut poll = BusyPoll { has_cpus: false, ..BusyPoll::default() };
        (0..MOST_PROOF).for_each(|_| poll.learn(Duration::ZERO));
        assert!(!poll.polls());
    }

    #[test]
    fn polling_ends_when_nothing_comes() {
        let (mut poll, (silent, _writer)) = (BusyPoll::default(), std::io::pipe().unwrap());
        convince(&mut poll);
        assert!(!poll.wait(silent.as_fd(), |readable| readable));
        assert!(!poll.polls());
    }

    #[test]
    fn an_errand_is_run_while_waits_are_short() {
        for polling in [false, true] {
            let (mut poll, (reader, writer)) = (BusyPoll::default(), std::io::pipe().unwrap());
            let (_relay, input) = Relay::offered(writer);
            crate::pipe::write(&input, b"x").unwrap();
            let look = |_| wait_readable(reader.as_fd(), Some(0)).unwrap();
            assert!(!poll.wait_helping(reader.as_fd(), || (), look), "it is not lively yet");
            poll.has_cpus = true;
            poll.streak = if polling { LEAST_PROOF } else { LIVELY };
            let runs = std::cell::Cell::new(0);
            assert!(poll.wait_helping(reader.as_fd(), || runs.set(runs.get() + 1), look));
            assert_eq!(runs.get(), 1);
        }
    }

    #[test]
    fn an_errand_is_given_back_before_a_long_sleep_and_when_it_declines() {
        for given in [&b""[..], b"!"] {
            let (mut poll, (reader, writer)) = (BusyPoll::default(), std::io::pipe().unwrap());
            let (relay, input) = Relay::offered(writer);
            crate::pipe::write(&input, given).unwrap();
            convince(&mut poll);
            assert!(!poll.wait_helping(reader.as_fd(), || (), |_| relay.is_helped()));
        }
    }

    #[test]
    fn what_polling_has_seen_is_told() {
        let (mut poll, (reader, writer)) = (BusyPoll::default(), std::io::pipe().unwrap());
        crate::pipe::write(&writer, b"x").unwrap();
        assert!(!poll.wait(reader.as_fd(), |readable| readable), "it has not looked");
        convince(&mut poll);
        assert!(poll.wait(reader.as_fd(), |readable| readable));
    }
}
