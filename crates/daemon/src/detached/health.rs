//! Whether a detached container is well: a command is run in it from time to time.
//!
//! The counting is pure ([`Judge`]); the thread ends with the run that it looks after.

use super::Entry;
use crate::state::Host;
use dvs_api::manage::{Health, HealthOptions};
use dvs_api::protocol::{ProgramOptions, Text};
use dvs_api::settings::Settings;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// The default time between checks in the start period, in milliseconds, as in docker.
const START_INTERVAL: u64 = 5000;
/// A container that exits kills a running check. If it has exited this long after a check, that check does not count.
const EXIT_GRACE: Duration = Duration::from_millis(250);

/// Decides from the results of the checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Judge {
    retries: u32,
    start_period: Duration,
    failures: u32,
    health: Health,
}

impl Judge {
    /// Of a run that begins.
    pub(crate) fn new(options: &HealthOptions) -> Judge {
        Judge {
            retries: options.retries.max(1),
            start_period: Duration::from_millis(options.start_period),
            failures: 0,
            health: Health::Starting,
        }
    }

    /// Whether the start period still applies at this age.
    fn is_starting(&self, age: Duration) -> bool {
        self.health == Health::Starting && age < self.start_period
    }

    /// A check came out, so long after the start.
    pub(crate) fn looked(&mut self, good: bool, age: Duration) -> Health {
        if good {
            self.failures = 0;
            self.health = Health::Healthy;
        } else if !self.is_starting(age) {
            self.failures = self.failures.saturating_add(1);
            if self.failures >= self.retries {
                self.health = Health::Unhealthy;
            }
        }
        self.health
    }
}

/// For a container that something waits for. Otherwise its first check would come only after a whole interval. The
/// earlier ones count only if they pass.
pub(crate) fn check_early(health: &mut HealthOptions, settings: &mut Settings) {
    const INTERVAL: u64 = 200;
    health.start_period = health.start_period.max(health.interval);
    settings.health_start_interval.get_or_insert(INTERVAL.min(health.interval));
}

/// Starts to look after a run.
pub(crate) fn start(entry: &Arc<Entry>, host: &Arc<Host>, life: u64, mut options: HealthOptions) {
    let (entry, host) = (Arc::clone(entry), Arc::clone(host));
    let spawned = std::thread::Builder::new().name("health".into()).spawn(move || {
        let mut settings = Settings::of(&entry.options().0).unwrap_or_default();
        if entry.successor_mark().is_some() {
            check_early(&mut options, &mut settings);
        }
        let (mut judge, began) = (Judge::new(&options), Instant::now());
        let start_interval =
            settings.health_start_interval.unwrap_or(START_INTERVAL.min(options.interval));
        let interval = |judge: &Judge| {
            let is_starting = judge.is_starting(began.elapsed());
            Duration::from_millis(if is_starting { start_interval } else { options.interval })
        };
        let arguments: Vec<Text> = match settings.health_arguments.as_slice() {
            [] => ["sh", "-c", &options.command].map(Text::from).to_vec(),
            words => words.iter().map(|word| Text::from(word.as_str())).collect(),
        };
        while entry.pause_in_run(life, interval(&judge)) {
            let is_paused = || host.home(&entry.name()).is_ok_and(|home| home.is_frozen());
            if is_paused() {
                continue;
            }
            let good = check(&entry, &host, &options, &arguments, is_paused);
            // A pause may have come in its way.
            if !good && is_paused() {
                continue;
            }
            let before = judge.health;
            let health = judge.looked(good, began.elapsed());
            let turns_unhealthy = health == Health::Unhealthy && before != health;
            if turns_unhealthy && !entry.pause_in_run(life, EXIT_GRACE) {
                return;
            }
            if !entry.note_health(&host, life, health) {
                return;
            }
        }
    });
    if let Err(error) = spawned {
        log::error!("no thread for health checks: {error}");
    }
}

/// Runs the command once. It does not time out while its container is paused.
fn check(
    entry: &Entry,
    host: &Arc<Host>,
    options: &HealthOptions,
    arguments: &[Text],
    is_paused: impl Fn() -> bool,
) -> bool {
    let null = || File::options().read(true).write(true).open("/dev/null").map(OwnedFd::from);
    let streams: Result<Vec<OwnedFd>, _> = (0..3).map(|_| null()).collect();
    let Ok(streams) = streams else { return false };
    let mut program =
        ProgramOptions { arguments: arguments.to_vec(), umask: 0o22, ..ProgramOptions::default() };
    program.mark_as_tool();
    let started = match host.exec(&entry.name(), program, streams) {
        Ok(started) => started,
        Err(failure) => {
            log::debug!("a health check did not start: {failure}");
            return false;
        }
    };
    let (sender, ended) = channel();
    let program = Arc::clone(&started.program);
    let spawned = std::thread::Builder::new().name("check".into()).spawn(move || {
        // Nobody waits any more after a time-out.
        let _ = sender.send(program.wait());
    });
    if spawned.is_err() {
        started.program.end_now();
        return false;
    }
    let timeout = Duration::from_millis(options.timeout);
    let mut was_paused = false;
    loop {
        match ended.recv_timeout(timeout) {
            Ok(ended) => return ended.how.exit_code() == 0,
            Err(RecvTimeoutError::Timeout) if is_paused() => was_paused = true,
            // After a pause it has its whole time.
            Err(RecvTimeoutError::Timeout) if was_paused => was_paused = false,
            Err(RecvTimeoutError::Timeout) => {
                started.program.end_now();
                return false;
            }
            Err(RecvTimeoutError::Disconnected) => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failures_in_a_row_and_after_the_start_count() {
        let options = HealthOptions {
            command: String::new(),
            interval: 1,
            timeout: 1,
            retries: 2,
            start_period: 1000,
        };
        let mut judge = Judge::new(&options);
        let (early, late) = (Duration::from_millis(1), Duration::from_secs(2));
        for _ in 0..5 {
            assert_eq!(judge.looked(false, early), Health::Starting);
        }
        assert_eq!(judge.looked(false, late), Health::Starting);
        assert_eq!(judge.looked(true, late), Health::Healthy);
        assert_eq!(judge.looked(false, late), Health::Healthy);
        assert_eq!(judge.looked(true, late), Health::Healthy);
        assert_eq!(judge.looked(false, late), Health::Healthy);
        assert_eq!(judge.looked(false, late), Health::Unhealthy);
        assert_eq!(judge.looked(true, late), Health::Healthy);
    }
}
