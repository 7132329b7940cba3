//! Stand-ins of inherited FIFOs that have no reader.
//!
//! Writes must fail until a reader returns, so the stand-in's read end is replaced by an `O_PATH` descriptor. That does
//! not announce the last writer's close, so the pipe is briefly reopened at intervals.

use std::collections::HashSet;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use dvs_sys::pipe;
use dvs_sys::stat::fstat;

use super::away::Name;
use super::{Effects, IN, ONCE, State};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const READ: i32 = libc::O_RDONLY | libc::O_NONBLOCK;

#[derive(Default)]
pub(super) struct Paused {
    names: HashSet<Name>,
    polled: Option<Instant>,
}

impl Paused {
    pub(super) fn contains(&self, name: Name) -> bool {
        self.names.contains(&name)
    }

    pub(super) fn remove(&mut self, name: Name) -> bool {
        self.names.remove(&name)
    }
}

impl State {
    /// Whether a pipe is a paused stand-in.
    pub(crate) fn away_is_paused(&self, pipe: &OwnedFd) -> bool {
        let inode = |fd| fstat(fd).ok().map(|it| it.inode);
        let mut streams = self.away.paused.names.iter().filter_map(|it| self.away.streams.get(it));
        streams.any(|stream| inode(&stream.fd) == inode(pipe))
    }

    pub(super) fn away_pause(&mut self, name: Name, is_paused: bool, effects: &mut Effects) {
        let Some(stream) = self.away.streams.get(&name) else { return };
        if is_paused {
            let _ = self.epoll.remove(&stream.fd);
            self.away.paused.names.insert(name);
            self.away_pump_paused(name, effects);
            let _ = self.wake.signal();
        } else if self.away.paused.remove(name) {
            let stream = self.reopen(name, READ).then(|| self.away.streams.get(&name)).flatten();
            if stream.is_none_or(|it| self.epoll.add(&it.fd, IN | ONCE, it.key).is_err()) {
                return self.away_abandon(name, effects);
            }
            self.home_resume_idle(effects);
        }
    }

    /// Forwards earlier output and the end of file, and leaves the pipe without a reader.
    pub(super) fn away_pump_paused(&mut self, name: Name, effects: &mut Effects) {
        if !self.reopen(name, READ) {
            return self.away_abandon(name, effects);
        }
        self.away_pump_output(name, effects);
        self.reopen(name, libc::O_PATH);
    }

    /// Ends a stream whose pipe cannot be reopened. Its writers get `SIGPIPE`.
    fn away_abandon(&mut self, (origin, stream): Name, effects: &mut Effects) {
        effects.post(origin, crate::CarryMessage::StreamEnd { stream });
        self.away_broken(origin, stream, effects);
    }

    fn reopen(&mut self, name: Name, flags: i32) -> bool {
        let Some(stream) = self.away.streams.get_mut(&name) else { return false };
        pipe::reopen(&stream.fd, flags).map(|fd| stream.fd = fd).is_ok()
    }

    pub(super) fn away_next_poll(&self) -> Option<Duration> {
        let elapsed = self.away.paused.polled.map_or(POLL_INTERVAL, |it| it.elapsed());
        (!self.away.paused.names.is_empty()).then(|| POLL_INTERVAL.saturating_sub(elapsed))
    }

    pub(super) fn away_poll_paused(&mut self, effects: &mut Effects) {
        if self.away_next_poll() == Some(Duration::ZERO) {
            self.away.paused.polled = Some(Instant::now());
            for name in self.away.paused.names.clone() {
                self.away_pump_paused(name, effects);
            }
        }
    }
}
