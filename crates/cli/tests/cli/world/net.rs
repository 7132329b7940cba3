//! The hosts of `tests/hosts.sh`, for tests in Rust. Each also gets a mount namespace, and only the first sees the
//! test's working folder.

use super::{LIMIT, Ran, World, eventually, finish, wait};
use std::io::{Read, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

const HOSTS_SCRIPT: &str = include_str!("../../../../../tests/hosts.sh");

/// Why hosts cannot be made here, if so.
pub fn missing() -> Option<String> {
    if dvs_sys::process::effective_ids().0 != 0 {
        return Some("hosts are network namespaces, which need root".into());
    }
    let script = "ip link add br0 type bridge && ip link add eth0 type veth peer name h0";
    let tried = Command::new("unshare").args(["--net", "sh", "-c", script]).output();
    match tried {
        Ok(output) if output.status.success() => None,
        Ok(output) => Some(format!(
            "no bridged network namespaces: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )),
        Err(error) => Some(format!("unshare (util-linux): {error}")),
    }
}

/// A process that holds namespaces until its standard input ends.
struct Holder(Child);

impl Holder {
    /// Runs a script through a command that enters the namespaces.
    fn new(enter: &[&str], script: &str) -> Self {
        let script = format!("{script}\necho ready; read end");
        let mut child = Command::new(enter[0])
            .args(&enter[1..])
            .args(["bash", "-ec", &script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut said = [0; 6];
        child.stdout.as_mut().unwrap().read_exact(&mut said).expect("namespaces were not made");
        Holder(child)
    }

    fn pid(&self) -> String {
        self.0.id().to_string()
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        let _ = self.0.wait();
    }
}

/// See the module.
pub struct Net<'a> {
    world: &'a World,
    hub: Holder,
    hosts: Vec<Holder>,
}

impl<'a> Net<'a> {
    /// Hosts 1 to `count`, at 10.77.0.1 and so on.
    pub fn new(world: &'a World, count: u16) -> Self {
        let script = format!("{HOSTS_SCRIPT}mount -t tmpfs none /run; make_hosts {count}");
        let hub = Holder::new(&["unshare", "--net", "--mount"], &script);
        let hide_work = format!("mount -t tmpfs none {}", world.work().display());
        let hosts = (1..=count).map(|number| {
            let network = format!("--net=/proc/{}/root/run/netns/{number}", hub.pid());
            let script = if number == 1 { "true" } else { &hide_work };
            Holder::new(&["nsenter", &network, "unshare", "--mount"], script)
        });
        Net { world, hosts: hosts.collect(), hub }
    }

    /// A host's address.
    pub fn address(number: u16) -> String {
        format!("10.77.0.{number}")
    }

    /// Takes a host's cable out, or puts it in again.
    pub fn cable(&self, number: u16, state: &str) {
        run(Command::new("nsenter")
            .args(["--target", &self.hub.pid(), "--net", "--mount", "bash", "-ec"])
            .arg(format!("{HOSTS_SCRIPT}cable {number} {state}")));
    }

    /// Drops what a host sends to another one (`replace`), or delivers it again (`del`). The sender gets no error.
    pub fn black_hole(&self, from: u16, to: u16, change: &str) {
        let entry = [&Net::address(to), "lladdr", "02:00:00:00:00:01", "dev", "eth0"];
        run(self.on(from, "ip").args(["neighbour", change]).args(entry));
    }

    /// Kills all processes of a host; its kernel still answers.
    pub fn kill_all(&self, number: u16) {
        let holder = self.hosts[usize::from(number) - 1].pid();
        let space = |pid: &str| std::fs::read_link(format!("/proc/{pid}/ns/net")).ok();
        let its = space(&holder).unwrap();
        let all = std::fs::read_dir("/proc")
            .unwrap()
            .flatten()
            .filter_map(|entry| entry.file_name().into_string().ok());
        let there: Vec<i32> = all
            .filter(|pid| *pid != holder && space(pid).as_ref() == Some(&its))
            .filter_map(|pid| pid.parse().ok())
            .collect();
        // None is to see another one die.
        for signal in [libc::SIGSTOP, libc::SIGKILL] {
            for pid in &there {
                let _ = dvs_sys::process::kill(*pid, signal);
            }
        }
    }

    pub fn run_folder(&self, number: u16) -> PathBuf {
        self.world.root.path().join(format!("run{number}"))
    }

    pub fn state_folder(&self, number: u16) -> PathBuf {
        self.world.root.path().join(format!("state{number}"))
    }

    /// A command on a host; on the first one in the working folder.
    pub fn on(&self, number: u16, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        let folder = if number == 1 { self.world.work() } else { "/".into() };
        let enter = r#"cd "$1" && shift && exec "$@""#;
        command
            .args(["--target", &self.hosts[usize::from(number) - 1].pid(), "--net", "--mount"])
            // Entered inside: a folder that was opened outside has no path there.
            .args(["sh", "-c", enter, "sh"])
            .args([folder.as_os_str(), program.as_ref()])
            .env("DVS_RUN_DIR", self.run_folder(number))
            .env("DVS_STATE_DIR", self.state_folder(number))
            .envs(super::without_toolchains())
            .env_remove("NO_COLOR")
            .stdin(Stdio::null());
        command
    }

    /// `dvs` on a host.
    pub fn dvs(&self, number: u16, words: &[&str]) -> Command {
        let mut command = self.on(number, env!("CARGO_BIN_EXE_dvs"));
        command.args(words);
        command
    }

    /// Runs `dvs` to its end.
    pub fn output(&self, number: u16, words: &[&str]) -> Ran {
        finish(self.dvs(number, words))
    }

    /// Runs `dvs` to its end with an input.
    pub fn output_of(&self, number: u16, words: &[&str], input: &str) -> Ran {
        let mut command = self.dvs(number, words);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        wait(child)
    }

    /// Makes a cluster of all hosts: n1 on the first, and so on. Its lease is long, so that a busy machine causes no
    /// verdict.
    pub fn cluster(&self) {
        self.cluster_with_default_lease();
        let update = self.output(1, &["cluster", "update", "--lost-after", "1m"]);
        assert_eq!(update.code, 0, "{update:?}");
        for number in 1..=u16::try_from(self.hosts.len()).unwrap() {
            eventually("the host has the long lease", || {
                let status = self.output(number, &["cluster", "status", "--json"]).out;
                let status: serde_json::Value = serde_json::from_str(&status).unwrap_or_default();
                status["lease_seconds"].as_f64() > Some(30.0)
            });
        }
    }

    /// Like [`Net::cluster`], for tests of a host's loss.
    pub fn cluster_with_default_lease(&self) {
        self.output(1, &["node", "start", "--listen", &Net::address(1)]).good();
        for number in 2..=u16::try_from(self.hosts.len()).unwrap() {
            let token = self.output(1, &["node", "token"]).good().to_owned();
            self.output_of(number, &["node", "join", "--token-file", "-"], &token).good();
        }
    }

    /// Stops the nodes of all hosts and checks that nothing is left of them but their identity.
    pub fn end(self) {
        for number in 1..=u16::try_from(self.hosts.len()).unwrap() {
            let ran = self.output(number, &["node", "stop", "--all", "--force"]);
            assert_eq!(ran.code, 0, "{ran:?}");
            let left = super::files(&self.run_folder(number));
            let left: Vec<_> = left.iter().filter(|file| !file.ends_with("/guard")).collect();
            assert!(left.is_empty(), "{left:?}");
        }
        let Net { world, hosts, hub, .. } = self;
        drop((hosts, hub));
        world.nothing_left();
    }
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{command:?} within {LIMIT:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}
