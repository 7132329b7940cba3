//! Bind mounts in containers of one node. `bind_mounts.sh` has the scenarios, which run with and without root.

use super::User;

const SCRIPT: &str = include_str!("bind_mounts.sh");

fn is_root() -> bool {
    dvs_sys::process::effective_ids().0 == 0
}

/// The scenarios need a file system that has id-mapped mounts and is no tmpfs.
fn user() -> Option<User> {
    let user = User::new();
    if !user.path("").starts_with("/tmp") {
        println!("SKIPPED: the scenarios expect TMPDIR=/tmp");
        return None;
    }
    let kind = user.ok("stat -fc %T .");
    if !["ext2/ext3", "xfs", "btrfs"].contains(&kind.as_str()) {
        println!("SKIPPED: bind mounts are not tested on {kind}");
        return None;
    }
    user.write("../scenarios", SCRIPT);
    user.write("../held.py", include_str!("bind_mounts.py"));
    Some(user)
}

fn passes(scenario: &str) {
    needs_containers!();
    if let Some(user) = user() {
        user.passes(scenario);
    }
}

#[test]
fn inspect_names_the_way_of_each_mount_and_the_kernel_agrees() {
    passes("ways");
}

#[test]
fn both_ways_hide_and_confine_alike() {
    passes("confinement");
}

#[test]
fn nested_and_repeated_shares_show_the_same_files_and_locks() {
    passes("nesting");
}

#[test]
fn open_files_of_a_bind_mount_survive_checkpoints_and_daemon_restarts() {
    passes("checkpoints");
}

#[test]
fn a_checkpoint_or_move_never_gives_a_held_lock_away() {
    passes("held_locks");
}

#[test]
fn a_mount_outlasts_changes_of_the_host_above_it() {
    passes("host_changes");
}

#[test]
fn an_ordinary_user_gets_bind_mounts() {
    needs_containers!();
    if !is_root() {
        return println!("SKIPPED: every other test runs as an ordinary user here already");
    }
    let Some(user) = user() else { return };
    // The user gets the folders, a copy of dvs and a /dev/fuse in a private mount namespace.
    user.ok(r#"cp --remove-destination "$(readlink ../programs/dvs)" ../programs/dvs; chown -R 1234:1234 .."#);
    for scenario in ["ways", "confinement", "checkpoints"] {
        let ran = user.sh(&format!(
            "unshare --mount sh -ec 'mount -t tmpfs -o mode=755,dev none /mnt; mknod -m 666 /mnt/fuse c 10 229
             mount --bind /mnt/fuse /dev/fuse
             exec setpriv --reuid 1234 --regid 1234 --clear-groups ../scenarios {scenario}'"
        ));
        assert_eq!((ran.code, ran.out.as_str()), (0, "ok\n"), "{scenario}: {}", ran.err);
    }
    user.0.nothing_left();
}

#[test]
fn the_example_runs() {
    needs_containers!();
    let ran = crate::world::run_example("bind-mounts");
    assert!(ran.code == 0 && ran.out.contains("--file-server is set"), "{ran:?}");
}
