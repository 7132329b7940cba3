//! Cancelling what threads wait for.
//!
//! C has no closure to be covered: a thread names its cancellation once, and each function that waits for
//! others runs under it. What only asks the daemon or the registry for a change does not, since nobody
//! would know whether that was made.

use crate::errors::Failure;
use crate::{borrow, free, put_handle, run_int};
use dvs_dvk::Cancellation;
use std::cell::RefCell;
use std::ffi::c_int;

thread_local! {
    static COVER: RefCell<Option<Cancellation>> = const { RefCell::new(None) };
}

/// This thread's cancellation.
pub(crate) fn cover() -> Option<Cancellation> {
    // A thread that is ending has none any more.
    COVER.try_with(|cover| cover.borrow().clone()).ok().flatten()
}

/// Waits for something under this thread's cancellation.
pub(crate) fn covered<T, E: Into<Failure>>(
    wait: impl FnOnce() -> Result<T, E>,
) -> Result<T, Failure> {
    match cover() {
        Some(cancellation) => cancellation.cover(wait),
        None => wait(),
    }
    .map_err(Into::into)
}

/// Makes a cancellation.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_cancellation_new(cancellation: *mut *mut Cancellation) -> c_int {
    // SAFETY: handed on.
    run_int(|| unsafe { put_handle(Cancellation::new(), cancellation) })
}

/// Frees a handle; threads that it covers stay covered.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_cancellation_free(cancellation: *mut Cancellation) {
    // SAFETY: handed on.
    unsafe { free(cancellation) }
}

/// Says what ends this thread's waits from now on; null: nothing.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_cover(cancellation: *const Cancellation) {
    // SAFETY: by the caller's promise null or a handle.
    let cancellation = unsafe { cancellation.as_ref() }.cloned();
    let _ = COVER.try_with(|cover| cover.replace(cancellation));
}

/// Ends the waits of all threads that it covers, now and from now on.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_cancel(cancellation: *const Cancellation) -> c_int {
    // SAFETY: handed on.
    run_int(|| unsafe { borrow(cancellation, "the cancellation") }.map(Cancellation::cancel))
}
