//! Benchmarks that are scripts for `tests/images/run`. They print rows of a way, a figure and a value, with tabs.

use crate::Bench;
use crate::figures::{Compare, Report, series_of};
use anyhow::{Result, ensure};

/// A figure's key in the script's output, its title, its unit and our goal.
pub(crate) type Figure = (&'static str, &'static str, &'static str, Option<&'static str>);

/// Runs `NAME.sh` of this folder in a pid namespace of its own, and returns its rows.
pub(crate) fn run(
    bench: &Bench,
    name: &str,
    arguments: &[String],
    report: &mut Report,
) -> Result<String> {
    if dvs_sys::process::effective_ids().0 != 0 {
        report.note(format!("{name} is skipped: it needs root."));
        return Ok(String::new());
    }
    let mut command = bench.dvs.native("unshare");
    command.args([
        "--pid",
        "--mount-proc",
        "--kill-child",
        concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/images/run"),
    ]);
    command
        .args([&format!("../../bench/src/{name}"), ""])
        .args(arguments)
        .envs(std::env::vars_os().filter(|(name, _)| name == "DVS_TEST_DOCKERD"))
        .env("DVS_BIN", bench.dvs.binary());
    let output = bench.pinned(command).output()?;
    ensure!(
        output.status.success(),
        "measuring failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let text = String::from_utf8_lossy(&output.stdout);
    text.lines()
        .filter(|line| line.starts_with("SKIPPED"))
        .for_each(|line| report.note(line.to_owned()));
    Ok(text.split_inclusive('\n').filter(|line| line.contains('\t')).collect())
}

/// Reports the figures that the rows have. The goals are those of the way `ours`.
pub(crate) fn tabulate(
    rows: &str,
    figures: &[Figure],
    ours: &str,
    compare: Compare,
    report: &mut Report,
) -> Result<()> {
    for (figure, title, unit, goal) in figures {
        let ways = series_of(rows, figure, |way| goal.filter(|_| way == ours))?;
        if !ways.is_empty() {
            report.group(title, unit, compare, ways);
        }
    }
    Ok(())
}
