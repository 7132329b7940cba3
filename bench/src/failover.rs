//! Replicated files beside one copy and GlusterFS, and the time of fail-overs and moves. `failover.sh` does the work.

use crate::Bench;
use crate::figures::{Compare, Report, series_of};
use anyhow::ensure;

pub(crate) const PARTS: [&str; 4] = ["database", "files", "loss", "move"];
/// Each figure's key in the script's output, its title, its unit and our goal for three copies.
const FIGURES: [(&str, &str, &str, Option<&str>); 10] = [
    ("1", "pgbench, time for each transaction, 1 client", "µs", Some("2 x")),
    ("8", "pgbench, time for each transaction, 8 clients", "µs", Some("2 x")),
    ("select", "pgbench --select-only, 8 clients", "µs", Some("1 x")),
    ("write", "write and sync 512 MiB", "ms", None),
    ("read", "read it in a new container", "ms", Some("1 x")),
    ("memory", "peak memory of the shim behind a backup at 100 Mbit/s", "MB", None),
    ("loss", "from the silent loss of a home to the next HTTP answer", "ms", Some("5 s")),
    ("leader loss", "the same when the home also leads the cluster", "ms", Some("5 s")),
    ("small move", "freeze of an empty redis whose home moves", "ms", None),
    ("large move", "the same with 256 MB of keys", "ms", None),
];

pub(crate) fn measure(
    bench: &Bench,
    parts: &[String],
    rounds: u32,
    report: &mut Report,
) -> anyhow::Result<()> {
    if dvs_sys::process::effective_ids().0 != 0 {
        report.note("failover is skipped: it needs root.".to_owned());
        return Ok(());
    }
    let mut command = bench.dvs.native("unshare");
    command.args([
        "--pid",
        "--mount-proc",
        "--kill-child",
        concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/images/run"),
    ]);
    command
        .args(["../../bench/src/failover", "", &rounds.to_string()])
        .env("DVS_BIN", bench.dvs.binary());
    command.arg(if parts.is_empty() { PARTS.join(" ") } else { parts.join(" ") });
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
    let rows = String::from_iter(text.split_inclusive('\n').filter(|line| line.contains('\t')));
    for (figure, title, unit, goal) in FIGURES {
        let ways = series_of(&rows, figure, |way| goal.filter(|_| way == "dvs, copies: 3"))?;
        if !ways.is_empty() {
            report.group(title, unit, Compare::Ratio, ways);
        }
    }
    Ok(())
}
