//! The wasi, uml and native guests, each beside its peer.

use crate::Bench;
use crate::figures::Report;
use crate::start::{Contestant, Kind, turns};
use anyhow::{Context, ensure};
use dvs_tests::case::find_program;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const PRIMES: &str = include_str!("../../examples/guests/primes.wat");
const NGINX: &str =
    "daemon off; master_process off; pid /tmp/nginx.pid; error_log stderr; events {}
    http { access_log off; sendfile on; server { listen 8080; root .; } }";
/// What the runner also passes, and a root that needs no preparation.
const PLAIN_UML: &str = "mem=512M quiet con=null ssl=null lpj=20000000 pty.legacy_count=0 root=/dev/root rootfstype=hostfs ro";
/// An init that powers off at once, without a file system of its own.
const POWER_OFF: &str = "#include <sys/reboot.h>\nint main(void) { return reboot(RB_POWER_OFF); }";

pub(crate) fn measure(bench: &Bench, rounds: u32, report: &mut Report) -> anyhow::Result<()> {
    let guests = Guests { bench, folder: &bench.dvs.own_folder("work")?, rounds };
    guests.output("node start")?;
    let measured = guests.wasi(report).and_then(|()| {
        guests.output("node start")?;
        guests.uml(report)?;
        guests.native(report)
    });
    guests.output("node stop --all --force")?;
    measured
}

struct Guests<'a> {
    bench: &'a Bench,
    folder: &'a Path,
    rounds: u32,
}

impl Guests<'_> {
    fn command(&self, mut command: Command, line: &str) -> Command {
        command.args(line.split_whitespace()).current_dir(self.folder);
        self.bench.pinned(command)
    }

    fn output(&self, line: &str) -> anyhow::Result<String> {
        let output = self.command(self.bench.dvs.dvs(), line).output()?;
        ensure!(output.status.success(), "dvs {line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    fn ours(&self, name: &str, line: &'static str) -> Contestant<'_> {
        Contestant::new(name, Kind::Ours, move || self.command(self.bench.dvs.dvs(), line))
    }

    fn wasi(&self, report: &mut Report) -> anyhow::Result<()> {
        fs::write(self.folder.join("primes.wat"), PRIMES)?;
        let mut compute =
            vec![self.ours("dvs run --vos wasi", "run --vos wasi -- primes.wat 20").goal("1.05 x")];
        // The caller's PATH, where cargo installs it.
        let path = std::env::var_os("PATH").unwrap_or_default();
        match std::env::split_paths(&path).map(|it| it.join("wasmtime")).find(|it| it.is_file()) {
            Some(wasmtime) => {
                let plain =
                    move || self.command(self.bench.dvs.native(&wasmtime), "run primes.wat 20");
                compute.insert(0, Contestant::new("wasmtime", Kind::Peer, plain));
            }
            None => report
                .note("wasmtime is not in PATH: no figure for it (cargo install wasmtime-cli)"),
        }
        turns("wasi: 20 sieves of ten million numbers", compute, self.rounds, report)?;
        let start = vec![
            self.ours("linux, /bin/true", "run -- /bin/true"),
            self.ours("wasi, a cached module", "run --vos wasi -- primes.wat 0").goal("2 x"),
        ];
        turns("start on a running node", start, 6 * self.rounds, report)
    }

    fn uml(&self, report: &mut Report) -> anyhow::Result<()> {
        let Some(kernel) = find_program("linux.uml") else {
            report.note("no figures for uml: apt-get install user-mode-linux");
            return Ok(());
        };
        fs::write(self.folder.join("off.c"), POWER_OFF)?;
        ensure!(
            self.command(self.bench.dvs.native("cc"), "-o off off.c").status()?.success(),
            "cc failed"
        );
        let plain = move || {
            let folder = self.folder.display();
            // The kernel signals its whole process group when it halts.
            let line = format!(
                "--wait env TMPDIR=/dev/shm {} {PLAIN_UML} uml_dir={folder} init={folder}/off",
                kernel.display()
            );
            self.command(self.bench.dvs.native("setsid"), &line)
        };
        let boots = vec![
            Contestant::new("plain UML", Kind::Peer, plain),
            self.ours("on the home node", "run --vos uml -- /bin/true").goal("1.3 x"),
            self.ours("on another node", "run --vos uml --place spread -- /bin/true").goal("1.3 x"),
        ];
        turns("uml: from boot to exit", boots, self.rounds, report)
    }

    fn native(&self, report: &mut Report) -> anyhow::Result<()> {
        let web = self.bench.dvs.binary().with_file_name("examples/web");
        fs::copy(&web, self.folder.join("web"))
            .with_context(|| format!("{}; bench/run builds it", web.display()))?;
        fs::write(self.folder.join("large"), vec![7; 100_000_000])?;
        fs::write(self.folder.join("nginx.conf"), NGINX)?;
        let nginx = format!(
            "--nodes 1 -- /usr/sbin/nginx -e stderr -p {} -c nginx.conf",
            self.folder.display()
        );
        let mut servers = vec![
            ("native, on the home node", "--vos native -- web", Some("2 x")),
            ("native, on another node", "--vos native --place spread -- web", None),
        ];
        if Path::new("/usr/sbin/nginx").exists() {
            servers.insert(0, ("nginx in a linux container", &nginx, None));
        } else {
            report.note("nginx is not installed: no figure for it (apt-get install nginx-light)");
        }
        let mut downloads = Vec::new();
        for (name, line, goal) in servers {
            let container = self.output(&format!("run -d -p 127.0.0.1::8080 {line}"))?;
            let published = self.output(&format!("port {container}"))?;
            let address = published.split_whitespace().last().context("no port is published")?;
            let line = format!("--silent --fail --output /dev/null http://{address}/large");
            let download = move || self.command(self.bench.dvs.native("curl"), &line);
            let deadline = Instant::now() + Duration::from_secs(30);
            while !download().status()?.success() {
                ensure!(
                    Instant::now() < deadline,
                    "{name} does not answer: {}",
                    self.output(&format!("logs {container}"))?
                );
                std::thread::sleep(Duration::from_millis(100));
            }
            let contestant = Contestant::new(name, Kind::Ours, download);
            downloads.push(goal.into_iter().fold(contestant, Contestant::goal));
        }
        turns("native: curl fetches 100 MB", downloads, 2 * self.rounds, report)
    }
}
