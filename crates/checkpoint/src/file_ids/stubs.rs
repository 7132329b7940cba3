//! Replaces one instruction before each system call at a [`Site`] with a jump to a [stub](dvs_sys::call_stub).
//!
//! A later restore finds the stubs as ordinary memory, rewrites their table, and patches only code that is new.

use super::Search;
use super::sites::{JUMP_LENGTH, REACH, Site};
use super::table::Table;
use crate::error::{Result, failed, unsupported};
use crate::image::{Space, Thread};
use crate::proc::{self, Area};
use crate::restart::is_restarting;
use crate::tracee::{self, Tracee, syscall};
use crate::{Sandbox, vdso};
use dvs_sys::call_stub::{self, ANNOUNCEMENTS, CALLS, START_CALLS, TABLE, TRANSLATION};
use dvs_sys::{ptrace, task};
use serde::{Deserialize, Serialize};

const PAGE: u64 = 0x1000;
/// The bytes for one site: its instructions up to [`REACH`], the stub, two addresses, and at the end the address
/// of the previous slot, the site's start and [`MARK`].
const SLOT: u64 = 0x400;
/// Holds the address of the newest slot.
const LAST_SLOT: u64 = TABLE + 32;
/// Ends the walk through a list of slots that the process has damaged.
const MAX_SLOTS: usize = 1 << 16;
const JUMP: u8 = 0xe9;
const MARK: [u8; 8] = *b"dvs-stat";
/// Sites that are this close to the next one share a mapping of stubs.
const GROUP_DISTANCE: u64 = 16 << 20;

/// The most bytes of a table that a restore accepts.
const MAX_TABLE_LENGTH: u64 = 1 << 28;

/// The places where a process makes a system call that a stub corrects or announces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CallSites {
    Direct(Vec<Site>),
    /// An earlier restore has redirected them, with this content of [`TABLE`].
    Redirected([u64; 3]),
    /// The same, with the content of [`LAST_SLOT`] and the sites of code that was loaded since.
    Extended([u64; 3], u64, Vec<Site>),
}

impl CallSites {
    /// Reads a process, which may be running.
    pub(crate) fn read(
        (sandbox, search): (&dyn Sandbox, &Search),
        process: u32,
        space: &Space,
    ) -> Result<CallSites> {
        let mut words = [[0; 8]; 5];
        if space.identity.vdso.is_redirected() {
            let memory = tracee::open_memory(process)?;
            tracee::read_memory(process, &memory, TABLE, words.as_flattened_mut())?;
        }
        Ok(match words.map(u64::from_le_bytes) {
            [0, ..] => CallSites::Direct(search.sites(sandbox, process, space)?),
            [header @ .., _, last_slot] => {
                let patched = patched_sites(process, last_slot);
                let sites = search.new_sites(sandbox, process, space, &patched)?;
                CallSites::Extended(header, last_slot, sites)
            }
        })
    }

    /// Redirects the calls of a process that has all its mappings. Returns its former table; it needs a new one.
    pub(super) fn restore(&self, tracee: &Tracee, threads: &mut [Thread]) -> Result<Table> {
        tracee.write(TRANSLATION, call_stub::translation())?;
        let (header, last_slot, sites) = match self {
            CallSites::Direct(sites) => (None, 0, &sites[..]),
            CallSites::Redirected(header) => (Some(header), 0, &[][..]),
            CallSites::Extended(header, last_slot, sites) => (Some(header), *last_slot, &sites[..]),
        };
        let is_near =
            |one: &Site, next: &Site| next.start().wrapping_sub(one.start()) < GROUP_DISTANCE;
        let last_slot = sites
            .chunk_by(is_near)
            .try_fold(last_slot, |previous, group| redirect(tracee, group, previous, threads))?;
        tracee.write(LAST_SLOT, &last_slot.to_le_bytes())?;
        match header {
            None => Ok(Table::default()),
            Some(header @ [address, _, length @ ..=MAX_TABLE_LENGTH]) => {
                tracee.write(TABLE, header.map(u64::to_le_bytes).as_flattened())?;
                Ok(Table::decode(&tracee.read(*address, *length as usize)?))
            }
            Some(_) => Err(failed("its table of inode numbers is damaged")),
        }
    }
}

/// Replaces the table of a process.
pub(super) fn write_table(tracee: &Tracee, table: &Table) -> Result<()> {
    let ([mut address, _, mut length], (mut bytes, buckets)) =
        (tracee.words(TABLE)?, table.encode());
    if length < bytes.len() as u64 {
        if length > 0 {
            syscall!(tracee, SYS_munmap, address, length)?;
        }
        length = (bytes.len() as u64).next_multiple_of(PAGE);
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        address = syscall!(tracee, SYS_mmap, 0, length, libc::PROT_READ, flags, -1_i64, 0)?;
    }
    bytes.resize(length as usize, 0);
    tracee.write(address, &bytes)?;
    tracee.write(TABLE, [address, buckets.into(), length].map(u64::to_le_bytes).as_flattened())
}

/// Whether a thread at this address may hold a result that its stub has not corrected yet.
pub(crate) fn is_inside_stub(process: u32, address: u64) -> bool {
    address % SLOT < REACH as u64 + ANNOUNCEMENTS
        && is_in_slot(process, address)
        && !is_syscall(process, address)
}

/// Whether a stopped thread may make one of the [`START_CALLS`] without another announcement.
pub(crate) fn is_past_announcement(process: u32, registers: &ptrace::Registers) -> bool {
    let is_start = |number: u64| START_CALLS.contains(&number.cast_signed());
    if is_restarting(registers) {
        return is_start(registers.orig_rax);
    }
    is_start(registers.rax) && is_syscall(process, registers.rip)
        || is_in_announcements(process, registers.rip)
}

fn is_syscall(process: u32, address: u64) -> bool {
    let mut instruction = [0; 2];
    task::read_memory(process, address, &mut instruction).is_ok()
        && instruction == tracee::SYSCALL_INSTRUCTION
}

fn is_in_announcements(process: u32, address: u64) -> bool {
    address % SLOT >= REACH as u64 + ANNOUNCEMENTS && is_in_slot(process, address)
}

/// The call that a `getppid` before this address [announces](call_stub), if it is a stub's.
#[must_use]
pub fn announced_call(thread: u32, address: u64) -> Option<i64> {
    let mut instructions = [0; 10];
    if !is_in_announcements(thread, address) {
        return None;
    }
    task::read_memory(thread, address, &mut instructions).ok()?;
    call_stub::announced_call(instructions)
}

fn is_in_slot(process: u32, address: u64) -> bool {
    read_slot(process, address).is_some()
}

/// The previous slot and the site's start, for the slot that contains `address`.
fn read_slot(process: u32, address: u64) -> Option<[u64; 2]> {
    let mut words = [[0; 8]; 3];
    task::read_memory(process, (address | (SLOT - 1)) - 23, words.as_flattened_mut()).ok()?;
    let [links @ .., MARK] = words else { return None };
    Some(links.map(u64::from_le_bytes))
}

/// The addresses of the sites that jump to a stub.
fn patched_sites(process: u32, last_slot: u64) -> Vec<u64> {
    let read = |slot: u64| (slot != 0).then(|| read_slot(process, slot)).flatten();
    // A library can have been unloaded since.
    let is_patched = |site: &u64| {
        let mut byte = [0];
        task::read_memory(process, *site, &mut byte).is_ok() && byte == [JUMP]
    };
    let slots = std::iter::successors(read(last_slot), |[previous, _]| read(*previous));
    slots.take(MAX_SLOTS).map(|[_, site]| site).filter(is_patched).collect()
}

/// Patches a group of sites, and links their slots to `previous`. Returns the last of them.
fn redirect(
    tracee: &Tracee,
    sites: &[Site],
    mut previous: u64,
    threads: &mut [Thread],
) -> Result<u64> {
    if !sites.is_sorted_by(|one, next| next.start().wrapping_sub(one.start()) >= JUMP_LENGTH as u64)
    {
        return unsupported("two of its system calls overlap, so st_dev cannot be preserved");
    }
    let length = (sites.len() as u64 * SLOT).next_multiple_of(PAGE);
    let areas = proc::parse_areas(&proc::read(tracee.pid, "maps")?);
    let start = free_address(&areas, sites[0].start(), length).unwrap_or_default();
    let slots = || (start..).step_by(SLOT as usize).zip(sites);
    let link = |(slot, site)| encode(site, slot, std::mem::replace(&mut previous, slot));
    let Some((stubs, jumps)) = slots().map(link).collect::<Option<(Vec<_>, Vec<_>)>>() else {
        return unsupported("no address near its code is free for the stubs that preserve st_dev");
    };
    vdso::map(
        tracee,
        start..start + length,
        libc::PROT_READ | libc::PROT_EXEC,
        libc::MAP_FIXED_NOREPLACE,
    )?;
    tracee.write(start, &stubs.concat())?;
    let is_unchanged = |site: &Site| {
        tracee.read(site.start(), JUMP_LENGTH).is_ok_and(|it| site.code.starts_with(&it))
    };
    tracee::as_file_user(tracee.pid, || sites.iter().all(is_unchanged).then_some(()))
        .ok_or_else(|| failed("its code changed while it was moved"))?;
    let addresses = sites.iter().map(Site::start);
    tracee.patch(&Vec::from_iter(addresses.zip(jumps.iter().map(Vec::as_slice))))?;
    for (slot, site) in slots() {
        threads.iter_mut().for_each(|thread| enter_stub(thread, site, slot));
    }
    Ok(previous)
}

/// The free range that is closest to `near`. It leaves room for the heap and the stack to grow.
fn free_address(areas: &[Area], near: u64, length: u64) -> Option<u64> {
    let candidate = |pair: &[Area]| {
        let gap = pair[0].range.end.max(vdso::RESERVED_END)..pair[1].range.start;
        let last = gap.end.checked_sub(length).filter(|it| *it >= gap.start)?;
        Some(if pair[1].path == b"[stack]" { gap.start } else { last })
    };
    areas.windows(2).filter_map(candidate).min_by_key(|it| it.abs_diff(near))
}

/// The content of a slot, and the jump to it. `None` if it is too far from the site.
fn encode(site: &Site, slot: u64, previous: u64) -> Option<(Vec<u8>, Vec<u8>)> {
    let mut bytes = vec![0xcc; REACH.checked_sub(site.code.len())?];
    let (entry, distance) = (bytes.len(), (slot + bytes.len() as u64).wrapping_sub(site.start()));
    let distance = i32::try_from(distance.cast_signed()).ok()?;
    bytes.extend_from_slice(&site.code);
    if let Some(at) = site.displacement {
        let field = bytes.get_mut(entry + usize::from(at)..)?.first_chunk_mut()?;
        *field = i32::from_le_bytes(*field).checked_sub(distance)?.to_le_bytes();
    }
    bytes.extend(call_stub::code());
    bytes.extend([site.call(), site.call().wrapping_add(2)].into_iter().flat_map(u64::to_le_bytes));
    let trailer = [previous.to_le_bytes(), site.start().to_le_bytes(), MARK].concat();
    bytes.resize(SLOT as usize - trailer.len(), 0xcc);
    bytes.extend(trailer);
    let jump = [&[JUMP], &distance.checked_sub(JUMP_LENGTH as i32)?.to_le_bytes()[..]].concat();
    Some((bytes, jump))
}

/// Lets a thread that is past the start of a site continue in the copy.
fn enter_stub(thread: &mut Thread, site: &Site, slot: u64) {
    let mut registers = ptrace::registers_from_words(thread.registers);
    if registers.rip == site.call().wrapping_add(2)
        && is_restarting(&registers)
        && CALLS.contains(&registers.orig_rax.cast_signed())
    {
        (registers.rip, registers.rax, registers.orig_rax) =
            (site.call(), registers.orig_rax, u64::MAX);
    }
    // The kernel would restart a call two bytes before the address.
    if !is_restarting(&registers)
        && let Some((_, offset)) = site.addresses.iter().skip(1).find(|it| it.0 == registers.rip)
    {
        registers.rip = slot + (REACH - site.code.len()) as u64 + u64::from(*offset);
    }
    thread.registers = ptrace::registers_to_words(registers);
}
