//! Machine code that a restored process runs in place of a `syscall` instruction that may be a `stat`. It is copied
//! there, and never runs here.
//!
//! It translates the device and inode numbers in the result through a hash table. Like the instruction, it changes only
//! `rax`, `rcx` and `r11`, and uses no stack. Any other system call is made by the original instruction.
//!
//! It *announces* some calls by a `getppid` with the same arguments, which the supervisor traps. The stub repeats that
//! after `EINTR`, so the program never sees it. While [`SHARES_FILES`] is set, it announces calls that read or set
//! `O_NONBLOCK`. While [`START_NODE`] is set, it announces calls that start a process or a program, or map code.

use crate::clock_stubs::AREA;

/// The calls whose result is corrected.
pub const CALLS: [i64; 5] =
    [libc::SYS_stat, libc::SYS_fstat, libc::SYS_lstat, libc::SYS_newfstatat, libc::SYS_statx];
/// The calls that can be announced under [`SHARES_FILES`].
pub const FLAG_CALLS: [i64; 2] = [libc::SYS_fcntl, libc::SYS_ioctl];
/// The calls that can be announced under [`START_NODE`].
pub const START_CALLS: [i64; 7] = [
    libc::SYS_mmap,
    libc::SYS_clone,
    libc::SYS_clone3,
    libc::SYS_fork,
    libc::SYS_vfork,
    libc::SYS_execve,
    libc::SYS_execveat,
];
/// The offset in [`code`] from which it only announces calls, and reads no table.
pub const ANNOUNCEMENTS: u64 = 0x80;
/// A 32-bit word that enables the announcement of [`FLAG_CALLS`].
pub const SHARES_FILES: u64 = TABLE + 24;
/// A 32-bit word that enables the announcement of [`START_CALLS`].
pub const START_NODE: u64 = TABLE + 28;
/// The address of [`translation`].
pub const TRANSLATION: u64 = AREA.start + 0x100;
/// Holds three words: the table's address, its number of buckets, and its length in bytes.
pub const TABLE: u64 = AREA.start + 0x600;
/// The length of [`code`]. Two words must follow it: the addresses of the original instruction and of the next one.
pub const LENGTH: usize = 0x200;
/// The bytes of a table entry. Its words are: the device and the new device; the inode; the new inode; the bits of the
/// mode to invert; a change time in seconds and nanoseconds; and the time that replaces it.
/// Probing is linear, does not wrap, and ends at the device 0.
pub const ENTRY_LENGTH: usize = 64;
/// The inode of an entry that translates a device. The lookup of a file uses the translated device.
pub const ANY_INODE: u64 = u64::MAX;

const TRANSLATION_LENGTH: usize = 0x300;
const STATX_ENTRY: u64 = 0x160;
const HASH_FACTOR: u32 = 0x61c8_8647;

std::arch::global_asm!(
    // Finds the device `edx` with the inode `rsi`, and leaves the entry in `rcx`.
    ".macro dvs_find_entry missing",
    "lea ecx, [rsi + rdx]",
    "imul ecx, ecx, {hash_factor}",
    "imul rcx, [{table} + 8]",
    "shr rcx, 32",
    "imul rcx, rcx, {entry_length}",
    "add rcx, [{table}]",
    "sub rcx, {entry_length}",
    "2: add rcx, {entry_length}",
    "cmp dword ptr [rcx], 0",
    "je \\missing",
    "cmp [rcx], edx",
    "jne 2b",
    "cmp [rcx + 8], rsi",
    "jne 2b",
    ".endm",
    // `r11` is the result, whose last three words the kernel has cleared. `rax` holds the flags meanwhile.
    ".macro dvs_save_registers spare",
    "lahf",
    "seto al",
    "mov [r11 + \\spare], rcx",
    "mov [r11 + \\spare + 8], rdx",
    "mov [r11 + \\spare + 16], rsi",
    ".endm",
    ".macro dvs_return spare",
    "xor ecx, ecx",
    "mov rdx, [r11 + \\spare + 8]",
    "mov rsi, [r11 + \\spare + 16]",
    "mov [r11 + \\spare + 8], rcx",
    "mov [r11 + \\spare + 16], rcx",
    "mov rcx, [r11 + \\spare]",
    "and qword ptr [r11 + \\spare], 0",
    "add al, 127",
    "sahf",
    "mov eax, 0",
    "jmp rcx",
    ".endm",
    // Translates the device `edx`, and the inode, mode and change time in the result.
    ".macro dvs_translate inode, mode, changed",
    "or rsi, -1",
    "dvs_find_entry 3f",
    "mov edx, [rcx + 4]",
    "3: mov rsi, [r11 + \\inode]",
    "dvs_find_entry 4f",
    "mov edx, [rcx + 4]",
    "mov rsi, [rcx + 16]",
    "mov [r11 + \\inode], rsi",
    "mov esi, [rcx + 24]",
    "xor [r11 + \\mode], si",
    "mov rsi, [rcx + 32]",
    "cmp [r11 + \\changed], rsi",
    "jne 4f",
    "mov esi, [rcx + 40]",
    "cmp [r11 + \\changed + 8], esi",
    "jne 4f",
    "mov rsi, [rcx + 48]",
    "mov [r11 + \\changed], rsi",
    "mov esi, [rcx + 56]",
    "mov [r11 + \\changed + 8], esi",
    "4:",
    ".endm",
    // `announced_call` reads the instructions after the `syscall`.
    ".macro dvs_announce call",
    "32: mov eax, {getppid}",
    "syscall",
    "lea ecx, [rax + {eintr}]",
    "jrcxz 32b",
    "mov eax, \\call",
    "33: jmp qword ptr [rip + 9f]",
    ".endm",
    ".macro dvs_check_flags call",
    "mov ecx, [{shares_files}]",
    "jrcxz 33f",
    "dvs_announce \\call",
    ".endm",
    ".pushsection .rodata.dvs_call_stub, \"a\"",
    ".globl dvs_stat_translation",
    ".hidden dvs_stat_translation",
    "dvs_stat_translation:",
    "dvs_save_registers 120",
    "mov edx, [r11]",
    "dvs_translate 8, 24, 104",
    "mov [r11], rdx",
    "dvs_return 120",
    // `struct statx` has the major and minor number at 136 and 140.
    ".org dvs_stat_translation + {statx_entry}, 0xcc",
    "dvs_save_registers 232",
    "mov esi, [r11 + 140]",
    "mov edx, esi",
    "shr edx, 8",
    "shl edx, 12",
    "or edx, [r11 + 136]",
    "shl edx, 8",
    "mov dl, sil",
    "dvs_translate 32, 28, 96",
    "mov esi, edx",
    "shr esi, 8",
    "and esi, 0xfff",
    "mov [r11 + 136], esi",
    "mov esi, edx",
    "shr esi, 12",
    "mov sil, dl",
    "mov [r11 + 140], esi",
    "dvs_return 232",
    ".org dvs_stat_translation + {translation_length}, 0xcc",
    ".globl dvs_call_stub",
    ".hidden dvs_call_stub",
    "dvs_call_stub:",
    ".irp number, {stat}, {fstat}, {lstat}",
    "lea ecx, [rax - \\number]",
    "jrcxz 2f",
    ".endr",
    "lea ecx, [rax - {newfstatat}]",
    "jrcxz 3f",
    "lea ecx, [rax - {statx}]",
    "jrcxz 4f",
    "lea ecx, [rax - {fcntl}]",
    "jrcxz 7f",
    "lea ecx, [rax - {ioctl}]",
    "jrcxz 8f",
    "jmp 42f",
    "4: syscall",
    "mov r11, r8",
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
    "6: mov eax, {statx_entry}",
    "5: lea eax, [rax + {translation}]",
    "mov rcx, [rip + 9f + 8]",
    "jmp rax",
    ".org dvs_call_stub + {announcements}, 0xcc",
    "8: lea ecx, [rsi - {fionbio}]",
    "jrcxz 82f",
    "jmp qword ptr [rip + 9f]",
    "7: lea ecx, [rsi - {getfl}]",
    "jrcxz 72f",
    "lea ecx, [rsi - {setfl}]",
    "jrcxz 72f",
    "jmp qword ptr [rip + 9f]",
    "72: dvs_check_flags {fcntl}",
    "82: dvs_check_flags {ioctl}",
    "42: mov ecx, [{start_node}]",
    "jrcxz 44f",
    "lea ecx, [rax - {mmap}]",
    "jrcxz 43f",
    "jmp 45f",
    "43: lea ecx, [rdx - {executable}]",
    "jrcxz 45f",
    "lea ecx, [rdx - {executable} - {writable}]",
    "jrcxz 45f",
    "44: jmp qword ptr [rip + 9f]",
    "45:",
    ".irp number, {mmap}, {clone}, {clone3}, {fork}, {vfork}, {execve}, {execveat}",
    "lea ecx, [rax - \\number]",
    "jrcxz 32f",
    "jmp 46f",
    "dvs_announce \\number",
    "46:",
    ".endr",
    "jmp qword ptr [rip + 9f]",
    ".org dvs_call_stub + {length}, 0xcc",
    "9:",
    ".popsection",
    stat = const libc::SYS_stat,
    fstat = const libc::SYS_fstat,
    lstat = const libc::SYS_lstat,
    newfstatat = const libc::SYS_newfstatat,
    statx = const libc::SYS_statx,
    fcntl = const libc::SYS_fcntl,
    ioctl = const libc::SYS_ioctl,
    getppid = const libc::SYS_getppid,
    getfl = const libc::F_GETFL,
    setfl = const libc::F_SETFL,
    fionbio = const libc::FIONBIO,
    eintr = const libc::EINTR,
    mmap = const libc::SYS_mmap,
    clone = const libc::SYS_clone,
    clone3 = const libc::SYS_clone3,
    fork = const libc::SYS_fork,
    vfork = const libc::SYS_vfork,
    execve = const libc::SYS_execve,
    execveat = const libc::SYS_execveat,
    executable = const libc::PROT_READ | libc::PROT_EXEC,
    writable = const libc::PROT_WRITE,
    announcements = const ANNOUNCEMENTS,
    start_node = const START_NODE,
    shares_files = const SHARES_FILES,
    table = const TABLE,
    entry_length = const ENTRY_LENGTH,
    hash_factor = const HASH_FACTOR,
    translation = const TRANSLATION,
    translation_length = const TRANSLATION_LENGTH,
    statx_entry = const STATX_ENTRY,
    length = const LENGTH,
);

// SAFETY: the assembly above defines these symbols as exactly so many read-only bytes.
unsafe extern "C" {
    safe static dvs_call_stub: [u8; LENGTH];
    safe static dvs_stat_translation: [u8; TRANSLATION_LENGTH];
}

/// The code for one `syscall` instruction, which can be placed anywhere.
#[must_use]
pub fn code() -> &'static [u8] {
    &dvs_call_stub
}

/// The code that all copies of [`code`] jump to after a successful call.
#[must_use]
pub fn translation() -> &'static [u8] {
    &dvs_stat_translation
}

/// The call that a `getppid` in [`code`] announces, from the instructions after it.
#[must_use]
pub fn announced_call(instructions: [u8; 10]) -> Option<i64> {
    let [0x8d, 0x48, _, 0xe3, _, 0xb8, number @ ..] = instructions else { return None };
    Some(u32::from_le_bytes(number).into())
}

/// The entry at which the search for a key begins.
#[must_use]
pub fn bucket(device: u32, inode: u64, buckets: u32) -> usize {
    let hash = device.wrapping_add(inode as u32).wrapping_mul(HASH_FACTOR);
    ((u64::from(hash) * u64::from(buckets)) >> 32) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_announcement_names_its_call() {
        let after_syscall = |bytes: &[u8]| bytes.strip_prefix(&[0x0f, 0x05])?.try_into().ok();
        let calls = code().windows(12).filter_map(after_syscall).filter_map(announced_call);
        assert_eq!(Vec::from_iter(calls), [&FLAG_CALLS[..], &START_CALLS].concat());
    }
}
