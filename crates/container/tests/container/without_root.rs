//! All container tests again as an ordinary user with one mapped id.

use crate::support::{LIMIT, helper, possible, read_all_within};
use dvs_sys::descriptor;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Command, Stdio};

const USER: &str = "54321";
/// In mounts of its own: a `/dev/fuse` that everybody may open, as distributions have it, and fusectl.
const WRAPPER: &str = "mount -t tmpfs t /mnt && mknod -m 666 /mnt/fuse c 10 229 && \
    mount --bind /mnt/fuse /dev/fuse && \
    { mount -t fusectl f /sys/fs/fuse/connections 2>/dev/null || true; } && \
    exec setpriv --reuid \"$1\" --regid \"$1\" --clear-groups -- \"$2\" --test-threads 2 \"$3\"";

/// Runs the tests of the module `name` in a copy of this program.
fn run(name: &str) {
    if dvs_sys::process::effective_ids().0 != 0 {
        println!("SKIPPED: needs root to become another user");
        return;
    }
    if !possible() {
        return;
    }
    let program = std::env::current_exe().unwrap();
    let folder = tempfile::tempdir_in("/tmp").unwrap();
    use std::os::unix::fs::PermissionsExt;
    std::fs::set_permissions(folder.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    // Not written by this process: a child that another test starts meanwhile would have the file open for writing, too,
    // and until its own exec nobody could execute it.
    let copy = |from: &Path, name: &str| {
        let to = folder.path().join(name);
        let copied = Command::new("install").args(["-m", "755"]).arg(from).arg(&to).status();
        assert!(copied.unwrap().success(), "install {name}");
        to
    };
    let (helper, program) = (copy(&helper(), "helper"), copy(&program, name));
    let mut child = Command::new("unshare")
        .args(["--mount", "--propagation", "private", "sh", "-ec", WRAPPER, "sh", USER])
        .arg(&program)
        .arg(format!("{name}::"))
        .env("DVS_TEST_HELPER", &helper)
        .env("HOME", "/tmp")
        .env("TMPDIR", "/tmp")
        .current_dir("/")
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .spawn()
        .unwrap();
    let output = read_all_within(child.stdout.take().unwrap().into(), 5 * LIMIT);
    print!("{output}");
    if let Ok(pidfd) = dvs_sys::process::pidfd_open(child.id()) {
        let limit = u32::try_from(LIMIT.as_millis()).unwrap();
        assert!(descriptor::wait_readable(pidfd.as_fd(), Some(limit)).unwrap());
    }
    assert!(child.wait().unwrap().success(), "as an ordinary user");
    assert!(output.contains("test result: ok"), "{output}");
    assert!(!output.contains("ok. 0 passed"), "no test in the module {name}");
}

#[test]
fn launching_without_root() {
    run("launching");
}

#[test]
fn confinement_without_root() {
    run("confinement");
}

#[test]
fn fuse_root_without_root() {
    run("fuse_root");
}

#[test]
fn two_nodes_without_root() {
    run("two_nodes");
}
