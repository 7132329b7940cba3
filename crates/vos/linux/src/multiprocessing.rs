//! The workers of Python's `multiprocessing`, and of its kin, stay with who has their semaphores.
//!
//! These semaphores have random names that only a parent tells its workers, at their start. So they need not
//! [gather](crate::core::sharing) all programs: it is enough that workers stay, and what those start can go anywhere.

use crate::quirks::Quirk;
use dvs_sys::words::Words;
use std::io::{BufRead, BufReader};

/// In the name under which a semaphore is mapped.
const SEMAPHORE: &[u8] = b" /dev/shm/sem.";

/// Whether a program may be given semaphores of the thread that executes it.
pub(crate) fn gets_semaphores(thread: u32, arguments: &Words) -> bool {
    arguments.iter().any(|word| Quirk::ForkServer.applies_to(word))
        || arguments.iter().any(|word| Quirk::Worker.applies_to(word)) && has_semaphores(thread)
}

/// Until its exec a child has its parent's mappings. True also where it cannot be told.
fn has_semaphores(thread: u32) -> bool {
    let Ok(maps) = std::fs::File::open(format!("/proc/{thread}/maps")) else { return true };
    BufReader::new(maps)
        .split(b'\n')
        .any(|line| line.map_or(true, |line| contains(&line, SEMAPHORE)))
}

fn contains(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len()).any(|window| window == part)
}
