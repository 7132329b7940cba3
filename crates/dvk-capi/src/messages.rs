//! Messages: sending, receiving and answering them.

use crate::cancel::covered;
use crate::errors::{Failure, INVALID};
use crate::{CAddress, borrow, bytes, give, put, run, run_int, time};
use dvs_dvk::{Endpoint, Message, MessageKind};
use std::ffi::c_int;

/// A received message, `dvk_message`. `message` owns what `data` points to.
#[repr(C)]
#[derive(Debug)]
pub struct CMessage {
    source: CAddress,
    kind: u32,
    reserved: u32,
    bits: u64,
    data: *const u8,
    length: usize,
    message: *mut Message,
}

/// Sends a message that nobody waits for.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_post(
    endpoint: *const Endpoint,
    to: *const CAddress,
    data: *const u8,
    length: usize,
) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        let (endpoint, to, data) = unsafe {
            (borrow(endpoint, "the endpoint")?, borrow(to, "the address")?, bytes(data, length)?)
        };
        Ok(endpoint.post(&(*to).into(), data.to_vec())?)
    })
}

/// Sends a message and waits until it is received.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_send(
    endpoint: *const Endpoint,
    to: *const CAddress,
    data: *const u8,
    length: usize,
    timeout: i64,
) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        let (endpoint, to, data) = unsafe {
            (borrow(endpoint, "the endpoint")?, borrow(to, "the address")?, bytes(data, length)?)
        };
        covered(|| endpoint.send(&(*to).into(), data.to_vec(), time(timeout)))
    })
}

/// Sends a request and waits for the answer: its length, of which at most `capacity` bytes are given.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_call(
    endpoint: *const Endpoint,
    to: *const CAddress,
    data: *const u8,
    length: usize,
    answer: *mut u8,
    capacity: usize,
    timeout: i64,
) -> i64 {
    run(|| {
        // SAFETY: handed on.
        let (endpoint, to, data) = unsafe {
            (borrow(endpoint, "the endpoint")?, borrow(to, "the address")?, bytes(data, length)?)
        };
        let got = covered(|| endpoint.call(&(*to).into(), data.to_vec(), time(timeout)))?;
        // SAFETY: handed on.
        unsafe { give(&got, answer, capacity) }
    })
}

/// Sets pending bits at an endpoint.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_notify(
    endpoint: *const Endpoint,
    to: *const CAddress,
    bits: u64,
) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        let (endpoint, to) =
            unsafe { (borrow(endpoint, "the endpoint")?, borrow(to, "the address")?) };
        Ok(endpoint.notify(&(*to).into(), bits)?)
    })
}

/// Waits for the next message, of one endpoint or (null) of anybody.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_receive(
    endpoint: *const Endpoint,
    from: *const CAddress,
    message: *mut CMessage,
    timeout: i64,
) -> c_int {
    run_int(|| {
        if message.is_null() {
            return Err(Failure::new(INVALID, "the place of the message is a null pointer"));
        }
        // SAFETY: handed on; `from` may be null.
        let (endpoint, from) = unsafe { (borrow(endpoint, "the endpoint")?, from.as_ref()) };
        let received = covered(|| match from {
            None => endpoint.receive(time(timeout)),
            Some(from) => endpoint.receive_from(&(*from).into(), time(timeout)),
        })?;
        let kind = match received.kind {
            MessageKind::Post => 0,
            MessageKind::Call => 1,
            MessageKind::Send => 2,
            MessageKind::Notify if received.is_promotion() => 4,
            MessageKind::Notify => 3,
        };
        let received = Box::new(received);
        let given = CMessage {
            source: received.source.into(),
            kind,
            reserved: 0,
            bits: received.bits,
            data: received.body.as_ptr(),
            length: received.body.len(),
            message: Box::into_raw(received),
        };
        // SAFETY: handed on; not null, so the message is not lost.
        unsafe { put(given, message) }
    })
}

/// Takes the message out of a `dvk_message`, which is empty afterwards.
///
/// # Safety
/// The crate's promise about pointers.
unsafe fn take(message: *mut CMessage) -> Option<Message> {
    // SAFETY: by the caller's promise null or a `dvk_message` that `dvk_receive` has filled, or that
    // was emptied here.
    let message = unsafe { message.as_mut() }?;
    message.data = std::ptr::null();
    message.length = 0;
    let inner = std::mem::replace(&mut message.message, std::ptr::null_mut());
    // SAFETY: it came from a box in `dvk_receive`, and is taken once.
    (!inner.is_null()).then(|| unsafe { *Box::from_raw(inner) })
}

/// Answers a call, and frees the message.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_reply(
    message: *mut CMessage,
    data: *const u8,
    length: usize,
) -> c_int {
    run_int(|| {
        // SAFETY: handed on. The answer is copied first: it may be a part of the message.
        let (answer, message) = unsafe { (bytes(data, length)?.to_vec(), take(message)) };
        let free = || Failure::new(INVALID, "the message is free already");
        message.ok_or_else(free)?.reply(answer);
        Ok(())
    })
}

/// Frees a message. The caller of a call that was not answered hears that it was dropped.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_free(message: *mut CMessage) {
    run(|| {
        // SAFETY: handed on.
        drop(unsafe { take(message) });
        Ok(0)
    });
}
