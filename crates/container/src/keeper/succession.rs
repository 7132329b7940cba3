//! What a keeper does for a container whose daemon may die: it holds the descriptors that the daemon gives
//! it, and when the connection has ended it waits at a socket for the daemon's successor.
//!
//! The end of the connection is the end of the daemon, with all its threads; only then is anybody let in.
//! So there are never two who serve one container.

use super::{BuildError, Prepared, Step};
use crate::cgroup::Cgroups;
use crate::frame;
use crate::messages::{FromKeeper, VERSION};
use crate::spec::ContainerSpec;
use dvs_sys::descriptor::{self, SocketKind};
use dvs_sys::process;
use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Most entries that a daemon can have kept; what is over it is not kept.
pub(super) const MAX_KEPT: usize = 65_536;

/// Descriptors by kind and number, and where a successor is waited for.
#[derive(Debug, Default)]
pub(super) struct Succession {
    kept: BTreeMap<(u32, u64), Vec<OwnedFd>>,
    door: Option<Door>,
}

#[derive(Debug)]
struct Door {
    listener: UnixListener,
    path: PathBuf,
    patience: Duration,
}

impl Drop for Door {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

impl Succession {
    pub(super) fn keep(&mut self, kind: u32, number: u64, descriptors: Vec<OwnedFd>) {
        if self.kept.len() < MAX_KEPT || self.kept.contains_key(&(kind, number)) {
            self.kept.insert((kind, number), descriptors);
        }
    }

    pub(super) fn release(&mut self, kind: u32, number: u64) {
        self.kept.remove(&(kind, number));
    }

    /// From now on the container outlives its daemon; errno.
    pub(super) fn open_door(&mut self, path: &Path, patience: Duration) -> i32 {
        // The one at which this daemon came in stays: the next may be on its way.
        if let Some(door) = self.door.as_mut().filter(|door| door.path == path) {
            door.patience = patience;
            return 0;
        }
        let _ = std::fs::remove_file(path);
        match UnixListener::bind(path) {
            Ok(listener) => {
                self.door = Some(Door { listener, path: path.to_owned(), patience });
                0
            }
            Err(error) => error.raw_os_error().unwrap_or(libc::EIO),
        }
    }

    /// The daemon has gone. Waits for its successor and hands the container over; the connection to it.
    /// `None`: none has come in time, or `over` says that there is nothing left to be taken.
    pub(super) fn next_daemon(
        &self,
        prepared: &mut Prepared,
        (spec, cgroups): (&ContainerSpec, &Cgroups),
        mut over: impl FnMut(&Prepared) -> bool,
        signals: BorrowedFd<'_>,
    ) -> Option<OwnedFd> {
        let door = self.door.as_ref()?;
        let until = Instant::now() + door.patience;
        while let Some(left) = until.checked_duration_since(Instant::now()) {
            let left = u32::try_from(left.as_millis()).unwrap_or(u32::MAX).saturating_add(1);
            let [comes, signal, ended] =
                prepared.poll([door.listener.as_fd(), signals], Some(left)).ok()?;
            if ended || signal && over(prepared) {
                return None;
            }
            if comes
                && let Ok((stream, _)) = door.listener.accept()
                && let Ok(()) = self.hand_over(&stream, prepared, spec, cgroups)
            {
                return Some(stream.into());
            }
        }
        None
    }

    fn hand_over(
        &self,
        stream: &UnixStream,
        prepared: &mut Prepared,
        spec: &ContainerSpec,
        cgroups: &Cgroups,
    ) -> Result<(), BuildError> {
        let peer = descriptor::peer_credentials(stream.as_fd()).step("look who comes")?;
        if peer.uid != 0 && peer.uid != process::effective_ids().0 {
            return Err(BuildError::new("a stranger", libc::EPERM));
        }
        // The launcher may have half a request of the last daemon, or of one that died in here.
        descriptor::shut_down(prepared.launcher_socket.as_fd());
        let (ours, theirs) = descriptor::socket_pair(SocketKind::Stream).step("make a socket")?;
        frame::send(prepared.door.as_fd(), &true, &[theirs.as_fd()]).step("tell the launcher")?;
        drop(theirs);
        let message = FromKeeper::Handover {
            version: VERSION,
            spec: Box::new(spec.clone()),
            init: prepared.init,
            launcher: prepared.launcher,
            cgroups: cgroups.paths(),
        };
        let descriptors = [
            prepared.listener.as_fd(),
            ours.as_fd(),
            prepared.init_pidfd.as_fd(),
            prepared.multiplexer.as_fd(),
        ];
        frame::send(stream.as_fd(), &message, &descriptors).step("hand the container over")?;
        prepared.launcher_socket = ours;
        for ((kind, number), descriptors) in &self.kept {
            let message = FromKeeper::Kept { kind: *kind, number: *number };
            let descriptors: Vec<BorrowedFd<'_>> = descriptors.iter().map(AsFd::as_fd).collect();
            frame::send(stream.as_fd(), &message, &descriptors).step("hand a descriptor over")?;
        }
        frame::send(stream.as_fd(), &FromKeeper::AllKept, &[]).step("hand all over")
    }
}
