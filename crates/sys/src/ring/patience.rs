//! How long to look for a record before sleeping.
//!
//! Between two CPUs to wake a sleeper costs a hundred times what a look costs, so a short wait is
//! worth some spinning; on one CPU spinning only keeps the other side from working. There a side yields, which takes
//! one system call where sleeping and being woken take two. But a yield can give a third task its whole time slice, so
//! each one that does not pay ends the yielding for a while. Neither side pins itself: that made it worse.

use crate::clock;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Nanoseconds that a wait may spin at least and at most, once waits were seen to end in time.
const LEAST: u64 = 5_000;
const MOST: u64 = 50_000;
/// After so many waits in vain one after the other spinning is given up.
const GIVE_UP: u32 = 4;
/// Once it was given up, spinning is tried again in waits that begin within the first [`WINDOW`] nanoseconds
/// of each [`PERIOD`], for [`PROBE`] each. Both sides must try at the same time: while one sleeps, the
/// other waits for its wake-up and learns that spinning does not pay. So the moments are those of the
/// one clock that all processes of a machine share, whatever their time namespaces.
const PERIOD: i64 = 64_000_000;
const WINDOW: i64 = 1_000_000;
const PROBE: u64 = 100_000;
/// Looks between two looks at the clock, which costs as much as several.
const LOOKS: u32 = 32;
/// Looks before the first one: an answer of somebody who is awake mostly comes within them.
const FIRST: u32 = 64;

/// The delay of a glance, in eighths of a spin: what a first look adds that comes too early, what one takes off that
/// does not, and the most. So it settles where one first look in five is too early.
const TOO_EARLY: u32 = 4;
const IN_TIME: u32 = 1;
const MOST_DELAY: u32 = 128;

/// A yield has paid if what was waited for is there within so many nanoseconds.
const QUICK: i64 = 200_000;
/// One that has not paid is followed by a pause of so many times its length: at first, and at most. The factor grows
/// fourfold each time, so that beside a busy task less than a hundredth of the time is lost.
const LEAST_PAUSE: i64 = 2;
const MOST_PAUSE: i64 = 128;
/// Nanoseconds of the longest pause: the process may have been stopped.
const LONGEST_PAUSE: i64 = 1_000_000_000;
/// So many yields that pay, one after the other, save more than a time slice.
const PAID: u32 = 2048;

/// Threads of this process that spin now.
static SPINNING: AtomicUsize = AtomicUsize::new(0);

/// Half of the CPUs may spin, and one always.
fn most_spinners() -> usize {
    (crate::busy_poll::cpus() / 2).max(1)
}

/// What was learned from earlier waits.
#[derive(Debug)]
pub struct Patience {
    budget: u64,
    /// Last waits in vain, without one between that ended in time.
    in_vain: u32,
    /// When yielding is tried again, the factor of the next pause, and the yields that have paid since the last one.
    yields_from: i64,
    pause: i64,
    paid: u32,
    /// How long a glance waits before it looks, in eighths of a spin.
    delay: u32,
}

impl Default for Patience {
    fn default() -> Self {
        Patience { budget: MOST, in_vain: 0, yields_from: 0, pause: LEAST_PAUSE, paid: 0, delay: 0 }
    }
}

impl Patience {
    /// Lets the other side run, which is on our CPU. False: it is not `ready`, and better to sleep.
    pub fn give_way(&mut self, ready: impl FnMut() -> bool) -> bool {
        // The scheduler may choose us again at the first one, if the other side has run more.
        self.yield_until(ready, 2)
    }

    /// Waits for what passes several threads first, any of which may need our CPU. False: as for
    /// [`Patience::give_way`].
    pub fn give_way_to_all(&mut self, ready: impl FnMut() -> bool) -> bool {
        self.yield_until(ready, u32::MAX)
    }

    fn yield_until(&mut self, mut ready: impl FnMut() -> bool, mut yields: u32) -> bool {
        if ready() {
            return true;
        }
        let start = clock::monotonic();
        if start < self.yields_from {
            return false;
        }
        loop {
            std::thread::yield_now();
            yields -= 1;
            let (is_ready, now) = (ready(), clock::monotonic());
            if is_ready || yields == 0 || now - start >= QUICK {
                self.yielded(start, now, is_ready);
                return is_ready;
            }
        }
    }

    fn yielded(&mut self, start: i64, end: i64, is_ready: bool) {
        if is_ready && end - start < QUICK {
            self.paid = (self.paid + 1).min(PAID);
            return;
        }
        if std::mem::take(&mut self.paid) == PAID {
            self.pause = LEAST_PAUSE;
        }
        self.yields_from = end + (end - start).saturating_mul(self.pause).min(LONGEST_PAUSE);
        self.pause = (4 * self.pause).min(MOST_PAUSE);
    }

    /// Spins for less than a microsecond, unless spinning was given up; whether it is `ready`.
    ///
    /// A look that comes too early takes the cache line away from the side that is about to write it, and the line has to
    /// cross twice more. So the first one is made when the answer has mostly been there.
    #[inline(always)]
    pub(super) fn glance(&mut self, mut ready: impl FnMut() -> bool) -> bool {
        if self.in_vain < GIVE_UP {
            for _ in 0..self.delay / 8 {
                std::hint::spin_loop();
            }
            for look in 0..LOOKS {
                if ready() {
                    self.delay = match look {
                        0 => self.delay.saturating_sub(IN_TIME),
                        _ => (self.delay + TOO_EARLY).min(MOST_DELAY),
                    };
                    self.in_vain = 0;
                    return true;
                }
                std::hint::spin_loop();
            }
        }
        false
    }

    /// Spins until `ready`, or until it is better to sleep: false.
    pub fn spin(&mut self, mut ready: impl FnMut() -> bool) -> bool {
        let budget = if self.in_vain < GIVE_UP {
            self.budget
        } else if clock::real() % PERIOD < WINDOW {
            PROBE
        } else {
            return false;
        };
        let mut look = |times| {
            (0..times).any(|_| {
                let ready = ready();
                if !ready {
                    std::hint::spin_loop();
                }
                ready
            })
        };
        let mut waited = look(FIRST).then_some(0);
        if waited.is_none() {
            // The first looks are over before it would matter who else spins.
            if SPINNING.fetch_add(1, Ordering::Relaxed) >= most_spinners() {
                SPINNING.fetch_sub(1, Ordering::Relaxed);
                return false;
            }
            let start = clock::monotonic();
            let spent = || u64::try_from(clock::monotonic() - start).unwrap_or(0);
            while waited.is_none() && spent() < budget {
                waited = look(LOOKS).then(spent);
            }
            SPINNING.fetch_sub(1, Ordering::Relaxed);
        }
        self.learn(waited);
        waited.is_some()
    }

    /// `waited`: how long a wait took that ended in time.
    fn learn(&mut self, waited: Option<u64>) {
        if let Some(waited) = waited {
            self.budget = (self.budget * 7 + (waited * 4).clamp(LEAST, MOST)) / 8;
            self.in_vain = 0;
        } else {
            // Whoever was interrupted sleeps now, and so will the other side: the next wait must be
            // long enough for a wake-up, or both stay asleep.
            self.budget = MOST;
            self.in_vain = (self.in_vain + 1).min(GIVE_UP);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_in_vain_end_the_spinning_and_a_good_one_brings_it_back() {
        let mut patience = Patience::default();
        for _ in 0..100 {
            patience.learn(Some(100));
        }
        assert!((LEAST..LEAST + 8).contains(&patience.budget), "{}", patience.budget);
        patience.learn(None);
        assert_eq!((patience.budget, patience.in_vain), (MOST, 1), "long enough for a wake-up");
        for _ in 0..30 {
            patience.learn(None);
        }
        assert_eq!(patience.in_vain, GIVE_UP);
        patience.learn(Some(u64::from(u32::MAX)));
        assert_eq!((patience.budget, patience.in_vain), (MOST, 0));
    }

    #[test]
    fn the_delay_of_a_glance_follows_the_answers_and_is_bounded() {
        let mut patience = Patience::default();
        let mut delay_after = |answered_at_look: u32| {
            for _ in 0..1000 {
                let mut looks = 1..;
                let is_ready = patience.glance(|| looks.next() == Some(answered_at_look));
                assert_eq!(is_ready, answered_at_look <= LOOKS);
            }
            patience.delay
        };
        assert_eq!(delay_after(LOOKS + 1), 0, "no delay would have caught these");
        assert_eq!(delay_after(2), MOST_DELAY);
        assert_eq!(delay_after(1), 0);
    }

    #[test]
    fn yields_that_do_not_pay_become_rare_until_many_have() {
        const SLICE: i64 = 4_000_000;
        let mut patience = Patience::default();
        let mut pause = |length, is_ready, good_ones| {
            (0..good_ones).for_each(|_| patience.yielded(0, QUICK - 1, true));
            patience.yielded(0, length, is_ready);
            patience.yields_from - length
        };
        for factor in [2, 8, 32, 128, 128] {
            assert_eq!(pause(SLICE, true, PAID - 1), factor * SLICE);
        }
        assert_eq!(pause(1000, false, PAID), 2000, "nobody else has run");
        assert_eq!(pause(i64::from(u32::MAX), true, 0), LONGEST_PAUSE);
    }
}
