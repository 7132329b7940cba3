//! A kernel timer that kills the process, even if it is stopped or hangs.

use crate::error::{Result, check};

/// Sends `SIGKILL` to this process at its deadline. Dropping it cancels that.
#[derive(Debug)]
pub struct Watchdog(libc::timer_t);

// SAFETY: a timer's id is valid in every thread of its process.
unsafe impl Send for Watchdog {}

impl Watchdog {
    /// Creates one without a deadline.
    pub fn new() -> Result<Watchdog> {
        // SAFETY: zero is a valid value of every field.
        let mut event: libc::sigevent = unsafe { std::mem::zeroed() };
        (event.sigev_notify, event.sigev_signo) = (libc::SIGEV_SIGNAL, libc::SIGKILL);
        let mut id = std::ptr::null_mut();
        // SAFETY: both pointers are to values that live across the call.
        let made = unsafe { libc::timer_create(libc::CLOCK_BOOTTIME, &raw mut event, &raw mut id) };
        check("timer_create", i64::from(made)).map(|_| Watchdog(id))
    }

    /// Sets the deadline, in nanoseconds of [`crate::clock::boot`]. A past one kills at once.
    pub fn set(&self, deadline: i64) -> Result<()> {
        let time = |nanoseconds| libc::timespec {
            tv_sec: nanoseconds / 1_000_000_000,
            tv_nsec: nanoseconds % 1_000_000_000,
        };
        let times = libc::itimerspec { it_interval: time(0), it_value: time(deadline.max(1)) };
        // SAFETY: the timer exists, and the times live across the call.
        let done = unsafe {
            libc::timer_settime(self.0, libc::TIMER_ABSTIME, &raw const times, std::ptr::null_mut())
        };
        check("timer_settime", i64::from(done)).map(drop)
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // SAFETY: the timer exists, and is not used again.
        unsafe { libc::timer_delete(self.0) };
    }
}
