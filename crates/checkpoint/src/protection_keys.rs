//! Memory protection keys (pkeys(7)): which ones a process has allocated, and the mappings that carry them.

use crate::error::{Result, unsupported};
use crate::proc::Area;
use crate::tracee::{Tracee, syscall};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Key 0 is the default, and x86-64 has 15 more.
const KEYS: Range<u8> = 1..16;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProtectionKeys {
    allocated: Vec<u8>,
    /// With their protection and key.
    mappings: Vec<(Range<u64>, u8, u8)>,
}

impl ProtectionKeys {
    /// `keyed` are the mappings with another key than the default. `None` if the process has no key.
    pub(crate) fn dump(tracee: &Tracee, keyed: &[Area]) -> Option<ProtectionKeys> {
        // The kernel checks the key before it finds that the first page is not mapped.
        let is_allocated = |key: &u8| {
            syscall!(tracee, SYS_pkey_mprotect, 0, 1, 0, *key)
                .is_err_and(|error| error.errno == libc::ENOMEM)
        };
        // Keys are allocated from the lowest. Most processes have none, and pay one call.
        if keyed.is_empty() && !is_allocated(&KEYS.start) {
            return None;
        }
        let allocated = Vec::from_iter(KEYS.filter(is_allocated));
        // The kernel's own key for execute-only memory comes back with the mapping.
        let own = keyed.iter().filter(|area| allocated.contains(&area.key));
        let mappings = own.map(|area| (area.range.clone(), area.protection, area.key)).collect();
        (!allocated.is_empty()).then_some(ProtectionKeys { allocated, mappings })
    }

    /// Changes the access rights in the main thread's registers, so those are restored afterwards.
    pub(crate) fn restore(&self, tracee: &Tracee) -> Result<()> {
        let all = Vec::from_iter(KEYS.map_while(|_| syscall!(tracee, SYS_pkey_alloc, 0, 0).ok()));
        if !self.allocated.iter().all(|key| all.contains(&u64::from(*key))) {
            return unsupported(
                "it uses memory protection keys that the destination cannot give it",
            );
        }
        for key in all.into_iter().filter(|key| !self.allocated.contains(&(*key as u8))) {
            syscall!(tracee, SYS_pkey_free, key)?;
        }
        for (range, protection, key) in &self.mappings {
            syscall!(
                tracee,
                SYS_pkey_mprotect,
                range.start,
                range.end.wrapping_sub(range.start),
                *protection,
                *key
            )?;
        }
        Ok(())
    }
}
