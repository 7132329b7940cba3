//! Lets a restored process use the vDSO of another kernel, and keeps its CPU clocks monotonic.
//!
//! A program holds pointers into the vDSO that it started with. A restore maps a copy of that one at its old address,
//! with each known function replaced by a jump through a table. The destination's own vDSO goes to a fixed low address.
//! A later restore finds the copy as ordinary memory, and only rewrites the table.
//!
//! The old data pages become zeros. Old code that a signal handler had interrupted then falls back to the system call.

use crate::error::{Result, failed, unsupported};
use crate::image::{Process, Vdso};
use crate::supplement::ProcessClocks;
use crate::tracee::{self, DATA, Tracee, syscall};
use dvs_sys::clock_stubs::{self, AREA, OFFSETS, REAL_CLOCK};
use object::read::elf::ElfFile64;
use object::{Endianness, Object, ObjectSymbol};
use std::ops::Range;

/// Where a restored process has its kernel's vDSO, behind the data pages.
const REAL: Range<u64> = 0x7_0000..0x8_0000;
/// The addresses that programs must leave free.
pub(crate) const RESERVED_END: u64 = REAL.end;
/// The redirected functions, by their index in the jump table. The others read no kernel data, and stay as they are.
const FUNCTIONS: [&str; 6] = [
    "__vdso_clock_gettime",
    "__vdso_getrandom",
    "__vdso_gettimeofday",
    "__vdso_time",
    "__vdso_getcpu",
    "__vdso_clock_getres",
];
const JUMP_TABLE: u64 = REAL_CLOCK + 8;
const ARCH_MAP_VDSO_64: u64 = 0x2003;
const SECOND: u64 = 1_000_000_000;

impl Vdso {
    /// Whether the process has been restored before.
    pub(crate) fn is_redirected(&self) -> bool {
        self.start == REAL.start
    }
}

/// The offset of each of [`FUNCTIONS`] that a vDSO exports.
fn entries(code: &[u8]) -> Result<[Option<u64>; FUNCTIONS.len()]> {
    let file = ElfFile64::<Endianness>::parse(code)
        .map_err(|error| failed(format!("a vDSO cannot be read: {error}")))?;
    let find = |name| file.dynamic_symbols().find(|it| it.name() == Ok(name));
    Ok(FUNCTIONS.map(|name| find(name).map(|symbol| symbol.address())))
}

/// A copy of a vDSO whose functions jump through the table.
fn redirected(code: &[u8]) -> Result<Vec<u8>> {
    let (entries, mut copy) = (entries(code)?, code.to_vec());
    for (index, entry) in (0..).zip(entries).filter_map(|(index, entry)| Some((index, entry?))) {
        // jmp [address]
        let jump =
            [&[0xff, 0x24, 0x25], &((JUMP_TABLE + 8 * index) as u32).to_le_bytes()[..]].concat();
        let covers_next = entries
            .iter()
            .flatten()
            .any(|next| (1..jump.len() as u64).contains(&next.wrapping_sub(entry)));
        match copy.get_mut(entry as usize..).and_then(|rest| rest.get_mut(..jump.len())) {
            Some(place) if !covers_next => place.copy_from_slice(&jump),
            _ => return unsupported("its vDSO has functions that cannot be redirected"),
        }
    }
    Ok(copy)
}

/// The ids of the CPU clocks of a process and of each of its threads.
fn clock_ids(process: &Process) -> impl Iterator<Item = u32> {
    [!process.pid << 3 | 2].into_iter().chain(process.threads.iter().map(|it| !it.id << 3 | 6))
}

/// The nanoseconds that the kernel has counted on a CPU clock.
fn kernel_time(tracee: &Tracee, clock: u32) -> Result<u64> {
    syscall!(tracee, SYS_clock_gettime, clock, DATA)?;
    let [seconds, nanoseconds] = tracee.words(DATA)?;
    Ok(seconds * SECOND + nanoseconds)
}

/// Reads the clocks of a frozen process as its program sees them.
pub(crate) fn dump(tracee: &Tracee, vdso: &Vdso, process: &Process) -> Result<ProcessClocks> {
    let (mut code, mut offsets) = (Vec::new(), Vec::new());
    if vdso.is_redirected() {
        let bytes = tracee.read(OFFSETS, (AREA.end - OFFSETS) as usize)?;
        let words = Vec::from_iter(bytes.as_chunks().0.iter().map(|it| u64::from_le_bytes(*it)));
        offsets.extend(words.as_chunks::<3>().0.iter().take_while(|it| it[0] != 0).copied());
    } else {
        code = tracee.read(tracee.vdso.start, (tracee.vdso.end - tracee.vdso.start) as usize)?;
    }
    let read = |clock: u32| {
        let offset = offsets.iter().find(|it: &&[u64; 3]| it[0] == u64::from(clock));
        let offset = offset.map_or(0, |it| it[1].wrapping_mul(SECOND).wrapping_add(it[2]));
        Ok(kernel_time(tracee, clock)?.wrapping_add(offset))
    };
    Ok(ProcessClocks {
        vdso: code.into(),
        cpu_times: clock_ids(process).map(read).collect::<Result<_>>()?,
    })
}

pub(crate) fn map(
    tracee: &Tracee,
    range: Range<u64>,
    protection: i32,
    placement: i32,
) -> Result<()> {
    let (length, flags) =
        (range.end.wrapping_sub(range.start), libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | placement);
    syscall!(tracee, SYS_mmap, range.start, length, protection, flags, -1_i64, 0)?;
    Ok(())
}

/// Gives a process that has its threads a vDSO. An image without `clocks` needs the very same one.
pub(crate) fn restore(
    tracee: &Tracee,
    old: &Vdso,
    process: &Process,
    clocks: Option<&ProcessClocks>,
) -> Result<()> {
    syscall!(tracee, SYS_arch_prctl, ARCH_MAP_VDSO_64, clocks.map_or(old.start, |_| REAL.start))?;
    let (address, code) = tracee::vdso_code(tracee.pid)?;
    let Some(clocks) = clocks else {
        if (address, crc32fast::hash(&code)) == (old.code, old.checksum) {
            return Ok(());
        }
        return unsupported(
            "an earlier release of dvs saved it, so it needs the same kernel build and CPU model",
        );
    };
    let [Some(clock_gettime), _, Some(a), Some(b), Some(c), Some(d)] = entries(&code)? else {
        return unsupported("the destination's vDSO lacks a clock function");
    };
    if address < REAL.start || address + code.len() as u64 > REAL.end {
        return unsupported("the destination's vDSO does not fit at its address");
    }
    let executable = libc::PROT_READ | libc::PROT_EXEC;
    if !clocks.vdso.is_empty() {
        let end = old.code.wrapping_add(clocks.vdso.len() as u64);
        map(tracee, old.start..end, executable, libc::MAP_FIXED_NOREPLACE)?;
        tracee.write(old.code, &redirected(&clocks.vdso)?)?;
    }
    let stubs = [clock_stubs::CLOCK_GETTIME, clock_stubs::GETRANDOM].map(|it| AREA.start + it);
    let jumps = [address + clock_gettime]
        .into_iter()
        .chain(stubs)
        .chain([a, b, c, d].map(|it| address + it));
    let mut offsets = Vec::new();
    for (clock, time) in clock_ids(process).zip(&clocks.cpu_times) {
        // The task has used some time already, and much of it if it is the process's own ghost.
        let offset = time.saturating_sub(kernel_time(tracee, clock)?);
        offsets.extend([clock.into(), offset / SECOND, offset % SECOND]);
    }
    map(tracee, AREA, executable, libc::MAP_FIXED)?;
    tracee.write(AREA.start, clock_stubs::code())?;
    tracee.write(REAL_CLOCK, &Vec::from_iter(jumps.flat_map(u64::to_le_bytes)))?;
    tracee.write(OFFSETS, &Vec::from_iter(offsets.into_iter().flat_map(u64::to_le_bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{Rng, SeedableRng, rngs::StdRng};

    #[test]
    fn only_the_entries_of_a_vdso_change_and_a_damaged_one_is_handled() {
        let code = tracee::vdso_code(std::process::id()).unwrap().1;
        let (entries, copy) = (entries(&code).unwrap(), redirected(&code).unwrap());
        assert!(copy[entries[0].unwrap() as usize..].starts_with(&[0xff, 0x24, 0x25]));
        let is_entry = |at: u64| entries.iter().flatten().any(|it| (*it..it + 7).contains(&at));
        assert!((0..code.len()).all(|at| code[at] == copy[at] || is_entry(at as u64)));
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..2000 {
            let mut damaged = code.clone();
            (0..8).for_each(|_| damaged[random.random_range(0..code.len())] = random.random());
            assert!(redirected(&damaged).map_or(true, |it| it.len() == code.len()));
        }
    }
}
