//! Endpoints that move from one program to another.

use crate::cancel::cover;
use crate::errors::{CANCELLED, Failure, INVALID, TIMED_OUT, TOO_LARGE};
use crate::{borrow, bytes, free, give, put_handle, run, run_int, text, time};
use dvs_dvk::{Attached, Cancellation, Endpoint, Welcomed};
use std::collections::VecDeque;
use std::ffi::{c_char, c_int};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A thread that waits for an endpoint looks this often whether it is cancelled.
const LOOK: Duration = Duration::from_millis(10);

type Arrived = (Endpoint, Vec<u8>);

/// What takes endpoints of a kind, `dvk_arrivals`.
pub struct Arrivals(Arc<Come>, Welcomed);

impl Drop for Arrivals {
    fn drop(&mut self) {
        self.1.withdraw();
    }
}

/// Endpoints are taken while this is there.
#[derive(Default)]
struct Come {
    /// No more than the daemon lets a process have.
    endpoints: Mutex<VecDeque<Arrived>>,
    more: Condvar,
}

impl Come {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Arrived>> {
        self.endpoints.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the next one, if its state has at most so many bytes.
    fn next(&self, capacity: usize, timeout: Duration) -> Result<Arrived, Failure> {
        let (start, cover) = (Instant::now(), cover());
        let mut endpoints = self.lock();
        loop {
            if let Some((_, state)) = endpoints.front().filter(|(_, state)| state.len() > capacity)
            {
                let text = format!("the endpoint's state has {} bytes", state.len());
                return Err(Failure::new(TOO_LARGE, text));
            }
            if let Some(arrived) = endpoints.pop_front() {
                return Ok(arrived);
            }
            if cover.as_ref().is_some_and(Cancellation::is_cancelled) {
                return Err(Failure::new(CANCELLED, "the wait for an endpoint was cancelled"));
            }
            let rest = timeout.saturating_sub(start.elapsed());
            if rest.is_zero() {
                return Err(Failure::new(TIMED_OUT, "no endpoint came in time"));
            }
            let rest = if cover.is_some() { rest.min(LOOK) } else { rest };
            let woken = self.more.wait_timeout(endpoints, rest);
            endpoints = woken.unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

/// Makes an endpoint that can move, with a name if that is not null.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_open_movable(
    dc: *const Attached,
    name: *const c_char,
    endpoint: *mut *mut Endpoint,
) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        let dc = unsafe { borrow(dc, "the container") }?;
        // SAFETY: handed on.
        let name = if name.is_null() { None } else { Some(unsafe { text(name, "the name") }?) };
        // SAFETY: handed on.
        unsafe { put_handle(dc.movable(name)?, endpoint) }
    })
}

/// Moves an endpoint and its state to a program that takes its kind.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_move(
    endpoint: *const Endpoint,
    node: u16,
    kind: *const c_char,
    state: *const u8,
    length: usize,
    timeout: i64,
) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        let (endpoint, kind, state) = unsafe {
            (borrow(endpoint, "the endpoint")?, text(kind, "the kind")?, bytes(state, length)?)
        };
        Ok(endpoint.move_to(node, kind, time(timeout), || state.to_vec())?)
    })
}

/// Takes endpoints of a kind from now on.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_welcome(
    dc: *const Attached,
    kind: *const c_char,
    arrivals: *mut *mut Arrivals,
) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        let (dc, kind) = unsafe { (borrow(dc, "the container")?, text(kind, "the kind")?) };
        let come = Arc::new(Come::default());
        let open = Arc::downgrade(&come);
        let welcomed = dc.welcome(kind, move |state| {
            let come = open.upgrade().ok_or("its program does not take them any more")?;
            Ok(move |endpoint| {
                come.lock().push_back((endpoint, state));
                come.more.notify_all();
            })
        })?;
        // SAFETY: handed on.
        unsafe { put_handle(Arrivals(come, welcomed), arrivals) }
    })
}

/// Waits for the next endpoint that comes. Gives the length of its state; a buffer that is too small for
/// it is an error, and the endpoint is given again.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_arrive(
    arrivals: *const Arrivals,
    endpoint: *mut *mut Endpoint,
    state: *mut u8,
    capacity: usize,
    timeout: i64,
) -> i64 {
    run(|| {
        // SAFETY: handed on.
        let arrivals = unsafe { borrow(arrivals, "what takes endpoints") }?;
        if endpoint.is_null() {
            return Err(Failure::new(INVALID, "the place of the result is a null pointer"));
        }
        let arrived = arrivals.0.next(capacity, time(timeout))?;
        // SAFETY: handed on.
        unsafe {
            let length = give(&arrived.1, state, capacity)?;
            put_handle(arrived.0, endpoint)?;
            Ok(length)
        }
    })
}

/// Takes no more endpoints; those that have come and were not asked for end.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_arrivals_free(arrivals: *mut Arrivals) {
    // SAFETY: handed on.
    unsafe { free(arrivals) }
}
