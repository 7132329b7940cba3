//! What a new user types: compose files, their own tools, docker's flags, and the systems around a container.

mod bind_mounts;
mod compose;
mod home;
mod outside;
mod sandbox;
mod shared_locks;

use crate::world::{Ran, World};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// `dvs run` on three nodes, where every child program goes to another node.
const SPREAD: &str = "dvs run --nodes 3 --place spread";

/// A user with an empty home folder and a shell in the folder `work` beside it.
struct User(World);

impl User {
    fn new() -> User {
        let user = User(World::new());
        std::fs::create_dir(user.path("../home")).unwrap();
        std::fs::create_dir(user.path("../programs")).unwrap();
        std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_dvs"), user.path("../programs/dvs"))
            .unwrap();
        user
    }

    fn with_nodes(count: u16) -> User {
        let user = User::new();
        user.ok(&format!("dvs node start --count {count}"));
        user
    }

    fn path(&self, relative: &str) -> PathBuf {
        dvs_sys::symlinks::resolve(&self.0.work().join(relative), |_| None).unwrap()
    }

    /// Writes a file and its folders. Scripts become executable.
    fn write(&self, path: &str, text: &str) {
        let path = self.path(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, text).unwrap();
        let mode = if text.starts_with("#!") { 0o755 } else { 0o644 };
        std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).unwrap();
    }

    fn sh(&self, script: &str) -> Ran {
        let mut shell = Command::new("/bin/bash");
        shell.args(["-ec", script]).current_dir(self.0.work()).stdin(Stdio::null()).env_clear();
        shell.env(
            "PATH",
            format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", self.path("../programs").display()),
        );
        shell.env("HOME", self.path("../home"));
        shell.env("DVS_RUN_DIR", self.0.run_folder()).env("DVS_STATE_DIR", self.0.state_folder());
        crate::world::finish(shell)
    }

    /// Runs a script that must succeed without a warning, and returns its output as one line.
    fn ok(&self, script: &str) -> String {
        let ran = self.sh(script);
        assert_eq!((ran.code, ran.err.as_str()), (0, ""), "{script}\n{}", ran.out);
        Vec::from_iter(ran.out.split_whitespace()).join(" ")
    }

    /// Runs a scenario of the script `../scenarios`, which must print `ok` and leave nothing behind.
    fn passes(&self, scenario: &str) {
        let ran = self.sh(&format!("../scenarios {scenario}"));
        assert_eq!((ran.code, ran.out.as_str()), (0, "ok\n"), "{}", ran.err);
        self.0.nothing_left();
    }

    fn inspect(&self, container: &str) -> serde_json::Value {
        self.0.output(&["inspect", container]).json()[0].clone()
    }

    fn volumes(&self) -> String {
        self.ok("dvs volume ls | awk 'NR > 1 { print $1 }'")
    }

    /// Removes all containers and volumes, stops the nodes, and checks that nothing else is left.
    fn end(self) {
        self.ok("dvs ls -aq | xargs -r dvs rm -f");
        self.ok(&format!("echo {} | xargs -r dvs volume rm", self.volumes()));
        self.sh("dvs node stop --all");
        self.0.nothing_left();
    }
}

/// Whether a program is installed; if not, the test counts as skipped.
fn has(program: &str) -> bool {
    let found =
        ["/usr/bin", "/usr/sbin"].iter().any(|folder| Path::new(folder).join(program).exists());
    if !found {
        println!("SKIPPED: {program} is not installed");
    }
    found
}
