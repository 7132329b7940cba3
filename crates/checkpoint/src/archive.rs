//! What a stored dump holds besides processes: the files of tmpfs mounts, and all System V segments.
//!
//! Both are restored before the first process, which then finds them by path or id.

use crate::content::{self, Source};
use crate::error::{Error, Result, failed, shown, unsupported};
use crate::extension::{Instruction, NameKind, Storage};
use crate::proc::Device;
use crate::supplement::ObjectAttributes;
use crate::tracee::{DATA, DATA_LENGTH, Tracee, syscall};
use crate::{Sandbox, Sink};
use serde_bytes::ByteBuf;
use std::collections::HashMap;

/// Prefixes of the extended attributes that programs set. They are not saved.
const EXTENDED_ATTRIBUTES: [&[u8]; 3] = [b"user.", b"system.posix_acl", b"security.capability"];

/// One name for each saved file and its change time, by device and inode number.
#[derive(Debug, Clone, Default)]
pub struct Archive(pub(crate) HashMap<(Device, u64), (ByteBuf, [u64; 2])>);

enum Visit {
    Enter(Vec<u8>),
    /// A directory gets its attributes after its entries.
    Leave(Instruction),
}

impl Archive {
    /// Sends the segments of a sandbox whose processes are all frozen, and the files below `mounts`.
    ///
    /// # Errors
    /// A file cannot be read or recreated, or the sink failed.
    pub fn save(sandbox: &dyn Sandbox, mounts: &[Vec<u8>], sink: &dyn Sink) -> Result<Archive> {
        let (helper, mut archive) = (sandbox.helper()?, Archive::default());
        sandbox.segments()?.iter().try_for_each(|segment| segment.send(&helper, sink))?;
        for mount in mounts {
            let (mut device, mut waiting) = (None, vec![Visit::Enter(mount.clone())]);
            while let Some(visit) = waiting.pop() {
                match visit {
                    Visit::Leave(attributes) => attributes.send(sink)?,
                    Visit::Enter(path) => {
                        let visits = archive.enter(&helper, &path, &mut device, sink);
                        waiting.extend(visits.map_err(|error| about(&path, error))?);
                    }
                }
            }
        }
        Ok(archive)
    }

    /// Sends one name, and returns what remains to be done for it. `top` is the device of the first name.
    fn enter(
        &mut self,
        helper: &Tracee,
        path: &[u8],
        top: &mut Option<u64>,
        sink: &dyn Sink,
    ) -> Result<Vec<Visit>> {
        let name = helper.put_string(path)?;
        syscall!(helper, SYS_lstat, name, DATA)?;
        let [stat @ .., seconds, nanoseconds] = helper.words::<15>(DATA)?;
        let ([device, inode, .., size], kind) =
            ([stat[0], stat[1], stat[6]], stat[3] as u32 & libc::S_IFMT);
        let is_top = top.is_none();
        if *top.get_or_insert(device) != device {
            return Ok(Vec::new());
        }
        let length = syscall!(helper, SYS_llistxattr, name, DATA, 4096).unwrap_or(0);
        let names = helper.read(DATA, length as usize)?;
        if names
            .split(|byte| *byte == 0)
            .any(|it| EXTENDED_ATTRIBUTES.iter().any(|prefix| it.starts_with(prefix)))
        {
            return unsupported("it has extended attributes");
        }
        let create = |kind| Instruction::CreateName(path.to_vec().into(), kind).send(sink);
        let key = ((libc::major(device), libc::minor(device)), inode);
        if let Some((first, _)) = self.0.get(&key).filter(|_| kind != libc::S_IFDIR) {
            return create(NameKind::HardLink(first.clone())).map(|()| Vec::new());
        }
        self.0.insert(key, (path.to_vec().into(), [seconds, nanoseconds]));
        let (attributes, is_link) = (ObjectAttributes::of(&stat), kind == libc::S_IFLNK);
        let mut visits = vec![Visit::Leave(Instruction::SetAttributes {
            path: path.to_vec().into(),
            attributes,
            is_link,
        })];
        match kind {
            libc::S_IFDIR => {
                let entries =
                    with_open(helper, path, libc::O_DIRECTORY, |number| list(helper, number))?;
                // The first release can restore a container whose mounts are all empty.
                if is_top && entries.is_empty() {
                    return Ok(Vec::new());
                }
                create(NameKind::Directory)?;
                visits.extend(entries.iter().map(|name| Visit::Enter([path, b"/", name].concat())));
            }
            libc::S_IFREG => {
                create(NameKind::File(size))?;
                let to = Storage::File(path.to_vec().into());
                with_open(helper, path, libc::O_RDONLY, |number| {
                    Source::File(number).send(helper, 0..size, &to, sink)
                })?;
            }
            libc::S_IFLNK => {
                let length = syscall!(helper, SYS_readlink, name, DATA, 4096)?;
                create(NameKind::SymbolicLink(helper.read(DATA, length as usize)?.into()))?;
            }
            libc::S_IFIFO | libc::S_IFSOCK => create(NameKind::Special(kind))?,
            _ => return unsupported("it is a device"),
        }
        Ok(visits)
    }
}

/// Names the file in an error.
pub(crate) fn about(path: &[u8], error: Error) -> Error {
    match error {
        Error::Unsupported(text) => Error::Unsupported(format!("{}: {text}", shown(path))),
        other => failed(format!("{}: {other}", shown(path))),
    }
}

fn with_open<T>(
    tracee: &Tracee,
    path: &[u8],
    flags: i32,
    work: impl FnOnce(u64) -> Result<T>,
) -> Result<T> {
    let number =
        syscall!(tracee, SYS_open, tracee.put_string(path)?, flags | libc::O_NOFOLLOW, 0o600)?;
    let result = work(number);
    syscall!(tracee, SYS_close, number)?;
    result
}

/// The names in a directory.
fn list(tracee: &Tracee, number: u64) -> Result<Vec<Vec<u8>>> {
    let mut names = Vec::new();
    while let length @ 1.. = syscall!(tracee, SYS_getdents64, number, DATA, DATA_LENGTH)? {
        let bytes = tracee.read(DATA, length as usize)?;
        let mut rest = &bytes[..];
        // struct linux_dirent64 has its length at offset 16, and its name at 19.
        while let Some(head) = rest.first_chunk::<19>()
            && let Some((entry, next)) =
                rest.split_at_checked(u16::from_ne_bytes([head[16], head[17]]).max(19).into())
        {
            let name = entry[19..].split(|byte| *byte == 0).next();
            names.extend(name.filter(|it| *it != b"." && *it != b"..").map(<[u8]>::to_vec));
            rest = next;
        }
    }
    Ok(names)
}

/// Creates a name. It may exist already: as the way to a mount point, or in a `/dev/shm` that is part of the root.
pub(crate) fn create(tracee: &Tracee, path: &[u8], kind: &NameKind) -> Result<()> {
    let name = tracee.put_string(path)?;
    let other = |text: &[u8]| {
        tracee
            .write(DATA + 0x3000, &[&text[..text.len().min(4096)], b"\0"].concat())
            .map(|()| DATA + 0x3000)
    };
    // A regular file keeps its inode number.
    if !matches!(kind, NameKind::Directory | NameKind::File(_)) {
        let _ = syscall!(tracee, SYS_unlink, name);
    }
    match kind {
        NameKind::Directory => match syscall!(tracee, SYS_mkdir, name, 0o700) {
            Err(error) if error.errno == libc::EEXIST => 0,
            made => made?,
        },
        NameKind::File(size) => {
            with_open(tracee, path, libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC, |number| {
                Ok(syscall!(tracee, SYS_ftruncate, number, *size)?)
            })?
        }
        NameKind::SymbolicLink(target) => syscall!(tracee, SYS_symlink, other(target)?, name)?,
        NameKind::HardLink(first) => syscall!(tracee, SYS_link, other(first)?, name)?,
        NameKind::Special(kind) => syscall!(tracee, SYS_mknod, name, *kind | 0o600, 0)?,
    };
    Ok(())
}

pub(crate) fn write(tracee: &Tracee, path: &[u8], pieces: &[(u64, ByteBuf)]) -> Result<()> {
    with_open(tracee, path, libc::O_WRONLY, |number| {
        pieces.iter().try_for_each(|(offset, bytes)| content::write(tracee, number, *offset, bytes))
    })
}

pub(crate) fn set_attributes(
    tracee: &Tracee,
    path: &[u8],
    attributes: &ObjectAttributes,
    is_link: bool,
) -> Result<()> {
    let (name, ObjectAttributes { mode, owner: [user, group], times, .. }) =
        (tracee.put_string(path)?, attributes);
    syscall!(tracee, SYS_lchown, name, *user, *group)?;
    if !is_link {
        syscall!(tracee, SYS_chmod, name, *mode)?;
    }
    syscall!(
        tracee,
        SYS_utimensat,
        libc::AT_FDCWD,
        name,
        tracee.put(times)?,
        libc::AT_SYMLINK_NOFOLLOW
    )?;
    Ok(())
}
