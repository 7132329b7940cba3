//! Flushes: waiting until a stand-in's output has reached the real pipe or terminal.
//!
//! `StreamFlush` follows the output, and the origin answers once it has written all that came before. If the origin's
//! own pipe is a stand-in too, it flushes that first.

use std::collections::VecDeque;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use super::away::Name;
use super::{Effects, Engine, State};
use crate::messages::{CarryMessage, StreamId};
use crate::sockets::Then;

/// Most ended streams that can still be flushed.
const MAX_ENDED: usize = 256;

/// A flush on the stand-in's node.
struct Flush {
    name: Name,
    request: u64,
    /// The output that must be sent before the request. `None` once the request is sent.
    mark: Option<u64>,
    /// The stream's total when the request was sent.
    total: u64,
    _waiter: Arc<Then>,
}

#[derive(Default)]
pub(super) struct Flushes {
    pending: Vec<Flush>,
    /// Streams whose last output may still wait at the origin, with their inodes.
    ended: VecDeque<(Name, u64)>,
    /// At the origin: each request's node, stream and number, and the output that precedes it.
    requested: Vec<(Name, u64, u64)>,
    next_request: u64,
}

impl Flushes {
    pub(super) fn note_ended(&mut self, name: Name, inode: u64) {
        if self.ended.len() >= MAX_ENDED {
            self.ended.pop_front();
        }
        self.ended.push_back((name, inode));
    }
}

/// The inode of a descriptor, without a request to its file system.
fn inode_of(fd: &OwnedFd) -> Option<u64> {
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", fd.as_raw_fd())).ok()?;
    info.lines().find_map(|line| line.strip_prefix("ino:")?.trim().parse().ok())
}

impl Engine {
    /// Sends nothing, so it can be called while a message is being sent.
    pub(crate) fn unflushed_inodes(&self) -> Vec<u64> {
        self.lock().unflushed().into_iter().map(|(_, inode)| inode).collect()
    }
}

impl State {
    /// The streams whose output is not known to be written, with their inodes.
    pub(crate) fn unflushed(&self) -> Vec<(Name, u64)> {
        self.away_unflushed().chain(self.flushes.ended.iter().copied()).collect()
    }

    /// Holds `waiter` until the stand-ins with this inode are flushed.
    pub(crate) fn flush(&mut self, inode: u64, waiter: &Arc<Then>, effects: &mut Effects) {
        for (name, _) in self.unflushed().into_iter().filter(|(_, other)| *other == inode) {
            self.flushes.next_request += 1;
            self.flushes.pending.push(Flush {
                name,
                request: self.flushes.next_request,
                mark: Some(self.away_mark(name)),
                total: 0,
                _waiter: Arc::clone(waiter),
            });
            self.away_pump(name.0, name.1, effects);
            self.request_flushes(name, false, effects);
        }
    }

    /// Sends the requests of a stream whose output has been sent. `emptied`: its stand-in was just found empty.
    pub(super) fn request_flushes(&mut self, name: Name, emptied: bool, effects: &mut Effects) {
        let sent = self.away_sent(name);
        for flush in self.flushes.pending.iter_mut().filter(|it| it.name == name) {
            let is_sent = |mark: &mut u64| emptied || sent.is_none_or(|it| it >= *mark);
            if flush.mark.take_if(is_sent).is_some() {
                flush.total = sent.unwrap_or(u64::MAX);
                let (stream, request) = (name.1, flush.request);
                effects.post(name.0, CarryMessage::StreamFlush { stream, request });
            }
        }
    }

    /// Handles the origin's answer.
    pub(super) fn flushed(&mut self, from: u16, request: u64, effects: &mut Effects) {
        let is_answered = |it: &Flush| it.name.0 == from && it.request == request;
        let Some(at) = self.flushes.pending.iter().position(is_answered) else { return };
        let flush = self.flushes.pending.swap_remove(at);
        self.away_flushed(flush.name, flush.total);
        if flush.total == u64::MAX {
            self.flushes.ended.retain(|(name, _)| *name != flush.name);
        }
        effects.callbacks.push(Box::new(move || drop(flush)));
    }

    pub(super) fn flushes_lose_node(&mut self, node: u16, effects: &mut Effects) {
        let Flushes { pending, ended, requested, .. } = &mut self.flushes;
        let lost = Vec::from_iter(pending.extract_if(.., |it| it.name.0 == node));
        effects.callbacks.push(Box::new(move || drop(lost)));
        ended.retain(|(name, _)| name.0 != node);
        requested.retain(|(name, ..)| name.0 != node);
    }

    /// At the origin: handles a request.
    pub(super) fn flush_requested(&mut self, name: Name, request: u64, effects: &mut Effects) {
        let mark = self.home_output_core(name.1).map_or(0, |core| core.mark());
        self.flushes.requested.push((name, request, mark));
        self.answer_flushes(name.1, effects);
    }

    /// At the origin: answers the requests of a stream whose output is written, or that has ended.
    pub(super) fn answer_flushes(&mut self, stream: StreamId, effects: &mut Effects) {
        let mut requested = std::mem::take(&mut self.flushes.requested);
        let core = self.home_output_core(stream);
        let is_due = |it: &mut (Name, u64, u64)| {
            it.0.1 == stream && core.is_none_or(|core| core.passed(it.2))
        };
        let due = Vec::from_iter(requested.extract_if(.., is_due));
        self.flushes.requested = requested;
        for ((to, _), request, _) in due {
            let engine = self.engine.clone();
            let answer = Arc::new(Then::new(move || {
                let message = CarryMessage::StreamFlushed { request };
                engine.upgrade().inspect(|engine: &Arc<Engine>| engine.post(to, message));
            }));
            if let Some(inode) = self.home_program_output(stream).and_then(inode_of) {
                self.flush(inode, &answer, effects);
            }
            effects.callbacks.push(Box::new(move || drop(answer)));
        }
    }

    /// Releases all waiters.
    pub(super) fn stop_flushes(&mut self, effects: &mut Effects) {
        let flushes = std::mem::take(&mut self.flushes);
        effects.callbacks.push(Box::new(move || drop(flushes)));
    }
}
