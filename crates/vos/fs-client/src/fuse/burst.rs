//! Whether one thread asks again and again, as `tar`, `rm -r` or `git checkout` do. Pure: time is given, in microseconds.
//!
//! Such a thread waits for each answer, so one reader is enough for it; and waking a reader on an idle CPU takes about
//! as long as all the rest of a short request. So during a *burst* one reader polls, and the others rest (see
//! [`super::turns`]).

/// A request belongs to a burst if it comes so soon after the last answer. No longer is polled for it.
pub(super) const GAP: u64 = 60;
/// One that takes longer to answer, as over a network, speaks against a burst: closings should not queue behind it.
const SLOW: u64 = 150;
/// Requests before a burst begins: at first, and at most where bursts have not paid.
const LEAST_PROOF: u32 = 24;
const MOST_PROOF: u32 = 4096;
/// So many requests are not counted for one that comes late or is slow.
const PENALTY: u32 = 3;
/// Most that is to a burst's credit.
const MOST_CREDIT: u32 = 48;
/// A burst has paid if it had so many requests.
const PAID: u32 = 128;

/// What was learned from the requests of one mount.
#[derive(Debug)]
pub(super) struct Burst {
    caller: u32,
    /// When a request was last taken or answered.
    last: u64,
    /// For beginning one, or for going on.
    credit: u32,
    proof: u32,
    /// Requests of the one that is under way.
    length: Option<u32>,
    /// Something was taken since the last look.
    moved: bool,
}

impl Default for Burst {
    fn default() -> Self {
        Burst { caller: 0, last: 0, credit: 0, proof: LEAST_PROOF, length: None, moved: false }
    }
}

impl Burst {
    pub(super) fn is_on(&self) -> bool {
        self.length.is_some()
    }

    /// A request of this thread was taken; 0: the kernel's own.
    pub(super) fn asked(&mut self, caller: u32, now: u64) {
        let gap = now.saturating_sub(std::mem::replace(&mut self.last, now));
        self.moved = true;
        if caller == 0 {
            return;
        }
        if std::mem::replace(&mut self.caller, caller) != caller {
            return self.end();
        }
        if gap > GAP {
            return self.doubt();
        }
        self.credit += 1;
        if self.is_on() || self.credit >= self.proof {
            self.length = Some(self.length.map_or(0, |length| length.saturating_add(1)));
            self.credit = self.credit.min(MOST_CREDIT);
        }
    }

    /// A request is about to be answered.
    pub(super) fn answered(&mut self, now: u64) {
        if now.saturating_sub(std::mem::replace(&mut self.last, now)) > SLOW {
            self.doubt();
        }
    }

    /// Ends the burst if nothing was taken since the last look: its reader waits for something, or has nothing to do.
    pub(super) fn look(&mut self) {
        if !std::mem::take(&mut self.moved) {
            self.end();
        }
    }

    fn doubt(&mut self) {
        self.credit = self.credit.saturating_sub(PENALTY);
        if self.credit == 0 {
            self.end();
        }
    }

    fn end(&mut self) {
        self.credit = 0;
        if let Some(length) = self.length.take() {
            self.proof =
                if length >= PAID { LEAST_PROOF } else { (self.proof * 2).min(MOST_PROOF) };
        }
    }
}

#[cfg(test)]
impl Burst {
    /// Quick requests of one thread until a burst begins; how many.
    pub(super) fn convince(&mut self) -> u32 {
        self.caller = 7;
        (1..).find(|_| (self.asked(7, self.last), self.is_on()).1).unwrap()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_caller_ends_it_and_the_kernel_does_not() {
        let mut burst = Burst::default();
        burst.convince();
        burst.asked(0, 0);
        assert!(burst.is_on());
        burst.asked(8, 0);
        assert!(!burst.is_on());
        (0..2 * MOST_PROOF).for_each(|turn| burst.asked(7 + turn % 2, 0));
        assert!(!burst.is_on());
    }

    #[test]
    fn late_and_slow_requests_end_it_when_they_are_many() {
        for (gap, time) in [(GAP + 1, 0), (0, SLOW + 1)] {
            let mut burst = Burst::default();
            burst.convince();
            (0..1000).for_each(|_| burst.asked(7, 0));
            let mut ask = |_: &u32| {
                burst.asked(7, burst.last + gap);
                burst.answered(burst.last + time);
                !burst.is_on()
            };
            let ended = (1..=MOST_CREDIT).find(&mut ask).expect("it ends");
            assert!(ended >= MOST_CREDIT / PENALTY, "{ended}");
        }
    }

    #[test]
    fn short_ones_become_rare_until_one_pays() {
        let mut burst = Burst::default();
        for failures in 0..12 {
            assert_eq!(burst.convince(), (LEAST_PROOF << failures).min(MOST_PROOF));
            burst.end();
        }
        burst.convince();
        (0..PAID).for_each(|_| burst.asked(7, 0));
        burst.end();
        assert_eq!(burst.convince(), LEAST_PROOF);
    }
}
