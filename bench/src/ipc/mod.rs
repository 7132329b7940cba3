//! Messages between ordinary processes of one node, which are attached to its daemon: beside a bare
//! ring in shared memory, a pipe and a unix socket, each between the same two processes, and iceoryx2
//! between two of its own.

mod pair;
mod ring;

use crate::Bench;
use crate::figures::{Compare, Report, Series};
use anyhow::{Context, Result, ensure};
use dvs_dvk::{DcId, Node, NodeConfig};
pub(crate) use pair::{client, server};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Clients and servers of the crowd.
const PAIRS: usize = 8;
/// Where the two processes are: title, CPU of the client, of the server. Not pinned: none.
const PLACES: [(&str, &str, &str); 3] =
    [("on two cores", "0", "1"), ("on one core", "0", "0"), ("not pinned", "any", "any")];

pub(crate) fn measure(bench: &Bench, rounds: u32, report: &mut Report) -> Result<()> {
    let folder = tempfile::tempdir()?;
    // The daemon: this process. It only makes the processes known to each other, and copies.
    let node = Node::new(NodeConfig::new(1, [1; 16], 1));
    let socket = folder.path().join("attach");
    node.dc(DcId(7), 1).listen(&socket, 0o600)?;
    let peers = crate::peers::program("iceoryx2", report);
    let beside = |figures: &mut Figures, way: &str, cpus: [&str; 2]| match &peers {
        Some(program) => figures.take(iceoryx2(program, folder.path(), way, cpus)?),
        None => Ok(()),
    };
    for (place, client, server) in PLACES {
        let mut figures = Figures::default();
        for _ in 0..rounds {
            figures.take(run(&socket, "all", client, server)?)?;
            beside(&mut figures, "events", [client, server])?;
            // Two that poll on one core would measure the scheduler's time slice.
            if client != server || client == "any" {
                beside(&mut figures, "polling", [client, server])?;
            }
        }
        trips(
            report,
            &format!("round trip of 64 bytes, {place}"),
            &mut figures,
            ("bare ring", "×1.2 of the ring"),
        );
        let rendezvous = if client == server && client != "any" { "150 k/s" } else { "2 M/s" };
        report.group(
            &format!("messages of 64 bytes, {place}, each"),
            "us",
            Compare::Ratio,
            vec![
                ("one way, bare ring".into(), figures.series("one way ring"), None),
                ("one way, posts".into(), figures.series("one way dvk"), Some("0.5 us: 2 M/s")),
                ("rendezvous, sends".into(), figures.series("rendezvous"), Some(rendezvous)),
            ],
        );
        report.group(
            &format!("copy of 64 KiB between regions, {place}"),
            "us",
            Compare::Ratio,
            vec![
                ("memcpy in one process".into(), figures.series("memcpy"), None),
                ("hot".into(), figures.series("copy hot"), Some("4.4 us: 15 GB/s")),
                ("cold".into(), figures.series("copy cold"), Some("13 us: 5 GB/s")),
                ("mapped, hot".into(), figures.series("mapped copy hot"), Some("4.4 us: 15 GB/s")),
                ("mapped, cold".into(), figures.series("mapped copy cold"), Some("13 us: 5 GB/s")),
            ],
        );
    }
    let mut figures = Figures::default();
    for _ in 0..rounds {
        let _burners = [Burner::start("0")?, Burner::start("1")?];
        figures.take(run(&socket, "trips", "any", "any")?)?;
        beside(&mut figures, "events", ["any", "any"])?;
    }
    trips(
        report,
        "round trip, a program burning each core",
        &mut figures,
        ("pipe", "×1.15 of the pipe"),
    );
    crowd(&socket, rounds, report)?;
    if bench.pin.is_some() {
        report.note("--pin is not used here: the processes are pinned as the titles say.");
    }
    Ok(())
}

fn trips(
    report: &mut Report,
    title: &str,
    figures: &mut Figures,
    (reference, goal): (&str, &'static str),
) {
    let line = |name: &str, goal| (name.to_owned(), figures.series(name), goal);
    let mut lines = vec![
        line("bare ring", None),
        line("endpoints", Some(goal)),
        line("pipe", None),
        line("unix socket", None),
    ];
    let peers = [line("iceoryx2, polling", None), line("iceoryx2, events", None)];
    // The first line is what the others are compared with.
    lines.sort_by_key(|(name, ..)| name != reference);
    lines.extend(peers.into_iter().filter(|(_, series, _)| !series.0.is_empty()));
    report.group(title, "us", Compare::Ratio, lines);
}

/// Eight pairs at once, on all cores: what all of them do together, and how long the slow ones wait.
fn crowd(socket: &Path, rounds: u32, report: &mut Report) -> Result<()> {
    let mut figures = Figures::default();
    for _ in 0..rounds {
        let running: Vec<Child> =
            (0..PAIRS).map(|_| start(socket, "crowd", "any", "any")).collect::<Result<_>>()?;
        let mut each = 0.0;
        let mut slowest: f64 = 0.0;
        for child in running {
            let values = finish(child)?;
            let value = |name| values.get(name).copied().context("a figure is missing");
            // Together they do as many a second as the sum of what each does.
            each += 1.0 / value("endpoints")?;
            slowest = slowest.max(value("p99")?);
        }
        figures.take(BTreeMap::from([("each".into(), 1.0 / each), ("p99".into(), slowest)]))?;
    }
    report.group(
        "8 pairs of processes at once, round trips",
        "us",
        Compare::Ratio,
        vec![
            ("one of all, each".into(), figures.series("each"), None),
            ("99 % of the slowest pair's".into(), figures.series("p99"), Some("1000 us")),
        ],
    );
    Ok(())
}

/// Series by name.
#[derive(Default)]
struct Figures(BTreeMap<String, Series>);

impl Figures {
    fn take(&mut self, values: BTreeMap<String, f64>) -> Result<()> {
        ensure!(!values.is_empty(), "the measuring process said nothing");
        for (name, value) in values {
            self.0.entry(name).or_default().0.push(value);
        }
        Ok(())
    }

    fn series(&self, name: &str) -> Series {
        self.0.get(name).cloned().unwrap_or_default()
    }
}

/// A client, which starts its server.
fn start(socket: &Path, what: &str, client: &str, server: &str) -> Result<Child> {
    Command::new(std::env::current_exe()?)
        .args(["inner", "ipc-client"])
        .arg(socket)
        .args([what, client, server])
        .stdout(Stdio::piped())
        .spawn()
        .context("the measuring process")
}

/// What it measured: names and microseconds.
fn finish(child: Child) -> Result<BTreeMap<String, f64>> {
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "the measuring process: {}", output.status);
    let lines = String::from_utf8(output.stdout)?;
    let value = |line: &str| -> Result<(String, f64)> {
        let (name, value) = line.split_once('\t').context("a line without a figure")?;
        Ok((name.to_owned(), value.parse()?))
    };
    lines.lines().map(value).collect()
}

fn run(socket: &Path, what: &str, client: &str, server: &str) -> Result<BTreeMap<String, f64>> {
    finish(start(socket, what, client, server)?)
}

/// The round trip by iceoryx2, whose receivers poll or wait for events.
fn iceoryx2(
    program: &Path,
    folder: &Path,
    way: &str,
    [client, server]: [&str; 2],
) -> Result<BTreeMap<String, f64>> {
    let mut command = Command::new(program);
    if client != "any" {
        command = Command::new("taskset");
        command.args(["-c", client]).arg(program);
    }
    command.arg("iceoryx2-client").arg(folder).args([way, server]);
    finish(command.stdout(Stdio::piped()).spawn().context("dvs-peers")?)
}

/// A program that burns a core until it is dropped.
struct Burner(Child);

impl Burner {
    fn start(cpu: &str) -> Result<Burner> {
        let mut command = Command::new("taskset");
        command.args(["-c", cpu, "timeout", "20", "sh", "-c", "while :; do :; done"]);
        Ok(Burner(command.spawn().context("taskset")?))
    }
}

impl Drop for Burner {
    fn drop(&mut self) {
        // SIGTERM, which `timeout` passes on to what burns.
        let _ = dvs_sys::process::kill(self.0.id() as i32, libc::SIGTERM);
        let _ = self.0.wait();
    }
}
