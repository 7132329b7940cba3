//! Machine code that a restored process calls in place of two vDSO functions. It is copied there, and never runs here.

/// The addresses in the restored process that hold the code and its tables.
pub const AREA: std::ops::Range<u64> = 0x6_0000..0x6_8000;
/// Holds the address of the kernel's own `clock_gettime`.
pub const REAL_CLOCK: u64 = AREA.start + 0x400;
/// Triples of words: a clock id, and the seconds and nanoseconds to add to it. The id 0 ends the table.
pub const OFFSETS: u64 = AREA.start + 0x800;
/// Where `clock_gettime` begins in [`code`]. It adds the CPU time that a task used before it was restored.
pub const CLOCK_GETTIME: u64 = 0x40;
/// Where `getrandom` begins. It makes the system call, because the vDSO's state belongs to one kernel.
pub const GETRANDOM: u64 = 0;
const LENGTH: usize = 0x100;

std::arch::global_asm!(
    ".pushsection .rodata.dvs_clock_stubs, \"a\"",
    ".globl dvs_clock_stubs",
    ".hidden dvs_clock_stubs",
    "dvs_clock_stubs:",
    // A state length of -1 asks for the parameters of the state.
    "mov rax, -{enosys}",
    "cmp r8, -1",
    "je 2f",
    "mov eax, {getrandom}",
    "syscall",
    "2: ret",
    ".org dvs_clock_stubs + {entry}, 0xcc",
    // CPU clocks have the ids 2 and 3, or `~pid << 3` with 2 for a process and 6 for a thread.
    "lea eax, [rdi - 2]",
    "cmp eax, 1",
    "jbe 3f",
    "mov eax, edi",
    "and eax, 0x80000003",
    "cmp eax, 0x80000002",
    "je 3f",
    "mov eax, {real}",
    "jmp qword ptr [rax]",
    "3: mov eax, {clock_gettime}",
    "syscall",
    "test eax, eax",
    "jnz 9f",
    // The caller's own clocks, also with the pid 0, are looked up under its pid or thread id.
    "mov edx, edi",
    "mov eax, {getpid}",
    "mov r8d, 2",
    "cmp edi, 2",
    "je 4f",
    "cmp edi, -6",
    "je 4f",
    "mov eax, {gettid}",
    "mov r8d, 6",
    "cmp edi, 3",
    "je 4f",
    "cmp edi, -2",
    "jne 5f",
    "4: syscall",
    "not eax",
    "lea edx, [r8 + rax * 8]",
    "5: mov ecx, {offsets}",
    "6: mov eax, [rcx]",
    "test eax, eax",
    "jz 9f",
    "add rcx, 24",
    "cmp eax, edx",
    "jne 6b",
    "mov rax, [rcx - 16]",
    "add [rsi], rax",
    "mov rax, [rcx - 8]",
    "add rax, [rsi + 8]",
    "cmp rax, 1000000000",
    "jb 7f",
    "sub rax, 1000000000",
    "inc qword ptr [rsi]",
    "7: mov [rsi + 8], rax",
    "xor eax, eax",
    "9: ret",
    ".org dvs_clock_stubs + {length}, 0xcc",
    ".popsection",
    enosys = const libc::ENOSYS,
    getrandom = const libc::SYS_getrandom,
    clock_gettime = const libc::SYS_clock_gettime,
    getpid = const libc::SYS_getpid,
    gettid = const libc::SYS_gettid,
    entry = const CLOCK_GETTIME,
    real = const REAL_CLOCK,
    offsets = const OFFSETS,
    length = const LENGTH,
);

// SAFETY: the assembly above defines this symbol as exactly `LENGTH` read-only bytes.
unsafe extern "C" {
    safe static dvs_clock_stubs: [u8; LENGTH];
}

/// The code, to be placed at the start of [`AREA`].
#[must_use]
pub fn code() -> &'static [u8] {
    &dvs_clock_stubs
}
