//! Open directories of a frozen process tree.
//!
//! A position in a directory counts the entries of one listing, which the destination does not have. So a directory
//! moves only before its first entry or after its last.

use super::Dumper;
use super::survey::{Class, Open};
use crate::error::{Result, busy, shown};
use crate::tracee::{DATA, Tracee, syscall};

/// A position behind every listing.
const END: u64 = i32::MAX as u64;

/// Refuses a directory that is partly read, and lets one that is read whole stay at its end.
pub(super) fn settle(dumper: &Dumper<'_>, tracees: &[Tracee], opens: &mut [Open]) -> Result<()> {
    let may_be_listed = |it: &&mut Open| {
        it.position != 0
            && it.path.starts_with(b"/")
            && matches!(it.class, Class::Named { verify: true } | Class::External)
    };
    for open in opens.iter_mut().filter(may_be_listed).filter(|it| it.is_directory()) {
        // No entry fits into one byte, so this reads nothing, and fails unless the listing has ended.
        let is_at_end =
            syscall!(tracees[open.holders[0].0], SYS_getdents64, open.number(), DATA, 1) == Ok(0);
        if !is_at_end || open.class == Class::External {
            return busy(format!(
                "descriptor {} is the directory {}, which it is reading",
                open.number(),
                shown(&open.path)
            ));
        }
        // A host folder is the same one at the restore, and has positions beyond `END`.
        if !dumper.sandbox.is_in_host_folder(&open.path, dumper.mounts.by_device(open.device)) {
            open.position = END;
        }
    }
    Ok(())
}
