//! A cluster of virtual machines with different kernels and clocks: cases over all of them, one time,
//! one tree, and power cuts. Call it by `tests/vm/run`, which makes what the machines boot.
#![forbid(unsafe_code)]

mod cases;
mod failover;
mod image;
mod limits;
mod make;
mod moves;
mod package;
mod power;
mod service;

use Tier::{Full, Setup, Smoke};
use anyhow::{Context, ensure};
use clap::Parser;
use dvs_tests::vm::{Guest, Hub, Images, Spec, restarts};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Time for one command in a machine.
const COMMAND: Duration = Duration::from_secs(120);
/// A machine on a busy computer can stall for longer than the default lease of 4 s.
const LEASE: &str = "60s";
/// How far the clock of each machine is behind this computer's.
const BEHIND: [Duration; 3] = [Duration::ZERO, Duration::from_secs(40), Duration::from_secs(7)];

#[derive(Debug, Parser)]
#[command(about = "Several kernels in one distributed container, on virtual machines")]
struct Options {
    /// Folder made by tests/vm/prepare.
    images: PathBuf,
    /// File system with the programs that are tested.
    programs: PathBuf,
    /// The folder from which that was made.
    files: PathBuf,
    /// Only the short parts, and without the newest kernel.
    #[arg(long)]
    smoke: bool,
    /// Kernels of the machines, home first.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "6.1,6.12,newest",
        default_value_if("smoke", "true", "6.1,6.12,6.12")
    )]
    kernels: Vec<String>,
    /// QEMU's CPU models, given to the machines in turn.
    #[arg(long, value_delimiter = ',', default_value = "max,Haswell-noTSX")]
    cpus: Vec<String>,
    /// Only every Nth case.
    #[arg(long, default_value_t = 1)]
    every: u32,
    /// Only parts whose name has one of these words, and the setup.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// A line of shell that every machine runs at the end, its output shown: to look into a failure.
    #[arg(long, value_name = "COMMAND")]
    look: Option<String>,
    /// Kinds of cases.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "shells/,pipes/,signals/,statuses/,descriptors/,sockets/table,sockets/port-taken,files/mmap-atomic,files/sqlite-"
    )]
    kinds: Vec<String>,
}

struct Machines {
    hub: Hub,
    images: Images,
    guests: Vec<Guest>,
    options: Options,
    folder: tempfile::TempDir,
}

impl Options {
    fn spec(&self, index: usize) -> Spec {
        Spec {
            number: index + 1,
            kernel: self.kernels[index].clone(),
            cpu: self.cpus[index % self.cpus.len()].clone(),
            behind: BEHIND[index % BEHIND.len()],
        }
    }

    fn selects(&self, tier: Tier, name: &str) -> bool {
        let is_named = self.only.is_empty() || self.only.iter().any(|word| name.contains(word));
        tier == Setup || (is_named && (tier == Smoke || !self.smoke))
    }
}

/// Which runs include a part.
#[derive(Clone, Copy, PartialEq)]
enum Tier {
    /// All. Later parts depend on it, so its failure ends the run.
    Setup,
    /// Those with and without `--smoke`.
    Smoke,
    /// Those without `--smoke`.
    Full,
}

type Part = (Tier, &'static str, fn(&mut Machines) -> anyhow::Result<String>);

/// In this order.
const PARTS: &[Part] = &[
    (Setup, "the package on each machine of the cluster", package::install),
    (Smoke, "each kernel is good enough", doctor),
    (Setup, "a cluster over all kernels", cluster),
    (Setup, "an image built on one machine runs on all", image::build_and_run),
    (Full, "the system's unit", package::system),
    (Full, "a user's unit, and a host added by that user", package::user),
    (Smoke, "limits by cgroup v2", limits::enforced),
    (Full, "limits of a running container", limits::updated),
    (Smoke, "a spread build", make::spread_build),
    (Smoke, "a service", service::balanced),
    (Smoke, "moves between kernels", moves::between_kernels),
    (Smoke, "moves between CPUs", moves::between_cpus),
    (Smoke, "a shutdown drains its machine", moves::at_shutdown),
    (Full, "one time on all nodes", one_time),
    (Full, "time of a sleep by another node's clock", sleep),
    (Full, "one tree on all nodes", one_tree),
    (Full, "cases as natively", cases::from_machine),
    (Full, "cases with the kernel of this computer, too", cases::from_host),
    (Full, "crashes and restarts of daemons under builds", |it| restarts(&mut it.guests)),
    (Full, "power cut and reboot of each machine during a build", power::cuts),
    (Smoke, "a replicated container through a reboot and a power cut", failover::home_failures),
];

fn main() -> ExitCode {
    match run(Options::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("dvs-vm: {error:#}");
            ExitCode::from(2)
        }
    }
}

fn run(options: Options) -> anyhow::Result<bool> {
    let folder = tempfile::Builder::new().prefix("dvs-vm-").tempdir()?;
    let images = Images { folder: options.images.clone(), programs: options.programs.clone() };
    // The last port is for this computer.
    let hub = Hub::new(folder.path(), options.kernels.len() + 1)?;
    let started = Instant::now();
    let mut guests = (0..options.kernels.len())
        .map(|index| Guest::start(&images, &options.spec(index), &hub, folder.path()))
        .collect::<anyhow::Result<Vec<_>>>()?;
    ensure!(guests.len() > 1, "a cluster has more than one machine");
    for guest in &mut guests {
        guest.ready()?;
    }
    println!(
        "{} machines have booted after {:.0} s",
        guests.len(),
        started.elapsed().as_secs_f64()
    );
    let mut machines = Machines { hub, images, guests, options, folder };
    let (mut passed, mut failed) = (0, 0);
    for &(tier, name, part) in PARTS {
        if !machines.options.selects(tier, name) {
            continue;
        }
        let started = Instant::now();
        let result = part(&mut machines);
        let took = started.elapsed().as_secs_f64();
        match result {
            Ok(said) => {
                passed += 1;
                println!("passed {name} ({took:.0} s): {said}");
            }
            Err(error) => {
                failed += 1;
                println!("FAILED {name} ({took:.0} s): {error:#}");
                if tier == Setup {
                    break;
                }
            }
        }
    }
    if let Some(look) = machines.options.look.clone() {
        for (number, guest) in (1..).zip(&mut machines.guests) {
            println!("machine {number}:\n{}", guest.run(&look, COMMAND)?.text);
        }
    }
    if failed > 0 {
        println!(
            "the machines' consoles and disks are kept in {}",
            machines.folder.keep().display()
        );
    }
    println!("{passed} passed, {failed} failed");
    Ok(failed == 0)
}

impl Machines {
    /// Waits until every node reaches all others.
    fn all_linked(&mut self) -> anyhow::Result<()> {
        let linked = format!(
            "dvs node ls | tee /dev/stderr | grep -c staying | grep -x {}",
            self.guests.len()
        );
        self.guests.iter_mut().try_for_each(|guest| guest.until(&linked, COMMAND).map(drop))
    }

    /// Cuts a machine's power.
    fn cut(&mut self, index: usize) {
        self.hub.cable(index + 1, false);
        self.guests[index].cut();
    }

    /// Boots a machine again, from the disk that it had.
    fn boot(&mut self, index: usize) -> anyhow::Result<()> {
        // QEMU reads no frames until the network is up, which would block the hub.
        self.hub.cable(index + 1, false);
        let spec = self.options.spec(index);
        self.guests[index] = Guest::start(&self.images, &spec, &self.hub, self.folder.path())?;
        self.guests[index].ready()?;
        self.hub.cable(index + 1, true);
        Ok(())
    }

    /// Runs a command that must succeed on a machine, and returns its output.
    fn on(&mut self, index: usize, command: &str) -> anyhow::Result<String> {
        let answer = self.guests[index].run(command, COMMAND)?;
        answer.good().with_context(|| format!("machine {}, `{command}`", index + 1))
    }

    /// Like [`Machines::on`], for a command that prints JSON. Its warnings show only on failure.
    fn json(&mut self, index: usize, command: &str) -> anyhow::Result<serde_json::Value> {
        let quiet = format!("{command} 2>/tmp/errors || {{ cat /tmp/errors; false; }}");
        let text = self.on(index, &quiet)?;
        serde_json::from_str(&text).with_context(|| format!("`{command}` printed: {text}"))
    }

    /// Runs a command on the home.
    fn home(&mut self, command: &str) -> anyhow::Result<String> {
        self.on(0, command)
    }
}

/// The machines are as they were specified, and `dvs doctor` accepts each.
fn doctor(machines: &mut Machines) -> anyhow::Result<String> {
    let mut found = Vec::new();
    let (mut wanted_cpus, mut cpus) = (BTreeSet::new(), BTreeSet::new());
    for index in 0..machines.guests.len() {
        let spec = machines.options.spec(index);
        let kernel = machines.on(index, "uname -r")?;
        ensure!(
            spec.kernel == "newest" || kernel.starts_with(&format!("{}.", spec.kernel)),
            "{kernel} was booted as {}",
            spec.kernel
        );
        let cpu = machines.on(index, r"grep -oP '^model name\s*: \K.+' /proc/cpuinfo")?;
        machines.on(index, "dvs doctor")?;
        found.push(format!("{} on {}", kernel.trim(), cpu.trim()));
        wanted_cpus.insert(spec.cpu);
        cpus.insert(cpu);
    }
    ensure!(cpus.len() == wanted_cpus.len(), "{cpus:?} were booted as {wanted_cpus:?}");
    Ok(found.join(", "))
}

fn cluster(machines: &mut Machines) -> anyhow::Result<String> {
    let home = machines.guests.first().context("no home")?.address();
    machines.home(&format!("dvs node start --listen {home}"))?;
    machines.home(&format!("dvs cluster update --lost-after {LEASE}"))?;
    let others = machines.guests.len() - 1;
    let token = machines.home(&format!("dvs node token --uses {others}"))?;
    for guest in machines.guests.iter_mut().skip(1) {
        let command = format!("echo '{}' | dvs node join --token-file -", token.trim());
        guest.run(&command, COMMAND)?.good()?;
    }
    for guest in &mut machines.guests {
        guest.run("dvs node stop --all && systemctl enable --now dvs && sync", COMMAND)?.good()?;
    }
    machines.all_linked()?;
    let told = machines.home("dvs doctor")?;
    ensure!(told.contains("the clock of node"), "clocks that differ are not told: {told:?}");
    Ok(format!(
        "{} nodes are linked, under systemd; the doctor says that their clocks differ",
        machines.guests.len()
    ))
}

/// What a program wrote, without the lines of `--stats`, which failures show.
fn without_statistics(text: &str) -> String {
    text.lines().filter(|line| !line.starts_with("dvs: ")).map(|line| format!("{line}\n")).collect()
}

/// `dvs run` over all machines, its programs spread.
fn spread(nodes: usize, script: &str) -> String {
    format!("cd /root && dvs run --nodes {nodes} --place spread --stats -- bash -c '{script}'")
}

fn one_time(machines: &mut Machines) -> anyhow::Result<String> {
    // Each program is on another node and asks its own kernel.
    let script = r#"for i in 1 2 3 4 5 6 7 8 9; do
            python3 -c "import time, os; print(time.monotonic(), time.clock_gettime(time.CLOCK_BOOTTIME), os.uname().release)";
        done; sleep 1;
        python3 -c "import time, os; print(time.monotonic(), time.clock_gettime(time.CLOCK_BOOTTIME), os.uname().release)""#;
    let script = script.lines().map(str::trim).collect::<Vec<_>>().join(" ");
    let nodes = machines.guests.len();
    let text = machines.home(&spread(nodes, &script))?;
    let text = without_statistics(&text);
    let mut last = [0.0f64; 2];
    let mut kernels = BTreeSet::new();
    for line in text.lines() {
        let mut words = line.split(' ');
        for last in &mut last {
            let now: f64 =
                words.next().context("no time")?.parse().with_context(|| text.clone())?;
            ensure!(now >= *last, "time went back from {last} to {now}:\n{text}");
            ensure!(
                *last == 0.0 || now - *last < 20.0,
                "time jumped from {last} to {now}:\n{text}"
            );
            *last = now;
        }
        kernels.insert(words.next().unwrap_or_default().to_owned());
    }
    // Spread programs leave the home, which has the first one.
    ensure!(kernels.len() + 1 == nodes, "programs ran on {kernels:?} only:\n{text}");
    Ok("monotonic and boot time never go back from node to node".to_owned())
}

fn sleep(machines: &mut Machines) -> anyhow::Result<String> {
    // Programs go to the other two nodes in turn: with `true` between them the two readings are of different kernels.
    let now = r#"python3 -c "import time, os; print(time.monotonic(), os.uname().release)""#;
    let script = format!("{now}; sleep 20; /bin/true; {now}; true");
    let started = Instant::now();
    let text = without_statistics(&machines.home(&spread(machines.guests.len(), &script))?);
    let outside = started.elapsed().as_secs_f64();
    let [before, first, after, second] = text.split_whitespace().collect::<Vec<_>>()[..] else {
        anyhow::bail!("two readings were expected: {text}");
    };
    ensure!(first != second || machines.guests.len() == 2, "both were read on {first}");
    let slept = after.parse::<f64>()? - before.parse::<f64>()?;
    ensure!((20.0..=outside).contains(&slept), "{slept} s inside, {outside} s outside");
    Ok(format!("{slept:.1} s from {first} to {second}, within a command of {outside:.1} s"))
}

fn one_tree(machines: &mut Machines) -> anyhow::Result<String> {
    // Written on one kernel, read, renamed and listed on others.
    let script = r#"for i in $(seq 12); do
            /bin/uname -r >file$i; echo $i >>file$i; /bin/mv file$i moved$i; /bin/cat moved$i; /bin/rm moved$i; /bin/true;
        done | sort | uniq -c; /bin/ls"#;
    let script = script.lines().map(str::trim).collect::<Vec<_>>().join(" ");
    let nodes = machines.guests.len();
    machines.home("rm -rf /root/tree && mkdir /root/tree")?;
    // An odd number of programs for each file, or the same node would write all of them.
    let command = spread(nodes, &script).replacen("/root", "/root/tree", 1);
    let text = machines.home(&command)?;
    let total: u32 =
        text.lines().filter_map(|line| line.split_whitespace().next()?.parse::<u32>().ok()).sum();
    ensure!(total == 24, "12 files with two lines each were written:\n{text}");
    let releases = text.lines().filter(|line| line.contains("amd64")).count();
    ensure!(releases + 1 == nodes, "files were written by {releases} kernels:\n{text}");
    ensure!(!text.contains("moved"), "a removed file is still there:\n{text}");
    Ok(format!("files written by {releases} kernels"))
}
