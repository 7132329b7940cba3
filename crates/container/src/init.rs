//! Pid 1 after the sandbox is prepared, and the launcher's handle of it.
//!
//! Pid 1 is a fork of the launcher under the container's filter. It holds one descriptor, a socket to the launcher. If
//! that is closed it drops its capabilities and sleeps. If a launch arrives it executes that, as any child of the
//! launcher would.

use crate::frame;
use crate::launch::{LaunchSpec, LaunchStep};
use crate::launcher::core::Told;
use crate::launcher::plan::Plan;
use crate::launcher::script::{self, Base, Outside};
use dvs_sys::error::SysError;
use dvs_sys::process::{self, Forked};
use dvs_sys::{capability, descriptor, namespace};
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// What pid 1 of a sandbox is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InitRole {
    /// It only reaps, and shows nothing to programs.
    #[default]
    Idle,
    /// It executes [`dvs_sys::reaper`]. Its end destroys the sandbox.
    Reaper,
    /// It executes the first program. The sandbox stays after its end, so that the status can be collected.
    Program,
}

impl InitRole {
    /// Whether it is [`InitRole::Idle`].
    #[must_use]
    pub fn is_idle(&self) -> bool {
        *self == InitRole::Idle
    }
}

type Failure = (LaunchStep, i32);

/// Launcher to pid 1, which answers with a [`Failure`] or not at all.
#[derive(Debug, Serialize, Deserialize)]
struct Execute {
    spec: LaunchSpec,
    /// How many of the passed descriptors belong to the spec. Further ones stay open until the exec.
    count: usize,
    /// The last passed descriptor is the container's time namespace.
    has_clocks: bool,
    /// The capabilities of the container's root.
    capabilities: u64,
}

/// Closes all descriptors of a forked process but these.
pub(crate) fn close_all_but(forked: &Forked, kept: &[BorrowedFd<'_>]) -> Result<(), SysError> {
    let mut numbers = Vec::from_iter(kept.iter().map(|fd| fd.as_raw_fd().cast_unsigned()));
    numbers.sort_unstable();
    let mut next = 0;
    for number in numbers {
        if number > next {
            forked.close_range(next, number - 1)?;
        }
        next = number + 1;
    }
    forked.close_range(next, u32::MAX)
}

/// Runs in pid 1 until its exec. Returns an exit code.
pub(crate) fn await_launch(forked: &Forked, base: &Base, launcher: BorrowedFd<'_>) -> i32 {
    let Ok((request, passed)) = frame::receive::<Execute>(launcher) else {
        return sleep(forked, base);
    };
    let mut targets = Vec::from_iter(request.spec.descriptors.iter().map(|it| it.number));
    targets.sort_unstable();
    let Ok(launcher) = Outside::new(launcher, &targets) else { return 127 };
    let report = |failure: Failure| -> ! {
        let _ = frame::send(launcher.as_fd(), &failure, &[]);
        process::exit_now(127)
    };
    // The launcher looks for the report as soon as a passed descriptor is closed, so none is dropped earlier.
    let mut sources = Vec::new();
    let setup = |error: SysError| (LaunchStep::Setup, error.errno);
    let prepare = || {
        if let Some(clocks) = passed.last().filter(|_| request.has_clocks) {
            namespace::enter(clocks.as_fd(), namespace::CLONE_NEWTIME).map_err(setup)?;
        }
        capability::limit_bounding_set(request.capabilities).map_err(setup)?;
        base.calls.set_ignored(libc::SIGCHLD, false).map_err(setup)?;
        let plan = Plan::new(request.spec, request.count);
        let plan = Plan { pid: Some(1), ..plan.map_err(|errno| (LaunchStep::Request, errno))? };
        for fd in &passed {
            sources.push(Outside::new(fd.as_fd(), &targets).map_err(setup)?);
        }
        script::script(&Base { capabilities: request.capabilities, ..base.clone() }, plan, &sources)
    };
    let script = prepare().unwrap_or_else(|failure| report(failure));
    let (stage, errno) = script.run_in_place(forked).unwrap_or((u8::MAX, libc::EINVAL));
    report((script::step(stage), errno))
}

fn sleep(forked: &Forked, base: &Base) -> i32 {
    if capability::limit_bounding_set(0).is_err()
        || capability::set(capability::Sets::default(), base.calls.cookie).is_err()
        || forked.close_range(0, u32::MAX).is_err()
    {
        return 1;
    }
    loop {
        // Woken by nothing but signals, all of which are blocked.
        process::pause();
    }
}

/// The launcher's handle of a pid 1 that has not been told to sleep.
#[derive(Debug)]
pub(crate) struct Init {
    /// Its pid outside.
    pub(crate) host_pid: u32,
    /// The container's time namespace, which is younger than pid 1.
    pub(crate) clocks: Option<OwnedFd>,
    socket: OwnedFd,
    is_launched: bool,
    failure: Cell<Option<Failure>>,
}

impl Init {
    pub(crate) fn new(host_pid: u32, socket: OwnedFd) -> Init {
        Init { host_pid, clocks: None, socket, is_launched: false, failure: Cell::new(None) }
    }

    /// Tells it to sleep.
    pub(crate) fn dismiss(&self) {
        dvs_sys::socket::end_writing(&self.socket);
    }

    /// Waits until a dismissed pid 1 has no capabilities and no descriptors.
    pub(crate) fn await_sleep(self) {
        let _ = frame::receive::<Failure>(self.socket.as_fd());
    }

    /// Has it execute a program, once. `held` stays open in it until its exec.
    pub(crate) fn launch(
        &mut self,
        base: &Base,
        spec: LaunchSpec,
        passed: &[OwnedFd],
        held: Option<&OwnedFd>,
    ) -> Result<u32, Failure> {
        if std::mem::replace(&mut self.is_launched, true) {
            return Err((LaunchStep::Clone, libc::EEXIST));
        }
        let clocks = self.clocks.take();
        let (count, has_clocks) = (passed.len(), clocks.is_some());
        let request = Execute { spec, count, has_clocks, capabilities: base.capabilities };
        let all = Vec::from_iter(passed.iter().chain(held).chain(&clocks).map(AsFd::as_fd));
        let sent = frame::send(self.socket.as_fd(), &request, &all);
        sent.map(|()| self.host_pid).map_err(|_| (LaunchStep::Clone, libc::ESHUTDOWN))
    }

    pub(crate) fn told(&self) -> Told {
        if descriptor::wait_readable(self.socket.as_fd(), Some(0)) == Ok(true)
            && let Ok((failure, _)) = frame::receive(self.socket.as_fd())
        {
            self.failure.set(Some(failure));
        }
        Told { pid: Some(1), failure: self.failure.get() }
    }
}
