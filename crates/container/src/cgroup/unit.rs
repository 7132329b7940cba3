//! Making a systemd unit's cgroup fit to have containers below it.
//!
//! In cgroup v2 a group that has processes cannot give controllers to its children, unless it is the root. So a
//! command that has a unit for itself moves into a leaf before it starts daemons, and containers are made beside that.

use std::fs;
use std::path::{Path, PathBuf};

/// The group of the daemons, below the unit's.
pub const LEAF: &str = "dvs-daemons";

/// The group of the unit that this process has for itself and may change, if so.
#[must_use]
pub fn own() -> Option<PathBuf> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let path = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    // Where systemd runs a unit's other commands (ExecReload).
    let path = path.strip_suffix("/.control").unwrap_or(path);
    if !path.ends_with(".service") && !path.ends_with(".scope") {
        return None;
    }
    let unit = Path::new("/sys/fs/cgroup").join(path);
    let list = fs::File::options().read(true).write(true).open(unit.join("cgroup.procs")).ok()?;
    let pid = std::process::id().to_string();
    std::io::read_to_string(list).ok()?.lines().all(|other| other == pid).then_some(unit)
}

/// Moves this process into the leaf, if it has a unit for itself.
///
/// # Errors
/// The kernel's; containers then warn that their limits have no effect.
pub fn vacate() -> std::io::Result<()> {
    let Some(leaf) = own().map(|unit| unit.join(LEAF)) else { return Ok(()) };
    fs::create_dir_all(&leaf)?;
    fs::write(leaf.join("cgroup.procs"), "0")
}
