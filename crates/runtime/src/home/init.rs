//! Chooses what a container's pid 1 is, and starts the reaper.

use super::Home;
use crate::program::STANDARD;
use dvs_api::error::reason;
use dvs_api::guest::Vos;
use dvs_api::protocol::Failure;
use dvs_api::settings::Settings;
use dvs_container::InitRole;
use dvs_container::launch::{DescriptorSource, DescriptorSpec, LaunchSpec};
use dvs_sys::{descriptor, reaper};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// How long the reaper may take from its exec to its first instructions, in milliseconds.
const START_TIMEOUT: u32 = 30_000;

/// The role of pid 1 on a container's home.
pub(super) fn role(settings: &Settings) -> InitRole {
    if settings.program_is_init {
        InitRole::Program
    } else if settings.image.is_some() && settings.vos == Vos::Linux {
        InitRole::Reaper
    } else {
        InitRole::Idle
    }
}

impl Home {
    /// Prepares pid 1 for the first program, which is launched next with `spec` and the `standard` streams.
    pub(super) fn prepare_init(
        &self,
        spec: &mut LaunchSpec,
        standard: &[OwnedFd],
    ) -> Result<(), Failure> {
        match self.part.container().init_role {
            InitRole::Idle => {}
            InitRole::Program => spec.pid = Some(1),
            InitRole::Reaper => {
                self.start_reaper(spec, standard).map_err(|error| self.init_failed(&error))?;
            }
        }
        Ok(())
    }

    /// Has the reaper forward its signals to the first program.
    pub(super) fn connect_init(&self, first: u32) -> Result<(), Failure> {
        let container = self.part.container();
        if container.init_role != InitRole::Reaper {
            return Ok(());
        }
        reaper::set_target(container.init_pidfd.as_fd(), first)
            .map_err(|error| self.init_failed(&error.into()))
    }

    fn init_failed(&self, error: &io::Error) -> Failure {
        Failure::new(format!("container {}: starting its pid 1: {}", self.name(), reason(error)))
    }

    /// Returns when `/proc/1` shows the program's streams and environment.
    fn start_reaper(&self, program: &LaunchSpec, standard: &[OwnedFd]) -> io::Result<()> {
        let (binary, (started, starting)) = (reaper::sealed()?, descriptor::pipe()?);
        let passed = Vec::from_iter(standard.iter().chain([&binary, &starting]).map(AsFd::as_fd));
        let in_order = |index: u16| DescriptorSpec {
            number: index.into(),
            source: DescriptorSource::Passed(index),
        };
        // It has a session of its own, because a guest that traces it could signal the launcher's process group.
        let spec = LaunchSpec {
            pid: Some(1),
            environment: program.environment.clone(),
            credentials: program.credentials.clone(),
            blocked_signals: u64::MAX,
            ignored_signals: 1 << (libc::SIGCHLD - 1),
            descriptors: (0..).take(passed.len()).map(in_order).collect(),
            ..LaunchSpec::new(&format!("/proc/self/fd/{STANDARD}"), &["init"])
        };
        let launched = self.part.container().launcher.launch(spec, &passed);
        launched.map_err(|error| io::Error::from_raw_os_error(error.errno))?;
        drop(starting);
        let has_started = descriptor::wait_readable(started.as_fd(), Some(START_TIMEOUT))?;
        if has_started { Ok(()) } else { Err(io::ErrorKind::TimedOut.into()) }
    }
}
