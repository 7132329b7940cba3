//! Reading the guest's `/proc` for a program of another node; see [`crate::view`].
//!
//! The launcher has the guest's user, mount, time and cgroup namespaces, so ids, paths and times are those that a
//! program would read here. For the moment it has the rights of who asks, and the kernel decides what that may see.

use super::script::Base;
use crate::view::{self, Asker, Kind, Look, MAX_CONTENT, MAX_NUMBERS, Object, Question, Seen};
use dvs_sys::capability::{self, Sets};
use dvs_sys::error::SysError;
use dvs_sys::{fsids, hostfile, process};
use std::ffi::{CStr, CString};
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt;

fn errno(error: SysError) -> i32 {
    error.errno
}

fn io_errno(error: &std::io::Error) -> i32 {
    error.raw_os_error().unwrap_or(libc::EIO)
}

fn path(object: Object) -> CString {
    CString::new(object.path()).unwrap_or_default()
}

/// The names of a folder that are numbers.
pub(super) fn numbers(proc: BorrowedFd<'_>, path: &CStr, limit: usize) -> Result<Vec<u32>, i32> {
    let folder = hostfile::open_beneath(proc, path, libc::O_RDONLY | libc::O_DIRECTORY);
    let entries = hostfile::entries(folder.map_err(errno)?.as_fd(), limit).map_err(errno)?;
    Ok(entries.iter().filter_map(|entry| view::number(&entry.name)).collect())
}

/// Answers a question; `ESRCH` if the process is not here.
pub(super) fn look(base: &Base, proc: BorrowedFd<'_>, look: &Look) -> Result<Seen, i32> {
    let is_gone = || hostfile::status_at(proc, &path(Object::folder(look.object.pid))).is_err();
    match as_asker(base, look.asker, || answer(proc, look)) {
        Err(_) if is_gone() => Err(libc::ESRCH),
        answer => answer,
    }
}

fn answer(proc: BorrowedFd<'_>, Look { object, question, .. }: &Look) -> Result<Seen, i32> {
    let open = |flags| hostfile::open_beneath(proc, &path(*object), flags).map_err(errno);
    let link = |object| {
        let link = hostfile::path_beneath(proc, &path(object)).map_err(errno)?;
        // The kernel's word for a link that leads nowhere, as those of a zombie.
        let known = |errno| if errno == libc::EINVAL { libc::ENOENT } else { errno };
        hostfile::read_link(link.as_fd()).map_err(errno).map_err(known)
    };
    match (question, object.kind().ok_or(libc::ENOENT)?) {
        (Question::Status, _) => {
            let hostfile::Status { mode, uid, gid, links, size, modified: (time, _), .. } =
                hostfile::status_at(proc, &path(*object)).map_err(errno)?;
            Ok(Seen::Status { mode, uid, gid, links, size, time })
        }
        (Question::Write(data), _) if object.is_init_output() => write_output(*object, &data.0),
        (Question::Read, _) if object.is_init_output() => Err(libc::EACCES),
        (Question::Read, Kind::Folder) => {
            numbers(proc, &path(*object), MAX_NUMBERS).map(Seen::Numbers)
        }
        (Question::Read, Kind::Link) => Ok(Seen::Bytes(link(*object)?.into())),
        (Question::Read, kind @ (Kind::File | Kind::Memory | Kind::Setting)) => {
            // The kernel shows everybody the memory that it has itself, and until its exec a new program has this
            // process's. For its binary no such exception is made.
            if kind == Kind::Memory
                && Object::named(object.pid, b"exe").map(link) == Some(Err(libc::EACCES))
            {
                return Err(libc::EACCES);
            }
            let mut content = Vec::new();
            let mut file = File::from(open(libc::O_RDONLY)?).take(MAX_CONTENT as u64 + 1);
            file.read_to_end(&mut content).map_err(|error| io_errno(&error))?;
            if content.len() > MAX_CONTENT {
                return Err(libc::EFBIG);
            }
            Ok(Seen::Bytes(content.into()))
        }
        (Question::Write(value), Kind::Setting) if value.0.is_empty() => {
            open(libc::O_WRONLY).map(|_| Seen::Done)
        }
        (Question::Write(value), Kind::Setting) => {
            let written = File::from(open(libc::O_WRONLY)?).write(&value.0);
            written.map(|_| Seen::Done).map_err(|error| io_errno(&error))
        }
        (Question::Read | Question::Write(_), _) => Err(libc::EACCES),
    }
}

/// Writes to a descriptor of pid 1 without waiting.
fn write_output(object: Object, data: &[u8]) -> Result<Seen, i32> {
    let mut options = File::options();
    options.append(true).custom_flags(crate::launch::OPEN_FLAGS);
    let mut file = options.open(format!("/proc/{}", object.path())).map_err(|it| io_errno(&it))?;
    // A guest chooses where the link leads, and procfs gives this process rights to its own memory.
    let system = hostfile::file_system(file.as_fd()).map_err(errno)?;
    if system.magic == libc::PROC_SUPER_MAGIC as u64 {
        return Err(libc::EACCES);
    }
    let count = file.write(data).map_err(|error| io_errno(&error))?;
    Ok(Seen::Numbers(vec![count as u32]))
}

/// Does something with another's rights to files and processes.
fn as_asker<T>(base: &Base, asker: Asker, work: impl FnOnce() -> Result<T, i32>) -> Result<T, i32> {
    let (own, cookie) = (capability::get().map_err(errno)?, base.calls.cookie);
    let (keeper, is_other) = (process::parent_id(), (asker.uid, asker.gid) != (0, 0));
    let effective = if asker.uid == 0 { asker.capabilities & base.capabilities } else { 0 };
    let result = fsids::set_thread_file_ids(asker.uid, asker.gid)
        .and_then(|()| capability::set(Sets { effective, ..own }, cookie))
        .map_err(|_| libc::EACCES)
        .and_then(|()| work());
    let mut back = capability::set(own, cookie);
    if is_other {
        // A change of ids undoes the last two.
        back = back
            .and_then(|()| fsids::set_thread_file_ids(0, 0))
            .and_then(|()| process::set_dumpable(false))
            .and_then(|()| base.calls.set_parent_death_signal(libc::SIGKILL));
    }
    if back.is_err() || process::parent_id() != keeper {
        // With it ends the container.
        process::exit_now(1);
    }
    result
}
