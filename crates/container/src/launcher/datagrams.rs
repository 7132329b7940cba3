//! Datagrams of unix sockets that come from other nodes, or go there.
//!
//! Who sends a message is decided by the process that makes the call, and only one in the container's own pid
//! namespace can name a process of it; so a short-lived child does both.

use super::inside;
use crate::launch::SocketOwner;
use dvs_sys::datagram::{self, MAX_LENGTH, Sender};
use dvs_sys::descriptor;
use dvs_sys::error::SysError;
use dvs_sys::fsids::set_thread_file_ids;
use dvs_sys::inet;
use dvs_sys::process::{self, SingleThreaded};
use dvs_sys::untrapped::Untrapped;
use std::fs::{File, Permissions};
use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

fn errno(error: SysError) -> i32 {
    error.errno
}

fn io_errno(error: std::io::Error) -> i32 {
    error.raw_os_error().unwrap_or(libc::EIO)
}

/// See [`crate::launch::SocketRequest::StandIn`].
///
/// # Errors
/// errno.
pub(super) fn stand_in(
    alone: SingleThreaded,
    calls: Untrapped,
    name: &[u8],
    (root, folder): (&[u8], Option<&OwnedFd>),
) -> Result<OwnedFd, i32> {
    let kind = libc::SOCK_DGRAM | libc::SOCK_NONBLOCK;
    let socket = inet::new_socket(libc::AF_UNIX, kind).map_err(errno)?;
    datagram::want_senders(&socket).map_err(errno)?;
    let address = inet::unix_address(name);
    if !root.is_empty() {
        let folder = folder.ok_or(libc::EBADF)?;
        inside::run_as(alone, calls, 0, |_| {
            let bound = calls.change_root(folder).map_err(errno).and_then(|()| {
                let root = Path::new(std::ffi::OsStr::from_bytes(root));
                let root = File::options().read(true).custom_flags(libc::O_PATH).open(root);
                calls.change_root(&root.map_err(io_errno)?).map_err(errno)?;
                calls.bind(&socket, &address).map_err(errno)
            });
            bound.err().unwrap_or(0)
        })?;
        return Ok(socket);
    }
    if name.first() == Some(&0) {
        calls.bind(&socket, &address).map_err(errno)?;
        return Ok(socket);
    }
    let path = Path::new(std::ffi::OsStr::from_bytes(name));
    if let Err(error) = calls.bind(&socket, &address) {
        // By another socket: the kernel would give this one a name of its own choice.
        let used = || reach(alone, calls, name, None).err() != Some(libc::ECONNREFUSED);
        let is_socket = path.symlink_metadata().is_ok_and(|it| it.file_type().is_socket());
        if error.errno != libc::EADDRINUSE || !is_socket || used() {
            return Err(error.errno);
        }
        // Left by one that is gone.
        std::fs::remove_file(path).map_err(io_errno)?;
        calls.bind(&socket, &address).map_err(errno)?;
    }
    // Who may use the name is looked at where it is.
    std::fs::set_permissions(path, Permissions::from_mode(0o666)).map_err(io_errno)?;
    Ok(socket)
}

/// See [`crate::launch::SocketRequest::Reaching`]; `folder`: where the name is, if it is a hidden one.
///
/// # Errors
/// errno.
pub(super) fn reach(
    alone: SingleThreaded,
    calls: Untrapped,
    to: &[u8],
    folder: Option<&OwnedFd>,
) -> Result<OwnedFd, i32> {
    let kind = libc::SOCK_DGRAM | libc::SOCK_NONBLOCK;
    let socket = inet::new_socket(libc::AF_UNIX, kind).map_err(errno)?;
    let address = inet::unix_address(to);
    inside::run_as(alone, calls, 0, |_| {
        let entered = folder.map_or(Ok(()), |folder| calls.change_root(folder));
        entered.and_then(|()| calls.connect(&socket, &address)).map_or_else(errno, |()| 0)
    })?;
    Ok(socket)
}

/// See [`crate::launch::LauncherRequest::Say`]; `from`: the socket that sends it, if none is passed.
///
/// # Errors
/// errno.
pub(super) fn say(
    alone: SingleThreaded,
    calls: Untrapped,
    (to, hidden): (&[u8], bool),
    sender: &SocketOwner,
    (passed, from): (&[OwnedFd], Option<&OwnedFd>),
) -> Result<(), i32> {
    let [waiting, folder, rest @ ..] = passed else { return Err(libc::EBADF) };
    let socket = rest.first().or(from).ok_or(libc::EBADF)?;
    datagram::make_room(socket).map_err(errno)?;
    let address = inet::unix_address(to);
    let SocketOwner { pid, uid, gid, .. } = *sender;
    inside::run_as(alone, calls, pid, |_| {
        let mut bytes = vec![0; MAX_LENGTH];
        let said = datagram::receive(waiting, &mut bytes, false).and_then(|message| {
            let bytes =
                bytes.get(..message.length).ok_or(SysError::new("recvmsg", libc::EMSGSIZE))?;
            let descriptors: Vec<_> = message.descriptors.iter().map(AsFd::as_fd).collect();
            if hidden {
                calls.change_root(folder)?;
            } else {
                set_thread_file_ids(uid, gid)?;
            }
            // Either this process has the sender's pid, or another one that stands for it.
            let sender = Sender { pid, uid, gid };
            let send = |who| datagram::send(socket, Some(&address), bytes, &descriptors, Some(who));
            match send(sender) {
                Err(error) if matches!(error.errno, libc::EPERM | libc::ESRCH) => {
                    send(Sender { pid: process::id(), ..sender })
                }
                sent => sent,
            }
        });
        said.map_or_else(errno, |()| 0)
    })
}

/// See [`crate::launch::LauncherRequest::SenderOf`].
///
/// # Errors
/// errno; `EAGAIN`: there is none.
pub(super) fn sender_of(
    alone: SingleThreaded,
    calls: Untrapped,
    passed: &[OwnedFd],
) -> Result<u32, i32> {
    let socket = passed.first().ok_or(libc::EBADF)?;
    let (reader, writer) = descriptor::pipe().map_err(errno)?;
    let writer = File::from(writer);
    inside::run_as(alone, calls, 0, |_| match datagram::receive(socket, &mut [], true) {
        Ok(message) => {
            let pid = message.sender.map_or(0, |sender| sender.pid);
            (&writer).write_all(&pid.to_ne_bytes()).map_or_else(io_errno, |()| 0)
        }
        Err(error) => error.errno,
    })?;
    drop(writer);
    let mut pid = [0; 4];
    File::from(reader).read_exact(&mut pid).map_err(io_errno)?;
    Ok(u32::from_ne_bytes(pid))
}
