//! A FIFO on a node where it is written. Pure: see [`super::core`].
//!
//! No opening is answered by what was known before it began, since nothing tells when an end is closed: each waits for
//! a question of its own, and one question is under way at a time.

use super::core::{Ask, World};
use super::peers::Peers;
use super::{FifoEnd, FifoId, FifoMessage, Opener, PeerMessage, openers};
use crate::messages::StreamId;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    /// There is no stream. Who begins to read will call.
    #[default]
    Loose,
    /// The registrar was asked.
    Wanted,
    /// The reader's node was asked for a stream.
    Connecting(u16),
    Open(u16, StreamId),
    /// It was asked whether the stream is still read.
    Checking(u16, StreamId),
}

#[derive(Debug)]
pub(super) struct Writer {
    fifo: FifoId,
    registrar: u16,
    stage: Stage,
    /// Openings that wait for the next question, and for the answer to the present one.
    pub(super) asks: Vec<Ask>,
    asked: Vec<Ask>,
    /// Threads that were let go on, and may still be in their open.
    pub(super) openers: Vec<Opener>,
    /// They have met a reader, so the pipe is held open until they are in.
    held: bool,
    /// The reader has gone, and writes still succeed: one that comes back at once is away for microseconds natively,
    /// and for several messages here.
    lingers: bool,
    /// The node whose readers wait until these writers are connected, or known to be gone.
    caller: Option<u16>,
    /// The current epoch of this node's writers; `None` once they were found closed.
    epoch: Option<u64>,
    pub(super) peers: Peers,
}

impl Writer {
    pub(super) fn new(fifo: FifoId, registrar: u16) -> Writer {
        let (stage, asks, asked, openers) = Default::default();
        Writer {
            fifo,
            registrar,
            stage,
            asks,
            asked,
            openers,
            held: false,
            lingers: false,
            caller: None,
            epoch: None,
            peers: Peers::default(),
        }
    }

    /// Whether it waits for threads, of whose progress nobody tells.
    pub(super) fn needs_ticks(&self) -> bool {
        self.held || self.lingers || !self.openers.is_empty()
    }

    /// Does what is due. False: nobody writes here any more.
    pub(super) fn advance(&mut self, world: &mut dyn World) -> bool {
        let fifo = self.fifo;
        openers::review(&mut self.openers, |opener| world.is_opening(opener));
        if self.held && !self.openers.is_empty() {
            return true;
        }
        if matches!(self.stage, Stage::Open(..)) && !self.asks.is_empty() {
            // An end of the file just now would make the reader leave while the next writer comes.
            world.guard(fifo);
        }
        if std::mem::take(&mut self.held) {
            world.release(fifo, FifoEnd::Writers);
        }
        if self.peers.has_newcomers() && self.is_open(world) {
            self.peers.promote_all();
        }
        match self.stage {
            Stage::Open(reader, stream) if world.flows(reader, stream) => {
                if self.asks.is_empty() {
                    self.answer_call(world, reader);
                } else {
                    let check = FifoMessage::Check(stream);
                    self.ask(world, reader, check, Stage::Checking(reader, stream));
                }
            }
            // One that is about to fail is no writer, and would succeed if the pipe were looked at just now.
            Stage::Loose if self.openers.iter().any(|opener| !opener.waits) => {}
            Stage::Loose => return self.find_reader(world),
            // An answer is to come, or the stream's end.
            Stage::Wanted | Stage::Connecting(_) | Stage::Open(..) | Stage::Checking(..) => {}
        }
        true
    }

    fn is_open(&mut self, world: &mut dyn World) -> bool {
        // Not asked while a writer waits in its open: the look would wake it.
        !self.openers.is_empty() || world.has_writer(self.fifo)
    }

    /// Whether this node has had a writer ever since this epoch began.
    pub(super) fn continues(&mut self, world: &mut dyn World, epoch: u64) -> bool {
        openers::review(&mut self.openers, |opener| world.is_opening(opener));
        self.epoch == Some(epoch) && self.is_open(world)
    }

    fn find_reader(&mut self, world: &mut dyn World) -> bool {
        let is_open = self.is_open(world);
        let is_asked = !self.asks.is_empty() || !self.asked.is_empty();
        self.lingers = world.lingers(self.fifo, is_open && (!is_asked || self.caller.is_some()));
        let mut is_kept = false;
        if !is_open {
            self.epoch = None;
            if world.has_unread(self.fifo) {
                let Some(has_keeper) = self.peers.has_keeper(world, self.fifo) else { return true };
                is_kept = has_keeper;
            }
            if !is_kept {
                // A pipe that nobody has open is empty.
                world.forget(self.fifo);
            }
        }
        self.peers.promote_all();
        if !is_open && !is_asked && !is_kept {
            world.post(self.registrar, self.fifo, FifoMessage::Withdraw);
            if let Some(caller) = self.caller {
                self.answer_call(world, caller);
            }
            return false;
        }
        if let Some(reader) = self.caller {
            self.ask(world, reader, FifoMessage::Connect, Stage::Connecting(reader));
        } else if is_asked {
            self.ask(world, self.registrar, FifoMessage::Want, Stage::Wanted);
        }
        true
    }

    fn ask(&mut self, world: &mut dyn World, whom: u16, what: FifoMessage, stage: Stage) {
        self.asked.append(&mut self.asks);
        self.stage = stage;
        if let (None, Some(first)) = (self.epoch, self.asked.first()) {
            self.epoch = Some(first.number);
            world.post(
                self.registrar,
                self.fifo,
                FifoMessage::Peers(PeerMessage::Begin(first.number)),
            );
        }
        world.post(whom, self.fifo, what);
    }

    fn answer_call(&mut self, world: &mut dyn World, reader: u16) {
        if self.caller.take_if(|caller| *caller == reader).is_some() {
            world.post(reader, self.fifo, FifoMessage::Settled);
        }
    }

    /// Openings go on; without a reader the kernel lets them wait, or fail if they do not want to.
    fn let_in(&mut self, world: &mut dyn World, stage: Stage) {
        self.stage = stage;
        self.peers.promote_all();
        for Ask { number, opener, .. } in self.asked.drain(..) {
            world.answer(number, Ok(None));
            self.openers.push(opener);
        }
    }

    fn hold(&mut self, world: &mut dyn World) {
        (self.held, self.lingers) = (true, false);
        world.hold(self.fifo, FifoEnd::Writers);
        world.unguard(self.fifo);
    }

    pub(super) fn message(&mut self, world: &mut dyn World, from: u16, what: FifoMessage) {
        match (what, self.stage) {
            (FifoMessage::Call, _) => {
                self.caller = Some(from);
                self.peers.invalidate();
            }
            (FifoMessage::Peers(PeerMessage::Began(node, epoch)), _) => {
                self.peers.began(node, epoch);
            }
            (FifoMessage::Peers(PeerMessage::Connected(node)), _) => {
                self.peers.promote_to_keeper(node);
            }
            (FifoMessage::Peers(PeerMessage::Probed(continues)), _) => {
                self.peers.answered(from, continues);
            }
            (FifoMessage::Waiting, Stage::Wanted) => self.let_in(world, Stage::Loose),
            (FifoMessage::Offer(reader), Stage::Wanted) => {
                self.ask(world, reader, FifoMessage::Connect, Stage::Connecting(reader));
            }
            (FifoMessage::Granted { stream, credit }, Stage::Connecting(it)) if it == from => {
                self.hold(world);
                if world.join(self.fifo, from, stream, credit) {
                    self.let_in(world, Stage::Open(from, stream));
                } else {
                    world.decline(from, stream);
                    world.release(self.fifo, FifoEnd::Writers);
                    self.held = false;
                    self.let_in(world, Stage::Loose);
                }
                self.answer_call(world, from);
            }
            (FifoMessage::Granted { stream, .. }, _) => world.decline(from, stream),
            (FifoMessage::Confirmed(stream), stage) if stage == Stage::Checking(from, stream) => {
                self.hold(world);
                self.let_in(world, Stage::Open(from, stream));
                self.answer_call(world, from);
            }
            (FifoMessage::NoReader, Stage::Connecting(it)) if it == from => {
                self.stage = Stage::Loose;
                self.answer_call(world, from);
            }
            // An answer to no question.
            _ => {}
        }
    }

    /// A stream is over: nobody writes, or nobody reads.
    pub(super) fn stream_over(&mut self, world: &mut dyn World, reader: u16, stream: StreamId) {
        if [Stage::Open(reader, stream), Stage::Checking(reader, stream)].contains(&self.stage) {
            world.unguard(self.fifo);
            self.stage = Stage::Loose;
        }
    }

    pub(super) fn node_gone(&mut self, node: u16) {
        self.caller.take_if(|caller| *caller == node);
        self.peers.node_gone(node);
        if self.stage == Stage::Connecting(node) {
            self.stage = Stage::Loose;
        }
    }
}
