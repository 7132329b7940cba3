//! Reads and writes the content of files and shared memory through a stopped process, and leaves out holes.
//!
//! The process may use a file system that refuses the tracer, and the pages count against its container's limit.

use crate::Sink;
use crate::error::{Result, failed};
use crate::extension::{Instruction, Storage};
use crate::image::MAX_PAGE_BYTES;
use crate::ranges::Ranges;
use crate::tracee::{DATA, DATA_LENGTH, Tracee, syscall};
use serde_bytes::ByteBuf;
use std::ops::Range;

const PAGE: usize = 4096;

/// Where a tracee has the content.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Source {
    /// A descriptor, whose offset is changed.
    File(u64),
    /// A mapping, by the address that offset 0 has in it, wrapping.
    Mapping(u64),
    /// The same for memory that no disk backs, so that a page which is not resident is a hole.
    SharedMemory(u64),
}

impl Source {
    /// The parts of a range that may hold data.
    fn data(self, tracee: &Tracee, range: Range<u64>) -> Result<Ranges> {
        let has_swap =
            || !std::fs::read_to_string("/proc/swaps").is_ok_and(|it| it.lines().count() == 1);
        let (mut found, mut at) = (Vec::new(), range.start);
        match self {
            Source::File(number) => {
                while at < range.end {
                    let start = match syscall!(tracee, SYS_lseek, number, at, libc::SEEK_DATA) {
                        Err(error) if error.errno == libc::ENXIO => break,
                        start => start?,
                    };
                    at =
                        syscall!(tracee, SYS_lseek, number, start, libc::SEEK_HOLE)?.max(start + 1);
                    found.push(start.min(range.end)..at.min(range.end));
                }
            }
            Source::SharedMemory(base) if !has_swap() => {
                while at < range.end {
                    let length = (range.end - at).min((DATA_LENGTH * PAGE) as u64);
                    syscall!(tracee, SYS_mincore, base.wrapping_add(at), length, DATA)?;
                    let flags = tracee.read(DATA, (length as usize).div_ceil(PAGE))?;
                    let resident = (at..).step_by(PAGE).zip(flags).filter(|it| it.1 & 1 == 1);
                    found.extend(resident.map(|(page, _)| page..range.end.min(page + PAGE as u64)));
                    at += length;
                }
            }
            Source::Mapping(_) | Source::SharedMemory(_) => found.push(range),
        }
        Ok(found.into_iter().collect())
    }

    /// Passes each run of non-zero pages in a range to `each`, with its offset.
    pub(crate) fn read(
        self,
        tracee: &Tracee,
        range: Range<u64>,
        mut each: impl FnMut(u64, &[u8]) -> Result<()>,
    ) -> Result<()> {
        for run in self.data(tracee, range)?.iter() {
            for offset in run.clone().step_by(DATA_LENGTH) {
                let length = (run.end - offset).min(DATA_LENGTH as u64);
                let address = match self {
                    Source::File(number) => {
                        if syscall!(tracee, SYS_pread64, number, DATA, length, offset)? != length {
                            return Err(failed("a file has changed while it was read"));
                        }
                        DATA
                    }
                    Source::Mapping(base) | Source::SharedMemory(base) => base.wrapping_add(offset),
                };
                let bytes = tracee.read(address, length as usize)?;
                non_zero(&bytes)
                    .into_iter()
                    .try_for_each(|it| each(offset + it.start as u64, &bytes[it]))?;
            }
        }
        Ok(())
    }

    /// Sends the content of a range.
    pub(crate) fn send(
        self,
        tracee: &Tracee,
        range: Range<u64>,
        to: &Storage,
        sink: &dyn Sink,
    ) -> Result<()> {
        let (mut pieces, mut length) = (Vec::new(), 0);
        self.read(tracee, range, |offset, bytes| {
            if length + bytes.len() > MAX_PAGE_BYTES {
                Instruction::Write(to.clone(), std::mem::take(&mut pieces)).send(sink)?;
                length = 0;
            }
            pieces.push((offset, ByteBuf::from(bytes)));
            length += bytes.len();
            Ok(())
        })?;
        if pieces.is_empty() { Ok(()) } else { Instruction::Write(to.clone(), pieces).send(sink) }
    }
}

/// The runs of pages that are not all zero.
pub(crate) fn non_zero(bytes: &[u8]) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (at, page) in (0..).step_by(PAGE).zip(bytes.chunks(PAGE)) {
        if page == &[0; PAGE][..page.len()] {
            continue;
        }
        match runs.last_mut() {
            Some(last) if last.end == at => last.end += page.len(),
            _ => runs.push(at..at + page.len()),
        }
    }
    runs
}

/// Writes to a descriptor of the tracee.
pub(crate) fn write(tracee: &Tracee, number: u64, offset: u64, bytes: &[u8]) -> Result<()> {
    for (at, piece) in (0..).step_by(DATA_LENGTH).zip(bytes.chunks(DATA_LENGTH)) {
        tracee.write(DATA, piece)?;
        let written =
            syscall!(tracee, SYS_pwrite64, number, DATA, piece.len(), offset.wrapping_add(at));
        if written != Ok(piece.len() as u64) {
            return Err(failed(
                "the destination has no space for its shared memory or temporary files",
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_pages_with_data_form_one_run() {
        let mut bytes = vec![0; 4 * PAGE + 10];
        assert!(non_zero(&bytes).is_empty());
        for at in [PAGE - 1, PAGE, 4 * PAGE + 9] {
            bytes[at] = 1;
        }
        assert_eq!(non_zero(&bytes), [0..2 * PAGE, 4 * PAGE..4 * PAGE + 10]);
    }
}
