//! A read-only `/sys/fs/cgroup`, from which runtimes such as the JVM and Node.js read their limits.

use super::root::PLAIN;
use dvs_sys::mount;
use std::ffi::CString;
use std::io;

/// The v1 controllers that are shown. The JVM ignores all limits unless it finds the first four.
const CONTROLLERS: [&str; 5] = ["cpu", "cpuacct", "cpuset", "memory", "pids"];

/// Mounts the hierarchies at `cgroup` on the stage. The cgroup namespace makes the container's cgroups their roots.
///
/// Call this before the host's `/sys` is bound: runtimes use the first matching line of `mountinfo`.
pub(super) fn mount_on_stage() -> io::Result<()> {
    const READ_ONLY: u64 = PLAIN | libc::MS_RDONLY;
    let own = std::fs::read_to_string("proc/self/cgroup")?;
    let hierarchies = own.lines().filter_map(|line| line.split(':').nth(1));
    let v1: Vec<&str> = hierarchies
        .filter(|names| names.split(',').any(|name| CONTROLLERS.contains(&name)))
        .collect();
    std::fs::create_dir("cgroup")?;
    if v1.is_empty() {
        return Ok(mount::mount(c"cgroup2", c"cgroup", c"cgroup", READ_ONLY, c"")?);
    }
    mount::mount(c"tmpfs", c"tmpfs", c"cgroup", PLAIN, c"mode=755,size=4k")?;
    for names in v1 {
        let folder = format!("cgroup/{names}");
        std::fs::create_dir(&folder)?;
        mount::mount(
            c"cgroup",
            c"cgroup",
            &CString::new(folder)?,
            READ_ONLY,
            &CString::new(names)?,
        )?;
        for name in names.split(',').filter(|name| *name != names) {
            std::os::unix::fs::symlink(names, format!("cgroup/{name}"))?;
        }
    }
    Ok(mount::remount_bind(c"cgroup", READ_ONLY)?)
}

/// Moves them into the stage's `sys`.
pub(super) fn move_into_sys() -> io::Result<()> {
    Ok(mount::relocate(c"cgroup", c"sys/fs/cgroup")?)
}
