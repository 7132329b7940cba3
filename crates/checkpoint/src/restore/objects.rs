//! Recreates memfds, anonymous shared memory and the deleted files of a checkpoint.

use crate::error::{Result, failed};
use crate::image::{MemoryObject, OpenFile};
use crate::supplement::ObjectAttributes;
use crate::tracee::{DATA, DATA_LENGTH, Tracee, syscall};
use dvs_sys::descriptor;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;

/// An object with its content.
pub(super) struct Object {
    pub(super) fd: OwnedFd,
    /// A process has got the description with which the object was created.
    is_given: bool,
}

impl Object {
    pub(super) fn create(
        root: &Tracee,
        object: &MemoryObject,
        attributes: Option<&ObjectAttributes>,
    ) -> Result<Object> {
        let fd = match attributes.and_then(|it| it.directory.as_ref()) {
            Some(directory) => create_tmpfile(root, directory, &object.content)?,
            None => create_memfd(root, object)?,
        };
        Ok(Object { fd, is_given: false })
    }

    /// Opens it in a tracee, and returns the number.
    pub(super) fn open(&mut self, tracee: &Tracee, file: &OpenFile) -> Result<u64> {
        let (mut number, access) = (tracee.give(self.fd.as_fd())?, file.flags & libc::O_ACCMODE);
        // A memfd can be executed while its first description is open, but not while a reopened one can write.
        if access != libc::O_RDWR || std::mem::replace(&mut self.is_given, true) {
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
        if seals != 0 {
            descriptor::add_seals(self.fd.as_fd(), seals)?;
        }
        Ok(())
    }
}

fn create_memfd(root: &Tracee, object: &MemoryObject) -> Result<OwnedFd> {
    let number =
        syscall!(root, SYS_memfd_create, root.put_string(&object.name)?, libc::MFD_ALLOW_SEALING)?;
    let file = File::from(root.take(number)?);
    // Pages of zeros stay holes.
    let mut pages = object
        .content
        .chunks(4096)
        .zip((0..).step_by(4096))
        .filter(|(page, _)| **page != [0; 4096]);
    file.set_len(object.content.len() as u64)
        .and_then(|()| pages.try_for_each(|(page, at)| file.write_all_at(page, at)))
        .map_err(|error| failed(format!("cannot fill shared memory: {error}")))?;
    Ok(file.into())
}

/// The tracee writes the content, because the file system may answer only the sandbox's own users.
fn create_tmpfile(root: &Tracee, directory: &[u8], content: &[u8]) -> Result<OwnedFd> {
    let flags = libc::O_TMPFILE | libc::O_RDWR;
    let number =
        syscall!(root, SYS_openat, libc::AT_FDCWD, root.put_string(directory)?, flags, 0o600)?;
    for piece in content.chunks(DATA_LENGTH) {
        root.write(DATA, piece)?;
        if syscall!(root, SYS_write, number, DATA, piece.len())? != piece.len() as u64 {
            return Err(failed("there is no space for one of its unnamed files"));
        }
    }
    root.take(number)
}
