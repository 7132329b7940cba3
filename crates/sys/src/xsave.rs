//! The layout of the XSAVE area, which differs between CPU vendors.

use crate::error::{Result, check};
use std::arch::asm;
use std::arch::x86_64::__cpuid_count;
use std::sync::OnceLock;

/// The number, offset and size of each user state component from 2 on, in the standard format that ptrace uses.
#[must_use]
pub fn components() -> &'static [[u32; 3]] {
    const LEAF: u32 = 0xd;
    // CPUID is slow in a virtual machine.
    static COMPONENTS: OnceLock<Vec<[u32; 3]>> = OnceLock::new();
    COMPONENTS.get_or_init(|| {
        let supported =
            if is_x86_feature_detected!("xsave") { __cpuid_count(LEAF, 0).eax } else { 0 };
        let describe = |number| {
            let leaf = __cpuid_count(LEAF, number);
            [number, leaf.ebx, leaf.eax]
        };
        (2..32).filter(|number| supported >> number & 1 == 1).map(describe).collect()
    })
}

/// The library that User-Mode Linux must preload if this CPU has AVX-512 (see `xstate/xstate.rs`).
#[must_use]
pub fn uml_library() -> Option<&'static [u8]> {
    const HIGH_ZMM: u32 = 7;
    const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/xstate"));
    components().iter().any(|&[number, ..]| number == HIGH_ZMM).then_some(LIBRARY)
}

/// Whether the kernel restores the AVX-512 registers after a signal handler. Unblocks `SIGUSR1` and resets its action.
///
/// # Errors
/// As `signal(2)`.
pub fn survives_signal_handlers() -> Result<bool> {
    const PATTERN: u32 = 0xa5c3;
    extern "C" fn overwrite(_: i32) {
        // SAFETY: the handler is installed only on a CPU with AVX-512.
        unsafe { asm!("kxorw k7, k7, k7", out("k7") _, options(nomem, nostack)) };
    }
    if !is_x86_feature_detected!("avx512f") {
        return Ok(true);
    }
    // SAFETY: the handler changes only a register that callers do not expect to be preserved.
    let previous = unsafe { libc::signal(libc::SIGUSR1, overwrite as extern "C" fn(i32) as usize) };
    check("signal", previous as i64)?;
    crate::signals::unblock(&[libc::SIGUSR1])?;
    let (mut mask, mut result) = (PATTERN, libc::SYS_tkill);
    // SAFETY: the CPU has AVX-512, and the call only signals this thread.
    unsafe {
        asm!("kmovw k7, {mask:e}", "syscall", "kmovw {mask:e}, k7", mask = inout(reg) mask, inout("rax") result,
            in("rdi") libc::gettid(), in("rsi") libc::SIGUSR1, out("rcx") _, out("r11") _, out("k7") _);
    }
    crate::signals::set_default(libc::SIGUSR1)?;
    Ok(result == 0 && mask == PATTERN)
}
