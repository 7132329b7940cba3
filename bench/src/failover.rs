//! Replicated files beside one copy and GlusterFS, and the time of fail-overs and moves. `failover.sh` does the work.

use crate::Bench;
use crate::figures::{Compare, Report};
use crate::scenario::{self, Figure};

pub(crate) const PARTS: [&str; 4] = ["database", "files", "loss", "move"];
const FIGURES: [Figure; 10] = [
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
    let parts = if parts.is_empty() { PARTS.join(" ") } else { parts.join(" ") };
    let rows = scenario::run(bench, "failover", &[rounds.to_string(), parts], report)?;
    scenario::tabulate(&rows, &FIGURES, "dvs, copies: 3", Compare::Ratio, report)
}
