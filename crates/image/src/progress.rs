//! Progress on standard error: bars on a terminal, and plain lines anywhere.

use crate::manifest::Blob;
use indicatif::{MultiProgress, ProgressBar, ProgressFinish, ProgressStyle};
use std::fmt;
use std::io::Write;
use std::sync::Arc;

/// Where an operation reports its progress.
#[derive(Clone)]
pub struct Progress(Option<MultiProgress>, Option<Listener>);

type Listener = Arc<dyn Fn(&str) + Send + Sync>;

impl fmt::Debug for Progress {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_tuple("Progress").finish_non_exhaustive()
    }
}

impl Progress {
    /// Reports to standard error, unless `quiet`.
    #[must_use]
    pub fn new(quiet: bool) -> Progress {
        Progress((!quiet).then(MultiProgress::new), None)
    }

    /// Passes each line to a function, and shows no bars.
    #[must_use]
    pub fn to(listener: impl Fn(&str) + Send + Sync + 'static) -> Progress {
        Progress(None, Some(Arc::new(listener)))
    }

    /// Prints a line above the bars. Control characters become spaces.
    pub fn line(&self, text: &str) {
        let text = text.replace(char::is_control, " ");
        self.1.iter().for_each(|listener| listener(&text));
        if let Some(bars) = &self.0 {
            // The work goes on if nobody reads about it.
            let _ = bars.suspend(|| writeln!(std::io::stderr(), "{text}"));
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
