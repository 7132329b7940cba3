//! A cluster of virtual machines with different kernels and clocks: cases over all of them, one time,
//! one tree, and power cuts. Call it by `tests/vm/run`, which makes what the machines boot.
#![forbid(unsafe_code)]

mod cases;
mod package;
mod power;

use anyhow::{Context, ensure};
use clap::Parser;
use dvs_tests::vm::{Guest, Hub, Images};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Time for one command in a machine.
const COMMAND: Duration = Duration::from_secs(120);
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
    /// Kernels of the machines, home first.
    #[arg(long, value_delimiter = ',', default_value = "6.1,6.12,newest")]
    kernels: Vec<String>,
    /// Only every Nth case.
    #[arg(long, default_value_t = 1)]
    every: u32,
    /// Only parts whose name has one of these words, and the cluster.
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

type Part = (&'static str, fn(&mut Machines) -> anyhow::Result<String>);

/// In this order; those with "cluster" in their name are needed by the others.
const PARTS: &[Part] = &[
    ("the package on each machine of the cluster", package::install),
    ("each kernel is good enough", doctor),
    ("a cluster over all kernels", cluster),
    ("the system's unit", package::system),
    ("a user's unit, and a host added by that user", package::user),
    ("limits by cgroup v2", limits),
    ("one time on all nodes", one_time),
    ("time of a sleep by another node's clock", sleep),
    ("one tree on all nodes", one_tree),
    ("cases as natively", cases::from_machine),
    ("cases with the kernel of this computer, too", cases::from_host),
    ("crashes and restarts of daemons under builds", |it| dvs_tests::vm::restarts(&mut it.guests)),
    ("power cut and reboot of each machine during a build", power::cuts),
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
    let behind = BEHIND.iter().cycle();
    let mut guests = (1..)
        .zip(&options.kernels)
        .zip(behind)
        .map(|((number, kernel), behind)| {
            Guest::start(&images, kernel, number, &hub, folder.path(), *behind)
        })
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
    for (name, part) in PARTS {
        let only = &machines.options.only;
        if !only.is_empty()
            && !only.iter().any(|word| name.contains(word))
            && !name.contains("cluster")
        {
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

    /// Runs a command on the home.
    fn home(&mut self, command: &str) -> anyhow::Result<String> {
        self.guests.first_mut().context("no home")?.run(command, COMMAND)?.good()
    }
}

fn doctor(machines: &mut Machines) -> anyhow::Result<String> {
    let mut kernels = Vec::new();
    for guest in &mut machines.guests {
        let kernel = guest.run("uname -r", COMMAND)?.good()?;
        let said = guest.run("dvs doctor", COMMAND)?;
        ensure!(said.status == 0, "{kernel}: {}", said.text);
        kernels.push(kernel.trim().to_owned());
    }
    Ok(kernels.join(", "))
}

fn cluster(machines: &mut Machines) -> anyhow::Result<String> {
    let home = machines.guests.first().context("no home")?.address();
    machines.home(&format!("dvs node start --listen {home}"))?;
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

/// The machines have the unified hierarchy alone.
fn limits(machines: &mut Machines) -> anyhow::Result<String> {
    let greedy = r#"dvs run --nodes 1 --memory 64m -- python3 -c "b'x' * (300 << 20)""#;
    let home = machines.guests.first_mut().context("no home")?;
    let said = home.run(greedy, COMMAND)?;
    ensure!(said.status == 137, "300 MB within 64 MB end with {}: {}", said.status, said.text);
    let forks =
        r#"dvs run --nodes 1 --pids 12 -- bash -c 'for i in $(seq 40); do sleep 5 & done; wait'"#;
    let said = home.run(forks, COMMAND)?;
    ensure!(said.text.contains("Resource temporarily"), "40 processes within 12: {}", said.text);
    let within = home.run("dvs run --nodes 1 --memory 64m --pids 12 -- echo fits", COMMAND)?;
    ensure!(within.status == 0 && within.text == "fits\n", "{within:?}");
    let greedy = "dvs exec later dd if=/dev/zero of=/dev/null bs=100M count=1";
    for line in [
        "dvs run -d --nodes 1 --name later -- sleep 100000",
        &format!("dvs update -m 32m later && {{ {greedy}; [ $? = 137 ]; }}"),
        "dvs pause later && grep -rx 'frozen 1' /sys/fs/cgroup --include cgroup.events",
        "dvs node restart --all && dvs unpause later",
        &format!("dvs update -m -1 later && {greedy} && dvs rm -f later"),
    ] {
        machines.home(line).context(line.to_owned())?;
    }
    machines.all_linked()?;
    Ok("memory and processes are limited, also later; a pause outlives its daemon".to_owned())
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
    let mut kernels = std::collections::BTreeSet::new();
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
