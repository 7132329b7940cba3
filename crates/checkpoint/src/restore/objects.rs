//! Recreates memfds, anonymous shared memory and the deleted files of a checkpoint.

use crate::content;
use crate::error::{Result, failed, shown};
use crate::image::{Image, MemoryObject, OpenFile};
use crate::supplement::{Location, ObjectAttributes};
use crate::tracee::{DATA, Tracee, syscall};
use dvs_sys::descriptor;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// An object with its content.
pub(super) struct Object {
    pub(super) fd: OwnedFd,
    /// A process has got the description with which the object was created.
    is_given: bool,
}

impl Object {
    /// Creates the entry of [`Image::objects`] with this index, unless it is among the `streamed` ones.
    pub(super) fn create(
        root: &Tracee,
        image: &Image,
        index: usize,
        streamed: &mut HashMap<usize, OwnedFd>,
    ) -> Result<Object> {
        let (MemoryObject { name, content, .. }, attributes) =
            (&image.objects[index], image.object_attributes(index));
        let fd = if let Some(fd) = streamed.remove(&index) {
            fd
        } else if let Some(path) = image.object_path(index) {
            root.take(syscall!(root, SYS_open, root.put_string(path)?, libc::O_RDWR)?)?
        } else {
            let number = create_empty(
                root,
                name,
                content.len() as u64,
                attributes.and_then(|it| it.location.as_ref()),
            )?;
            content::non_zero(content).into_iter().try_for_each(|run| {
                content::write(root, number, run.start as u64, &content[run])
            })?;
            root.take(number)?
        };
        Ok(Object { fd, is_given: false })
    }

    /// Opens it in a tracee, and returns the number.
    pub(super) fn open(&mut self, tracee: &Tracee, file: &OpenFile) -> Result<u64> {
        let (mut number, access) = (tracee.give(self.fd.as_fd())?, file.flags & libc::O_ACCMODE);
        // A memfd can be executed while its first description is open, but not while a reopened one can write.
        let is_tmpfile = |flags| flags & libc::O_TMPFILE == libc::O_TMPFILE;
        let has_other_flags = is_tmpfile(dvs_sys::descriptor::status_flags(self.fd.as_fd())?)
            && !is_tmpfile(file.flags);
        if access != libc::O_RDWR || has_other_flags || std::mem::replace(&mut self.is_given, true)
        {
            let path = tracee.put_string(format!("/proc/self/fd/{number}").as_bytes())?;
            let reopened = syscall!(tracee, SYS_openat, libc::AT_FDCWD, path, access, 0);
            syscall!(tracee, SYS_close, number)?;
            number = reopened?;
        }
        syscall!(tracee, SYS_lseek, number, file.position, libc::SEEK_SET)?;
        Ok(number)
    }

    /// Sets what could have prevented opening or mapping it.
    pub(super) fn finish(
        &self,
        root: &Tracee,
        seals: i32,
        attributes: Option<&ObjectAttributes>,
    ) -> Result<()> {
        if let Some(ObjectAttributes { mode, owner: [user, group], times, .. }) = attributes {
            let number = root.give(self.fd.as_fd())?;
            syscall!(root, SYS_fchown, number, *user, *group)?;
            syscall!(root, SYS_fchmod, number, *mode)?;
            syscall!(root, SYS_utimensat, number, 0, root.put(times)?, 0)?;
            syscall!(root, SYS_close, number)?;
        }
        // A file of a tmpfs is born with F_SEAL_SEAL.
        if seals != descriptor::seals(self.fd.as_fd()).unwrap_or(0) && seals != 0 {
            descriptor::add_seals(self.fd.as_fd(), seals)?;
        }
        Ok(())
    }
}

/// Creates a file without a name, or a memfd if there is no location. Returns its number.
pub(super) fn create_empty(
    root: &Tracee,
    name: &[u8],
    size: u64,
    location: Option<&Location>,
) -> Result<u64> {
    let number = match location {
        Some(location) => create_unnamed(root, location)?,
        None => syscall!(root, SYS_memfd_create, root.put_string(name)?, libc::MFD_ALLOW_SEALING)?,
    };
    syscall!(root, SYS_ftruncate, number, size)?;
    Ok(number)
}

/// The directory may be deleted or read-only by now. An ancestor on the same device serves as well.
fn create_unnamed(root: &Tracee, location: &Location) -> Result<u64> {
    let (mut device, mut reason) = (None, String::new());
    for directory in Path::new(OsStr::from_bytes(&location.directory)).ancestors() {
        let directory = directory.as_os_str().as_bytes();
        if syscall!(root, SYS_stat, root.put_string(directory)?, DATA).is_err() {
            continue;
        }
        let [found] = root.words(DATA)?;
        if *device.get_or_insert(found) != found {
            break;
        }
        match create_in(root, directory, location.is_tmpfile) {
            Ok(number) => return Ok(number),
            Err(error) => reason = format!(": {error}"),
        }
    }
    Err(failed(format!("cannot recreate a deleted file in {}{reason}", shown(&location.directory))))
}

fn create_in(root: &Tracee, directory: &[u8], is_linkable: bool) -> Result<u64> {
    let flags = libc::O_TMPFILE | libc::O_RDWR | if is_linkable { 0 } else { libc::O_EXCL };
    match syscall!(root, SYS_open, root.put_string(directory)?, flags, 0o600) {
        // NFS, and FUSE before Linux 6.1.
        Err(error) if error.errno == libc::EOPNOTSUPP && !is_linkable => {
            let name = format!("/.dvs-restored-{}", root.process());
            let path = root.put_string(&[directory, name.as_bytes()].concat())?;
            let flags = libc::O_CREAT | libc::O_EXCL | libc::O_RDWR;
            let number = syscall!(root, SYS_open, path, flags, 0o600)?;
            syscall!(root, SYS_unlink, path)?;
            Ok(number)
        }
        opened => Ok(opened?),
    }
}
