//! Unix sockets of a frozen process tree.

use super::survey::{Class, Open};
use crate::error::{Result, busy, failed, shown};
use crate::image::{Channel, Credentials, SocketEnd, SocketOptions, UnixSocket};
use crate::proc;
use crate::tracee::{DATA, Tracee, syscall};
use dvs_sys::inet::{self, SocketInfo};
use dvs_sys::netlink::{Netlink, diag};
use dvs_sys::{listener, pipe, socket};

/// Finds the peers of the Unix sockets. A stream whose peer is outside the tree becomes external.
pub(super) fn resolve(root: &Tracee, opens: &mut [Open]) -> Result<()> {
    let inside: Vec<u64> =
        opens.iter().filter(|it| it.class == Class::Unix(None)).map(|it| it.inode).collect();
    if inside.is_empty() {
        return Ok(());
    }
    let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC;
    let netlink =
        root.take(syscall!(root, SYS_socket, libc::AF_NETLINK, kind, libc::NETLINK_SOCK_DIAG)?)?;
    let known = diag::unix_sockets(&Netlink::from(netlink))?;
    for open in opens.iter_mut().filter(|open| open.class == Class::Unix(None)) {
        let found = known.iter().find(|it| u64::from(it.inode) == open.inode).copied();
        let peer = found.map(|it| it.peer);
        // A connection that is not accepted yet also reports peer 0, but has not hung up.
        let is_internal = match peer {
            Some(None) => true,
            Some(Some(0)) => socket::is_hung_up(&open.fd),
            Some(Some(peer)) => inside.contains(&peer.into()),
            None => false,
        };
        open.class = match SocketInfo::of(&open.fd)?.kind {
            _ if is_internal => Class::Unix(found),
            libc::SOCK_STREAM => Class::External,
            _ => {
                return open.refuse(
                    "a Unix datagram or packet socket that is connected to another process",
                );
            }
        };
    }
    Ok(())
}

fn options(open: &Open) -> Result<SocketOptions> {
    Ok(SocketOptions { values: listener::options(&open.fd), buffers: socket::buffers(&open.fd)? })
}

/// Describes a socket without a peer. Also returns the user and group of its file.
pub(super) fn unconnected(
    tracee: &Tracee,
    open: &Open,
    state: diag::UnixSocket,
    credentials: &Credentials,
) -> Result<(UnixSocket, Option<[u32; 2]>)> {
    let name = inet::unix_own(&open.fd)?;
    let (mut mode, mut owner) = (0, None);
    if let Some(inode) = state.file {
        // The destination removes the socket file and binds the name again.
        let found = syscall!(tracee, SYS_lstat, tracee.put_string(&name)?, DATA);
        let [_, number, links, mode_and_user, group] = tracee.words(DATA)?;
        let folder =
            name.iter().rposition(|byte| *byte == b'/').map_or(&b"."[..], |at| &name[..=at]);
        let may_replace = syscall!(
            tracee,
            SYS_faccessat2,
            libc::AT_FDCWD,
            tracee.put_string(folder)?,
            libc::W_OK,
            libc::AT_EACCESS
        );
        let [user, group] = [(mode_and_user >> 32) as u32, group as u32];
        let is_own = user == credentials.uids[3]
            && (group == credentials.gids[3] || credentials.groups.contains(&group));
        let may_own = is_own || credentials.capabilities[2] >> dvs_sys::capability::CHOWN & 1 == 1;
        if found.is_err()
            || number as u32 != inode
            || links != 1
            || may_replace.is_err()
            || !may_own
        {
            return open.refuse(&format!(
                "a Unix socket that the process cannot bind to {} again",
                shown(&name)
            ));
        }
        (mode, owner) = (mode_and_user & 0o7777, Some([user, group]));
    }
    let backlog = listener::listens(&open.fd).then_some(state.queue[1]);
    let socket = UnixSocket {
        kind: SocketInfo::of(&open.fd)?.kind,
        options: options(open)?,
        name: name.into(),
        mode,
        backlog,
    };
    Ok((socket, owner))
}

/// Describes a connected socket and its peer, which is `None` if it is closed.
pub(super) fn pair(one: &Open, other: Option<&Open>) -> Result<Channel> {
    let end = |open: &Open| {
        let Class::Unix(Some(state)) = open.class else {
            return Err(failed("a socket pair is incomplete"));
        };
        if proc::number(&open.info, "scm_fds:", 10).is_ok_and(|count| count > 0) {
            return busy(format!("descriptor {} has unread descriptors", open.number()));
        }
        let mut unread = vec![0; pipe::available(&open.fd)?];
        if !unread.is_empty() && socket::look_at_whole(&open.fd, &mut unread)? != unread.len() {
            return busy(format!("descriptor {} has unread messages", open.number()));
        }
        Ok(SocketEnd {
            options: Some(options(open)?),
            unread: unread.into(),
            shutdown: state.shutdown,
        })
    };
    let ends = [end(one)?, other.map(end).transpose()?.unwrap_or_default()];
    Ok(Channel::Sockets { kind: SocketInfo::of(&one.fd)?.kind, ends })
}
