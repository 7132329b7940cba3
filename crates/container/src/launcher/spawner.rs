//! The spawner: a second process that creates programs for the launcher, under a filter that also traps `lseek`.
//!
//! A program that shares a file offset with another node needs that trap, and no other program may pay for it. A task
//! can have only one filter with a listener, and it inherits that from its creator. So the spawner is forked before the
//! launcher has a filter or a pid namespace for its children. At its first use it joins the remaining namespaces and
//! installs its own filter. Its programs are children of the launcher (`CLONE_PARENT`), which treats them like all
//! others. Like the launcher, it has no pid in the container and is not dumpable.

use super::core::Told;
use super::plan::Plan;
use super::script::{self, Base};
use crate::frame;
use crate::launch::{LaunchSpec, LaunchStep};
use dvs_sys::birth::{Birth, Script};
use dvs_sys::descriptor::{self, SocketKind};
use dvs_sys::error::SysError;
use dvs_sys::process::{self, CloneOptions, SingleThreaded};
use dvs_sys::{capability, namespace};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// The calls that use a file's offset without telling FUSE, or pass the file to a process that does not trap those.
pub(crate) const OFFSET_CALLS: [i64; 6] = [
    libc::SYS_lseek,
    libc::SYS_sendfile,
    libc::SYS_splice,
    libc::SYS_copy_file_range,
    libc::SYS_sendmsg,
    libc::SYS_sendmmsg,
];

type Failure = (LaunchStep, i32);

#[derive(Debug, Serialize, Deserialize)]
enum Request {
    /// With the capabilities of the container's root. Passed are the pid namespace and perhaps the time namespace.
    /// Answer: `Result<(), i32>`, with the listener.
    Activate(u64),
    /// With the number of passed descriptors that belong to the spec. Any further one stays open until the exec.
    /// Answer: `Result<u32, Failure>`.
    Spawn(Box<LaunchSpec>, usize),
    /// Answer: the fields of [`Told`].
    Report(u32),
    /// The child has left the spawner's memory. No answer.
    Forget(u32),
}

/// The launcher's handle of its spawner.
#[derive(Debug)]
pub(crate) struct Spawner {
    socket: OwnedFd,
    /// The launcher's `/proc/self/ns`.
    namespaces: OwnedFd,
    /// Stays open, because trapped calls fail once a listener is closed.
    listener: Option<OwnedFd>,
}

impl Spawner {
    /// Forks the spawner. `confine` runs in it at the first use, and returns its listener.
    pub(crate) fn fork(
        alone: SingleThreaded,
        namespaces: OwnedFd,
        confine: impl FnOnce() -> Result<(Base, OwnedFd), i32>,
    ) -> Result<Spawner, SysError> {
        let (socket, theirs) = descriptor::socket_pair(SocketKind::Stream)?;
        process::fork(alone, CloneOptions::default(), |forked| {
            let own = theirs.as_raw_fd().cast_unsigned();
            // From there it follows the launcher into each new root.
            let is_ready = std::env::set_current_dir("/").is_ok()
                && process::set_parent_death_signal(libc::SIGKILL).is_ok()
                && (own <= 3 || forked.close_range(3, own - 1).is_ok())
                && forked.close_range(own + 1, u32::MAX).is_ok();
            i32::from(!is_ready || serve(theirs.as_fd(), confine).is_err())
        })?;
        Ok(Spawner { socket, namespaces, listener: None })
    }

    fn ask<T: DeserializeOwned>(
        &self,
        request: &Request,
        passed: &[BorrowedFd<'_>],
    ) -> Result<(T, Vec<OwnedFd>), i32> {
        frame::send(self.socket.as_fd(), request, passed)
            .and_then(|()| frame::receive(self.socket.as_fd()))
            .map_err(|_| libc::ESHUTDOWN)
    }

    /// The listener of the spawner's filter.
    pub(super) fn listener(&mut self, base: &Base) -> Result<OwnedFd, i32> {
        if self.listener.is_none() {
            let open = |name| namespace::open_own(self.namespaces.as_fd(), name);
            let pids = open(c"pid_for_children").map_err(|error| error.errno)?;
            let clocks = open(c"time").ok();
            let passed = Vec::from_iter([&pids].into_iter().chain(&clocks).map(AsFd::as_fd));
            let (activated, mut received) =
                self.ask::<Result<(), i32>>(&Request::Activate(base.capabilities), &passed)?;
            activated?;
            self.listener = received.pop();
        }
        self.listener.as_ref().and_then(|it| it.try_clone().ok()).ok_or(libc::EMFILE)
    }

    /// Creates a program and returns its pid outside. `held` stays open in it until its exec.
    pub(super) fn spawn(
        &self,
        spec: LaunchSpec,
        passed: &[OwnedFd],
        held: Option<&OwnedFd>,
    ) -> Result<u32, Failure> {
        self.listener.as_ref().ok_or((LaunchStep::Request, libc::EINVAL))?;
        let all = Vec::from_iter(passed.iter().chain(held).map(AsFd::as_fd));
        let answer = self.ask(&Request::Spawn(Box::new(spec), passed.len()), &all);
        answer.map_err(|errno| (LaunchStep::Clone, errno))?.0
    }

    pub(super) fn told(&self, child: u32) -> Told {
        let ((pid, failure), _) = self.ask(&Request::Report(child), &[]).unwrap_or_default();
        Told { pid, failure }
    }

    pub(super) fn forget(&self, child: u32) {
        // A spawner that has gone has nothing to free.
        let _ = frame::send(self.socket.as_fd(), &Request::Forget(child), &[]);
    }
}

/// The spawner's loop. It ends with the launcher.
fn serve(
    launcher: BorrowedFd<'_>,
    confine: impl FnOnce() -> Result<(Base, OwnedFd), i32>,
) -> Result<(), frame::FrameError> {
    let (Request::Activate(capabilities), namespaces) = frame::receive(launcher)? else {
        return Ok(());
    };
    let base = match activate(capabilities, namespaces, confine) {
        Ok((base, listener)) => {
            frame::send(launcher, &Ok::<(), i32>(()), &[listener.as_fd()])?;
            base
        }
        Err(errno) => return frame::send(launcher, &Err::<(), i32>(errno), &[]),
    };
    let mut births: HashMap<u32, Birth> = HashMap::new();
    loop {
        match frame::receive_anyway(launcher)? {
            (Request::Spawn(spec, count), passed) => {
                let passed = passed.map_err(|_| (LaunchStep::Request, libc::EMFILE));
                let birth = passed.and_then(|passed| spawn(&base, *spec, &passed, count));
                let answer = birth.as_ref().map(Birth::child).map_err(|failure| *failure);
                births.extend(birth.map(|birth| (birth.child(), birth)));
                frame::send(launcher, &answer, &[])?;
            }
            (Request::Report(child), _) => {
                let Told { pid, failure } =
                    births.get(&child).map(script::told).unwrap_or_default();
                frame::send(launcher, &(pid, failure), &[])?;
            }
            (Request::Forget(child), _) => drop(births.remove(&child)),
            (Request::Activate(_), _) => frame::send(launcher, &Err::<(), i32>(libc::EBUSY), &[])?,
        }
    }
}

fn activate(
    capabilities: u64,
    namespaces: Vec<OwnedFd>,
    confine: impl FnOnce() -> Result<(Base, OwnedFd), i32>,
) -> Result<(Base, OwnedFd), i32> {
    let errno = |error: SysError| error.errno;
    if namespaces.is_empty() {
        return Err(libc::EBADF);
    }
    for (fd, kind) in namespaces.into_iter().zip([libc::CLONE_NEWPID, namespace::CLONE_NEWTIME]) {
        match namespace::enter(fd.as_fd(), kind) {
            // Without a time namespace of its own, the container has the host's, like this process.
            Err(error) if kind == namespace::CLONE_NEWTIME && error.errno == libc::EPERM => {}
            entered => entered.map_err(errno)?,
        }
    }
    std::env::set_current_dir("/").map_err(|_| libc::ENOENT)?;
    let (base, listener) = confine()?;
    capability::limit_bounding_set(capabilities).map_err(errno)?;
    Ok((Base { capabilities, ..base }, listener))
}

fn spawn(
    base: &Base,
    spec: LaunchSpec,
    passed: &[OwnedFd],
    count: usize,
) -> Result<Birth, Failure> {
    let plan = Plan::new(spec, count).map_err(|errno| (LaunchStep::Request, errno))?;
    script::start(base, plan, passed.iter(), Script::run_as_sibling)
}
