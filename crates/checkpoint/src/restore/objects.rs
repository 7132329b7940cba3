//! Recreates memfds, anonymous shared memory and the deleted files of a checkpoint.

use crate::content;
use crate::error::Result;
use crate::image::{Image, MemoryObject, OpenFile};
use crate::supplement::ObjectAttributes;
use crate::tracee::{Tracee, syscall};
use dvs_sys::descriptor;
use serde_bytes::ByteBuf;
use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};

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
                attributes.and_then(|it| it.directory.as_ref()),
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
        if seals != 0 {
            descriptor::add_seals(self.fd.as_fd(), seals)?;
        }
        Ok(())
    }
}

/// Creates a memfd, or an unnamed file in `directory` if that is possible, and returns its number.
pub(super) fn create_empty(
    root: &Tracee,
    name: &[u8],
    size: u64,
    directory: Option<&ByteBuf>,
) -> Result<u64> {
    let open_in = |directory: &[u8]| {
        let flags = libc::O_TMPFILE | libc::O_RDWR;
        syscall!(root, SYS_open, root.put_string(directory).ok()?, flags, 0o600).ok()
    };
    // The directory may have been deleted too.
    let number = match directory.and_then(|it| open_in(it).or_else(|| open_in(b"/"))) {
        Some(number) => number,
        None => syscall!(root, SYS_memfd_create, root.put_string(name)?, libc::MFD_ALLOW_SEALING)?,
    };
    syscall!(root, SYS_ftruncate, number, size)?;
    Ok(number)
}
