//! Shows the progress of a service's change.

use crate::caller::engine;
use crate::failure::{Failure, one_line};
use dvs_api::service::Service;
use dvs_engine::services::status::status;
use indicatif::{ProgressBar, ProgressStyle};

/// Waits until a service that was just changed has settled. Returns what went wrong.
pub(crate) fn follow(changed: &Service, is_quiet: bool) -> Result<Option<String>, Failure> {
    let style = ProgressStyle::with_template("{prefix} [{bar:24}] {pos}/{len} {wide_msg}")
        .unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = if is_quiet { ProgressBar::hidden() } else { ProgressBar::new(0) }
        .with_style(style.progress_chars("=> "))
        .with_prefix(changed.name.clone());
    let outcome = engine().await_service(changed, &|service| {
        let done =
            service.ready().filter(|it| it.version == service.current.number && !it.is_replacing);
        bar.set_length(service.desired.into());
        bar.set_position(done.count() as u64);
        bar.set_message(one_line(&status(service)));
    });
    bar.finish_and_clear();
    outcome
}
