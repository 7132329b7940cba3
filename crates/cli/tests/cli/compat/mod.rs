//! The two compatibility promises, checked against recordings of releases: what b7b5f71e, e8034d70 and
//! 926cee9b stored opens whole ([`stored`], [`cluster`]), programs written against them keep working
//! ([`interface`]), and messages keep their layouts ([`layouts`]).
//!
//! The scripts `record` and `record-cluster` made `fixtures/`. A failure here means that the product broke a promise; do
//! not record the fixtures again. The keys in `state.tar.gz` are throwaway test keys.

/// A [`Machine`] in a world, or the test is skipped.
macro_rules! machine {
    ($world:ident, $machine:ident) => {
        if let Some(reason) = crate::world::missing().or_else(crate::compat::missing) {
            return println!("SKIPPED: {reason}");
        }
        let $world = crate::world::World::new();
        let $machine = crate::compat::Machine::new(&$world);
    };
}

mod cluster;
mod interface;
mod layouts;
mod stored;

use crate::world::net::{self, Net};
use crate::world::{Ran, World, finish};
use std::path::{Path, PathBuf};

/// Where the recording had its folders. Container records hold absolute paths.
const ROOT: &str = "/var/opt";

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cli/compat/fixtures").join(name)
}

fn recorded(name: &str) -> String {
    std::fs::read_to_string(fixture(name)).unwrap()
}

/// Why there can be no [`Machine`] here, if so.
fn missing() -> Option<String> {
    let absent = [ROOT, "/usr/bin/python3"].into_iter().find(|path| !Path::new(path).exists());
    absent.map(|path| format!("needs {path}")).or_else(net::missing)
}

/// Private mount and network namespaces with the paths and ports of the recording. Each "host" in
/// them is a state folder and a run folder.
struct Machine<'a> {
    net: Net<'a>,
    /// [`ROOT`] as the test sees it.
    root: PathBuf,
}

impl<'a> Machine<'a> {
    fn new(world: &'a World) -> Self {
        let (net, root) = (Net::new(world, 1), world.work());
        std::fs::create_dir(root.join("work")).unwrap();
        let mut mount = net.on(1, "mount");
        mount.arg("--bind").arg(&root).arg(ROOT);
        finish(mount).good();
        Machine { net, root }
    }

    /// Runs today's dvs on a host. `line` is split at spaces.
    fn dvs(&self, host: &str, line: &str) -> Ran {
        let mut command = self.net.on(1, "env");
        command
            .args(["-i", "-C", &format!("{ROOT}/work"), "PATH=/usr/bin:/bin", "TZ=UTC"])
            .arg(format!("DVS_STATE_DIR={ROOT}/{host}"))
            .arg(format!("DVS_RUN_DIR={ROOT}/run-{host}"))
            .arg(env!("CARGO_BIN_EXE_dvs"))
            .args(line.split(' '));
        finish(command)
    }

    /// The output of a command that must succeed. Warnings depend on the machine and its clock.
    fn ok(&self, host: &str, line: &str) -> String {
        let ran = self.dvs(host, line);
        assert_eq!(ran.code, 0, "dvs {line}: {ran:?}");
        ran.out
    }
}

impl Drop for Machine<'_> {
    fn drop(&mut self) {
        for entry in std::fs::read_dir(&self.root).into_iter().flatten().flatten() {
            if let Some(host) = entry.file_name().to_string_lossy().strip_prefix("run-") {
                self.dvs(host, "node stop --all --force");
            }
        }
    }
}
