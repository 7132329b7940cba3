//! A preloaded library that corrects how User-Mode Linux kernels such as 6.1 handle large XSAVE areas.
//!
//! - They save the first 2,696 bytes, but the host's `PTRACE_SETREGSET` accepts only its whole area. This `ptrace` pads
//!   it with zeros. The rest holds only AMX state, which these kernels do not offer to programs.
//! - They do not restore the AVX-512 registers after a signal handler; see [`frames`].
//!
//! Built alone by `build.rs`, without the standard library. Its imports come from the kernel's C library.

#![no_std]

mod frames;

use core::ffi::{c_int, c_long, c_uint, c_void};
use frames::{AREA_BYTES, Area, Frames};

const SYS_PTRACE: c_long = 101;
const PTRACE_PEEKTEXT: c_uint = 1;
const PTRACE_PEEKUSER: c_uint = 3;
const PTRACE_GETREGS: c_uint = 12;
const PTRACE_SETREGS: c_uint = 13;
const PTRACE_GETREGSET: c_uint = 0x4204;
const PTRACE_SETREGSET: c_uint = 0x4205;
const NT_X86_XSTATE: usize = 0x202;
const ESTALE: c_int = 116;

/// `user_regs_struct`, up to the stack pointer.
type Registers = [u64; 20];
const RDX: usize = 12;
const RSP: usize = 19;

/// The kernel always transfers a thread's general registers just before its XSAVE area.
struct State {
    /// Of the thread that has stopped last.
    stack_pointer: u64,
    /// The stack pointer of the thread that resumes, if it is at the start of a signal handler.
    frame: u64,
    frames: Frames,
    padded: Padded,
}

/// The host ignores what exceeds its own area.
#[repr(C)]
struct Padded(Area, [u8; 32 << 10]);

/// Static, because the kernel's stacks are too small for it.
static mut STATE: State =
    State { stack_pointer: 0, frame: 0, frames: Frames::EMPTY, padded: Padded([0; _], [0; _]) };

#[repr(C)]
struct IoVector {
    base: *mut Area,
    length: usize,
}

unsafe extern "C" {
    fn syscall(number: c_long, ...) -> c_long;
    safe fn __errno_location() -> *mut c_int;
    safe fn abort() -> !;
}

fn set_errno(value: c_int) {
    // SAFETY: the C library returns the address of this thread's errno.
    unsafe { *__errno_location() = value };
}

/// Replaces the C library's `ptrace`.
///
/// # Safety
/// As `ptrace(2)`. Only one thread may transfer registers, which holds because ptrace mode has one CPU.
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
    let state = &raw mut STATE;
    match request {
        // The system call stores the word, whereas the function returns it and clears errno.
        PTRACE_PEEKTEXT..=PTRACE_PEEKUSER => {
            let mut word: c_long = 0;
            if call((&raw mut word).cast()) < 0 {
                return -1;
            }
            set_errno(0);
            word
        }
        PTRACE_GETREGS | PTRACE_SETREGS => {
            let result = call(data);
            if result == 0 {
                // SAFETY: the call has just used these registers, and no other thread uses the state.
                let (registers, state) = unsafe { (&*data.cast::<Registers>(), &mut *state) };
                if request == PTRACE_GETREGS {
                    state.stack_pointer = registers[RSP];
                } else {
                    // A handler's third argument is the context, which follows its return address.
                    let is_handler = registers[RDX] == registers[RSP].wrapping_add(8);
                    state.frame = if is_handler { registers[RSP] } else { 0 };
                }
            }
            result
        }
        PTRACE_GETREGSET | PTRACE_SETREGSET if address == NT_X86_XSTATE => {
            // SAFETY: these requests take an iovec.
            let IoVector { base, length } = unsafe { data.cast::<IoVector>().read() };
            if length != AREA_BYTES {
                return call(data);
            }
            // SAFETY: no other thread uses the state.
            let state = unsafe { &mut *state };
            if request == PTRACE_GETREGSET {
                let result = call(data);
                // SAFETY: the caller's buffer has the size of an area.
                state.frames.mark(unsafe { &mut *base }, state.stack_pointer);
                return result;
            }
            // SAFETY: the caller's buffer has the size of an area.
            state.padded.0.copy_from_slice(unsafe { &*base });
            let frame = Some(core::mem::take(&mut state.frame)).filter(|it| *it != 0);
            if state.frames.resume(&mut state.padded.0, frame).is_err() {
                // The kernel kills the process, which would otherwise go on with wrong registers.
                set_errno(ESTALE);
                return -1;
            }
            let mut padded =
                IoVector { base: (&raw mut state.padded).cast(), length: size_of::<Padded>() };
            call((&raw mut padded).cast())
        }
        _ => call(data),
    }
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    abort()
}
