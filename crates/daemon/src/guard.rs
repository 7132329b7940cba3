//! The parent of a daemon that stays: starts it again when it has died, so that its containers wait for
//! milliseconds. It does nothing else, and has no other state than how often that was.
//!
//! A daemon that ends in order, or that cannot start, is not started again. Whoever wants none of this
//! (a service manager that restarts by itself) may kill the guard; the daemon does not notice.

use crate::lifecycle::{self, Inherited};
use crate::listener::{self, Place};
use dvs_store::config::DaemonConfig;
use dvs_sys::fork;
use dvs_sys::process::{self, WaitState};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

/// A life as long as this was one that worked.
const WORKED: Duration = Duration::from_millis(200);
/// Pause after the second of two short lives in a row; it doubles.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
/// Longest pause.
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// So many short lives in a row, and the daemon is given up; then its containers end, in their time.
const MAX_SHORT_LIVES: u32 = 20;
/// Exit code of a daemon that panicked.
const PANICKED: i32 = 101;

/// Decides when a daemon that died is started again. Pure.
#[derive(Debug, Default)]
struct Lives {
    short: u32,
}

impl Lives {
    /// One has ended after so long: the pause before the next, or none any more.
    fn ended(&mut self, after: Duration) -> Option<Duration> {
        if after >= WORKED {
            self.short = 0;
            return Some(Duration::ZERO);
        }
        self.short += 1;
        match self.short {
            1 => Some(Duration::ZERO),
            MAX_SHORT_LIVES.. => None,
            short => Some(FIRST_PAUSE.saturating_mul(1 << (short - 2)).min(LONGEST_PAUSE)),
        }
    }
}

/// Runs a daemon, and after its death the next one; returns the exit code of the last. `control`: see
/// [`Inherited`]. To be called in a new process with one thread.
pub(crate) fn run(config: &DaemonConfig, control: Option<OwnedFd>, keeper: &OwnedFd) -> i32 {
    let _ = process::set_name(c"dvs-guard");
    process::set_umask(0o077);
    let mut control = control;
    let mut place = match Place::make(config).and_then(Place::leave) {
        Ok(place) => place,
        Err(failure) => return lifecycle::refuse(control.map(UnixStream::from), None, &failure),
    };
    let mut lives = Lives::default();
    loop {
        let began = Instant::now();
        let successor = control.is_none();
        let Ok(ended) = live(config, control.take(), keeper, &place) else { return 1 };
        match ended {
            WaitState::Exited(0) => return 0,
            // The first has told the command why it cannot start. A later one may meet what passes.
            WaitState::Exited(code) if code != PANICKED && !successor => return code,
            _ => {}
        }
        match lives.ended(began.elapsed()) {
            Some(pause) => std::thread::sleep(pause),
            None => return 1,
        }
        if !place.is_current(config) {
            match Place::make(config).and_then(Place::leave) {
                Ok(new) => place = new,
                // Somebody else has come.
                Err(_) => return 1,
            }
        }
    }
}

/// Whether a guard would restart this process.
pub(crate) fn is_parent() -> bool {
    dvs_sys::task::text(std::os::unix::process::parent_id(), "comm")
        .is_ok_and(|name| name == b"dvs-guard\n")
}

/// One daemon; how it ended.
fn live(
    config: &DaemonConfig,
    control: Option<OwnedFd>,
    keeper: &OwnedFd,
    place: &listener::Copy,
) -> io::Result<WaitState> {
    let [lock, listener] = place.descriptors()?;
    let successor = control.is_none();
    let keep = [keeper.try_clone()?, lock, listener].into_iter().chain(control).collect();
    let config = config.clone();
    let pid = fork::fork_daemon(keep, move |kept| {
        let mut kept = kept.into_iter();
        let (keeper, lock, listener) = (kept.next(), kept.next(), kept.next());
        let place = lock.zip(listener).map(|(lock, it)| Place::take(&config, lock, it));
        let control = kept.next();
        lifecycle::run(config, Inherited { control, lifeline: None, keeper, place, successor })
    })?;
    loop {
        // None: interrupted.
        if let Some(waited) = process::wait(pid.cast_signed(), libc::__WALL, 0)? {
            return Ok(waited.state);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_only_when_no_life_works() {
        let mut lives = Lives::default();
        let mut pauses = Vec::new();
        while let Some(pause) = lives.ended(Duration::from_millis(1)) {
            pauses.push(pause.as_millis());
        }
        assert_eq!(pauses[..5], [0, 10, 20, 40, 80]);
        assert_eq!((pauses.len(), pauses[18]), (19, 2000));
        for _ in 0..100 {
            assert_eq!(lives.ended(WORKED), Some(Duration::ZERO));
        }
        assert_eq!(lives.ended(Duration::ZERO), Some(Duration::ZERO));
    }
}
