//! Machine code that a restored process runs in place of a `syscall` instruction that may be a `stat`. It is copied
//! there, and never runs here.
//!
//! It exchanges two device numbers in the result. Like the instruction, it changes only `rax`, `rcx` and `r11`, and
//! uses no stack. Any other system call is made by the original instruction.

/// The calls whose result is corrected.
pub const CALLS: [i64; 5] =
    [libc::SYS_stat, libc::SYS_fstat, libc::SYS_lstat, libc::SYS_newfstatat, libc::SYS_statx];
/// Holds the two numbers as in `struct stat`, and then as in `struct statx`.
pub const DEVICES: u64 = crate::clock_stubs::AREA.start + 0x600;
/// The length of [`code`]. Two words must follow it: the addresses of the original instruction and of the next one.
pub const LENGTH: usize = 0x100;

std::arch::global_asm!(
    ".macro dvs_exchange_devices table",
    // `rax` is 0, and holds the flags meanwhile.
    "lahf",
    "seto al",
    "mov rcx, [r11]",
    "cmp rcx, [\\table]",
    "je 7f",
    "cmp rcx, [\\table + 8]",
    "jne 8f",
    "7: xor rcx, [\\table]",
    "xor rcx, [\\table + 8]",
    "mov [r11], rcx",
    "8: add al, 127",
    "sahf",
    "mov eax, 0",
    "jmp qword ptr [rip + 9f + 8]",
    ".endm",
    ".pushsection .rodata.dvs_stat_stub, \"a\"",
    ".globl dvs_stat_stub",
    ".hidden dvs_stat_stub",
    "dvs_stat_stub:",
    ".irp number, {stat}, {fstat}, {lstat}",
    "lea ecx, [rax - \\number]",
    "jrcxz 2f",
    ".endr",
    "lea ecx, [rax - {newfstatat}]",
    "jrcxz 3f",
    "lea ecx, [rax - {statx}]",
    "jrcxz 4f",
    "jmp qword ptr [rip + 9f]",
    "4: syscall",
    "lea r11, [r8 + {statx_device}]",
    "mov rcx, rax",
    "jrcxz 6f",
    "jmp qword ptr [rip + 9f + 8]",
    "2: syscall",
    "mov r11, rsi",
    "jmp 22f",
    "3: syscall",
    "mov r11, rdx",
    "22: mov rcx, rax",
    "jrcxz 5f",
    "jmp qword ptr [rip + 9f + 8]",
    "5: dvs_exchange_devices {devices}",
    "6: dvs_exchange_devices {devices}+16",
    ".org dvs_stat_stub + {length}, 0xcc",
    "9:",
    ".popsection",
    stat = const libc::SYS_stat,
    fstat = const libc::SYS_fstat,
    lstat = const libc::SYS_lstat,
    newfstatat = const libc::SYS_newfstatat,
    statx = const libc::SYS_statx,
    statx_device = const 136,
    devices = const DEVICES,
    length = const LENGTH,
);

// SAFETY: the assembly above defines this symbol as exactly `LENGTH` read-only bytes.
unsafe extern "C" {
    safe static dvs_stat_stub: [u8; LENGTH];
}

/// The code, which can be placed anywhere.
#[must_use]
pub fn code() -> &'static [u8] {
    &dvs_stat_stub
}
