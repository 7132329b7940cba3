//! The reaper: pid 1 of a container of an OCI image, unless the first program is that itself.
//!
//! It forwards signals to the first program. It starts with all signals blocked and `SIGCHLD` ignored, so the kernel
//! reaps orphans. It has that program's user, environment and standard streams, and nothing else.
//!
//! Built alone by `build.rs`: no standard library, static, started from a sealed memfd.

#![no_std]
#![no_main]

use core::arch::{asm, global_asm};
use core::mem::MaybeUninit;

const KILL: usize = 62;
const SIGTIMEDWAIT: usize = 128;
const SIGQUEUEINFO: usize = 129;
const PRCTL: usize = 157;
const EXIT_GROUP: usize = 231;
const CLOSE_RANGE: usize = 436;

const PR_SET_NAME: usize = 15;
const SI_QUEUE: i32 = -1;
/// Queued from outside the container, with the first program's pid as its value.
const TARGET_SIGNAL: usize = 64;

global_asm!(".globl _start", "_start:", "xor %ebp, %ebp", "call {main}", "ud2", main = sym main, options(att_syntax));

fn call(number: usize, arguments: [usize; 4]) -> isize {
    let result: isize;
    // SAFETY: every caller passes numbers and addresses of its own live, large enough variables.
    unsafe {
        asm!("syscall", inlateout("rax") number as isize => result,
            in("rdi") arguments[0], in("rsi") arguments[1], in("rdx") arguments[2], in("r10") arguments[3],
            lateout("rcx") _, lateout("r11") _, options(nostack));
    }
    result
}

/// The kernel's `siginfo_t` of a signal that a process has sent.
#[repr(C, align(8))]
struct SignalInfo {
    signal: i32,
    errno: i32,
    code: i32,
    padding: i32,
    pid: u32,
    uid: u32,
    value: u64,
    rest: [u64; 12],
}

/// Waits for a signal of `set`.
fn take(set: u64, info: &mut MaybeUninit<SignalInfo>) -> &SignalInfo {
    while call(SIGTIMEDWAIT, [&raw const set as usize, info.as_mut_ptr() as usize, 0, 8]) <= 0 {}
    // SAFETY: the kernel has filled all of it.
    unsafe { info.assume_init_ref() }
}

extern "C" fn main() -> ! {
    call(PRCTL, [PR_SET_NAME, c"init".as_ptr() as usize, 0, 0]);
    // This closes its binary, and the pipe by which it reports that it runs.
    call(CLOSE_RANGE, [3, u32::MAX as usize, 0, 0]);
    let mut buffer = MaybeUninit::uninit();
    // Other signals stay pending until the target is known.
    let target = loop {
        let info = take(1 << (TARGET_SIGNAL - 1), &mut buffer);
        if info.code == SI_QUEUE && info.pid == 0 {
            break info.value as usize;
        }
    };
    loop {
        let info = take(u64::MAX, &mut buffer);
        let number = if info.code == SI_QUEUE { SIGQUEUEINFO } else { KILL };
        call(number, [target, info.signal as usize, &raw const *info as usize, 0]);
    }
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {
        call(EXIT_GROUP, [126, 0, 0, 0]);
    }
}
