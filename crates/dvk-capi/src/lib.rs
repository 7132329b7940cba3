//! `libdvk`: the DVK for C, as `include/dvk.h` declares it and `man/dvk.3` describes it.
//!
//! Every function checks its pointers for null, catches panics, and says what went wrong by a negative
//! number, with a text for people from `dvk_error`. What pointers must be otherwise is the caller's
//! promise, the same for all functions: each points to as much as the header says, for as long as the
//! call; a handle was given by this library and not freed. This crate is, besides `dvs-sys`, the only
//! one with `unsafe` code: it does nothing but turn those pointers into references and back.

#![allow(unreachable_pub)] // C reaches what it declares

mod cancel;
mod coordination;
mod errors;
mod messages;
mod moving;
mod regions;
mod rights;
mod streams;

use cancel::covered;
use dvs_dvk::{Address, AttachPoint, Attached, DcId, Endpoint, NodeId, attach};
use errors::{Failure, INVALID, PANICKED, remember};
use std::ffi::{CStr, c_char, c_int};
use std::os::fd::{FromRawFd, OwnedFd};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

/// An address, `dvk_address`.
#[repr(C)]
#[derive(Debug, Clone, Copy)]
pub struct CAddress {
    dc: u64,
    incarnation: u64,
    number: u64,
    node: u16,
    reserved: [u16; 3],
}

impl From<Address> for CAddress {
    fn from(address: Address) -> Self {
        let Address { dc, node, incarnation, number } = address;
        CAddress { dc: dc.0, incarnation, number, node: node.0, reserved: [0; 3] }
    }
}

impl From<CAddress> for Address {
    fn from(address: CAddress) -> Self {
        let CAddress { dc, incarnation, number, node, .. } = address;
        Address { dc: DcId(dc), node: NodeId(node), incarnation, number }
    }
}

/// Runs the body of a function; what it says is the result, its error is remembered for `dvk_error`.
fn run(body: impl FnOnce() -> Result<i64, Failure>) -> i64 {
    match catch_unwind(AssertUnwindSafe(body)) {
        Ok(Ok(value)) => value,
        Ok(Err(failure)) => remember(failure),
        Err(_) => remember(Failure::new(PANICKED, "libdvk failed; its panic is on standard error")),
    }
}

/// [`run`] for functions that say no more than whether it went well.
fn run_int(body: impl FnOnce() -> Result<(), Failure>) -> c_int {
    run(|| body().map(|()| 0)) as c_int
}

fn null(what: &str) -> Failure {
    Failure::new(INVALID, format!("{what} is a null pointer"))
}

/// # Safety
/// The crate's promise about pointers.
unsafe fn borrow<'a, T>(pointer: *const T, what: &str) -> Result<&'a T, Failure> {
    // SAFETY: null, or by the caller's promise a live value that nobody changes during the call.
    unsafe { pointer.as_ref() }.ok_or_else(|| null(what))
}

/// # Safety
/// The crate's promise about pointers.
unsafe fn bytes<'a>(data: *const u8, length: usize) -> Result<&'a [u8], Failure> {
    if length == 0 {
        return Ok(&[]);
    }
    if data.is_null() || isize::try_from(length).is_err() {
        return Err(null("the data"));
    }
    // SAFETY: by the caller's promise there are as many bytes, and nobody writes them meanwhile.
    Ok(unsafe { std::slice::from_raw_parts(data, length) })
}

/// Copies what fits into a buffer of the caller.
///
/// # Safety
/// The crate's promise about pointers.
unsafe fn give(from: &[u8], to: *mut u8, capacity: usize) -> Result<i64, Failure> {
    if to.is_null() && capacity > 0 {
        return Err(null("the buffer"));
    }
    let length = from.len().min(capacity);
    if length > 0 {
        // SAFETY: by the caller's promise `to` has room for `capacity` bytes; it cannot overlap what
        // is our own.
        unsafe { std::ptr::copy_nonoverlapping(from.as_ptr(), to, length) };
    }
    Ok(i64::try_from(from.len()).unwrap_or(i64::MAX))
}

/// Puts a value where the caller wants it.
///
/// # Safety
/// The crate's promise about pointers.
unsafe fn put<T>(value: T, to: *mut T) -> Result<(), Failure> {
    if to.is_null() {
        return Err(null("the place of the result"));
    }
    // SAFETY: by the caller's promise there is room for one value, whose old content needs no care.
    unsafe { to.write(value) };
    Ok(())
}

/// Gives a new handle to the caller.
///
/// # Safety
/// The crate's promise about pointers.
unsafe fn put_handle<T>(value: T, to: *mut *mut T) -> Result<(), Failure> {
    if to.is_null() {
        return Err(null("the place of the result"));
    }
    // SAFETY: as for `put`.
    unsafe { put(Box::into_raw(Box::new(value)), to) }
}

/// Takes a handle back. Null is nothing.
///
/// # Safety
/// The crate's promise about pointers.
unsafe fn free<T>(handle: *mut T) {
    if !handle.is_null() {
        // SAFETY: by the caller's promise it came from `put_handle` and is freed once.
        let value = unsafe { Box::from_raw(handle) };
        let _ = catch_unwind(AssertUnwindSafe(|| drop(value)));
    }
}

/// # Safety
/// The crate's promise about pointers.
unsafe fn text<'a>(text: *const c_char, what: &str) -> Result<&'a str, Failure> {
    if text.is_null() {
        return Err(null(what));
    }
    // SAFETY: by the caller's promise it ends with a NUL and nobody changes it meanwhile.
    let text = unsafe { CStr::from_ptr(text) };
    text.to_str().map_err(|_| Failure::new(INVALID, format!("{what} is not UTF-8")))
}

/// Milliseconds; negative: for ever.
fn time(milliseconds: i64) -> Duration {
    u64::try_from(milliseconds).map_or(Duration::MAX, Duration::from_millis)
}

/// Attaches to the daemon at a socket; see `dvk.3`.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_attach(path: *const c_char, dc: *mut *mut Attached) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        let path = unsafe { text(path, "the path") }?;
        let attached = attach(path)?;
        // SAFETY: handed on.
        unsafe { put_handle(attached, dc) }
    })
}

/// Attaches by a connection that this process was given, and closes it at the end.
///
/// # Safety
/// The crate's promise about pointers; the descriptor is the library's from now on.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_attach_fd(fd: c_int, dc: *mut *mut Attached) -> c_int {
    run_int(|| {
        if fd < 0 {
            return Err(Failure::new(INVALID, "the descriptor is negative"));
        }
        // SAFETY: by the caller's promise nobody else uses the descriptor.
        let connection = unsafe { OwnedFd::from_raw_fd(fd) };
        let attached = attach(AttachPoint::Connection(connection))?;
        // SAFETY: handed on.
        unsafe { put_handle(attached, dc) }
    })
}

/// Detaches; all endpoints end.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_detach(dc: *mut Attached) {
    // SAFETY: handed on.
    unsafe { free(dc) }
}

/// Makes an endpoint, with a name if that is not null.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_open(
    dc: *const Attached,
    name: *const c_char,
    endpoint: *mut *mut Endpoint,
) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        let dc = unsafe { borrow(dc, "the container") }?;
        let made = if name.is_null() {
            dc.endpoint()?
        } else {
            // SAFETY: handed on.
            dc.bind(unsafe { text(name, "the name") }?)?
        };
        // SAFETY: handed on.
        unsafe { put_handle(made, endpoint) }
    })
}

/// Ends an endpoint.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_close(endpoint: *mut Endpoint) {
    // SAFETY: handed on; the endpoint may be read before it is freed.
    unsafe {
        if let Some(endpoint) = endpoint.as_ref() {
            let _ = catch_unwind(AssertUnwindSafe(|| endpoint.close()));
        }
        free(endpoint);
    }
}

/// The address of an endpoint.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_address_of(
    endpoint: *const Endpoint,
    address: *mut CAddress,
) -> c_int {
    // SAFETY: handed on.
    run_int(|| unsafe { put(borrow(endpoint, "the endpoint")?.address().into(), address) })
}

/// Finds who has a name, waiting for it to be bound.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_resolve(
    dc: *const Attached,
    name: *const c_char,
    timeout: i64,
    address: *mut CAddress,
) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        let (dc, name) = unsafe { (borrow(dc, "the container")?, text(name, "the name")?) };
        let found = covered(|| dc.resolve(name, time(timeout)))?;
        // SAFETY: handed on.
        unsafe { put(found.into(), address) }
    })
}
