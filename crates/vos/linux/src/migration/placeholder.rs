//! The idle process in which a copy is built. It runs the ghost's program, which only waits.

use super::sandbox::Container;
use crate::Personality;
use crate::ports::Launched;
use dvs_checkpoint::{Error, Pause, Result, Tracee};
use dvs_container::launch::{
    DescriptorSource, DescriptorSpec, LaunchCredentials, LaunchId, LaunchSpec,
};
use dvs_sys::capability::CHECKPOINT_RESTORE;
use dvs_sys::{descriptor, limits, process};
use std::os::fd::AsFd;

/// The program is passed as descriptor 3.
fn idle_spec((uid, gid): (u32, u32)) -> LaunchSpec {
    LaunchSpec {
        descriptors: vec![DescriptorSpec { number: 3, source: DescriptorSource::Passed(0) }],
        blocked_signals: u64::MAX,
        credentials: LaunchCredentials { uids: [uid; 3], gids: [gid; 3], ..Default::default() },
        ..LaunchSpec::new("/proc/self/fd/3", &["dvs-restore"])
    }
}

impl Personality {
    /// A placeholder that can choose pids. It runs as the container's root, or as `ids` if there is none.
    pub(super) fn placeholder_spec(
        &self,
        pid: u32,
        ids: (u32, u32),
        wanted: &[(u32, u64, u64)],
    ) -> Result<LaunchSpec> {
        if self.baseline().is_none() {
            self.learn_baseline_from_idle_process(ids)?;
        }
        let baseline = Container::new(self)?.baseline;
        let mut spec =
            idle_spec(if baseline.users.has(0) && baseline.groups.has(0) { (0, 0) } else { ids });
        let all = baseline.capabilities() | 1 << CHECKPOINT_RESTORE;
        spec.credentials.capabilities = Some([all, all, all, all, baseline.capabilities()]);
        // The stack limit decides where the kernel places mappings. The others must not hinder the restore.
        let mut limits = limits::attainable(wanted);
        limits
            .iter_mut()
            .filter(|limit| limit.0 != libc::RLIMIT_STACK)
            .for_each(|limit| limit.1 = limit.2);
        Ok(LaunchSpec { pid: Some(pid), limits, ..spec })
    }

    /// Starts and stops an idle process of the container's root, or of `ids` if there is none. Dropping it kills it.
    pub(super) fn start_helper(&self, ids: (u32, u32)) -> Result<Tracee> {
        let (_, launched) =
            self.launch_idle(LaunchSpec { pid: None, ..self.placeholder_spec(0, ids, &[])? })?;
        let mut helper = self.seize_idle(launched)?;
        helper.condemn();
        Ok(helper)
    }

    pub(super) fn seize_idle(&self, launched: Launched) -> Result<Tracee> {
        let tracee = Tracee::seize(launched.host_pid, self.injection_cookie());
        tracee.inspect_err(|_| _ = process::kill(launched.host_pid.cast_signed(), libc::SIGKILL))
    }

    /// Learns what every program has, on a node where none has run yet.
    fn learn_baseline_from_idle_process(&self, ids: (u32, u32)) -> Result<()> {
        const EXIT_TIMEOUT_MS: u32 = 5000;
        let (id, launched) = self.launch_idle(LaunchSpec { hold: true, ..idle_spec(ids) })?;
        self.learn_baseline(launched.host_pid);
        let handle = process::pidfd_open(launched.host_pid);
        self.launcher.abort(id);
        // Its pid may be needed next. The launcher reaps it before it answers another request.
        descriptor::wait_readable(handle?.as_fd(), Some(EXIT_TIMEOUT_MS))?;
        let _ = self.launcher.signal(1, 0, None);
        Ok(())
    }

    pub(super) fn launch_idle(&self, spec: LaunchSpec) -> Result<(LaunchId, Launched)> {
        self.launch_idle_with(spec, false)
    }

    pub(super) fn launch_idle_with(
        &self,
        spec: LaunchSpec,
        traps_seeks: bool,
    ) -> Result<(LaunchId, Launched)> {
        let program = self.ghost.try_clone().map_err(|error| Error::Failed(error.to_string()))?;
        let id = self.launcher.next_id();
        if traps_seeks {
            self.trap_seeks(id)
                .map_err(|errno| dvs_sys::error::SysError::new("trapping lseek", errno))?;
        }
        match Pause::after_all(|| self.launcher.launch(id, spec, vec![program])) {
            Ok(launched) => Ok((id, launched)),
            Err(failure) if failure.errno == libc::EEXIST => {
                Err(Error::Busy("its pid is in use on the destination".into()))
            }
            Err(failure) => {
                Err(Error::Failed(format!("the destination cannot start a process ({failure})")))
            }
        }
    }
}
