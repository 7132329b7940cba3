//! The place that a daemon is found at: its folder with the lock, and the socket that commands connect to.
//!
//! A daemon's guard (see [`crate::guard`]) has a copy of both. So between two lives the node still counts
//! as running, nobody tidies its folder up, and commands that connect wait for the next life.

use dvs_api::client::control_socket;
use dvs_api::error::reason;
use dvs_api::protocol::Failure;
use dvs_store::config::DaemonConfig;
use dvs_store::folders::{self, OwnedFolder};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;

/// See the module. Its folder is removed when it is dropped.
#[derive(Debug)]
pub(crate) struct Place {
    pub(crate) folder: OwnedFolder,
    pub(crate) listener: UnixListener,
}

/// What a guard has of a place.
#[derive(Debug)]
pub(crate) struct Copy {
    lock: File,
    listener: UnixListener,
}

impl Place {
    /// Takes the place that a configuration names.
    ///
    /// # Errors
    /// When a daemon of this name is alive, or the folder cannot be made.
    pub(crate) fn make(config: &DaemonConfig) -> Result<Place, Failure> {
        let folder = OwnedFolder::make(&config.folder)?.ok_or_else(|| {
            Failure::new(format!(
                "node {} is already running ({}); choose another name, or stop it: dvs node stop {}",
                config.name,
                config.folder.display(),
                config.name
            ))
        })?;
        let path = control_socket(&folder.path);
        folders::check_socket_path(&path)?;
        // A daemon that was killed leaves its socket; the lock says that nobody uses it.
        if let Err(error) = std::fs::remove_file(&path) {
            log::trace!("{}: {error}", path.display());
        }
        let listener = UnixListener::bind(&path).map_err(|error| {
            Failure::new(format!("cannot listen at {}: {}", path.display(), reason(&error)))
        })?;
        Ok(Place { folder, listener })
    }

    /// Writes down which process has it; see [`dvs_api::client::identify`].
    ///
    /// # Errors
    /// When the folder does not take it.
    pub(crate) fn sign(&self, config: &DaemonConfig) -> Result<(), Failure> {
        let (folder, who) = (&self.folder.path, format!("{} {}", config.id, std::process::id()));
        std::fs::write(folders::number_file(folder), who).map_err(|error| {
            Failure::new(format!("cannot write in {}: {}", folder.display(), reason(&error)))
        })
    }

    /// Leaves the place to a daemon that is yet to be born.
    ///
    /// # Errors
    /// When there is no descriptor.
    pub(crate) fn leave(self) -> Result<Copy, Failure> {
        let lock = self.folder.leave().map_err(|error| {
            Failure::new(format!("cannot hold the lock of a node: {}", reason(&error)))
        })?;
        Ok(Copy { lock, listener: self.listener })
    }

    /// Takes a place that a guard has left.
    pub(crate) fn take(config: &DaemonConfig, lock: OwnedFd, listener: OwnedFd) -> Place {
        let folder = OwnedFolder::inherit(config.folder.clone(), File::from(lock));
        Place { folder, listener: UnixListener::from(listener) }
    }
}

impl Copy {
    /// Descriptors of the lock and the listener, for a daemon.
    ///
    /// # Errors
    /// When there are none.
    pub(crate) fn descriptors(&self) -> std::io::Result<[OwnedFd; 2]> {
        Ok([self.lock.try_clone()?.into(), self.listener.try_clone()?.into()])
    }

    /// Whether the place is still this one: a daemon that panics removes its own.
    pub(crate) fn is_current(&self, config: &DaemonConfig) -> bool {
        folders::is_at(&self.lock, &config.folder.join("lock"))
    }
}
