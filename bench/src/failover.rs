//! Replicated files beside one copy and GlusterFS, and the time of fail-overs and moves. `failover.sh` does the work.

use crate::Bench;
use crate::figures::{Compare, Report};
use crate::scenario::{self, Figure};

pub(crate) const PARTS: [&str; 7] =
    ["database", "files", "backup", "loss", "move", "checkpoints", RECOVERY];
/// This part needs hosts with their own disks, so `recovery.sh` runs it.
const RECOVERY: &str = "recovery";
const FIGURES: [Figure; 15] = [
    ("1", "pgbench, time for each transaction, 1 client", "µs", Some("2 x")),
    ("8", "pgbench, time for each transaction, 8 clients", "µs", Some("2 x")),
    ("select", "pgbench --select-only, 8 clients", "µs", Some("1 x")),
    ("write", "write and sync 512 MiB", "ms", Some("2.5 x")),
    ("read", "read it in a new container", "ms", Some("1 x")),
    ("memory", "peak memory of the shim behind a backup at 100 Mbit/s", "MB", None),
    ("stall", "longest synced write to a volume of 1 GiB and 20,000 files", "ms", None),
    ("backup memory", "peak memory of dvs volume backup", "MB", None),
    ("loss", "from the silent loss of a home to the next HTTP answer", "ms", Some("5 s")),
    ("leader loss", "the same when the home also leads the cluster", "ms", Some("5 s")),
    (RECOVERY, "from booting all hosts after a power cut to a sync on three copies", "ms", None),
    ("small move", "freeze of an empty redis whose home moves", "ms", None),
    ("large move", "the same with 256 MB of keys", "ms", None),
    (
        "work",
        "unit of work in 1 GB with 1,000 page writes a second, checkpoints every 10 s",
        "µs",
        Some("1.05 x"),
    ),
    ("resume", "from the loss of that home to its next output", "ms", None),
];

pub(crate) fn measure(
    bench: &Bench,
    parts: &[String],
    rounds: u32,
    report: &mut Report,
) -> anyhow::Result<()> {
    let wanted =
        PARTS.into_iter().filter(|it| parts.is_empty() || parts.iter().any(|part| part == it));
    let (recovery, others): (Vec<&str>, Vec<&str>) = wanted.partition(|it| *it == RECOVERY);
    let mut rows = String::new();
    if !others.is_empty() {
        rows += &scenario::run(bench, "failover", &[rounds.to_string(), others.join(" ")], report)?;
    }
    if !recovery.is_empty() {
        rows +=
            &scenario::run(bench, RECOVERY, &[rounds.to_string(), "10000 100000".into()], report)?;
    }
    scenario::tabulate(&rows, &FIGURES, "dvs, copies: 3", Compare::Ratio, report)
}
