//! The process of a shim as its daemon has it: started anew, or found where an earlier daemon left it.

use super::channel::Line;
use super::messages::{Birth, Greeting, Order, VERSION};
use crate::listener::Place;
use dvs_api::client::control_socket;
use dvs_api::error::reason;
use dvs_api::protocol::Failure;
use dvs_api::wire::{self, WireError};
use dvs_container::KeeperProgram;
use dvs_runtime::guest;
use dvs_runtime::prewarm::Guess;
use dvs_store::config::DaemonConfig;
use dvs_store::folders::Folders;
use dvs_sys::{descriptor, process};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

/// How long a shim may take to greet a new daemon.
const GREETING_PATIENCE: Duration = Duration::from_secs(10);
/// How long a killed shim may take to be gone, milliseconds.
const KILL_PATIENCE: u32 = 5000;

/// See the module.
pub(super) struct Child {
    pub(super) line: Line,
    pub(super) folder: PathBuf,
    /// Held while it is given a container.
    pub(super) turn: Mutex<()>,
    pidfd: OwnedFd,
    /// Its pid, if this process has to reap it.
    own: Option<u32>,
}

impl Child {
    /// Starts one from the daemon's own binary. It takes orders at once.
    pub(super) fn start(node: &DaemonConfig, guess: Guess) -> Result<Child, Failure> {
        let folder = Folders::of_node(node).new_shim(&node.name);
        let config = DaemonConfig { folder: folder.clone(), ..node.clone() };
        // Made here, so that the next daemon finds the shim however early this one dies.
        let place = Place::make(&config)?.leave()?;
        let birth = Birth { config, node_folder: node.folder.clone(), guess };
        let start = || -> std::io::Result<Child> {
            let binary = KeeperProgram::own()?.binary;
            let (ours, theirs) = UnixStream::pair()?;
            let (line, [held, listener]) = (Line::new(ours)?, place.descriptors()?);
            let pid = Command::new(format!("/proc/self/fd/{}", binary.as_raw_fd()))
                .arg0("dvs-shim")
                .args(["internal", "shim", &node.name])
                .env(guest::EXECUTABLE_VARIABLE, guest::executable())
                .stdin(OwnedFd::from(theirs))
                .stdout(Stdio::null())
                .spawn()?
                .id();
            let child = Child {
                line,
                folder,
                turn: Mutex::default(),
                pidfd: process::pidfd_open(pid)?,
                own: Some(pid),
            };
            if let Err(error) =
                child.line.post(&birth, &[held.as_fd(), listener.as_fd(), binary.as_fd()])
            {
                child.reap();
                return Err(std::io::Error::other(error));
            }
            Ok(child)
        };
        start().map_err(|error| {
            Failure::new(format!(
                "node {} cannot start a process for a container: {}; see: dvs doctor",
                node.name,
                reason(&error)
            ))
        })
    }

    /// Takes over the one that has this folder. None: it serves nothing and ends by itself, or it cannot be spoken to
    /// and was killed.
    pub(super) fn find(folder: &Path) -> Option<(Child, Greeting, Vec<OwnedFd>)> {
        let pidfd = || process::pidfd_open(dvs_api::client::identify(folder).ok()?.1).ok();
        let stream = UnixStream::connect(control_socket(folder)).ok()?;
        match hear(&stream) {
            Ok((greeting, descriptors)) => {
                let line = Line::new(stream).ok()?;
                let child = Child {
                    line,
                    folder: folder.to_owned(),
                    turn: Mutex::default(),
                    pidfd: pidfd()?,
                    own: None,
                };
                Some((child, greeting, descriptors))
            }
            Err(WireError::Closed) => None,
            Err(error) => {
                log::error!(
                    "the shim at {} is ended with its container: {error}",
                    folder.display()
                );
                kill(&pidfd()?);
                None
            }
        }
    }

    /// Tells it to end its container and to exit.
    pub(super) fn dismiss(&self) {
        if let Err(error) = self.line.post(&Order::Exit, &[]) {
            log::debug!("dismissing a shim: {error}");
        }
    }

    /// Ends it by force, and waits for that.
    pub(super) fn kill(&self) {
        kill(&self.pidfd);
    }

    /// Its line has ended: makes sure that it has, too.
    pub(super) fn reap(&self) {
        self.kill();
        if let Some(pid) = self.own
            && let Err(error) = process::wait(pid.cast_signed(), libc::WNOHANG, 0)
        {
            log::debug!("waiting for shim {pid}: {error}");
        }
    }
}

fn hear(stream: &UnixStream) -> Result<(Greeting, Vec<OwnedFd>), WireError> {
    stream.set_read_timeout(Some(GREETING_PATIENCE))?;
    match wire::receive::<u32>(stream)?.0 {
        VERSION => wire::receive(stream),
        other => {
            let why =
                format!("it speaks version {other} of the shims' protocol, this daemon {VERSION}");
            Err(std::io::Error::other(why).into())
        }
    }
}

fn kill(pidfd: &OwnedFd) {
    // It fails for one that has ended.
    let _ = process::pidfd_send_signal(pidfd.as_fd(), libc::SIGKILL);
    if !matches!(descriptor::wait_readable(pidfd.as_fd(), Some(KILL_PATIENCE)), Ok(true)) {
        log::error!("a shim does not end: a file system or device holds it");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shim_of_another_version_is_named() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        wire::send(&theirs, &99_u32, &[]).unwrap();
        assert!(hear(&ours).err().unwrap().to_string().contains("version 99"));
    }
}
