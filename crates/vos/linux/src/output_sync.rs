//! The makes of a recursive `make --output-sync` stay together; their recipes are placed.
//!
//! Before version 4.4 they take turns by a record lock on their standard output. A placed program has a pipe or
//! terminal of its own for that, whose lock excludes nobody.

use crate::quirks::Quirk;
use dvs_sys::task::{self, TaskStatus};
use dvs_sys::words::Words;

/// Most shells and wrappers between two makes.
const MAX_BETWEEN: usize = 8;

/// Whether a process (its pid outside) executes such a make, or what starts one: only these write to the output of
/// the make above them, and not into its temporary files.
pub(crate) fn shares_output_lock(process: u32, environment: &Words) -> bool {
    if !environment.iter().filter_map(|it| it.strip_prefix(b"MAKEFLAGS=")).any(locks_output) {
        return false;
    }
    let output = |process| task::link(process, "fd/1").ok();
    let parent = |of: &TaskStatus| TaskStatus::read(of.parent).ok();
    let above = std::iter::successors(TaskStatus::read(process).ok(), parent).skip(1);
    let make = above.take(MAX_BETWEEN + 1).find(|it| Quirk::OutputSync.applies_to(&it.name));
    make.is_some_and(|make| output(make.process) == output(process))
}

fn locks_output(flags: &[u8]) -> bool {
    // Variables follow.
    let options = || flags.split(|byte| *byte == b' ').take_while(|word| *word != b"--");
    options().any(|word| word.starts_with(b"-O") && word != b"-Onone")
        && !options().any(|word| word.starts_with(b"--sync-mutex="))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_make_without_a_file_for_it_locks_its_output() {
        assert!(locks_output(b"s -j4 -Otarget --jobserver-auth=3,4"));
        assert!(!locks_output(b"s -j4 -Onone"));
        assert!(!locks_output(b"s -j4 -- CFLAGS=-g\\ -O2"));
        assert!(!locks_output(b" -j4 -Oline --sync-mutex=fnm:/tmp/GmXYZ"));
    }
}
