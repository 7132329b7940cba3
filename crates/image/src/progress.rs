//! Progress on standard error: bars on a terminal, and plain lines anywhere.

use crate::manifest::Blob;
use indicatif::{MultiProgress, ProgressBar, ProgressFinish, ProgressStyle};
use std::io::Write;

/// Where an operation reports its progress.
#[derive(Debug, Clone)]
pub struct Progress(Option<MultiProgress>);

impl Progress {
    /// Reports to standard error, unless `quiet`.
    #[must_use]
    pub fn new(quiet: bool) -> Progress {
        Progress((!quiet).then(MultiProgress::new))
    }

    /// Prints a line above the bars. Control characters become spaces.
    pub fn line(&self, text: &str) {
        if let Some(bars) = &self.0 {
            // The work goes on if nobody reads about it.
            let _ = bars
                .suspend(|| writeln!(std::io::stderr(), "{}", text.replace(char::is_control, " ")));
        }
    }

    /// A bar for a blob, which disappears when it is dropped.
    pub(crate) fn bar(&self, blob: &Blob, activity: &'static str) -> ProgressBar {
        let Some(bars) = &self.0 else { return ProgressBar::hidden() };
        let style = ProgressStyle::with_template(
            "{prefix}: {msg:11} {wide_bar} {binary_bytes}/{binary_total_bytes}",
        );
        bars.add(
            ProgressBar::new(blob.size)
                .with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
                .with_prefix(blob.digest.short().to_owned())
                .with_message(activity)
                .with_finish(ProgressFinish::AndClear),
        )
    }
}
