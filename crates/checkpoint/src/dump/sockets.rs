//! Unix sockets of a frozen process tree.

use super::Frozen;
use super::survey::{Class, Open};
use crate::connection::{Endpoint, is_automatic};
use crate::error::{Result, busy, failed, shown};
use crate::image::{Channel, Credentials, SocketEnd, SocketOptions, UnixSocket};
use crate::proc;
use crate::tracee::{DATA, Tracee, syscall};
use dvs_sys::inet::{self, SocketInfo};
use dvs_sys::netlink::{Netlink, diag};
use dvs_sys::{listener, pipe, socket};
use serde::{Deserialize, Serialize};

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
        open.unix = found;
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

/// Describes a connected socket of the tree.
pub(super) fn endpoint(frozen: &Frozen, open: &Open) -> Result<Endpoint> {
    let has_name = |name: &[u8], other: &Open| {
        other.unix.is_some() && inet::unix_own(&other.fd).is_ok_and(|it| it == name)
    };
    let is_accepted = |name: &[u8]| {
        let is_shared = || frozen.opens.iter().filter(|it| has_name(name, it)).count() > 1;
        !name.is_empty() && (!is_automatic(name) || is_shared())
    };
    let (own, peer) = (inet::unix_own(&open.fd)?, inet::unix_peer(&open.fd).unwrap_or_default());
    let is_chosen = |name: &[u8]| !name.is_empty() && !is_automatic(name);
    let is_datagram = SocketInfo::of(&open.fd)?.kind == libc::SOCK_DGRAM;
    if is_chosen(&own) && (is_datagram || is_chosen(&peer)) {
        return open.refuse("a Unix connection whose client is bound to a name");
    }
    Endpoint::read(&frozen.tracees[open.holders[0].0], (open.number(), own), is_accepted)
}

fn end(open: &Open) -> Result<SocketEnd> {
    let state = open.unix.ok_or_else(|| failed("a socket pair is incomplete"))?;
    if proc::number(&open.info, "scm_fds:", 10).is_ok_and(|count| count > 0) {
        return busy(format!("descriptor {} has unread descriptors", open.number()));
    }
    let mut unread = vec![0; pipe::available(&open.fd)?];
    if !unread.is_empty() && socket::look_at_whole(&open.fd, &mut unread)? != unread.len() {
        return busy(format!("descriptor {} has unread messages", open.number()));
    }
    Ok(SocketEnd { options: Some(options(open)?), unread: unread.into(), shutdown: state.shutdown })
}

/// Describes a connected socket and its peer, which is `None` if it is closed.
pub(super) fn pair(one: &Open, other: Option<&Open>) -> Result<Channel> {
    let ends = [end(one)?, other.map(end).transpose()?.unwrap_or_default()];
    Ok(Channel::Sockets { kind: SocketInfo::of(&one.fd)?.kind, ends })
}

/// One end of a Unix stream connection whose peer is in another tree. See [`crate::Restorer::connect`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamEnd {
    /// The inode number that it had.
    pub inode: u32,
    /// That of its peer.
    pub peer: u32,
    pub(crate) end: SocketEnd,
    pub(crate) endpoint: Endpoint,
}

impl Frozen {
    /// Describes the external file with this index, if it is a Unix stream socket that only this tree holds.
    ///
    /// # Errors
    /// It holds descriptors that are being passed, or its connection has not been accepted yet.
    pub fn stream_end(&self, index: usize) -> Result<Option<StreamEnd>> {
        let open = self.opens.iter().filter(|it| it.class == Class::External).nth(index);
        let Some((open, state)) = open.and_then(|open| Some((open, open.unix?))) else {
            return Ok(None);
        };
        let Some(peer @ 1..) = state.peer else {
            return busy(format!(
                "descriptor {} is a connection that waits to be accepted",
                open.number()
            ));
        };
        Ok(Some(StreamEnd {
            inode: state.inode,
            peer,
            end: end(open)?,
            endpoint: endpoint(self, open)?,
        }))
    }
}
