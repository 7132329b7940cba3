//! Services: the proxy beside HAProxy, scaling over hosts, replacement and starts from zero. See `services.sh`.

use crate::Bench;
use crate::figures::{Compare, Report};
use crate::quota::Hierarchy;
use crate::scenario::{self, Figure};

pub(crate) const PARTS: [&str; 5] = ["proxy", "zero", "loss", "replace", "cpu"];
const RATES: [Figure; 4] = [
    ("keep-alive", "time for each request, 64 persistent connections", "µs", Some("0.7 x")),
    ("close", "the same with a new connection for each", "µs", Some("0.8 x")),
    ("bulk", "time for each download of 1.3 MB, 8 connections", "µs", None),
    ("cpu", "time for each CPU-bound request, half-core hosts", "µs", Some("2.6 x")),
];
const DELAYS: [Figure; 5] = [
    (
        "replace",
        "longest outage while dvs up replaces a replicated container",
        "ms",
        Some("restart + 1 s"),
    ),
    ("zero", "from no container to the first answer", "ms", Some("2 x")),
    ("kill", "from the kill of the only replica to the next answer", "ms", Some("5 s")),
    ("loss", "the same after the silent loss of its host", "ms", Some("5 s")),
    ("leader loss", "the same when that host also leads the cluster", "ms", Some("5 s")),
];

pub(crate) fn measure(
    bench: &Bench,
    parts: &[String],
    rounds: u32,
    report: &mut Report,
) -> anyhow::Result<()> {
    let groups = if dvs_sys::process::effective_ids().0 == 0 {
        Hierarchy::find()?.nodes(3)?
    } else {
        Vec::new()
    };
    let mut arguments =
        vec![rounds.to_string(), if parts.is_empty() { PARTS.join(" ") } else { parts.join(" ") }];
    arguments.extend(groups.iter().map(|group| group.0.display().to_string()));
    let rows = scenario::run(bench, "services", &arguments, report)?;
    scenario::tabulate(&rows, &RATES, "service", Compare::SpeedUp, report)?;
    scenario::tabulate(&rows, &DELAYS, "service", Compare::Ratio, report)
}
