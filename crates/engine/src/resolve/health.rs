//! Resolves a health check from the specification and the image.

use crate::spec::{HealthSpec, HealthTest};
use dvs_api::Failure;
use dvs_api::manage::HealthOptions;
use dvs_api::settings::Settings;
use dvs_image::config::Defaults;
use std::time::Duration;

/// What [`HealthOptions`] lacks goes into the settings.
pub(super) fn resolve(
    spec: &HealthSpec,
    image: &Defaults,
    settings: &mut Settings,
) -> Result<Option<HealthOptions>, Failure> {
    let check = &image.healthcheck;
    let milliseconds = |given: Option<Duration>, nanoseconds: u64, default| match given {
        Some(time) => u64::try_from(time.as_millis()).unwrap_or(u64::MAX),
        None if nanoseconds == 0 => default,
        None => nanoseconds.div_ceil(1_000_000),
    };
    settings.health_start_interval =
        Some(milliseconds(spec.start_interval, check.start_interval, 0)).filter(|it| *it > 0);
    settings.health_arguments = match (&spec.test, check.test.split_first()) {
        (Some(HealthTest::Program(words)), _) => words.clone(),
        (None, Some((kind, words))) if kind == "CMD" => words.to_vec(),
        (None, Some((kind, words))) if kind == "CMD-SHELL" => image.in_shell(&words.join(" ")),
        _ => Vec::new(),
    };
    let command = match &spec.test {
        Some(HealthTest::Shell(command)) => command.clone(),
        Some(HealthTest::Program(words)) => quoted(words),
        _ => match shlex::try_join(settings.health_arguments.iter().map(String::as_str)) {
            Ok(command) if !command.is_empty() => command,
            _ => return Ok(None),
        },
    };
    let interval = milliseconds(spec.interval, check.interval, 30_000);
    let timeout = milliseconds(spec.timeout, check.timeout, 30_000);
    if interval == 0 || timeout == 0 {
        return Err(Failure::new("--health-interval and --health-timeout must be above 0"));
    }
    Ok(Some(HealthOptions {
        command,
        interval,
        timeout,
        retries: spec.retries.unwrap_or(if check.retries == 0 { 3 } else { check.retries }),
        start_period: milliseconds(spec.start_period, check.start_period, 0),
    }))
}

/// A shell command with each word in quotes. Compose's marks depend on this spelling.
#[must_use]
pub fn quoted(words: &[String]) -> String {
    Vec::from_iter(words.iter().map(|word| format!("'{}'", word.replace('\'', r"'\''")))).join(" ")
}
