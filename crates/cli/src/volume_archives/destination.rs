//! Where an archive is written. A regular file appears only when it is complete and durable.

use super::is_standard;
use dvs_sys::hostfile;
use std::ffi::CString;
use std::fs::File;
use std::io::{self, Error, IsTerminal, Result};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use tempfile::{NamedTempFile, TempPath};

pub(super) struct Destination {
    pub(super) file: File,
    /// The name that the file gets. A stream or a device has none.
    target: Option<PathBuf>,
    /// Its name until then, on a file system without unnamed files.
    temporary: Option<TempPath>,
}

impl Destination {
    pub(super) fn open(path: &Path) -> Result<Destination> {
        let is_stream = path.metadata().is_ok_and(|it| !it.is_file());
        let file = if is_standard(path) || path == Path::new("/dev/stdout") {
            io::stdout().as_fd().try_clone_to_owned()?.into()
        } else if is_stream {
            File::options().write(true).open(path)?
        } else {
            return Destination::replacing(path);
        };
        if file.is_terminal() {
            return Err(Error::other(
                "an archive is not for a terminal; give -o FILE, or redirect it",
            ));
        }
        Ok(Destination { file, target: None, temporary: None })
    }

    fn replacing(path: &Path) -> Result<Destination> {
        if path.as_os_str().as_bytes().ends_with(b"/") {
            return Err(Error::from_raw_os_error(libc::EISDIR));
        }
        let target = path.canonicalize().or_else(|_| std::path::absolute(path))?;
        let parent = target.with_file_name("");
        let (file, temporary) =
            match hostfile::create_unnamed(File::open(&parent)?.as_fd(), libc::O_WRONLY, 0o600) {
                Ok(fd) => (fd.into(), None),
                Err(_) => NamedTempFile::new_in(parent)
                    .map(NamedTempFile::into_parts)
                    .map(|it| (it.0, Some(it.1)))?,
            };
        Ok(Destination { file, target: Some(target), temporary })
    }

    /// Gives a regular file its name, in place of an earlier archive.
    pub(super) fn finish(self) -> Result<()> {
        let Some(target) = self.target else { return Ok(()) };
        self.file.sync_all()?;
        let (parent, directory) =
            (target.with_file_name(""), File::open(target.with_file_name(""))?);
        let link = |path: &Path| {
            let path = CString::new(path.as_os_str().as_bytes())?;
            Ok(hostfile::link_descriptor(self.file.as_fd(), directory.as_fd(), &path)?)
        };
        let temporary = match self.temporary {
            Some(path) => path,
            None => tempfile::Builder::new().make_in(parent, link)?.into_temp_path(),
        };
        temporary.persist(&target)?;
        directory.sync_all()
    }
}
