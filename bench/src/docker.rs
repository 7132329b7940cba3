//! The docker command against `dvs system service`, beside dockerd. `docker.sh` does the work.

use crate::Bench;
use crate::figures::{Compare, Report};
use crate::scenario::{self, Figure};

const FIGURES: [Figure; 3] = [
    ("run", "docker run --rm IMAGE true", "ms", Some("0.5 x")),
    ("exec", "docker exec NAME true", "ms", None),
    ("memory", "resident memory of the idle server", "MB", Some("30 MB")),
];

pub(crate) fn measure(bench: &Bench, rounds: u32, report: &mut Report) -> anyhow::Result<()> {
    let rows = scenario::run(bench, "docker", &[rounds.to_string()], report)?;
    scenario::tabulate(&rows, &FIGURES, "dvs", Compare::Ratio, report)
}
