//! Byte streams.

use crate::cancel::covered;
use crate::errors::{Failure, INVALID};
use crate::{CAddress, borrow, bytes, free, put_handle, run, run_int, time};
use dvs_dvk::{Attached, ByteStream, Endpoint, StreamListener};
use std::ffi::c_int;
use std::io::{Read, Write};

/// Connects to an endpoint at which streams are accepted.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_stream_connect(
    dc: *const Attached,
    to: *const CAddress,
    timeout: i64,
    stream: *mut *mut ByteStream,
) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        let (dc, to) = unsafe { (borrow(dc, "the container")?, borrow(to, "the address")?) };
        let made = covered(|| ByteStream::connect(dc, &(*to).into(), time(timeout)))?;
        // SAFETY: handed on.
        unsafe { put_handle(made, stream) }
    })
}

/// Accepts the next stream at an endpoint.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_stream_accept(
    dc: *const Attached,
    endpoint: *const Endpoint,
    timeout: i64,
    stream: *mut *mut ByteStream,
) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        let (dc, endpoint) =
            unsafe { (borrow(dc, "the container")?, borrow(endpoint, "the endpoint")?) };
        let made = covered(|| StreamListener::new(dc, endpoint.clone()).accept(time(timeout)))?;
        // SAFETY: handed on.
        unsafe { put_handle(made, stream) }
    })
}

/// Reads at least a byte; 0 at the end.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_stream_read(
    stream: *const ByteStream,
    data: *mut u8,
    length: usize,
) -> i64 {
    run(|| {
        // SAFETY: handed on.
        let mut stream = unsafe { borrow(stream, "the stream") }?;
        if length == 0 {
            return Ok(0);
        }
        if data.is_null() || isize::try_from(length).is_err() {
            return Err(Failure::new(INVALID, "the buffer is a null pointer"));
        }
        // SAFETY: by the caller's promise there is room for as many bytes, which are set to zero
        // first: a slice must not be of uninitialised ones.
        let data = unsafe {
            std::ptr::write_bytes(data, 0, length);
            std::slice::from_raw_parts_mut(data, length)
        };
        Ok(i64::try_from(covered(|| stream.read(data))?).unwrap_or(i64::MAX))
    })
}

/// Writes all bytes.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_stream_write(
    stream: *const ByteStream,
    data: *const u8,
    length: usize,
) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        let (mut stream, data) = unsafe { (borrow(stream, "the stream")?, bytes(data, length)?) };
        covered(|| stream.write_all(data))
    })
}

/// Lets reads and writes that wait for longer fail, as `SO_RCVTIMEO` and `SO_SNDTIMEO` of socket(7) do.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_stream_timeout(stream: *const ByteStream, timeout: i64) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        unsafe { borrow(stream, "the stream") }?.set_timeout((timeout >= 0).then(|| time(timeout)));
        Ok(())
    })
}

/// Writes no more: the other side reads the end.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_stream_end(stream: *const ByteStream) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        unsafe { borrow(stream, "the stream") }?.end();
        Ok(())
    })
}

/// Closes a stream.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_stream_close(stream: *mut ByteStream) {
    // SAFETY: handed on.
    unsafe { free(stream) }
}
