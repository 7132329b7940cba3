//! The page of `dvs web` in headless Chromium. `tests/web/measure.js` does the work.

use crate::Bench;
use crate::figures::{Compare, Report};
use crate::scenario::{self, Figure};

const FIGURES: [Figure; 4] = [
    ("delay", "from a container's start until the page shows it", "ms", Some("1 s")),
    ("server", "CPU of dvs web with an open page", "%", None),
    ("page", "CPU of the page's main thread", "%", None),
    ("idle", "CPU of dvs web after the page is closed", "%", Some("0")),
];

pub(crate) fn measure(bench: &Bench, rounds: u32, report: &mut Report) -> anyhow::Result<()> {
    let rows = scenario::run(
        bench,
        "../../tests/web/page",
        &["measure.js".into(), rounds.to_string()],
        report,
    )?;
    scenario::tabulate(&rows, &FIGURES, "3 hosts", Compare::Difference, report)
}
