//! The makes of a recursive `make --output-sync` stay together; their recipes are placed.
//!
//! Before version 4.4 they take turns by a record lock on their standard output. A placed program has a pipe or
//! terminal of its own for that, whose lock excludes nobody.

use dvs_carry::InheritedDescriptor;
use dvs_sys::words::Words;

/// Whether a program is such a make, or a recipe that starts one: only these write to make's own output, and not
/// into its temporary files.
pub(crate) fn shares_output_lock(environment: &Words, descriptors: &[InheritedDescriptor]) -> bool {
    let stream = |number| descriptors.iter().find(|it| it.number == number);
    let is_file =
        |it: &InheritedDescriptor| it.path.starts_with(b"/") && !it.path.starts_with(b"/dev/");
    environment.iter().filter_map(|it| it.strip_prefix(b"MAKEFLAGS=")).any(locks_output)
        && stream(libc::STDOUT_FILENO).is_some_and(|output| !is_file(output))
        && stream(libc::STDERR_FILENO).is_none_or(|errors| !errors.path.ends_with(b" (deleted)"))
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
