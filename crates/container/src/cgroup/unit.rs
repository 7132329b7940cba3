//! Making a systemd unit's cgroup fit to have containers below it.
//!
//! In cgroup v2 a group that has processes cannot give controllers to its children, unless it is the root. So a
//! command that has a unit for itself moves into a leaf before it starts daemons, and containers are made beside that.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The group of the daemons, below the unit's.
pub const LEAF: &str = "dvs-daemons";
/// How long systemd may take to create a scope.
const SCOPE_TIMEOUT: Duration = Duration::from_secs(5);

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

/// Whether a process with this `/proc/self/cgroup` belongs to a login or a terminal. A service must stay in its unit.
fn is_in_login(groups: &str) -> bool {
    let path = groups.strip_prefix("0::/user.slice/").map(str::trim_end);
    path.is_some_and(|path| path.ends_with(".scope") && !path.contains('\n'))
}

/// Asks systemd to move this process from a login into a delegated scope, and moves it into the leaf there. After a
/// failure, containers warn that their limits have no effect.
pub fn request_scope() {
    let groups = || fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    if !is_in_login(&groups()) {
        return;
    }
    if own().is_none() {
        let (pid, is_root) =
            (std::process::id().to_string(), dvs_sys::process::effective_ids().0 == 0);
        let name = format!("dvs-{pid}-{:x}.scope", dvs_sys::clock::real());
        let called = Command::new("busctl")
            .args([if is_root { "--system" } else { "--user" }, "--timeout=5", "call"])
            .args(["org.freedesktop.systemd1", "/org/freedesktop/systemd1"])
            .args(["org.freedesktop.systemd1.Manager", "StartTransientUnit", "ssa(sv)a(sa(sv))"])
            .args([&name, "fail", "4", "PIDs", "au", "1", &pid, "Delegate", "b", "true"])
            .args(["TasksMax", "t", &u64::MAX.to_string()])
            .args(["CollectMode", "s", "inactive-or-failed", "0"])
            .stdin(Stdio::null())
            .output();
        if !called.as_ref().is_ok_and(|it| it.status.success()) {
            return log::warn!("systemd has created no scope: {called:?}");
        }
        let deadline = Instant::now() + SCOPE_TIMEOUT;
        while own().is_none() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(2));
        }
    }
    if let Err(error) = vacate() {
        log::warn!("leaving the cgroup of the scope: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_logins_with_the_unified_hierarchy_get_a_scope() {
        let session = "0::/user.slice/user-1000.slice/session-1.scope\n";
        assert!(is_in_login(session));
        assert!(!is_in_login(&format!("4:memory:/user.slice\n{session}")));
        assert!(!is_in_login(
            "0::/user.slice/user-1000.slice/user@1000.service/app.slice/job.service\n"
        ));
        assert!(!is_in_login("0::/system.slice/docker-1.scope\n"));
    }
}
