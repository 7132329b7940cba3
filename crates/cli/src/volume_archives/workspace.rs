//! A scratch folder that is removed however the command ends, and the rights to fill it.

use crate::failure::Failure;
use dvs_store::scratch::{self, Scratch};
use dvs_sys::namespace::{self, IdRange};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

pub(super) struct Workspace {
    scratch: Option<Scratch>,
    path: PathBuf,
    /// Removes the folder if this process is killed.
    cleaner: Child,
    /// The parent, if it is to be removed when it is empty.
    own_parent: Option<PathBuf>,
}

impl Workspace {
    /// Creates one in a folder of the state, which may be missing.
    pub(super) fn in_state(parent: &Path, name: &str) -> io::Result<Workspace> {
        dvs_store::folders::private_folder(parent).or_else(|failure| {
            if parent.is_dir() { Ok(()) } else { Err(io::Error::other(failure.message)) }
        })?;
        let mut workspace = Workspace::create(parent, name)?;
        workspace.own_parent = Some(parent.into());
        Ok(workspace)
    }

    pub(super) fn create(parent: &Path, name: &str) -> io::Result<Workspace> {
        let scratch = Scratch::create(&std::path::absolute(parent)?, name)?;
        let cleaner = Command::new("/proc/self/exe")
            .arg0("dvs")
            .args(["internal", "clean-up"])
            .arg(scratch.path())
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        Ok(Workspace {
            path: scratch.path().into(),
            scratch: Some(scratch),
            cleaner,
            own_parent: None,
        })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        self.scratch = None;
        let _ = self.cleaner.kill().and_then(|()| self.cleaner.wait());
        let _ = self.own_parent.as_ref().map(std::fs::remove_dir);
    }
}

/// `dvs internal clean-up`.
pub(crate) fn clean_up(folder: &Path) -> Result<u8, Failure> {
    let cleaned =
        io::copy(&mut io::stdin(), &mut io::sink()).and_then(|_| scratch::clean_up_after(folder));
    cleaned.map(|()| 0).map_err(crate::failure::of_file(folder))
}

/// Lets an ordinary user read and fill their own files whatever the modes are, by entering a user namespace in which
/// all ids stay the same. It must precede the first thread. Where namespaces are forbidden, such files cause errors.
pub(super) fn override_own_modes() -> Result<(), Failure> {
    let (uid, gid) = dvs_sys::process::effective_ids();
    if uid == 0 || namespace::unshare(libc::CLONE_NEWUSER).is_err() {
        return Ok(());
    }
    let [user, group] = [uid, gid].map(|id| [IdRange { inside: id, outside: id, count: 1 }]);
    namespace::write_id_maps(std::process::id(), &user, &group, true).map_err(|error| {
        Failure::new(format!("entering a user namespace: {error}; see: dvs doctor"))
    })
}
