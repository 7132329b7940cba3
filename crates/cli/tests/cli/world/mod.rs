//! A world of its own for each test: folders, a working directory, and a look at what is left.
//!
//! The test process becomes the reaper of its descendants: whatever a command leaves running becomes
//! its child and is found, however it was started. So one process holds one world at a time:
//! `cargo test` runs these tests in sequence, and nextest runs them in parallel processes.

#![allow(dead_code, unreachable_pub, reason = "each file of tests uses a part")]

pub mod cluster;
pub mod net;

use dvs_sys::{descriptor, process};
use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Longest run of one command; a longer one is a failure, not a hang.
pub const LIMIT: Duration = Duration::from_secs(60);

/// A program that watches its current folder.
pub const WATCHER: &str = include_str!("watcher.py");

/// Builds in its current folder until it is told to stop.
pub const REBUILD: &str = include_str!("../../../../../tests/src/rebuild.sh");

static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// See the module.
pub struct World {
    root: tempfile::TempDir,
    mounts: BTreeSet<String>,
    cgroups: BTreeSet<PathBuf>,
    /// The value of `DVS_WITHOUT` for its commands.
    without: Option<&'static str>,
    _turn: MutexGuard<'static, ()>,
}

/// Why containers cannot be tested here, if so.
pub fn missing() -> Option<String> {
    let features = dvs_sys::features::Features::get();
    let lacking =
        features.findings().into_iter().find(|finding| finding.needed && !finding.present);
    lacking.map(|finding| finding.sentence.to_owned())
}

/// Skips (returns from) a test with a printed reason where containers cannot run.
macro_rules! needs_containers {
    () => {
        if let Some(reason) = $crate::world::missing() {
            println!("SKIPPED: {reason}");
            return;
        }
    };
}

impl World {
    pub fn new() -> World {
        // Looked for once, by children: not while a test writes a program, which they would have open, too.
        let _ = missing();
        let turn = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        process::set_child_subreaper().unwrap();
        let root = tempfile::Builder::new().prefix("dvs-cli-").tempdir().unwrap();
        for name in ["work", "state"] {
            fs::create_dir(root.path().join(name)).unwrap();
        }
        fs::set_permissions(root.path().join("state"), fs::Permissions::from_mode(0o700)).unwrap();
        World { root, mounts: mounts(), cgroups: cgroups(), without: None, _turn: turn }
    }

    /// For tests of the file server, which would otherwise not serve the working directory of a one-node container.
    pub fn with_file_server() -> World {
        let mut world = World::new();
        world.without = Some("bind-mounts");
        world
    }

    /// The folder that is shared with containers.
    pub fn work(&self) -> PathBuf {
        self.root.path().join("work")
    }

    pub fn run_folder(&self) -> PathBuf {
        self.root.path().join("run")
    }

    pub fn state_folder(&self) -> PathBuf {
        self.root.path().join("state")
    }

    /// `dvs` in this world, with no input.
    pub fn dvs(&self, words: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_dvs"));
        command
            .args(words)
            .current_dir(self.work())
            .env("DVS_RUN_DIR", self.run_folder())
            .env("DVS_STATE_DIR", self.state_folder())
            .envs(without_toolchains())
            .envs(self.without.map(|it| ("DVS_WITHOUT", it)))
            .env_remove("NO_COLOR")
            .env_remove("LD_LIBRARY_PATH")
            .stdin(Stdio::null());
        command
    }

    /// Like [`World::dvs`], with a soft and hard limit on open descriptors.
    pub fn dvs_with_descriptor_limit(&self, limit: u64, words: &[&str]) -> Command {
        let (dvs, mut limited) = (self.dvs(words), Command::new("prlimit"));
        limited.arg(format!("--nofile={limit}")).arg(dvs.get_program()).args(dvs.get_args());
        limited.envs(dvs.get_envs().filter_map(|(name, value)| Some((name, value?))));
        limited.current_dir(self.work()).stdin(Stdio::null());
        limited
    }

    /// Runs to the end.
    pub fn output(&self, words: &[&str]) -> Ran {
        finish(self.dvs(words))
    }

    /// Runs a program in a container.
    pub fn run(&self, words: &[&str]) -> Ran {
        let mut all = vec!["run"];
        all.extend(words);
        self.output(&all)
    }

    /// Pid of the first daemon that stays, if it answers.
    pub fn daemon(&self) -> Option<i32> {
        self.daemon_of("n1")
    }

    fn daemon_of(&self, node: &str) -> Option<i32> {
        let ran = self.output(&["node", "ls", "--json"]);
        let list: serde_json::Value = serde_json::from_str(&ran.out).ok()?;
        list.as_array()?.iter().find(|it| it["node"] == node)?["pid"].as_i64()?.try_into().ok()
    }

    /// Kills the daemon of a node of a container, which nobody starts again.
    pub fn kill_node(&self, node: &str) {
        process::kill(self.daemon_of(node).expect("the daemon's pid"), libc::SIGKILL).unwrap();
    }

    /// Kills the first daemon, and waits for the one that its guard starts.
    pub fn kill_daemon(&self) {
        self.kill_daemon_of("n1");
    }

    /// The same for any node that stays.
    pub fn kill_daemon_of(&self, node: &str) {
        let old = self.daemon_of(node).unwrap();
        process::kill(old, libc::SIGKILL).unwrap();
        eventually("another daemon serves", || self.daemon_of(node).is_some_and(|pid| pid != old));
    }

    fn built(&self) -> String {
        fs::read_to_string(self.work().join("built")).unwrap_or_default()
    }

    /// Waits until [`REBUILD`] has made one more build.
    pub fn builds_on(&self) {
        let before = self.built();
        eventually("one more build", || self.built() != before);
    }

    /// Has it stop after one more: all its builds were right, and nothing else was said.
    pub fn finish_builds(&self, command: Child) {
        self.builds_on();
        fs::write(self.work().join("stop"), "").unwrap();
        assert_eq!(wait(command).good(), self.built());
    }

    /// The children that this process has now: what commands have left.
    pub fn left_running(&self) -> Vec<String> {
        let mut left = Vec::new();
        for task in fs::read_dir("/proc/self/task").unwrap().flatten() {
            let children = fs::read_to_string(task.path().join("children")).unwrap_or_default();
            for pid in children.split_whitespace() {
                let read = |name: &str| {
                    fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default()
                };
                // One whose first thread has ended may have others, which hold locks: it is gone when it
                // can be waited for.
                let wait = || process::wait(pid.parse().unwrap(), libc::WNOHANG | libc::__WALL, 0);
                if !read("stat").contains(") Z ") || matches!(wait(), Ok(None)) {
                    left.push(format!("{pid} {}", read("cmdline").replace('\0', " ")));
                }
            }
        }
        left
    }

    /// Checks that nothing is left: no process, mount, cgroup or file.
    pub fn nothing_left(&self) {
        let start = Instant::now();
        loop {
            let left = self.all_left();
            if left.is_empty() {
                return;
            }
            assert!(start.elapsed() < Duration::from_secs(15), "left over: {left:#?}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn all_left(&self) -> Vec<String> {
        let mut left = self.left_running();
        for folder in [self.run_folder(), self.state_folder()] {
            // Folders and their guards are kept for the next command while one of them is used.
            // A state folder keeps the name of its machine.
            let is_kept = |file: &String| file.ends_with("/guard") || file.ends_with("/machine-1");
            left.extend(files(&folder).into_iter().filter(|file| !is_kept(file)));
        }
        let ours = |text: &String| text.contains(self.root.path().to_str().unwrap());
        left.extend(mounts().difference(&self.mounts).filter(|mount| ours(mount)).cloned());
        let new: Vec<PathBuf> = cgroups().difference(&self.cgroups).cloned().collect();
        // A live keeper belongs to another test, or is already listed as a process of this one.
        left.extend(
            new.iter().filter(|path| !has_live_keeper(path)).map(|path| path.display().to_string()),
        );
        left
    }
}

impl Drop for World {
    fn drop(&mut self) {
        // A test that failed must not spoil the next ones. Children of what is killed become ours.
        let start = Instant::now();
        while std::thread::panicking() && start.elapsed() < Duration::from_secs(5) {
            for process in self.left_running() {
                let pid = process.split_whitespace().next().and_then(|pid| pid.parse().ok());
                let _ = pid.map(|pid| process::kill(pid, libc::SIGKILL));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

/// Variables that keep the developer's own toolchains, such as a pyenv `python3`, out of test containers.
pub fn without_toolchains() -> [(&'static str, String); 5] {
    let path = std::env::var("PATH").unwrap_or_default();
    let visible =
        path.split(':').filter(|folder| !dvs_runtime::is_hidden_on_host(Path::new(folder)));
    let mut variables = ["PATH", "VIRTUAL_ENV", "CONDA_PREFIX", "JAVA_HOME", "GOROOT"]
        .map(|name| (name, String::new()));
    variables[0].1 = Vec::from_iter(visible).join(":");
    variables
}

/// Runs `examples/NAME/run` with the binary under test.
pub fn run_example(name: &str) -> Ran {
    let mut example =
        Command::new(format!("{}/../../examples/{name}/run", env!("CARGO_MANIFEST_DIR")));
    example.env("DVS", env!("CARGO_BIN_EXE_dvs")).envs(without_toolchains());
    finish(example)
}

fn mounts() -> BTreeSet<String> {
    fs::read_to_string("/proc/self/mountinfo").unwrap().lines().map(str::to_owned).collect()
}

/// Cgroups of containers whose daemon this process reaps would have its own cgroup as ancestor.
fn cgroups() -> BTreeSet<PathBuf> {
    let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let mut found = BTreeSet::new();
    for line in own.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { continue };
        let mount = if controllers.is_empty() { "unified" } else { controllers };
        let folder = Path::new("/sys/fs/cgroup").join(mount).join(path.trim_start_matches('/'));
        for entry in fs::read_dir(folder.join("dvs")).into_iter().flatten().flatten() {
            let name = entry.file_name();
            if entry.path().is_dir() && name.to_string_lossy().starts_with("dvs-") {
                found.insert(entry.path());
            }
        }
    }
    found
}

/// Whether the keeper that created a cgroup, which is named `NAME.PID`, still runs.
fn has_live_keeper(cgroup: &Path) -> bool {
    let pid = cgroup.extension().unwrap_or_default().to_string_lossy();
    !pid.is_empty()
        && fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

pub fn files(folder: &Path) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() && !path.is_symlink() {
            found.extend(files(&path));
            if !["nodes", "shims", "sessions"].iter().any(|name| path.ends_with(name)) {
                found.push(path.display().to_string());
            }
        } else {
            found.push(path.display().to_string());
        }
    }
    found
}

/// What a command did.
#[derive(Debug)]
pub struct Ran {
    /// Exit code; 128 + n for a signal.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl Ran {
    /// Standard error is one line of ours that holds all the words.
    pub fn complains(&self, code: i32, words: &[&str]) {
        assert_eq!(self.code, code, "{self:?}");
        assert_eq!(self.err.lines().count(), 1, "{self:?}");
        assert!(self.err.starts_with("dvs: "), "{self:?}");
        for word in words {
            assert!(self.err.contains(word), "{word:?} in {self:?}");
        }
    }

    /// It worked, and said nothing on standard error.
    pub fn good(&self) -> &str {
        assert_eq!((self.code, self.err.as_str()), (0, ""), "{self:?}");
        &self.out
    }

    /// Standard output as JSON.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(self.good()).unwrap()
    }
}

/// Runs a command to its end, within [`LIMIT`].
pub fn finish(mut command: Command) -> Ran {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    wait(command.spawn().unwrap())
}

/// Waits for a child that was started with pipes.
pub fn wait(child: Child) -> Ran {
    let pid = child.id();
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(child.wait_with_output()));
    let output: Output = receiver
        .recv_timeout(LIMIT)
        .unwrap_or_else(|_| {
            let _ = process::kill(pid.try_into().unwrap(), libc::SIGKILL);
            panic!("the command did not end within {LIMIT:?}")
        })
        .unwrap();
    use std::os::unix::process::ExitStatusExt;
    let code = output.status.code().unwrap_or_else(|| 128 + output.status.signal().unwrap_or(0));
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    Ran { code, out: text(output.stdout), err: text(output.stderr) }
}

/// Kills a daemon that stays, and first the guard that would start it again; returns when both have ended.
pub fn kill_for_good(daemon: i32) {
    let daemon = daemon.cast_unsigned();
    let guard = dvs_sys::task::TaskStat::read(daemon).unwrap().parent;
    let both = [guard, daemon].map(|pid| process::pidfd_open(pid).unwrap());
    for process in &both {
        process::pidfd_send_signal(process.as_fd(), libc::SIGKILL).unwrap();
    }
    for process in &both {
        assert!(descriptor::wait_readable(process.as_fd(), Some(60_000)).unwrap(), "it stays");
    }
}

/// The process outside whose last argument is this.
pub fn process_with(argument: &str) -> Option<i32> {
    let wanted = format!("\0{argument}\0");
    fs::read_dir("/proc").unwrap().flatten().find_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let line = fs::read(entry.path().join("cmdline")).ok()?;
        line.ends_with(wanted.as_bytes()).then_some(pid)
    })
}

/// The process that has the folder of a daemon or shim.
pub fn owner(folder: &Path) -> Option<i32> {
    dvs_api::client::identify(folder).ok().map(|(_, pid)| pid.cast_signed())
}

/// The shims of a node: their pids, and whether they serve a container.
pub fn shims(run: &Path, node: &str) -> Vec<(i32, bool)> {
    let folders = dvs_store::folders::Folders { run: run.to_owned(), state: PathBuf::new() };
    let serves = |folder| files(folder).iter().any(|file| file.contains("/dc-"));
    let all = folders.live_shims(node);
    all.iter().filter_map(|folder| Some((owner(folder)?, serves(folder)))).collect()
}

/// Those that do.
pub fn serving_shims(run: &Path, node: &str) -> Vec<i32> {
    shims(run, node).into_iter().filter_map(|(pid, serves)| serves.then_some(pid)).collect()
}

/// Waits until something is so.
pub fn eventually(what: &str, mut so: impl FnMut() -> bool) {
    let start = Instant::now();
    while !so() {
        assert!(start.elapsed() < LIMIT, "never: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Reads a terminal or pipe until a text is seen; what was read.
pub fn read_until(from: &mut (impl Read + AsFd), text: &str) -> String {
    let mut seen = String::new();
    let mut buffer = [0; 4096];
    while !seen.contains(text) {
        let ready = descriptor::wait_readable(from.as_fd(), Some(60_000)).unwrap();
        assert!(ready, "{text:?} not in {seen:?}");
        let got = from.read(&mut buffer).unwrap();
        assert!(got > 0, "the end before {text:?}: {seen:?}");
        seen.push_str(&String::from_utf8_lossy(&buffer[..got]));
    }
    seen
}

/// Sends a `GET` request with these header lines over a connection, and returns the whole response.
pub fn http_get(mut connection: impl Read + Write, path: &str, headers: &str) -> String {
    write!(
        connection,
        "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{headers}\r\n"
    )
    .unwrap();
    std::io::read_to_string(connection).unwrap()
}

/// An address of this machine that is not its loopback's.
pub fn host_address() -> Option<std::net::IpAddr> {
    let socket = std::net::UdpSocket::bind("0.0.0.0:0").ok()?;
    // Nothing is sent: the kernel only says from where it would be.
    socket.connect("192.0.2.200:9").ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(|ip| !ip.is_loopback() && !ip.is_unspecified())
}

/// Ends a test that cannot run without containers and Python.
macro_rules! needs_python {
    () => {
        needs_containers!();
        if !std::path::Path::new("/usr/bin/python3").exists() {
            println!("SKIPPED: needs python3");
            return;
        }
    };
}

/// Skips a test that sets limits, for an ordinary user.
macro_rules! needs_cgroups {
    () => {
        needs_containers!();
        if dvs_sys::process::effective_ids().0 != 0 {
            return println!("SKIPPED: limits need root");
        }
    };
}

/// Splits a long seeded run into ten tests, which `./test full` deals out to its shards. `$run` gets the numbers 0 to 9.
macro_rules! ten_parts {
    ($name:ident, $run:expr) => {
        ten_parts!($name, $run, part_0 0 part_1 1 part_2 2 part_3 3 part_4 4 part_5 5 part_6 6 part_7 7 part_8 8 part_9 9);
    };
    ($name:ident, $run:expr, $($part:ident $number:literal)*) => {
        mod $name {
            use super::*;

            $(#[test]
            fn $part() {
                $run($number);
            })*
        }
    };
}

// After the macros, which it uses.
pub mod scenario;
