//! Bounds swap as docker does: a container may swap as many bytes as its memory limit.

use std::io;
use std::path::Path;

/// Lifts the bound. Under cgroup v1 the memory limit cannot be raised above it.
///
/// # Errors
/// The kernel refuses the value.
pub fn lift(cgroup: &Path) -> io::Result<()> {
    set(cgroup, None)
}

/// Sets the bound from the cgroup's current memory limit. Without swap accounting this does nothing.
///
/// # Errors
/// The kernel refuses the value.
pub fn follow_memory_limit(cgroup: &Path) -> io::Result<()> {
    let read = |name| std::fs::read_to_string(cgroup.join(name)).ok()?.trim().parse().ok();
    set(cgroup, read("memory.limit_in_bytes").or_else(|| read("memory.max")))
}

fn set(cgroup: &Path, memory: Option<i64>) -> io::Result<()> {
    // v1 counts memory and swap together, and shows "unlimited" as a number near `i64::MAX`.
    let v1 = memory.and_then(|bytes| bytes.checked_mul(2)).unwrap_or(-1).to_string();
    let v2 = memory.map_or("max".to_owned(), |bytes| bytes.to_string());
    for (name, value) in [("memory.memsw.limit_in_bytes", v1), ("memory.swap.max", v2)] {
        let file = cgroup.join(name);
        if file.exists() {
            std::fs::write(file, value)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn swap_equals_the_memory_limit() {
        let (v1, v2) = (
            ("memory.limit_in_bytes", "memory.memsw.limit_in_bytes"),
            ("memory.max", "memory.swap.max"),
        );
        for ((memory, swap), limit, expected) in [
            (v1, "4096\n", "8192"),
            (v1, "9223372036854771712\n", "-1"),
            (v2, "4096\n", "4096"),
            (v2, "max\n", "max"),
        ] {
            let cgroup = tempfile::tempdir().unwrap();
            std::fs::write(cgroup.path().join(memory), limit).unwrap();
            std::fs::write(cgroup.path().join(swap), "").unwrap();
            super::follow_memory_limit(cgroup.path()).unwrap();
            assert_eq!(std::fs::read_to_string(cgroup.path().join(swap)).unwrap(), expected);
        }
    }
}
