//! Real parallel programs on hosts that share one and a half cores, against one such host natively.
//!
//! The hosts are network namespaces, linked by TLS, and their daemons run inside the quotas. Each round gets new hosts,
//! and runs twice on them, each time in a new copy of its input. `run.sh` does that work.

mod inputs;
mod rows;

use crate::Bench;
use crate::farms::Farm;
use crate::figures::{Compare, Report, Series};
use crate::programs::measurer;
use crate::quota::Hierarchy;
use anyhow::{Context, ensure};
use clap::ValueEnum;
use inputs::{Prepared, prepare};
use rows::Row;
use std::fmt::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};

const SCRIPT: &str = concat!(crate::hosts_script!(), include_str!("run.sh"));
/// The quota of all hosts together.
const CORES: f64 = 1.5;

/// What to measure.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Selection {
    /// Only these rows [default: all].
    #[arg(value_enum)]
    rows: Vec<Row>,
    /// Numbers of hosts. Others than divisors of 24 leave workers idle [default: 3,8].
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u16).range(2..=9))]
    hosts: Vec<u16>,
    /// Round trips between the hosts, in microseconds [default: 0,1000].
    #[arg(long, value_delimiter = ',')]
    round_trip: Vec<u32>,
    /// A folder with the source trees lua, redis and crates. Missing ones are downloaded into it
    /// [default: sources, beside this program].
    #[arg(long)]
    sources: Option<PathBuf>,
    /// Leave out icecc.
    #[arg(long)]
    no_icecc: bool,
}

/// Who runs a workload, and with which round trip.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    Native,
    Home,
    Dvs(u32),
    Icecc(u32),
}

impl Way {
    fn title(self) -> String {
        let with = |name: &str, round_trip: u32| match round_trip {
            0 => name.to_owned(),
            _ => format!("{name}, {} ms", f64::from(round_trip) / 1000.0),
        };
        match self {
            Way::Native => "native, one host".to_owned(),
            Way::Home => "dvs --place home".to_owned(),
            Way::Dvs(round_trip) => with("dvs", round_trip),
            Way::Icecc(round_trip) => with("icecc", round_trip),
        }
    }

    fn goal(self, row: Row, hosts: u16) -> Option<&'static str> {
        match (self, hosts) {
            (Way::Dvs(_), _) if row.is_guard() => Some("0.9"),
            (Way::Dvs(0), 3) => Some("2.7"),
            (Way::Dvs(1000), 3) => Some("2.5"),
            (Way::Dvs(0), 8) if matches!(row, Row::Redis | Row::Xargs) => Some("6"),
            _ => None,
        }
    }
}

/// The rounds of one way's first or second run.
#[derive(Debug, Clone, Default)]
struct Runs {
    seconds: Series,
    cpu_seconds: Series,
    /// By the first host.
    megabytes: Series,
}

impl Runs {
    /// Adds a line of `run.sh`.
    fn add(&mut self, line: &str) -> anyhow::Result<()> {
        let mut words = line.split(' ');
        for series in [&mut self.seconds, &mut self.cpu_seconds, &mut self.megabytes] {
            series.0.push(words.next().context("a short line")?.parse::<f64>()? / 1e6);
        }
        Ok(())
    }

    /// The four columns, as medians.
    fn columns(&self, reference: &Runs) -> String {
        format!(
            "{:8.2} ×{:8.2} ×{:8.0} %{:8.1} MB",
            self.seconds.paired(&reference.seconds, |ours, base| base / ours),
            self.cpu_seconds.paired(&reference.cpu_seconds, |ours, base| ours / base),
            self.cpu_seconds.paired(&self.seconds, |cpu, seconds| 100.0 * cpu / seconds / CORES),
            self.megabytes.median()
        )
    }
}

pub(crate) fn measure(
    bench: &Bench,
    selection: &Selection,
    rounds: u32,
    report: &mut Report,
) -> anyhow::Result<()> {
    if dvs_sys::process::effective_ids().0 != 0 {
        report.note("scaling is skipped: hosts with a CPU quota need root.");
        return Ok(());
    }
    let rows = if selection.rows.is_empty() { Row::value_variants() } else { &selection.rows };
    let trips =
        if selection.round_trip.is_empty() { &[0, 1000][..] } else { &selection.round_trip };
    let counts = if selection.hosts.is_empty() { &[3, 8][..] } else { &selection.hosts };
    let mut ways: Vec<Way> = trips.iter().copied().map(Way::Dvs).collect();
    if rows.iter().any(|row| row.is_build()) && !selection.no_icecc {
        match Farm::installed().contains(&Farm::Icecc) {
            true => ways.extend(trips.iter().copied().map(Way::Icecc)),
            false => report.note("icecc is skipped: it is not installed (apt-get install icecc)."),
        }
    }
    let mut table =
        format!("\n{:28}{:>10}{:>10}{:>10}{:>11}", "", "speed-up", "CPU", "busy", "home sent");
    let hosts = Hosts { bench, hierarchy: Hierarchy::find()?, folder: measurer(bench)? };
    for &row in rows {
        let (title, input, command) = row.describe();
        let input = match prepare(bench, input, selection.sources.as_deref()) {
            Ok(prepared) => prepared,
            Err(error) => {
                write!(table, "\n{title}: skipped: {error}")?;
                continue;
            }
        };
        let reference = if row.is_guard() { Way::Home } else { Way::Native };
        let others = ways.iter().filter(|way| row.is_build() || !matches!(way, Way::Icecc(_)));
        let ways = Vec::from_iter([reference].iter().chain(others).copied());
        for &count in counts {
            let title = format!("{title}, {count} hosts");
            let command = format!("export WORKERS={count}; {}{command}", input.preamble);
            let mut results = vec![<[Runs; 2]>::default(); ways.len()];
            for _ in 0..rounds {
                for (way, runs) in ways.iter().zip(&mut results) {
                    let name = format!("{title}, {}", way.title());
                    hosts.run((*way, count), &input, &command, runs).context(name.clone())?;
                    let seconds = runs.iter().filter_map(|it| it.seconds.0.last());
                    eprintln!("dvs-bench: {name}: {:.2?} s", Vec::from_iter(seconds));
                }
            }
            write!(table, "\n{title}, against {}", reference.title())?;
            let mut lines = vec![(reference.title(), results[0][0].seconds.clone(), None)];
            for (way, [first, second]) in ways.iter().zip(&results).skip(1) {
                for (run, runs, goal) in
                    [("first", first, None), ("second", second, way.goal(row, count))]
                {
                    let name = format!("{}, {run} run", way.title());
                    write!(table, "\n  {name:26}{}", runs.columns(&results[0][0]))?;
                    lines.push((name, runs.seconds.clone(), goal));
                }
            }
            report.group(&title, "s", Compare::SpeedUp, lines);
        }
    }
    report.note(table);
    Ok(())
}

struct Hosts<'a> {
    bench: &'a Bench,
    hierarchy: Hierarchy,
    /// Has the program that plays the cables.
    folder: PathBuf,
}

impl Hosts<'_> {
    /// Adds a round on `count` new hosts to the first and second runs. A reference runs only once.
    fn run(
        &self,
        (way, count): (Way, u16),
        input: &Prepared,
        command: &str,
        runs: &mut [Runs; 2],
    ) -> anyhow::Result<()> {
        let (name, round_trip, times) = match way {
            Way::Native => ("native", 0, 1),
            Way::Home => ("home", 0, 1),
            Way::Dvs(round_trip) => ("load", round_trip, 2),
            Way::Icecc(round_trip) => ("icecc", round_trip, 2),
        };
        let copies = tempfile::tempdir_in(self.bench.dvs.folder())?;
        for number in 0..times {
            output(
                self.bench
                    .dvs
                    .native("cp")
                    .arg("-a")
                    .arg(&input.tree)
                    .arg(copies.path().join(number.to_string())),
            )?;
        }
        let hosts = self.hierarchy.hosts(count)?;
        let mut script = self.bench.dvs.native("unshare");
        script.args(["--net", "--pid", "--mount-proc", "--kill-child", "bash", "-c", SCRIPT]);
        script.arg(self.bench.dvs.binary()).arg(name).arg((round_trip / 2).to_string());
        script.arg(copies.path()).arg(command).args(hosts.iter().map(|host| host.folders()));
        script.current_dir(&self.folder).envs(input.toolchain.iter().map(|it| ("TOOLCHAIN", it)));
        let printed = output(&mut self.bench.pinned(script))?;
        ensure!(printed.lines().count() == times, "unexpected output: {printed}");
        runs.iter_mut().zip(printed.lines()).try_for_each(|(runs, line)| runs.add(line))
    }
}

/// What a command that must succeed prints.
fn output(command: &mut Command) -> anyhow::Result<String> {
    let output = command.stdin(Stdio::null()).output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}: {errors}", output.status);
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
