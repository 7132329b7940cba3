//! Sockets of UDP that are passed to programs of other nodes.
//!
//! The receiver gets a *twin*: a socket of its own node at the same address. Twins send natively, and datagrams go to one of
//! them, at first to the newest. Nobody knows who will read, so a thread looks after each twin: if a datagram stays unread,
//! the net server leads the port to the next one, which gets all that waits. Thus they find the program that reads, and
//! reach it natively from then on.
//!
//! What waits in a twin would be lost when its programs close it. So we have it open, too, until none is seen to have it:
//! that is looked at now and then, and whenever somebody wants its port.

use super::{Finder, Lending, MAX_STAND_INS, Origin, Settings, errno, spawn};
use crate::Member;
use crate::messages::{Binding, Protocol};
use crate::streams::messages::StreamId;
use dvs_sys::descriptor::{self, SocketKind, socket_pair};
use dvs_sys::inet::{self, SocketInfo};
use dvs_sys::poll::Epoll;
use dvs_sys::stat;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

/// How long a datagram stays unread before it moves on: at first, and at most if it keeps coming back.
const UNREAD: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(320));
/// So often it is looked whether a program has a twin.
const REVIEW: Duration = Duration::from_secs(1);
/// How long a busy node may take to hear that the way to a port has changed.
const GRACE: Duration = Duration::from_millis(300);
/// How long a socket is kept open for its twin to be made, milliseconds.
const KEEP_LIMIT: u32 = 60_000;
/// How long a rival for its port waits for that.
const SETTLE_LIMIT: Duration = Duration::from_secs(1);
/// Most datagrams that move at a time.
const MAX_MOVED: usize = 4096;
/// No datagram is longer.
const ROOM: usize = 1 << 16;

/// A socket of UDP on its way to another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassedUdp {
    origin: Origin,
    /// Keeps the sender's socket open until it is given back.
    pub stream: StreamId,
    binding: Binding,
    peer: Option<SocketAddr>,
    settings: Settings,
}

/// This node's socket of an origin.
pub(super) struct Twin {
    cookie: u64,
    port: u16,
    /// Our copy, and how one is got from a program.
    held: Mutex<(Option<OwnedFd>, Finder)>,
}

impl Twin {
    fn held(&self) -> MutexGuard<'_, (Option<OwnedFd>, Finder)> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `None`: it is closed, or in a message that nobody has received for long.
    fn copy(&self) -> Option<OwnedFd> {
        let (held, finder) = &mut *self.held();
        held.take().or_else(finder).and_then(|socket| held.insert(socket).try_clone().ok())
    }

    /// If no program has it, sends on for a while what was on its way here; nobody waits for the port yet.
    fn step_back(&self, member: &Member) {
        let is_left =
            |(held, finder): &mut (Option<OwnedFd>, Finder)| held.is_some() && finder().is_none();
        if !is_left(&mut self.held()) || member.give_way(self.cookie).is_none() {
            return;
        }
        let (since, mut patience) = (Instant::now(), Patience::default());
        while since.elapsed() < GRACE && !member.is_stopped() {
            std::thread::sleep(UNREAD.0);
            self.look(member, &mut patience);
        }
    }

    /// Closes our copy if no program has one.
    fn review(&self, member: &Member) {
        let (held, finder) = &mut *self.held();
        if let Some(last) = std::mem::replace(held, finder())
            && held.is_none()
            && let Some(node) = member.give_way(self.cookie)
        {
            // For those that have not heard of the new way yet.
            std::thread::sleep(UNREAD.0);
            // The next one may have been closed at the same time.
            move_all(member, &last, member.give_way(self.cookie).unwrap_or(node));
        }
    }

    /// Moves datagrams on if the first one is unread. False: there are none.
    fn look(&self, member: &Member, patience: &mut Patience) -> bool {
        let held = self.held();
        let Some(socket) = &held.0 else { return false };
        if patience.is_unread(next(socket, true))
            && let Some(node) = member.give_way(self.cookie)
        {
            move_all(member, socket, node);
        }
        super::has(socket, libc::POLLIN)
    }
}

/// The thread of a twin; it ends with that, or with the container.
fn watch(twin: &Weak<Twin>, member: &Weak<Member>, arrivals: &Epoll) {
    let (mut patience, mut waits, mut reviewed) = (Patience::default(), false, Instant::now());
    loop {
        if !waits {
            // If that fails, the queue is looked at all the time.
            let _ = arrivals.wait(&mut Vec::new(), Some(REVIEW));
        }
        std::thread::sleep(patience.pause());
        let (Some(twin), Some(member)) = (twin.upgrade(), member.upgrade()) else { return };
        if member.is_stopped() || member.binding_of(twin.cookie).is_none() {
            return;
        }
        if reviewed.elapsed() >= REVIEW {
            reviewed = Instant::now();
            twin.step_back(&member);
            twin.review(&member);
        }
        waits = twin.look(&member, &mut patience);
    }
}

impl Lending {
    /// Whether a socket is one of UDP with a port.
    #[must_use]
    pub fn takes_udp(info: &SocketInfo, socket: &OwnedFd) -> bool {
        info.protocol == libc::IPPROTO_UDP
            && inet::local_address(socket).is_ok_and(|own| own.port() != 0)
    }

    /// As [`Lending::pass`], for such a socket.
    ///
    /// # Errors
    /// errno.
    pub fn pass_udp(self: &Arc<Self>, to: u16, socket: OwnedFd) -> Result<PassedUdp, i32> {
        let (member, info) = (self.member()?, SocketInfo::of(&socket).map_err(errno)?);
        let SocketInfo { cookie, only_v6, reuse_address, reuse_port, .. } = info;
        let claimed = member.binding_of(cookie);
        let address = inet::local_address(&socket).map_err(errno)?;
        let user = claimed.map_or(0, |binding| binding.user);
        let binding =
            Binding { protocol: Protocol::Udp, address, only_v6, reuse_address, reuse_port, user };
        if claimed.is_none() {
            // The kernel has chosen its port, unseen.
            member.share(cookie, binding)?;
        }
        let known = self.tables().twins.iter().find(|it| it.1.cookie == cookie).map(|it| *it.0);
        let origin = known.unwrap_or((self.node, cookie));
        if known.is_none() {
            self.look_after(origin, &socket)?;
        }
        Ok(PassedUdp {
            origin,
            binding,
            peer: inet::peer_address(&socket).ok(),
            settings: Settings::of(&socket).map_err(errno)?,
            stream: self.keep_for(to, origin, socket, address.port())?,
        })
    }

    /// Keeps a socket open until a node gives this stream back, and then sends it what has waited there: the sender may
    /// have closed it.
    fn keep_for(
        self: &Arc<Self>,
        to: u16,
        origin: Origin,
        socket: OwnedFd,
        port: u16,
    ) -> Result<StreamId, i32> {
        let (ours, theirs) = socket_pair(SocketKind::Sequenced).map_err(errno)?;
        let mut tables = self.tables();
        if tables.kept.len() >= MAX_STAND_INS {
            return Err(libc::ETOOMANYREFS);
        }
        tables.kept.push(port);
        drop(tables);
        let kept = Kept(Arc::clone(self), port);
        let stream = self.streams()?.lend(to, theirs, 0)?;
        spawn("net-udp-kept", move || {
            if descriptor::wait_readable(ours.as_fd(), Some(KEEP_LIMIT)) == Ok(true)
                && let Ok(member) = kept.0.member()
            {
                move_all(&member, &socket, to);
            }
            let lending = Arc::clone(&kept.0);
            drop((socket, kept));
            // Mostly its sender closes it at once; then datagrams must not come back here.
            std::thread::sleep(UNREAD.0);
            let twin = lending.tables().twins.get(&origin).cloned();
            if let (Some(twin), Ok(member)) = (twin, lending.member()) {
                twin.review(&member);
            }
        })?;
        Ok(stream)
    }

    /// Returns when no socket of this port is kept by us alone.
    pub(crate) fn settle_udp(&self, port: u16) {
        let end = Instant::now() + SETTLE_LIMIT;
        while self.tables().kept.contains(&port) && Instant::now() < end {
            std::thread::sleep(super::FIRST_PAUSE);
        }
        let twins: Vec<_> =
            self.tables().twins.values().filter(|it| it.port == port).cloned().collect();
        if let Ok(member) = self.member() {
            twins.iter().for_each(|twin| twin.review(&member));
        }
    }

    /// Whether [`Lending::take_udp`] can do it now: not while this node's twin is in a message that nobody has received.
    #[must_use]
    pub fn is_ready_for(&self, passed: &PassedUdp) -> bool {
        let twin = self.tables().twins.get(&passed.origin).cloned();
        twin.zip(self.member().ok()).is_none_or(|(twin, member)| {
            member.binding_of(twin.cookie).is_none() || twin.copy().is_some()
        })
    }

    /// As [`Lending::take`].
    ///
    /// # Errors
    /// errno.
    pub fn take_udp(self: &Arc<Self>, from: u16, passed: &PassedUdp) -> Result<OwnedFd, i32> {
        let sent = self.streams()?.borrowed(from, passed.stream);
        let twin = self.tables().twins.get(&passed.origin).cloned();
        let socket = match twin.and_then(|twin| twin.copy()) {
            Some(same) => same,
            None => self.twin(passed)?,
        };
        sent.decline();
        Ok(socket)
    }

    fn twin(self: &Arc<Self>, passed: &PassedUdp) -> Result<OwnedFd, i32> {
        let address = passed.binding.address;
        let socket = self.ground.udp(inet::family_of(address.ip()))?;
        let make = || {
            passed.settings.give(&socket)?;
            inet::bind(&socket, &inet::encode(address))?;
            if let Some(peer) = passed.peer {
                inet::begin_connect(&socket, &inet::encode(peer))?;
            }
            SocketInfo::of(&socket)
        };
        self.member()?.share(make().map_err(errno)?.cookie, passed.binding)?;
        self.look_after(passed.origin, &socket)?;
        Ok(socket)
    }

    /// Starts the thread of a twin.
    fn look_after(self: &Arc<Self>, origin: Origin, socket: &OwnedFd) -> Result<(), i32> {
        let finder = self.ground.finder(stat::fstat(socket).map_err(errno)?.inode);
        let copy = descriptor::duplicate(socket.as_fd(), 0).map_err(errno)?;
        let twin = Arc::new(Twin {
            cookie: SocketInfo::of(socket).map_err(errno)?.cookie,
            port: inet::local_address(socket).map_err(errno)?.port(),
            held: Mutex::new((Some(copy), finder)),
        });
        let arrivals = Epoll::new().map_err(errno)?;
        arrivals.add(socket, (libc::EPOLLIN | libc::EPOLLET).cast_unsigned(), 0).map_err(errno)?;
        // Some may be closed, and not reviewed yet.
        let (member, end) = (self.member()?, Instant::now() + 2 * REVIEW);
        let mut tables = loop {
            let mut tables = self.tables();
            tables.twins.retain(|_, it| member.binding_of(it.cookie).is_some());
            if tables.twins.len() < MAX_STAND_INS {
                break tables;
            } else if Instant::now() > end {
                return Err(libc::ETOOMANYREFS);
            }
            drop(tables);
            std::thread::sleep(UNREAD.0);
        };
        let (watched, member) = (Arc::downgrade(&twin), self.member.clone());
        tables.twins.insert(origin, twin);
        drop(tables);
        spawn("net-udp-twin", move || watch(&watched, &member, &arrivals))
    }
}

/// Has a port in the list of those that are kept until it is dropped.
struct Kept(Arc<Lending>, u16);

impl Drop for Kept {
    fn drop(&mut self) {
        let kept = &mut self.0.tables().kept;
        if let Some(at) = kept.iter().position(|port| *port == self.1) {
            kept.swap_remove(at);
        }
    }
}

/// A datagram with its sender.
type Datagram = (SocketAddr, Vec<u8>);

/// When the first datagram of a queue counts as unread. Pure.
#[derive(Debug, Default)]
struct Patience {
    seen: Option<Datagram>,
    /// What was found unread last, and how often in a row.
    unread: Option<(Datagram, u32)>,
}

impl Patience {
    /// Before the next look.
    fn pause(&self) -> Duration {
        let again = self.unread.as_ref().filter(|(it, _)| self.seen.as_ref() == Some(it));
        UNREAD.0.saturating_mul(2_u32.saturating_pow(again.map_or(0, |it| it.1))).min(UNREAD.1)
    }

    /// Whether it is the one of the last look.
    fn is_unread(&mut self, first: Option<Datagram>) -> bool {
        let same = first.is_some() && first == self.seen;
        self.seen = first;
        if same && let Some(first) = self.seen.take() {
            let times = self.unread.take().filter(|it| it.0 == first).map_or(0, |it| it.1);
            self.unread = Some((first, times.saturating_add(1)));
        }
        same
    }
}

/// The first datagram of a queue; it stays there with `look`. An error that waits is for a program to hear.
fn next(socket: &OwnedFd, look: bool) -> Option<Datagram> {
    let ready = dvs_sys::poll::one(socket, libc::POLLIN, Some(Duration::ZERO)).ok()?;
    let mut bytes = (ready == libc::POLLIN).then(|| vec![0; ROOM])?;
    let (length, from) = inet::receive_from(socket, &mut bytes, look).ok()?;
    bytes.truncate(length);
    Some((from, bytes))
}

fn move_all(member: &Member, socket: &OwnedFd, node: u16) {
    let Ok(own) = inet::local_address(socket) else { return };
    for (from, bytes) in std::iter::from_fn(|| next(socket, false)).take(MAX_MOVED) {
        member.send_again(node, (super::plain(from), super::plain(own)), &bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn datagram(byte: u8) -> Option<Datagram> {
        Some((([127, 0, 0, 1], 7).into(), vec![byte]))
    }

    #[test]
    fn a_queue_that_moves_is_left_alone() {
        let mut patience = Patience::default();
        let looks = [None, None, datagram(1), datagram(2), None, datagram(2), datagram(2)];
        let unread = looks.map(|first| patience.is_unread(first));
        assert_eq!(unread, [false, false, false, false, false, false, true]);
    }

    #[test]
    fn what_nobody_reads_moves_ever_more_slowly_up_to_a_bound() {
        let (mut patience, mut pauses) = (Patience::default(), Vec::new());
        for byte in [1; 40].into_iter().chain([2]) {
            assert!(!patience.is_unread(datagram(byte)));
            pauses.push(patience.pause());
            assert!(patience.is_unread(datagram(byte)));
        }
        assert_eq!(pauses[..2], [UNREAD.0, 2 * UNREAD.0]);
        assert_eq!(pauses[39..], [UNREAD.1, UNREAD.0]);
    }
}
