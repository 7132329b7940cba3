//! `dvs run --hosts`: nodes over ssh, to servers of our own in network namespaces.

use crate::world::net::{self, Net};
use crate::world::{Ran, World, eventually, finish, wait};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The server: a program of its own that this machine may not have.
fn server() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut folders: Vec<PathBuf> = std::env::split_paths(&path).collect();
    folders.push("/usr/sbin".into());
    folders.into_iter().map(|folder| folder.join("sshd")).find(|file| file.is_file())
}

/// Skips a test where there can be no servers.
macro_rules! needs_servers {
    () => {
        needs_containers!();
        if let Some(reason) = net::missing() {
            println!("SKIPPED: {reason}");
            return;
        }
        if server().is_none() {
            println!("SKIPPED: no sshd; install openssh-server");
            return;
        }
    };
}

/// Hosts 2 and up with ssh servers, which host 1 knows as b, c and so on.
struct Servers<'a> {
    // Dropped in this order.
    servers: Daemons,
    net: Net<'a>,
    folder: PathBuf,
}

/// The servers; ended however the test ends.
struct Daemons(Vec<Child>);

impl Drop for Daemons {
    fn drop(&mut self) {
        for mut server in self.0.drain(..) {
            let _ = server.kill();
            let _ = server.wait();
        }
    }
}

impl<'a> Servers<'a> {
    fn new(world: &'a World, count: u16) -> Self {
        let folder = world.work().parent().unwrap().join("ssh");
        fs::create_dir(&folder).unwrap();
        for key in ["host", "user"] {
            let made = Command::new("ssh-keygen")
                .args(["-q", "-t", "ed25519", "-N", "", "-f"])
                .arg(folder.join(key))
                .status()
                .unwrap();
            assert!(made.success());
        }
        let net = Net::new(world, count);
        let mut servers = Servers { servers: Daemons(Vec::new()), net, folder };
        let mut hosts = String::new();
        for number in 2..=count {
            servers.serve(number);
            hosts.push_str(&format!("Host {}\n HostName {}\n", name(number), Net::address(number)));
        }
        let config = format!(
            "{hosts}Host behind\n HostName 10.77.0.3\n ProxyJump b\nHost gone\n HostName {}\n ConnectTimeout 3\nHost *\n User root\n IdentityFile {}\n IdentitiesOnly yes\n StrictHostKeyChecking no\n UserKnownHostsFile /dev/null\n LogLevel ERROR\n",
            Net::address(1),
            servers.folder.join("user").display()
        );
        fs::write(servers.folder.join("config"), config).unwrap();
        // The user's own configuration is where the user's home is; a test has another one.
        let found = Command::new("sh").args(["-c", "command -v ssh"]).output().unwrap();
        let ssh = String::from_utf8(found.stdout).unwrap();
        let wrapper = format!(
            "#!/bin/sh\nexec {} -F {} \"$@\"\n",
            ssh.trim(),
            servers.folder.join("config").display()
        );
        let bin = servers.folder.join("bin");
        fs::create_dir(&bin).unwrap();
        fs::write(bin.join("ssh"), wrapper).unwrap();
        fs::set_permissions(bin.join("ssh"), fs::Permissions::from_mode(0o755)).unwrap();
        servers
    }

    fn serve(&mut self, number: u16) {
        let folder = &self.folder;
        let show = |path: &Path| path.display().to_string();
        let config = folder.join(format!("sshd{number}"));
        let lines = [
            format!("ListenAddress {}", Net::address(number)),
            format!("HostKey {}", show(&folder.join("host"))),
            format!("AuthorizedKeysFile {}", show(&folder.join("user.pub"))),
            format!(
                "SetEnv XDG_CACHE_HOME={} DVS_RUN_DIR={} DVS_STATE_DIR={}",
                show(&self.cache(number)),
                show(&self.net.run_folder(number)),
                show(&self.net.state_folder(number))
            ),
            "StrictModes no\nPermitRootLogin yes\nPidFile none\nLogLevel ERROR".into(),
        ];
        fs::write(&config, lines.join("\n")).unwrap();
        // In the host's own mount namespace: what the server wants to find, without touching ours.
        let script = format!(
            "mount -t tmpfs -o mode=755 none /run && mkdir /run/sshd &&
             cp /etc/passwd {users} && {{ grep -q ^sshd: {users} || echo 'sshd:x:65533:65534::/run/sshd:/usr/sbin/nologin' >>{users}; }} &&
             mount --bind {users} /etc/passwd && exec {server} -D -e -f {config}",
            users = show(&folder.join(format!("passwd{number}"))),
            server = show(&server().unwrap()),
            config = show(&config),
        );
        let mut command = self.net.on(number, "sh");
        let child = command.args(["-ec", &script]).stderr(Stdio::inherit()).spawn().unwrap();
        self.servers.0.push(child);
    }

    fn cache(&self, number: u16) -> PathBuf {
        self.folder.join(format!("cache{number}"))
    }

    fn dvs(&self, words: &[&str]) -> Command {
        let mut command = self.net.dvs(1, words);
        let [(_, path), ..] = crate::world::without_toolchains();
        command.env("PATH", format!("{}:{path}", self.folder.join("bin").display()));
        command
    }

    /// Once the servers answer.
    fn run(&self, words: &[&str]) -> Ran {
        finish(self.dvs(words))
    }

    fn ready(&self) {
        for number in 2..2 + u16::try_from(self.servers.0.len()).unwrap() {
            eventually("the server answers", || {
                let mut command = self.net.on(1, "sh");
                let path = self.folder.join("bin/ssh");
                let line = format!("{} {} true", path.display(), name(number));
                finish_quietly(command.args(["-c", &line]))
            });
        }
    }

    fn cached(&self, number: u16) -> Vec<(PathBuf, std::time::SystemTime)> {
        let folder = self.cache(number).join("dvs");
        let entries = fs::read_dir(folder).into_iter().flatten().flatten();
        entries.map(|entry| (entry.path(), entry.metadata().unwrap().modified().unwrap())).collect()
    }

    /// Nothing is left on the hosts but the cache.
    fn nothing_left(&self) {
        for number in 1..2 + u16::try_from(self.servers.0.len()).unwrap() {
            eventually("no file is left", || {
                let left = |folder: PathBuf| {
                    let left = crate::world::files(&folder);
                    left.into_iter().filter(|file| !file.ends_with("/guard")).collect::<Vec<_>>()
                };
                left(self.net.run_folder(number)).is_empty()
                    && left(self.net.state_folder(number)).is_empty()
            });
        }
    }

    fn end(self) {
        let Servers { servers, net, .. } = self;
        drop(servers);
        net.end();
    }
}

fn name(number: u16) -> String {
    char::from(b'a' + u8::try_from(number).unwrap() - 1).to_string()
}

fn finish_quietly(command: &mut Command) -> bool {
    command.stdout(Stdio::null()).stderr(Stdio::null()).status().unwrap().success()
}

#[test]
fn a_host_that_is_not_reached_is_named_and_nothing_is_left() {
    needs_servers!();
    let world = World::new();
    let servers = Servers::new(&world, 2);
    servers.ready();
    let ran = servers.run(&["run", "--hosts", "b,gone", "--", "true"]);
    assert_eq!(ran.code, 125, "{ran:?}");
    let ours = ran.err.lines().last().unwrap();
    assert!(ours.starts_with("dvs: host gone: ") && ours.contains("ssh"), "{ran:?}");
    servers.run(&["run", "--hosts=-oProxyCommand=x", "--", "true"]).complains(125, &["--hosts"]);
    servers
        .run(&["run", "--hosts", "b", "--nodes", "2", "--", "true"])
        .complains(125, &["--nodes", "--hosts"]);
    // A cache that cannot be written.
    fs::remove_dir_all(servers.cache(2)).unwrap();
    fs::write(servers.cache(2), "in the way").unwrap();
    servers.run(&["run", "--hosts", "b", "--", "true"]).complains(125, &["host b", "cannot write"]);
    fs::remove_file(servers.cache(2)).unwrap();
    servers.nothing_left();
    servers.end();
}

#[test]
fn an_ssh_that_dies_is_a_lost_node() {
    needs_servers!();
    let world = World::new();
    let servers = Servers::new(&world, 2);
    servers.ready();
    let script = "echo up >said; tail -f said; echo $?; /bin/echo goes on; exit 4";
    let mut command =
        servers.dvs(&["run", "--hosts", "b", "--place", "spread", "--", "sh", "-c", script]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // `dvs ps` shows it earlier, when the loss of its node would still make it run at home.
    crate::world::read_until(child.stdout.as_mut().unwrap(), "up");
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", child.id())).unwrap();
    let ssh = children
        .split_whitespace()
        .find(|pid| {
            fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim() == "ssh")
        })
        .expect("an ssh");
    dvs_sys::process::kill(ssh.parse().unwrap(), libc::SIGKILL).unwrap();
    let ran = wait(child);
    assert_eq!(ran.code, 4, "{ran:?}");
    assert!(ran.out.contains("137\ngoes on\n") && ran.err.contains("node b was lost"), "{ran:?}");
    servers.nothing_left();
    servers.end();
}

#[test]
fn make_and_xargs_outlive_a_host_that_is_unplugged_under_ssh() {
    needs_servers!();
    let world = World::new();
    let servers = Servers::new(&world, 3);
    servers.ready();
    let script = include_str!("../../../../../tests/failover/retry-jobs.sh");
    fs::write(world.work().join("retry-jobs.sh"), script).unwrap();
    let step = |name| {
        let mut command = Command::new("sh");
        finish_quietly(command.args(["retry-jobs.sh", name]).current_dir(world.work()))
    };
    assert!(step("prepare"));
    let words = "run --hosts b,c --place spread --retry-lost 1 -- sh retry-jobs.sh run";
    let mut command = servers.dvs(&Vec::from_iter(words.split(' ')));
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    eventually("all jobs run", || {
        let started = fs::read_dir(world.work().join("started")).unwrap().flatten();
        started.filter(|it| it.metadata().unwrap().len() > 0).count() == 8
    });
    servers.net.cable(3, "down");
    fs::write(world.work().join("go"), "").unwrap();
    let ran = wait(child);
    assert!(ran.code == 0 && ran.err.contains("node c was lost"), "{ran:?}");
    assert!(step("check"));
    servers.nothing_left();
    // Its sshd has not heard that the connection has ended.
    servers.net.kill_all(3);
    servers.end();
}

#[test]
fn links_are_direct_where_hosts_reach_each_other_and_else_go_through_ssh() {
    needs_servers!();
    let world = World::new();
    let servers = Servers::new(&world, 3);
    servers.ready();
    // The hosts to which host 3 has connections that are not ssh's, while programs on both far hosts are piped together.
    let direct_peers = |options: &[&str]| {
        let mut command = servers.dvs(&["run", "--place", "spread"]);
        command.args(options).args(["--", "sh", "-c", "sh -c 'uname | cat'; read end; true"]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        crate::world::read_until(child.stdout.as_mut().unwrap(), "Linux");
        let mut sockets = servers.net.on(3, "ss");
        sockets.args(["-Htn", "state", "established", "sport != 22"]);
        let sockets = finish(sockets).out;
        wait(child).good();
        servers.nothing_left();
        [1, 2].map(|host| sockets.contains(&format!("{}:", Net::address(host))))
    };
    assert_eq!(direct_peers(&["--hosts", "b,c"]), [true, true]);
    assert_eq!(direct_peers(&["--hosts", "b,c", "--ssh-only"]), [false, false]);
    // As behind a firewall that drops packets: only a jump host gets there.
    assert!(finish_quietly(servers.net.on(3, "ip").args([
        "route",
        "add",
        "blackhole",
        &Net::address(1)
    ])));
    assert_eq!(direct_peers(&["--hosts", "b,behind"]), [false, true]);
    servers.end();
}

#[test]
fn old_copies_leave_the_cache() {
    needs_servers!();
    let world = World::new();
    let servers = Servers::new(&world, 2);
    servers.ready();
    let cache = servers.cache(2).join("dvs");
    fs::create_dir_all(&cache).unwrap();
    let copy = |digit: &str| format!("dvs-{}", digit.repeat(64));
    let names = [copy("1"), copy("2") + ".77", copy("3"), copy("4"), "notes".into()];
    for (days, name) in (1..).zip(&names) {
        let used = std::time::SystemTime::now() - std::time::Duration::from_secs(days * 86_400);
        let file = fs::File::create(cache.join(name)).unwrap();
        file.set_times(fs::FileTimes::new().set_accessed(used)).unwrap();
    }
    servers.run(&["run", "--hosts", "b", "true"]).good();
    assert_eq!(names.map(|name| cache.join(name).exists()), [true, false, false, false, true]);
    servers.nothing_left();
    servers.end();
}

mod claims {
    use super::*;

    #[test]
    fn a_command_runs_on_hosts_over_ssh_and_leaves_only_the_cache() {
        needs_servers!();
        let world = World::new();
        let servers = Servers::new(&world, 3);
        servers.ready();
        let script = "seq 50 | sort -rn | head -n 1; sh -c 'exit 3'; echo $?; echo made >made; cat made; /bin/echo end";
        let words = [
            "run",
            "--hosts",
            "b,root@c",
            "--place",
            "spread",
            "--stats=json",
            "--",
            "sh",
            "-c",
            script,
        ];
        let ran = servers.run(&words);
        assert_eq!((ran.code, ran.out.as_str()), (0, "50\n3\nmade\nend\n"), "{ran:?}");
        let statistics: serde_json::Value = serde_json::from_str(ran.err.trim()).expect(&ran.err);
        let names: Vec<_> = (0..3).map(|node| statistics["nodes"][node]["node"].clone()).collect();
        assert_eq!(names, ["n1", "b", "c"], "{statistics}");
        for node in [1, 2] {
            assert!(statistics["nodes"][node]["placed"].as_u64().unwrap() > 0, "{statistics}");
        }
        servers.nothing_left();
        let cached = [servers.cached(2), servers.cached(3)];
        assert!(cached.iter().all(|files| files.len() == 1), "{cached:?}");
        // The second time nothing is copied; an input reaches a program over there.
        let mut command = servers.dvs(&[
            "run",
            "--hosts",
            "b",
            "--place",
            "spread",
            "--",
            "sh",
            "-c",
            "wc -l; true",
        ]);
        command.stdin(fs::File::open("/etc/passwd").unwrap());
        let lines = fs::read_to_string("/etc/passwd").unwrap().lines().count();
        assert_eq!(finish(command).good().trim(), lines.to_string());
        assert_eq!([servers.cached(2), servers.cached(3)], cached);
        servers.nothing_left();
        servers.end();
    }

    #[test]
    fn hosts_are_added_started_again_and_commanded_over_ssh() {
        needs_servers!();
        let world = World::new();
        let servers = Servers::new(&world, 3);
        servers.ready();
        servers.run(&["node", "add", "behind"]).complains(125, &["host behind", "--listen"]);
        servers.run(&["node", "add", "b", "c", "--name", "x"]).complains(125, &["single host"]);
        let added = servers.run(&["node", "add", "root@b"]);
        added.complains(0, &["created a cluster", "10.77.0.1:7117"]);
        assert!(added.out.starts_with("NODE ") && added.out.contains("\nb "), "{added:?}");
        servers.run(&["node", "add", "c", "--name", "b"]).complains(125, &["host c", "--name"]);
        servers.net.output(3, &["node", "start", "--listen", &Net::address(3)]).good();
        servers.run(&["node", "add", "c"]).complains(125, &["host c", "another cluster"]);
        servers.net.output(3, &["node", "stop", "--all"]).good();
        servers.net.output(3, &["node", "leave", "--force"]).good();
        let first = servers.run(&["node", "add", "--json", "c"]).json();

        let far = format!("ssh://root@b{}", servers.cached(2)[0].0.display());
        assert_eq!(servers.run(&["--host", &far, "node", "stop", "--all"]).good(), "b\n");
        let again = servers.run(&["node", "add", "--json", "b", "c"]).json();
        assert!(again[0]["node"] == "b" && again[1]["id"] == first[0]["id"], "{again}");
        assert_ne!(again[1]["pid"], first[0]["pid"], "it is replaced");
        let run = ["run", "--nodes", "3", "--place", "spread", "sh", "-c", "sh -c 'uname | cat'"];
        assert_eq!(servers.run(&run).good(), "Linux\n");
        assert_eq!(servers.run(&["node", "rotate", "--json"]).json()["rotated"], true);
        assert_eq!(servers.run(&["node", "rm", "--json", "c"]).json()["removed"][0], "c");
        servers.end();
    }
}
