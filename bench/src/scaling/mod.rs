//! Real parallel programs on three hosts of half a core each, against one such host natively.
//!
//! The hosts are network namespaces, linked by TLS, and their daemons run inside the quotas. Every run gets new hosts
//! and a new copy of its input. `run.sh` does that work.

mod rows;

use crate::Bench;
use crate::farms::Farm;
use crate::figures::{Compare, Report, Series};
use crate::programs::measurer;
use crate::quota::Hierarchy;
use anyhow::{Context, ensure};
use clap::ValueEnum;
use rows::{Input, Row};
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const SCRIPT: &str = concat!(include_str!("../hosts.sh"), include_str!("run.sh"));
const HOSTS: u16 = 3;

/// What to measure.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Selection {
    /// Only these rows [default: all].
    #[arg(value_enum)]
    rows: Vec<Row>,
    /// Round trips between the hosts, in microseconds [default: 0,1000].
    #[arg(long, value_delimiter = ',')]
    round_trip: Vec<u32>,
    /// A folder with the source trees lua and redis. Missing ones are downloaded into it from the host's Debian mirror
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

    fn goal(self, row: Row) -> Option<&'static str> {
        match self {
            Way::Dvs(_) if row.is_guard() => Some("0.9"),
            Way::Dvs(0) => Some("2.6"),
            Way::Dvs(1000) => Some("2.3"),
            _ => None,
        }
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
    let has_icecc = Farm::installed().contains(&Farm::Icecc);
    let mut columns: Vec<Way> = trips.iter().copied().map(Way::Dvs).collect();
    if rows.iter().any(|row| row.is_build()) && !selection.no_icecc {
        match has_icecc {
            true => columns.extend(trips.iter().copied().map(Way::Icecc)),
            false => report.note("icecc is skipped: it is not installed (apt-get install icecc)."),
        }
    }
    let mut table = format!("\n{:28}", "times as fast");
    columns.iter().try_for_each(|way| write!(table, "{:>13}", way.title()))?;
    let hosts = Hosts { bench, hierarchy: Hierarchy::find()?, folder: measurer(bench)? };
    for &row in rows {
        let (title, input, command) = row.describe();
        write!(table, "\n{title:28}")?;
        let (tree, preamble) = match prepare(bench, input, selection.sources.as_deref()) {
            Ok(prepared) => prepared,
            Err(error) => {
                write!(table, "skipped: {error}")?;
                continue;
            }
        };
        let reference = if row.is_guard() { Way::Home } else { Way::Native };
        let ways = columns.iter().filter(|way| row.is_build() || !matches!(way, Way::Icecc(_)));
        let mut lines: Vec<(Way, Series)> =
            [reference].iter().chain(ways).map(|way| (*way, Series::default())).collect();
        for _ in 0..rounds {
            for (way, series) in &mut lines {
                let seconds = hosts.time(*way, &tree, &format!("{preamble}{command}"));
                let seconds = seconds.with_context(|| format!("{title}, {}", way.title()))?;
                eprintln!("dvs-bench: {title}, {}: {seconds:.2} s", way.title());
                series.0.push(seconds);
            }
        }
        for (_, series) in lines.iter().skip(1) {
            write!(table, "{:13.2}", series.paired(&lines[0].1, |ours, base| base / ours))?;
        }
        table += if row.is_guard() { "  of --place home" } else { "" };
        let lines = lines.into_iter().map(|(way, series)| (way.title(), series, way.goal(row)));
        report.group(title, "s", Compare::SpeedUp, lines.collect());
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
    /// Seconds of one run of a command in a new copy of `tree`.
    fn time(&self, way: Way, tree: &Path, command: &str) -> anyhow::Result<f64> {
        let copy = tempfile::tempdir_in(self.bench.dvs.folder())?;
        output(self.bench.dvs.native("cp").arg("-a").arg(tree.join(".")).arg(copy.path()))?;
        let groups = self.hierarchy.nodes(HOSTS)?;
        let (name, round_trip) = match way {
            Way::Native => return groups[0].time(self.bench, copy.path(), &["sh", "-c", command]),
            Way::Home => ("home", 0),
            Way::Dvs(round_trip) => ("load", round_trip),
            Way::Icecc(round_trip) => ("icecc", round_trip),
        };
        let mut script = self.bench.dvs.native("unshare");
        script.args(["--net", "--pid", "--mount-proc", "--kill-child", "bash", "-c", SCRIPT]);
        script.arg(self.bench.dvs.binary()).arg(name).arg((round_trip / 2).to_string());
        script.arg(copy.path()).arg(command).args(groups.iter().map(|group| &group.0));
        script.current_dir(&self.folder);
        Ok(output(&mut self.bench.pinned(script))?.parse::<f64>()? / 1e6)
    }
}

/// The folder of an input, and what its command must begin with.
///
/// # Errors
/// What is missing on this host.
fn prepare(
    bench: &Bench,
    input: Input,
    sources: Option<&Path>,
) -> anyhow::Result<(PathBuf, String)> {
    let works = |words: &[&str]| output(bench.dvs.native("env").args(words)).is_ok();
    let (interpreter, file, text) = match input {
        Input::Python(module) => {
            let found = works(&["python3", "-c", &format!("import {module}")]);
            ensure!(found, "needs python3 with the module {module}");
            ("python3", "tasks.py", include_str!("tasks.py"))
        }
        Input::Perl => {
            ensure!(works(&["perl", "-v"]), "needs perl");
            ("perl", "tasks.pl", include_str!("tasks.pl"))
        }
        Input::Source(name, package) => {
            ensure!(works(&["gcc", "-v"]) && works(&["make", "-v"]), "needs gcc and make");
            return Ok((source_tree(bench, sources, name, package)?, String::new()));
        }
    };
    let folder = bench.dvs.own_folder(interpreter)?;
    std::fs::write(folder.join(file), text)?;
    let loops =
        output(bench.dvs.native(interpreter).args([file, "calibrate"]).current_dir(&folder))?;
    Ok((folder, format!("export LOOPS_PER_SECOND={loops}; ")))
}

fn source_tree(
    bench: &Bench,
    sources: Option<&Path>,
    name: &str,
    package: &str,
) -> anyhow::Result<PathBuf> {
    let default = std::env::current_exe()?.with_file_name("sources");
    let tree = std::path::absolute(sources.unwrap_or(&default))?.join(name);
    if !tree.is_dir() {
        // With the caller's environment, which may name a proxy.
        let mut download = Command::new("bash");
        download.args(["-c", include_str!("sources.sh"), "bash", package]).arg(&tree);
        if let Err(error) = output(download.current_dir(bench.dvs.own_folder("apt")?)) {
            eprintln!("dvs-bench: downloading {package}: {error:#}");
            anyhow::bail!("needs the sources of {package} in {}", tree.display());
        }
    }
    Ok(tree)
}

/// What a command that must succeed prints.
fn output(command: &mut Command) -> anyhow::Result<String> {
    let output = command.stdin(Stdio::null()).output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}: {errors}", output.status);
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
