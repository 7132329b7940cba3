//! Finishing a prepared container: what depends on the one that asks for it. Done by the launcher.
//!
//! This is all that a start waits for, so everything else belongs into the preparation. The root is
//! looked into for the first time here; with a FUSE root somebody must serve it by now.

use super::root;
use super::{BuildError, Step};
use crate::init::Init;
use crate::launch::Bytes;
use crate::launcher::script::Base;
use crate::launcher::spawner::Spawner;
use crate::launcher::view::View;
use crate::launcher::{Launcher, inside};
use crate::messages::Finish;
use crate::options::SandboxOptions;
use dvs_sys::error::SysError;
use dvs_sys::namespace::{self, TimeOffsets};
use dvs_sys::process::SingleThreaded;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;

/// What the preparation leaves to the launcher, whose working directory is the stage.
pub(super) struct Unfinished {
    pub(super) base: Base,
    /// `ns_last_pid` of the container.
    pub(super) last_pid: File,
    /// Opened while the process was dumpable.
    pub(super) clocks: Result<TimeOffsets, SysError>,
    /// The first pid that was prepared for.
    pub(super) aimed: Option<u32>,
    /// The root's own `/dev/shm` is shown.
    pub(super) from_tree: bool,
    /// Listens at `/dev/dvk`, for the daemon.
    pub(super) attach: UnixListener,
    /// `/dev/fuse`, for processes of other nodes in `/proc`.
    pub(super) view: Option<File>,
    /// Only where programs are placed.
    pub(super) spawner: Option<Spawner>,
    pub(super) init: Init,
    /// See [`Order::reserves_init`].
    pub(super) reserves_init: bool,
}

/// All that the daemon has asked of a prepared container.
pub(super) struct Order {
    pub(super) wanted: Finish,
    pub(super) options: SandboxOptions,
    pub(super) host_mounts: Vec<(Bytes, OwnedFd)>,
    /// Pid 1 is kept for a launch.
    pub(super) reserves_init: bool,
}

impl Unfinished {
    /// Makes it a container, up to [`root::drop_stage`]; warnings.
    pub(super) fn finish(
        &mut self,
        alone: SingleThreaded,
        Order { wanted, options, host_mounts, reserves_init }: Order,
    ) -> Result<Vec<String>, BuildError> {
        let mut warnings = Vec::new();
        self.reserves_init = reserves_init;
        if !reserves_init {
            self.init.dismiss();
        }
        match (self.set_clocks(&wanted), &self.clocks) {
            (Ok(()), Ok(clocks)) if reserves_init => {
                self.init.clocks = Some(clocks.namespace().step("name the time namespace")?);
            }
            (Ok(()), _) => {}
            (Err(error), _) => {
                warnings.push(format!("the container has the clocks of the host: {error}"));
            }
        }
        namespace::set_host_name(wanted.hostname.as_bytes()).step("set the host name")?;
        warnings.extend(root::assemble(self.from_tree && wanted.shares_memory, &wanted.binds)?);
        match options.shm_size {
            Some(_) if self.from_tree && wanted.shares_memory => warnings.push(
                "--shm-size sets no limit on several nodes, where /dev/shm is part of the shared file tree; use --nodes 1".into(),
            ),
            Some(size) => super::tmpfs::resize_shm(size)?,
            None => {}
        }
        host_mounts.iter().try_for_each(|(path, mount)| super::binds::attach(path, mount))?;
        options.tmpfs.iter().try_for_each(super::tmpfs::mount)?;
        if options.dropped_capabilities != 0 {
            self.base.capabilities &= !options.dropped_capabilities;
            dvs_sys::capability::limit_bounding_set(self.base.capabilities)
                .step("drop capabilities")?;
        }
        if let Some(first) = wanted.first_pid.filter(|_| wanted.first_pid != self.aimed) {
            inside::aim_pids(alone, self.base.calls, &self.last_pid, Some(first))
                .map_err(|errno| BuildError::new("choose the first pid", errno))?;
        }
        Ok(warnings)
    }

    /// The launcher that takes requests from a socket.
    pub(super) fn launcher(
        self,
        alone: SingleThreaded,
        socket: OwnedFd,
    ) -> Result<Launcher, BuildError> {
        let init = if self.reserves_init {
            Some(self.init)
        } else {
            self.init.await_sleep();
            None
        };
        Launcher::new(alone, self.base, socket, self.last_pid, View::new(self.view))
            .map(|launcher| launcher.with_helpers(self.spawner, init))
            .step("watch children")
    }

    /// A time namespace for all programs of the container and for this process. Pid 1 was there
    /// before, and joins it if it executes something.
    fn set_clocks(&self, wanted: &Finish) -> Result<(), SysError> {
        let own = self.clocks.as_ref().map_err(|error| *error)?;
        namespace::unshare(namespace::CLONE_NEWTIME)?;
        let clocks = wanted.clocks;
        if clocks.monotonic != 0 || clocks.boot != 0 {
            own.write(clocks.monotonic, clocks.boot)?;
        }
        own.enter()
    }
}
