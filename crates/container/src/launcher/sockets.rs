//! Sockets that the daemon needs in the container.
//!
//! Which process a unix socket's other end sees is decided by who makes the call, so a short-lived
//! child with that process's pid and ids makes it. The name that a program sees its socket connected to
//! exists in a file system of our own, for that moment.

use super::{datagrams, inside};
use crate::launch::{SocketOwner, SocketRequest, Standpoint};
use dvs_sys::descriptor::{self, SocketKind};
use dvs_sys::error::SysError;
use dvs_sys::inet::{self, SocketInfo};
use dvs_sys::netlink::{Netlink, route};
use dvs_sys::process::{self, SingleThreaded};
use dvs_sys::untrapped::Untrapped;
use dvs_sys::{capability, fsids, hostfile, listener, mount, namespace};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

/// Longest name of a unix socket.
const MAX_NAME: usize = 108;
/// How many sockets are made apart at once: each time takes a process.
const APART: usize = 8;
/// The kernel's table of addresses that are the host's own.
const LOCAL_TABLE: u32 = 255;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Sockets {
    /// Where names of sockets of other nodes are bound; made when first needed.
    names: Option<OwnedFd>,
}

fn errno(error: SysError) -> i32 {
    error.errno
}

impl Sockets {
    /// Makes one, or a pair.
    ///
    /// # Errors
    /// errno.
    pub(super) fn make(
        &mut self,
        alone: SingleThreaded,
        calls: Untrapped,
        wanted: &SocketRequest,
        passed: &[OwnedFd],
    ) -> Result<Vec<OwnedFd>, i32> {
        match wanted {
            SocketRequest::Tcp(family) => {
                let socket = inet::new_socket(*family, libc::SOCK_STREAM).map_err(errno)?;
                Ok(vec![socket])
            }
            SocketRequest::TcpBatch(count) => (0..*count)
                .map(|_| inet::new_socket(libc::AF_INET, libc::SOCK_STREAM).map_err(errno))
                .collect(),
            SocketRequest::Udp(family) => {
                Ok(vec![inet::new_socket(*family, libc::SOCK_DGRAM).map_err(errno)?])
            }
            SocketRequest::Found(path) => {
                let root = passed.first().ok_or(libc::EBADF)?;
                let path = std::ffi::CString::new(path.0.clone()).map_err(|_| libc::EINVAL)?;
                made_by_child(alone, calls, 0, || {
                    Ok(vec![hostfile::path_in_root(root.as_fd(), &path).map_err(errno)?])
                })
            }
            SocketRequest::Unanswered => {
                let made =
                    inet::new_socket_of(libc::AF_NETLINK, libc::SOCK_RAW, libc::NETLINK_USERSOCK);
                Ok(vec![made.map_err(errno)?])
            }
            SocketRequest::Apart(family) => apart(alone, calls, *family, passed.first()),
            SocketRequest::Listening { kind, name } => self.listening(alone, calls, *kind, &name.0),
            SocketRequest::Enqueued(client) => {
                enqueued(alone, calls, passed.first().ok_or(libc::EBADF)?, client)
            }
            SocketRequest::Connected { kind, name, standpoint, client } => {
                if name.0.is_empty() || name.0.len() > MAX_NAME {
                    return Err(libc::EINVAL);
                }
                // A server that does not accept must not hold up the launcher.
                let kind = kind & 0xf | libc::SOCK_NONBLOCK;
                let socket = inet::new_socket(libc::AF_UNIX, kind).map_err(errno)?;
                let address = inet::unix_address(&name.0);
                inside::run_as(alone, calls, client.pid, |_| {
                    let connected = stand_at(calls, standpoint, client).and_then(|()| {
                        let found = || as_path(&name.0).metadata().map(|found| found.ino()).ok();
                        if standpoint.inode.is_some() && standpoint.inode != found() {
                            return Err(libc::ENOENT);
                        }
                        calls.connect(&socket, &address).map_err(errno)
                    });
                    connected.err().unwrap_or(0)
                })?;
                Ok(vec![socket])
            }
            SocketRequest::StandIn { name, root } => {
                if name.0.is_empty() || name.0.len() > MAX_NAME {
                    return Err(libc::EINVAL);
                }
                Ok(vec![datagrams::stand_in(alone, calls, &name.0, (&root.0, passed.first()))?])
            }
            SocketRequest::Reaching { to, hidden } => {
                let folder = passed.first().filter(|_| *hidden);
                Ok(vec![datagrams::reach(alone, calls, &to.0, folder)?])
            }
            SocketRequest::Joined { name, server } => {
                let program = passed.first().ok_or(libc::EBADF)?;
                Ok(vec![self.join(alone, calls, (&name.0, server), program)?])
            }
            SocketRequest::Pair { kind, own, name, owner } => {
                let both = if name.0.is_empty() {
                    pair(alone, calls, kind & 0xf, owner)?
                } else {
                    let program = inet::new_socket(libc::AF_UNIX, kind & 0xf).map_err(errno)?;
                    let end = self.join(alone, calls, (&name.0, owner), &program)?;
                    vec![program, end]
                };
                // An abstract name would be taken from this node's programs.
                if own.0.first().is_some_and(|first| *first != 0) {
                    self.bind(alone, calls, both.first().ok_or(libc::EPROTO)?, &own.0)?;
                }
                Ok(both)
            }
        }
    }

    /// A new socket of datagrams that is seen to have a name, which leads nowhere; empty: none.
    ///
    /// # Errors
    /// errno.
    pub(super) fn sender(
        &mut self,
        alone: SingleThreaded,
        calls: Untrapped,
        name: &[u8],
    ) -> Result<OwnedFd, i32> {
        let socket = inet::new_socket(libc::AF_UNIX, libc::SOCK_DGRAM).map_err(errno)?;
        // Where somebody has such a name again, or it cannot be shown, the message matters more.
        let _ = match name.first() {
            None => Ok(()),
            Some(0) if name.len() <= MAX_NAME => {
                calls.bind(&socket, &inet::unix_address(name)).map_err(errno)
            }
            Some(_) => self.bind(alone, calls, &socket, name),
        };
        Ok(socket)
    }

    fn names(&mut self) -> Result<&OwnedFd, i32> {
        if self.names.is_none() {
            self.names = Some(mount::detached_new(c"tmpfs", &[]).map_err(errno)?);
        }
        self.names.as_ref().ok_or(libc::EIO)
    }

    /// Has a socket show a path as its own name.
    fn bind(
        &mut self,
        alone: SingleThreaded,
        calls: Untrapped,
        socket: &OwnedFd,
        name: &[u8],
    ) -> Result<(), i32> {
        if name.len() > MAX_NAME {
            return Err(libc::EINVAL);
        }
        let names = self.names()?;
        let bind = || -> Result<(), i32> {
            calls.change_root(names).map_err(errno)?;
            make_room(as_path(name))?;
            calls.bind(socket, &inet::unix_address(name)).map_err(errno)?;
            let _ = std::fs::remove_file(as_path(name));
            Ok(())
        };
        inside::run_as(alone, calls, 0, |_| bind().err().unwrap_or(0))
    }

    /// See [`SocketRequest::Listening`]: it is in a network namespace of its own, and its file is removed.
    fn listening(
        &mut self,
        alone: SingleThreaded,
        calls: Untrapped,
        kind: i32,
        name: &[u8],
    ) -> Result<Vec<OwnedFd>, i32> {
        if name.is_empty() || name.len() > MAX_NAME {
            return Err(libc::EINVAL);
        }
        let names = self.names()?;
        let path = name.first().filter(|first| **first != 0).map(|_| as_path(name));
        made_by_child(alone, calls, 0, || {
            namespace::unshare(libc::CLONE_NEWNET).map_err(errno)?;
            let socket = inet::new_socket(libc::AF_UNIX, kind & 0xf).map_err(errno)?;
            if let Some(path) = path {
                calls.change_root(names).map_err(errno)?;
                make_room(path)?;
            }
            calls.bind(&socket, &inet::unix_address(name)).map_err(errno)?;
            if let Some(path) = path {
                // A restore connects through a descriptor of the file, as any user.
                let _ = std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o777));
                let _ = std::fs::remove_file(path);
            }
            calls.listen(&socket, 1).map_err(errno)?;
            Ok(vec![socket])
        })
    }

    fn join(
        &mut self,
        alone: SingleThreaded,
        calls: Untrapped,
        (name, server): (&[u8], &SocketOwner),
        program: &OwnedFd,
    ) -> Result<OwnedFd, i32> {
        let info = SocketInfo::of(program).map_err(errno)?;
        if info.family != libc::AF_UNIX || name.is_empty() || name.len() > MAX_NAME {
            return Err(libc::EINVAL);
        }
        let listener = inet::new_socket(libc::AF_UNIX, info.kind).map_err(errno)?;
        let names = self.names()?;
        let address = inet::unix_address(name);
        let connect = || -> Result<(), i32> {
            let path = name.first().filter(|first| **first != 0).map(|_| as_path(name));
            if let Some(path) = path {
                calls.change_root(names).map_err(errno)?;
                make_room(path)?;
            }
            become_user(server)?;
            calls.bind(&listener, &address).map_err(errno)?;
            calls.listen(&listener, 1).map_err(errno)?;
            let connected = calls.connect(program, &address).map_err(errno);
            if let Some(path) = path {
                let _ = std::fs::remove_file(path);
            }
            connected
        };
        inside::run_as(alone, calls, server.pid, |_| connect().err().unwrap_or(0))?;
        inet::accept(&listener).map_err(errno)
    }
}

/// Two connected sockets without names, made by `owner`, as either shows.
fn pair(
    alone: SingleThreaded,
    calls: Untrapped,
    kind: i32,
    owner: &SocketOwner,
) -> Result<Vec<OwnedFd>, i32> {
    let kind = match kind {
        libc::SOCK_STREAM => SocketKind::Stream,
        libc::SOCK_SEQPACKET => SocketKind::Sequenced,
        _ => return Err(libc::EINVAL),
    };
    made_by_child(alone, calls, owner.pid, || {
        become_user(owner)?;
        descriptor::socket_pair(kind).map(|(one, two)| vec![one, two]).map_err(errno)
    })
}

/// The sockets, [`APART`] at most, that a child with this pid makes.
fn made_by_child(
    alone: SingleThreaded,
    calls: Untrapped,
    pid: u32,
    make: impl Fn() -> Result<Vec<OwnedFd>, i32>,
) -> Result<Vec<OwnedFd>, i32> {
    let (here, there) = descriptor::socket_pair(SocketKind::Datagram).map_err(errno)?;
    let send = |made: Vec<OwnedFd>| {
        let all: Vec<_> = made.iter().map(AsFd::as_fd).collect();
        descriptor::send(there.as_fd(), b"n", &all, descriptor::DONT_WAIT).map_err(errno)
    };
    inside::run_as(alone, calls, pid, |_| make().and_then(send).err().unwrap_or(0))?;
    let made = descriptor::receive(here.as_fd(), &mut [0], APART, descriptor::DONT_WAIT);
    Ok(made.map_err(errno)?.descriptors)
}

/// See [`SocketRequest::Enqueued`].
fn enqueued(
    alone: SingleThreaded,
    calls: Untrapped,
    queue: &OwnedFd,
    client: &SocketOwner,
) -> Result<Vec<OwnedFd>, i32> {
    let connect = || -> Result<Vec<OwnedFd>, SysError> {
        namespace::enter(listener::namespace_of(queue)?.as_fd(), libc::CLONE_NEWNET)?;
        let name = inet::unix_own(queue)?;
        let file = (name.first() != Some(&0)).then(|| listener::file_of(queue)).transpose()?;
        let path = file.as_ref().map(|file| format!("/proc/self/fd/{}", file.as_raw_fd()));
        // The true client was let in by the file, so its mode does not count again.
        let (own, group) = process::effective_ids();
        let _ = process::set_groups(&client.groups);
        process::set_group_ids(client.gid, client.gid, group)?;
        process::set_user_ids(client.uid, client.uid, own)?;
        dvs_sys::fsids::set_thread_file_ids(own, group)?;
        // A full queue must not hold up the launcher.
        let kind = SocketInfo::of(queue)?.kind | libc::SOCK_NONBLOCK;
        let socket = inet::new_socket(libc::AF_UNIX, kind)?;
        calls.connect(&socket, &inet::unix_address(&path.map_or(name, String::into_bytes)))?;
        Ok(vec![socket, descriptor::socket_pair(SocketKind::Stream)?.0])
    };
    made_by_child(alone, calls, client.pid, || connect().map_err(errno))
}

/// See [`SocketRequest::Apart`]. By a child, so that the launcher never leaves the container's network.
fn apart(
    alone: SingleThreaded,
    calls: Untrapped,
    family: i32,
    beside: Option<&OwnedFd>,
) -> Result<Vec<OwnedFd>, i32> {
    let make = || -> Result<Vec<OwnedFd>, SysError> {
        if let Some(beside) = beside {
            namespace::enter(listener::namespace_of(beside)?.as_fd(), libc::CLONE_NEWNET)?;
        } else {
            namespace::unshare(libc::CLONE_NEWNET)?;
            namespace::loopback_up()?;
            // Not bound, which would be trapped: the kernel does it with the first request.
            let routes = inet::new_socket_of(libc::AF_NETLINK, libc::SOCK_RAW, libc::NETLINK_ROUTE);
            let routes = Netlink::from(routes?);
            route::add_all_local(&routes, LOCAL_TABLE, false)?;
            // A kernel without IPv6 is asked for no such socket.
            let _ = route::add_all_local(&routes, LOCAL_TABLE, true);
        }
        (0..APART).map(|_| inet::new_socket(family, libc::SOCK_STREAM)).collect()
    };
    made_by_child(alone, calls, 0, || make().map_err(errno))
}

fn as_path(name: &[u8]) -> &Path {
    Path::new(std::ffi::OsStr::from_bytes(name))
}

/// Makes the folders in which a name is bound, for every user.
fn make_room(path: &Path) -> Result<(), i32> {
    let failed = |error: std::io::Error| error.raw_os_error().unwrap_or(libc::EIO);
    let _ = std::fs::remove_file(path);
    let Some(parent) = path.parent() else { return Ok(()) };
    std::fs::create_dir_all(parent).map_err(failed)?;
    let folders = parent.ancestors().filter(|folder| !folder.as_os_str().is_empty());
    for folder in folders {
        std::fs::set_permissions(folder, std::fs::Permissions::from_mode(0o777)).map_err(failed)?;
    }
    Ok(())
}

/// Has this process find paths as a program does, and reach no more than it.
fn stand_at(calls: Untrapped, standpoint: &Standpoint, owner: &SocketOwner) -> Result<(), i32> {
    let failed = |error: std::io::Error| error.raw_os_error().unwrap_or(libc::EIO);
    let Standpoint { root, directory, file_ids: (uid, gid), capabilities, .. } = standpoint;
    let open = |path: &[u8]| {
        let open = || std::fs::File::open(as_path(path).join("."));
        (!path.is_empty()).then(open).transpose().map_err(failed)
    };
    // It need not be able to get there itself.
    let directory = open(&directory.0)?;
    if let Some(root) = open(&root.0)? {
        calls.change_root(&root).map_err(errno)?;
    }
    if let Some(directory) = directory {
        process::change_directory(&directory).map_err(errno)?;
    }
    process::keep_capabilities().map_err(errno)?;
    let _ = process::set_groups(&owner.groups);
    process::set_group_ids(owner.gid, owner.gid, *gid).map_err(errno)?;
    process::set_user_ids(owner.uid, owner.uid, *uid).map_err(errno)?;
    fsids::set_thread_file_ids(*uid, *gid).map_err(errno)?;
    let mut sets = capability::get().map_err(errno)?;
    sets.permitted &= capabilities;
    sets.effective = sets.permitted;
    capability::set(sets, calls.cookie).map_err(errno)
}

/// Takes on the ids of whom the other end shall see. Groups cannot be changed everywhere, and need not
/// be where there are none.
fn become_user(owner: &SocketOwner) -> Result<(), i32> {
    let _ = process::set_groups(&owner.groups);
    let (uid, gid) = (owner.uid, owner.gid);
    process::set_group_ids(gid, gid, gid)
        .and_then(|()| process::set_user_ids(uid, uid, uid))
        .map_err(errno)
}
