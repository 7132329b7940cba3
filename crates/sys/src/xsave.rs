//! The layout of the XSAVE area, which differs between CPU vendors.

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
