//! Kills this process before the cluster can declare its host lost.
//!
//! A container's files and network pass through its shims, so it cannot act without them. The deadline is a kernel
//! timer, which also fires while the shim is stopped or its daemon is dead.

use dvs_api::Failure;
use dvs_api::sync::lock;
use dvs_sys::clock;
use dvs_sys::watchdog::Watchdog;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The time between the kill and the end of the lease.
pub const MARGIN: Duration = Duration::from_millis(300);
/// A container does not start on a shorter lease, because it would be killed before the first renewal.
pub const MIN_LEASE: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_millis(100);

/// When to stop, if a question sent at `asked` was answered with the rest of a lease. Times are in nanoseconds.
pub(crate) fn deadline(asked: i64, lease: Duration) -> i64 {
    asked.saturating_add(i64::try_from(lease.saturating_sub(MARGIN).as_nanos()).unwrap_or(0))
}

/// An armed fence. Dropping it disarms it.
pub struct Fence(Arc<Mutex<(Watchdog, i64)>>);

impl Fence {
    /// Arms a fence, and moves its deadline for as long as `lease` reports time left.
    pub fn arm(
        mut lease: impl FnMut() -> Result<Duration, Failure> + Send + 'static,
    ) -> Result<Fence, Failure> {
        let failed =
            |error: std::io::Error| Failure::new(format!("cannot set the fencing timer: {error}"));
        let (asked, left) = (clock::boot(), lease()?);
        if left < MIN_LEASE {
            return Err(Failure::new(
                "replicated files need a host that is in contact with the cluster's majority; see: dvs cluster status",
            ));
        }
        let first = deadline(asked, left);
        let watchdog = Watchdog::new()
            .and_then(|it| it.set(first).map(|()| it))
            .map_err(|error| failed(error.into()))?;
        let fence = Fence(Arc::new(Mutex::new((watchdog, first))));
        let weak = Arc::downgrade(&fence.0);
        let renew = move || {
            dvs_sys::process::raise_thread_priority();
            while weak.strong_count() > 0 {
                let asked = clock::boot();
                // A daemon that has just started knows of no lease yet.
                if let Ok(left) = lease()
                    && !left.is_zero()
                    && let Some(shared) = weak.upgrade()
                {
                    let (watchdog, current) = &mut *lock(&shared);
                    // After a gap, the lease may be a new one, with another home in between.
                    if clock::boot() < *current && watchdog.set(deadline(asked, left)).is_ok() {
                        *current = deadline(asked, left);
                    }
                }
                std::thread::sleep(INTERVAL);
            }
        };
        std::thread::Builder::new().name("fence".into()).spawn(renew).map_err(failed)?;
        Ok(fence)
    }

    /// The rest of the lease, for the fences of the container's other nodes.
    #[must_use]
    pub fn lease(&self) -> Duration {
        u64::try_from(lock(&self.0).1 - clock::boot())
            .map_or(Duration::ZERO, |left| Duration::from_nanos(left) + MARGIN)
    }
}
