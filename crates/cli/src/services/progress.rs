//! Waits for a change of a service, and shows its progress. The change goes on if the command is interrupted.

use crate::failure::{Failure, print_warning};
use dvs_api::service::{Overview, Progress, Rollout, Service};
use indicatif::{ProgressBar, ProgressStyle};
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_millis(100);
/// An outcome counts when it has lasted this long. A program that exits at once is briefly ready too.
const CONFIRMATION: Duration = Duration::from_millis(600);
/// How long a command waits for a new leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

fn poll<T>(mut step: impl FnMut(&Overview) -> Result<Option<T>, Failure>) -> Result<T, Failure> {
    let mut answered = Instant::now();
    while answered.elapsed() < LEADER_TIMEOUT {
        let overview = super::overview()?;
        if overview.revision > 0 {
            answered = Instant::now();
            if let Some(result) = step(&overview)? {
                return Ok(result);
            }
        }
        std::thread::sleep(INTERVAL);
    }
    Err(Failure::new(
        "the change is recorded, and goes on when the cluster has a leader again; see: dvs cluster status",
    ))
}

pub(super) fn await_removal(name: &str) -> Result<(), Failure> {
    poll(|overview| Ok((!overview.get(name).is_ok_and(|it| it.is_removed)).then_some(())))
}

/// Waits until a service that was just changed has settled. Returns what went wrong.
pub(crate) fn follow(changed: &Service, is_quiet: bool) -> Result<Option<String>, Failure> {
    let (name, mut settled) = (&changed.name, None);
    let style = ProgressStyle::with_template("{prefix} [{bar:24}] {pos}/{len} {wide_msg}")
        .unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = if is_quiet { ProgressBar::hidden() } else { ProgressBar::new(0) }
        .with_style(style.progress_chars("=> "))
        .with_prefix(name.clone());
    let service = poll(|overview| {
        let service = overview.get(name)?;
        bar.set_length(service.desired.into());
        bar.set_position(
            service
                .ready()
                .filter(|it| it.version == service.current.number && !it.is_replacing)
                .count() as u64,
        );
        bar.set_message(crate::failure::one_line(&super::lists::status(service)));
        settled =
            (service.progress() != Progress::Working).then(|| settled.unwrap_or_else(Instant::now));
        Ok(settled.is_some_and(|since| since.elapsed() >= CONFIRMATION).then(|| service.clone()))
    });
    bar.finish_and_clear();
    let service = service?;
    service.warnings.iter().for_each(|warning| print_warning(warning));
    Ok(match (service.progress(), &service.rollout_error) {
        (_, Some(error)) if changed.rollout == Rollout::Updating => Some(format!(
            "the update of {name} is {}: {error}; see: dvs service logs {name}",
            service.rollout.word()
        )),
        (Progress::Stuck(replica), _) => Some(format!(
            "replica {} of {name} is {}: {}; see: dvs service ps {name}",
            replica.slot,
            replica.state.word(),
            replica.reason
        )),
        _ => None,
    })
}
