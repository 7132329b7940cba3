//! Builds an address space.

use super::open;
use super::terminals::Terminals;
use crate::Sandbox;
use crate::error::Result;
use crate::image::{Backing, Identity, Mapping, NamedFile};
use crate::layout::{self, ADVICE, LOCKED};
use crate::ranges::Ranges;
use crate::tracee::{SCRATCH, Tracee, syscall};
use std::ops::Range;

const ADDRESS_SPACE_END: u64 = 0x7fff_ffff_f000;
const MADV_DONTNEED_LOCKED: i32 = 24;

/// Executes the process's program, which sets `/proc/PID/exe`, and unmaps all of it.
pub(super) fn reset(
    tracee: &mut Tracee,
    identity: &Identity,
    terminals: &mut Terminals,
) -> Result<()> {
    if identity.leads_session {
        syscall!(tracee, SYS_setsid)?;
        terminals.control(tracee, identity.pid)?;
    }
    tracee.close_all()?;
    tracee.execute(libc::AT_FDCWD as u64, &identity.executable, &identity.executable)?;
    tracee.raise_descriptor_limit()?;
    tracee.open_channel(0)?;
    syscall!(tracee, SYS_munmap, SCRATCH.end, ADDRESS_SPACE_END - SCRATCH.end)?;
    Ok(())
}

/// Changes the mappings from `old` to `new`, and keeps the pages of those that stay.
pub(super) fn update(
    sandbox: &dyn Sandbox,
    tracee: &Tracee,
    old: &[Mapping],
    new: &[Mapping],
) -> Result<()> {
    let changes = layout::compare(old, new);
    let before: Ranges = old.iter().map(|mapping| mapping.range.clone()).collect();
    for range in before.minus(&changes.kept).iter() {
        syscall!(tracee, SYS_munmap, range.start, range.end - range.start)?;
    }
    for (range, protection) in &changes.protected {
        syscall!(tracee, SYS_mprotect, range.start, range.end - range.start, *protection)?;
    }
    let mut last = LastFile { sandbox, tracee, open: None };
    for mapping in new {
        for range in Ranges::from_iter([mapping.range.clone()]).minus(&changes.kept).iter() {
            map(&mut last, mapping, range)?;
        }
    }
    Ok(())
}

/// The file that was mapped last. A library has several mappings in a row.
struct LastFile<'a> {
    sandbox: &'a dyn Sandbox,
    tracee: &'a Tracee,
    open: Option<(&'a NamedFile, bool, u64)>,
}

impl<'a> LastFile<'a> {
    fn number(&mut self, file: &'a NamedFile, may_write: bool) -> Result<u64> {
        if let Some((.., number)) = self.open.filter(|last| (last.0, last.1) == (file, may_write)) {
            return Ok(number);
        }
        self.close();
        let number = open(
            self.sandbox,
            self.tracee,
            file,
            if may_write { libc::O_RDWR } else { libc::O_RDONLY },
        )?;
        self.open = Some((file, may_write, number));
        Ok(number)
    }

    fn close(&mut self) {
        if let Some((.., number)) = self.open.take() {
            // The descriptor is closed whatever the call reports.
            let _ = syscall!(self.tracee, SYS_close, number);
        }
    }
}

impl Drop for LastFile<'_> {
    fn drop(&mut self) {
        self.close();
    }
}

fn map<'a>(last: &mut LastFile<'a>, mapping: &'a Mapping, range: Range<u64>) -> Result<()> {
    let anonymous = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    let (flags, number, offset) = match &mapping.backing {
        Backing::Anonymous => (anonymous | libc::MAP_NORESERVE, u64::MAX, 0),
        Backing::Stack => (anonymous | libc::MAP_GROWSDOWN, u64::MAX, 0),
        Backing::File { file, base, shared, may_write } => {
            let flags = if *shared { libc::MAP_SHARED } else { libc::MAP_PRIVATE };
            (flags, last.number(file, *may_write)?, range.start.wrapping_sub(*base))
        }
    };
    let (tracee, length) = (last.tracee, range.end - range.start);
    syscall!(
        tracee,
        SYS_mmap,
        range.start,
        length,
        mapping.protection,
        flags | libc::MAP_FIXED_NOREPLACE,
        number,
        offset
    )?;
    for (_, (_, advice)) in
        ADVICE.iter().enumerate().filter(|(bit, _)| mapping.advice >> bit & 1 == 1)
    {
        match *advice {
            LOCKED => drop(syscall!(tracee, SYS_mlock2, range.start, length, libc::MLOCK_ONFAULT)?),
            // A kernel without transparent huge pages refuses these hints.
            libc::MADV_HUGEPAGE | libc::MADV_NOHUGEPAGE => {
                let _ = syscall!(tracee, SYS_madvise, range.start, length, *advice);
            }
            advice => drop(syscall!(tracee, SYS_madvise, range.start, length, advice)?),
        }
    }
    Ok(())
}

pub(super) fn discard(tracee: &Tracee, runs: &[Range<u64>]) -> Result<()> {
    for run in runs {
        syscall!(
            tracee,
            SYS_madvise,
            run.start,
            run.end.wrapping_sub(run.start),
            MADV_DONTNEED_LOCKED
        )?;
    }
    Ok(())
}
