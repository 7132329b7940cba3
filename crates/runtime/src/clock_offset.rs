//! How far the clocks of a container's home are ahead of those of another of its nodes.
//!
//! A program must never see a time before that of the program that started it, so the error has to be
//! smaller than what a message takes. It is at most half of the quickest of a few round trips (the clock
//! filter of NTP, RFC 5905): whatever is placed takes one way at least that long.

use crate::context::NodeContext;
use crate::messages::{Answer, Call};
use dvs_api::protocol::Failure;
use dvs_sys::clock;
use std::time::Duration;

/// Questions, of which the one that was answered first counts.
const ROUNDS: usize = 5;
/// How long the home may take for one of them.
const PATIENCE: Duration = Duration::from_secs(10);

/// `CLOCK_MONOTONIC` and `CLOCK_BOOTTIME` of one daemon, nanoseconds.
pub(crate) type Clocks = (i64, i64);

/// This daemon's clocks.
pub fn now() -> Clocks {
    (clock::monotonic(), clock::boot())
}

/// What has to be added to this daemon's clocks to have those of the home's daemon.
///
/// # Errors
/// When the home does not answer.
pub(crate) fn behind_home(host: &dyn NodeContext, home: u16) -> Result<Clocks, Failure> {
    let mut trips = Vec::with_capacity(ROUNDS);
    for _ in 0..ROUNDS {
        let asked = now();
        let answer = host.ask_all(&[home], PATIENCE, || Call::Clocks).wait().pop();
        let answered = now();
        match answer {
            Some((_, Ok(Answer::Clocks(theirs)))) => trips.push((asked, theirs, answered)),
            Some((_, other)) => return Err(host.failure(home, &other)),
            None => return Err(Failure::new("the container's home did not report its time")),
        }
    }
    Ok(quickest(&trips).unwrap_or_default())
}

/// From the quickest round trip: what the other side's clocks are ahead. The other side has looked at its
/// clocks in the middle of it, more or less.
fn quickest(trips: &[(Clocks, Clocks, Clocks)]) -> Option<Clocks> {
    let (asked, theirs, answered) =
        trips.iter().min_by_key(|(asked, _, answered)| answered.0 - asked.0)?;
    let ahead = |theirs: i64, asked: i64, answered: i64| theirs - asked - (answered - asked) / 2;
    Some((ahead(theirs.0, asked.0, answered.0), ahead(theirs.1, asked.1, answered.1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quickest_round_trip_counts() {
        // 1000 and 5000 ahead; the first question waited long on its way, the last for its answer.
        let slow = ((0, 0), (1900, 5900), (1000, 1000));
        let quick = ((2000, 2000), (3010, 7010), (2020, 2020));
        let slow_too = ((3000, 3000), (4005, 8005), (3900, 3900));
        assert_eq!(quickest(&[slow, quick, slow_too]), Some((1000, 5000)));
        assert_eq!(quickest(&[]), None);
    }
}
