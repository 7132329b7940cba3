//! A preloaded library that lets User-Mode Linux kernels such as 6.1 run on a CPU with AMX.
//!
//! They save the first 2,696 bytes of a process's XSAVE area, but the host's `PTRACE_SETREGSET` accepts only the whole
//! area. This `ptrace` pads it with zeros. The rest holds only AMX state, which these kernels do not offer to programs.
//!
//! Built alone by `build.rs`, without the standard library. Its imports come from the kernel's C library.

#![no_std]

use core::ffi::{c_int, c_long, c_uint, c_void};

const SYS_PTRACE: c_long = 101;
const PTRACE_PEEKTEXT: c_uint = 1;
const PTRACE_PEEKUSER: c_uint = 3;
const PTRACE_SETREGSET: c_uint = 0x4205;
const NT_X86_XSTATE: usize = 0x202;
const SAVED_BYTES: usize = 2696;
/// The host ignores what exceeds its own area.
const PADDED_BYTES: usize = 32 << 10;

/// Static, because the kernel's stacks are too small for it.
static mut PADDED: [u8; PADDED_BYTES] = [0; PADDED_BYTES];

#[repr(C)]
struct IoVector {
    base: *mut u8,
    length: usize,
}

unsafe extern "C" {
    fn syscall(number: c_long, ...) -> c_long;
    fn __errno_location() -> *mut c_int;
    safe fn abort() -> !;
}

/// Replaces the C library's `ptrace`.
///
/// # Safety
/// As `ptrace(2)`. Only one thread may set short XSAVE areas, which holds because these kernels have one CPU.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ptrace(
    request: c_uint,
    pid: c_int,
    address: usize,
    data: *mut c_void,
) -> c_long {
    // SAFETY: `data` is the caller's argument or a live local variable of the type that the request expects.
    let call = |data: *mut c_void| unsafe {
        syscall(SYS_PTRACE, c_long::from(request), c_long::from(pid), address, data)
    };
    if (PTRACE_PEEKTEXT..=PTRACE_PEEKUSER).contains(&request) {
        // The system call stores the word, whereas the function returns it and clears errno.
        let mut word: c_long = 0;
        if call((&raw mut word).cast()) < 0 {
            return -1;
        }
        // SAFETY: the C library returns the address of this thread's errno.
        unsafe { *__errno_location() = 0 };
        return word;
    }
    if request == PTRACE_SETREGSET && address == NT_X86_XSTATE {
        // SAFETY: this request takes an iovec.
        let saved = unsafe { &*data.cast::<IoVector>() };
        if saved.length == SAVED_BYTES {
            let mut padded = IoVector { base: (&raw mut PADDED).cast(), length: PADDED_BYTES };
            // SAFETY: both buffers have at least this size, and no other thread uses `PADDED`.
            unsafe { padded.base.copy_from_nonoverlapping(saved.base, SAVED_BYTES) };
            return call((&raw mut padded).cast());
        }
    }
    call(data)
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    abort()
}
