//! A FIFO on a node where it is read. Pure: see [`super::core`].
//!
//! Before a reader opens, the real pipe is made what it would be on one machine: streams that nobody reads are cut, so
//! that it finds nothing of earlier users; then all nodes with writers are *called*, and end their streams or connect.

use std::collections::{BTreeMap, BTreeSet};

use super::core::{Ask, World};
use super::{FifoEnd, FifoId, FifoMessage, Opener, PeerMessage, openers};
use crate::messages::StreamId;

/// Who wants to read.
#[derive(Debug)]
pub(super) enum Asker {
    Here(Ask),
    Borrower { node: u16, ask: u64, writes: bool },
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    /// The registrar was asked.
    Claiming,
    /// The writers' nodes were.
    Calling,
}

#[derive(Debug, Default)]
pub(super) struct Reader {
    fifo: FifoId,
    registrar: u16,
    stage: Stage,
    /// The registrar knows this node as the reader's.
    pub(super) owned: bool,
    /// Openings that wait for the next round of questions, and for the end of the present one.
    pub(super) asks: Vec<Asker>,
    asked: Vec<Asker>,
    /// Threads that were let go on, and may still be in their open.
    pub(super) openers: Vec<Opener>,
    /// They have met a writer, so the pipe is held open until they are in.
    held: bool,
    /// A writer has come since the last reader has.
    pub(super) has_met_writer: bool,
    /// Nodes with writers that have not answered the call.
    called: BTreeSet<u16>,
    /// Nodes whose writers wait to be let in, and the streams that they have.
    connecting: BTreeMap<u16, Option<StreamId>>,
    /// The streams into the pipe, and where they come from.
    streams: BTreeMap<StreamId, u16>,
}

impl Reader {
    pub(super) fn new(fifo: FifoId, registrar: u16) -> Reader {
        Reader { fifo, registrar, ..Reader::default() }
    }

    /// Whether it waits for threads, of whose progress nobody tells.
    pub(super) fn needs_ticks(&self) -> bool {
        self.held || !self.openers.is_empty()
    }

    /// Does what is due. False: there is nothing to remember.
    pub(super) fn advance(&mut self, world: &mut dyn World) -> bool {
        // Before the pipe is looked at, so that whoever has left its open is seen as a reader.
        openers::review(&mut self.openers, |opener| world.is_opening(opener));
        if self.stage == Stage::Calling {
            self.gather(world);
        }
        if self.stage != Stage::Idle || self.held && !self.openers.is_empty() {
            return true;
        }
        if std::mem::take(&mut self.held) {
            world.release(self.fifo, FifoEnd::Real);
        }
        if !self.review_streams(world) {
            return true;
        }
        if !self.asks.is_empty() {
            self.asked = std::mem::take(&mut self.asks);
            (self.stage, self.has_met_writer) = (Stage::Claiming, false);
            world.post(self.registrar, self.fifo, FifoMessage::Claim);
            return true;
        }
        if self.owned {
            self.admit(world);
        }
        // Otherwise one is on its way into the FIFO.
        if self.openers.is_empty() && !self.connecting.is_empty() {
            // Told before those who will ask again.
            self.give_up(world);
            self.refuse(world);
        }
        self.owned || !self.streams.is_empty()
    }

    /// Lets writers in for readers that are about to open, and these when all have answered.
    fn gather(&mut self, world: &mut dyn World) {
        self.connecting.retain(|_, its| its.is_none_or(|it| self.streams.contains_key(&it)));
        if !self.connecting.is_empty() {
            self.held = true;
            world.hold(self.fifo, FifoEnd::Real);
            self.admit(world);
            self.refuse(world);
        }
        if !self.called.is_empty() {
            return;
        }
        self.stage = Stage::Idle;
        for asker in self.asked.drain(..) {
            match asker {
                Asker::Here(Ask { number, opener, .. }) => {
                    world.answer(number, Ok(None));
                    self.openers.push(opener);
                }
                Asker::Borrower { node, ask, writes } => {
                    let end = world.lend(self.fifo, node, writes);
                    world.post(node, self.fifo, FifoMessage::Lent { ask, end });
                }
            }
        }
    }

    /// Cuts the streams that nobody reads. False: they stay for a reader that is on its way, which would see an end of
    /// the file otherwise.
    fn review_streams(&mut self, world: &mut dyn World) -> bool {
        let (mut is_decided, mut unread) = (true, BTreeMap::new());
        self.streams.retain(|&stream, &mut writer| {
            match world.is_read(stream) {
                None => return false,
                Some(true) => world.resume(stream),
                Some(false) if !self.openers.is_empty() => is_decided = false,
                Some(false) => {
                    unread.insert(stream, writer);
                    return false;
                }
            }
            true
        });
        if !unread.is_empty() {
            self.cut(world, &unread);
        }
        // Of the end of its stream a node hears in any case.
        self.connecting.retain(|_, its| its.is_none_or(|it| self.streams.contains_key(&it)));
        is_decided
    }

    fn cut(&self, world: &mut dyn World, streams: &BTreeMap<StreamId, u16>) {
        for writer in streams.values() {
            for other in streams.values().filter(|other| *other != writer) {
                world.post(*writer, self.fifo, FifoMessage::Peers(PeerMessage::Connected(*other)));
            }
        }
        world.cut(self.fifo, &Vec::from_iter(streams.keys().copied()));
        for (stream, writer) in streams {
            world.post(*writer, self.fifo, FifoMessage::Cut(*stream));
        }
    }

    /// Lets in the writers that wait, if there is a reader.
    fn admit(&mut self, world: &mut dyn World) {
        self.connecting.retain(|&writer, its| {
            let answer = its.map(FifoMessage::Confirmed).or_else(|| {
                let (stream, credit) = world.connect(self.fifo, writer)?;
                self.streams.insert(stream, writer);
                Some(FifoMessage::Granted { stream, credit })
            });
            self.has_met_writer |= answer.is_some();
            answer.inspect(|answer| world.post(writer, self.fifo, *answer)).is_none()
        });
    }

    fn refuse(&mut self, world: &mut dyn World) {
        for (writer, its) in std::mem::take(&mut self.connecting) {
            world.post(writer, self.fifo, its.map_or(FifoMessage::NoReader, FifoMessage::Cut));
        }
    }

    fn give_up(&mut self, world: &mut dyn World) {
        if std::mem::take(&mut self.owned) {
            world.post(self.registrar, self.fifo, FifoMessage::Yielded(true));
        }
    }

    /// Gives the FIFO up unless somebody reads it or is about to.
    pub(super) fn yield_if_unread(&mut self, world: &mut dyn World) {
        self.advance(world);
        // Not asked while a reader waits in its open: the look would wake it.
        if self.stage == Stage::Idle && self.openers.is_empty() && !world.has_reader(self.fifo) {
            self.give_up(world);
        }
    }

    /// The registrar's answer. Gives back those who have to borrow.
    pub(super) fn claimed(&mut self, world: &mut dyn World, is_ours: bool) -> Vec<Asker> {
        if self.stage != Stage::Claiming {
            return Vec::new();
        }
        self.owned = is_ours;
        if !is_ours {
            self.stage = Stage::Idle;
            return std::mem::take(&mut self.asked);
        }
        self.stage = Stage::Calling;
        // The end of a stream can be slower than the registrar's word that its writers are gone.
        self.called.extend(self.streams.values());
        for writer in &self.called {
            world.post(*writer, self.fifo, FifoMessage::Call);
        }
        Vec::new()
    }

    pub(super) fn message(&mut self, world: &mut dyn World, from: u16, what: FifoMessage) {
        match what {
            FifoMessage::Writes(node) if self.stage == Stage::Claiming => {
                self.called.insert(node);
            }
            FifoMessage::Settled => _ = self.called.remove(&from),
            FifoMessage::Connect => _ = self.connecting.insert(from, None),
            FifoMessage::Check(stream) => _ = self.connecting.insert(from, Some(stream)),
            // If it is not ours, the registrar has been told.
            FifoMessage::YieldAsked if self.owned => {
                self.yield_if_unread(world);
                if self.owned {
                    world.post(self.registrar, self.fifo, FifoMessage::Yielded(false));
                }
            }
            _ => {}
        }
    }

    pub(super) fn node_gone(&mut self, gone: u16) {
        self.connecting.remove(&gone);
        self.called.remove(&gone);
        for askers in [&mut self.asks, &mut self.asked] {
            askers.retain(|it| !matches!(it, Asker::Borrower { node, .. } if *node == gone));
        }
    }
}
