//! The progress of one step on standard error: a bar on a terminal, and a line every few seconds elsewhere.

use crate::output;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

const LINE_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Meter {
    bar: ProgressBar,
    /// When the last line was printed, if lines are wanted.
    printed: Option<Instant>,
}

impl Meter {
    /// `total` is an estimate in bytes.
    pub(super) fn new(step: String, total: Option<u64>, is_quiet: bool) -> Meter {
        let template = match total {
            Some(_) => "{msg} {wide_bar} {binary_bytes}/{binary_total_bytes}",
            None => "{msg} {binary_bytes}",
        };
        let bar = if is_quiet { ProgressBar::hidden() } else { ProgressBar::no_length() }
            .with_style(
                ProgressStyle::with_template(template)
                    .unwrap_or_else(|_| ProgressStyle::default_bar()),
            )
            .with_message(step)
            .with_finish(ProgressFinish::AndClear);
        total.inspect(|total| bar.set_length(*total));
        let mut meter = Meter { bar, printed: None };
        if !is_quiet && !std::io::stderr().is_terminal() {
            meter.print();
        }
        meter
    }

    pub(super) fn set(&mut self, bytes: u64) {
        self.bar.set_position(bytes);
        if self.bar.length().is_some_and(|total| total < bytes) {
            self.bar.set_length(bytes);
        }
        if self.printed.is_some_and(|it| it.elapsed() >= LINE_INTERVAL) {
            self.print();
        }
    }

    fn print(&mut self) {
        let total = self.bar.length().map(|it| format!(" of {}", output::bytes(it)));
        let (step, done) = (self.bar.message(), output::bytes(self.bar.position()));
        note(&format!("{step}: {done}{}", total.unwrap_or_default()));
        self.printed = Some(Instant::now());
    }
}

/// Prints a line of progress. The work goes on if nobody reads it.
pub(super) fn note(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}
