//! Small files that must be whole after a power cut.
//!
//! The order of the steps is all that makes them so. It is written for any [`Folder`], so that it is the same
//! on the simulator's disk (`membership/simulation.rs`).

use std::fs::File;
use std::io::{ErrorKind, Result, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// What is needed of a folder.
pub trait Folder {
    /// A file that is open.
    type File;

    /// Makes a private file, or empties it, and writes it.
    fn write(&mut self, name: &str, bytes: &[u8]) -> Result<Self::File>;
    /// Flushes a file's content to disk.
    fn sync(&mut self, file: Self::File) -> Result<()>;
    /// Renames a file, replacing the target.
    fn rename(&mut self, from: &str, to: &str) -> Result<()>;
    /// Removes a file.
    fn unlink(&mut self, name: &str) -> Result<()>;
    /// Flushes the folder's entries to disk.
    fn sync_names(&mut self) -> Result<()>;
}

impl Folder for &Path {
    type File = File;

    fn write(&mut self, name: &str, bytes: &[u8]) -> Result<File> {
        let path = self.join(name);
        let mut file =
            File::options().create(true).truncate(true).write(true).mode(0o600).open(path)?;
        file.write_all(bytes).map(|()| file)
    }

    fn sync(&mut self, file: File) -> Result<()> {
        file.sync_all()
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<()> {
        std::fs::rename(self.join(from), self.join(to))
    }

    fn unlink(&mut self, name: &str) -> Result<()> {
        std::fs::remove_file(self.join(name))
    }

    fn sync_names(&mut self) -> Result<()> {
        File::open(*self)?.sync_all()
    }
}

/// Replaces a private file, so that a power cut leaves the old content or, once this has returned, the new.
pub fn replace(mut folder: &Path, name: &str, bytes: &[u8]) -> Result<()> {
    replace_in(&mut folder, name, bytes)
}

/// Removes a file, if it is there, so that a power cut does not bring it back.
pub fn remove(mut folder: &Path, name: &str) -> Result<()> {
    remove_in(&mut folder, name)
}

/// [`replace`] in any folder.
pub fn replace_in(folder: &mut impl Folder, name: &str, bytes: &[u8]) -> Result<()> {
    let beside = format!("{name}.new");
    let file = folder.write(&beside, bytes)?;
    folder.sync(file)?;
    folder.rename(&beside, name)?;
    folder.sync_names()
}

/// [`remove`] in any folder.
pub fn remove_in(folder: &mut impl Folder, name: &str) -> Result<()> {
    match folder.unlink(name) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| folder.sync_names()),
    }
}
