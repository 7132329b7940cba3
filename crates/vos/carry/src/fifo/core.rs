//! The protocol of FIFOs between nodes, without threads, descriptors or time: see [`super`].
//!
//! What is asked of the surroundings ([`World`]) is answered at once. A want or claim is never
//! forgotten while a thread waits in its open: an answer that came to nothing leads to a new question.

use std::collections::{BTreeMap, BTreeSet};

use super::reader::{Asker, Reader};
use super::register::Register;
use super::writer::Writer;
use super::{FifoEnd, FifoId, FifoMessage, FifoRefusal, MAX_FIFOS, Opener, PeerMessage};
use crate::messages::{DescriptionId, StreamId};

/// FIFOs that are looked at for being out of use whenever a new one is read.
const SWEPT: usize = 2;
/// Of so many, those are spared whose readers have seen no writer: they take the look for one that has come and gone.
pub(super) const UNSWEPT: usize = 64;
/// How often one opening asks who reads, if that node no longer does when it is asked to lend.
pub(crate) const MAX_CLAIMS: u32 = 16;

/// An end of the real pipe that another node keeps for this one.
pub(crate) type Loan = (u16, DescriptionId);

/// What the core asks and tells.
pub(crate) trait World {
    /// Sends a message, perhaps to this node.
    fn post(&mut self, to: u16, fifo: FifoId, what: FifoMessage);
    /// Lets an opening go on, by itself or with a loan, or fail.
    fn answer(&mut self, ask: u64, answer: Result<Option<Loan>, FifoRefusal>);
    /// Opens the real FIFO for a reader of another node.
    fn lend(&mut self, fifo: FifoId, borrower: u16, writes: bool) -> Option<DescriptionId>;
    /// Whether a thread is still in the call in which it opens.
    fn is_opening(&mut self, opener: &Opener) -> bool;
    /// Whether somebody has the real FIFO open for reading (or waits for a writer).
    fn has_reader(&mut self, fifo: FifoId) -> bool;
    /// Whether somebody has the writers' end open.
    fn has_writer(&mut self, fifo: FifoId) -> bool;
    /// Opens the real FIFO for the writers of a node; `None`: nobody reads it.
    fn connect(&mut self, fifo: FifoId, writer: u16) -> Option<(StreamId, u64)>;
    /// Whether the FIFO of a stream has a reader, who does not notice the look; `None`: the stream is over.
    fn is_read(&mut self, stream: StreamId) -> Option<bool>;
    /// Lets a stream go on if its FIFO was without a reader.
    fn resume(&mut self, stream: StreamId);
    /// Ends streams instead. What was not read goes back to one of their nodes, for its next stream.
    fn cut(&mut self, fifo: FifoId, streams: &[StreamId]);
    /// Whether data has come back, or is left in the writers' end.
    fn has_unread(&mut self, fifo: FifoId) -> bool;
    /// Drops that data.
    fn forget(&mut self, fifo: FifoId);
    /// Begins to empty the writers' end into a stream.
    fn join(&mut self, fifo: FifoId, reader: u16, stream: StreamId, credit: u64) -> bool;
    /// Keeps the stream from ending for want of writers until `unguard`.
    fn guard(&mut self, fifo: FifoId);
    /// The stream may end.
    fn unguard(&mut self, fifo: FifoId);
    /// Sends what waits in the writers' end, and the stream's end if that is due; whether it goes on.
    fn flows(&mut self, reader: u16, stream: StreamId) -> bool;
    /// The writers' end of a stream that is over keeps a reader for a moment, as long as it `may`; whether it still has.
    fn lingers(&mut self, fifo: FifoId, may: bool) -> bool;
    /// Ends a stream from the writers' end that was cut.
    fn sever(&mut self, reader: u16, stream: StreamId);
    /// Keeps a pipe open for reading and writing, so that no open of it waits, until `release`.
    fn hold(&mut self, fifo: FifoId, end: FifoEnd);
    /// The pipe is its programs' alone again.
    fn release(&mut self, fifo: FifoId, end: FifoEnd);
    /// A stream that is not wanted (any more) is ended.
    fn decline(&mut self, reader: u16, stream: StreamId);
}

/// An opening that waits for its answer.
#[derive(Debug)]
pub(super) struct Ask {
    pub(super) number: u64,
    pub(super) opener: Opener,
    claims: u32,
}

/// All FIFOs of one node.
#[derive(Debug, Default)]
pub(crate) struct Core {
    registrar: u16,
    readers: BTreeMap<FifoId, Reader>,
    /// Where the last look for FIFOs out of use ended.
    swept: FifoId,
    /// The same among those that are written.
    swept_writers: FifoId,
    /// Openings for which a node was asked to lend, by that node and their number.
    borrowing: BTreeMap<(u16, u64), (FifoId, Ask)>,
    writers: BTreeMap<FifoId, Writer>,
    register: Register,
    /// Those with threads that may be in their open.
    opening: BTreeSet<FifoId>,
}

/// All of a table, beginning behind the last one that was looked at.
fn in_turn<T>(table: &BTreeMap<FifoId, T>, last: FifoId) -> impl Iterator<Item = (&FifoId, &T)> {
    use std::ops::Bound::{Excluded, Unbounded};
    table.range((Excluded(last), Unbounded)).chain(table.range(..=last))
}

impl Core {
    pub(crate) fn new(registrar: u16) -> Core {
        Core { registrar, ..Core::default() }
    }

    /// FIFOs that are read or written here, as far as is known.
    #[cfg(test)]
    pub(crate) fn known(&self) -> usize {
        self.readers.len() + self.writers.len()
    }

    /// Does what is due for a FIFO; also called when a stream finds it without a reader.
    pub(crate) fn advance(&mut self, world: &mut dyn World, fifo: FifoId) {
        if self.readers.get_mut(&fifo).is_some_and(|reader| !reader.advance(world)) {
            self.readers.remove(&fifo);
        }
        if self.writers.get_mut(&fifo).is_some_and(|writer| !writer.advance(world)) {
            self.writers.remove(&fifo);
        }
        if self.readers.get(&fifo).is_some_and(Reader::needs_ticks)
            || self.writers.get(&fifo).is_some_and(Writer::needs_ticks)
        {
            self.opening.insert(fifo);
        } else {
            self.opening.remove(&fifo);
        }
    }

    /// A thread is about to open the real FIFO, for reading (and perhaps writing too), or the writers' end.
    pub(crate) fn opens(
        &mut self,
        world: &mut dyn World,
        (fifo, end): (FifoId, FifoEnd),
        opener: Opener,
        number: u64,
    ) {
        // It has left its last open, even if this call looks just the same.
        for earlier in &self.opening {
            let readers = self.readers.get_mut(earlier).map(|it| &mut it.openers);
            let writers = self.writers.get_mut(earlier).map(|it| &mut it.openers);
            for openers in readers.into_iter().chain(writers) {
                openers.retain(|other| other.thread != opener.thread);
            }
        }
        if end == FifoEnd::Writers && !self.writers.contains_key(&fifo) {
            self.sweep_writers(world);
        }
        let ask = Ask { number, opener, claims: 0 };
        if end == FifoEnd::Real {
            self.find_pipe(world, fifo, ask);
        } else if self.writers.len() >= MAX_FIFOS && !self.writers.contains_key(&fifo) {
            world.answer(number, Err(FifoRefusal));
        } else {
            let new = || Writer::new(fifo, self.registrar);
            let writer = self.writers.entry(fifo).or_insert_with(new);
            writer.asks.push(ask);
            writer.peers.invalidate();
        }
        self.advance(world, fifo);
    }

    fn find_pipe(&mut self, world: &mut dyn World, fifo: FifoId, ask: Ask) {
        let is_new = !self.readers.contains_key(&fifo);
        if is_new {
            self.sweep(world);
        }
        if ask.claims >= MAX_CLAIMS || is_new && self.readers.len() >= MAX_FIFOS {
            return world.answer(ask.number, Err(FifoRefusal));
        }
        let reader = self.readers.entry(fifo).or_insert_with(|| Reader::new(fifo, self.registrar));
        reader.asks.push(Asker::Here(Ask { claims: ask.claims + 1, ..ask }));
    }

    /// Gives up some FIFOs that nobody reads any more: nothing tells when the last reader goes.
    fn sweep(&mut self, world: &mut dyn World) {
        let is_crowded = self.readers.len() > UNSWEPT;
        let all = in_turn(&self.readers, self.swept);
        let some = all.filter(|(_, reader)| is_crowded || reader.has_met_writer).take(SWEPT);
        for fifo in Vec::from_iter(some.map(|(fifo, _)| *fifo)) {
            self.swept = fifo;
            self.readers.entry(fifo).and_modify(|reader| reader.yield_if_unread(world));
            self.advance(world, fifo);
        }
    }

    /// Nor does anything tell when writers go that have outlived their reader.
    fn sweep_writers(&mut self, world: &mut dyn World) {
        let some = in_turn(&self.writers, self.swept_writers).take(SWEPT);
        for fifo in Vec::from_iter(some.map(|(fifo, _)| *fifo)) {
            self.swept_writers = fifo;
            self.advance(world, fifo);
        }
    }

    /// A stream from the writers' end is over: nobody writes, or nobody reads.
    pub(crate) fn stream_over(
        &mut self,
        world: &mut dyn World,
        fifo: FifoId,
        reader: u16,
        stream: StreamId,
    ) {
        self.writers.entry(fifo).and_modify(|writer| writer.stream_over(world, reader, stream));
        self.advance(world, fifo);
    }

    /// A message about a FIFO.
    pub(crate) fn message(
        &mut self,
        world: &mut dyn World,
        from: u16,
        fifo: FifoId,
        what: FifoMessage,
    ) {
        use FifoMessage as Said;
        match what {
            Said::Claimed(_)
            | Said::Writes(_)
            | Said::YieldAsked
            | Said::Waiting
            | Said::Offer(_)
            | Said::Peers(PeerMessage::Began(..))
                if from != self.registrar =>
            {
                return;
            }
            Said::Claim => return self.register.claim(world, from, fifo),
            Said::Yielded(yields) => return self.register.yielded(world, from, fifo, yields),
            Said::Want => return self.register.want(world, from, fifo),
            Said::Withdraw => return self.register.withdraw(from, fifo),
            Said::Peers(PeerMessage::Begin(epoch)) => {
                return self.register.begin(world, from, fifo, epoch);
            }
            Said::Peers(PeerMessage::Probe(epoch)) => {
                let continues =
                    self.writers.get_mut(&fifo).is_some_and(|it| it.continues(world, epoch));
                // Advancing could start a probe in return, without end.
                return world.post(from, fifo, Said::Peers(PeerMessage::Probed(continues)));
            }
            Said::Claimed(result) => self.claimed(world, fifo, result),
            Said::Borrow { ask, writes } => match self.readers.get_mut(&fifo).filter(|it| it.owned)
            {
                Some(reader) => reader.asks.push(Asker::Borrower { node: from, ask, writes }),
                None => world.post(from, fifo, Said::Lent { ask, end: None }),
            },
            Said::Lent { ask, end } => match (self.borrowing.remove(&(from, ask)), end) {
                (Some(_), Some(end)) => world.answer(ask, Ok(Some((from, end)))),
                (Some((fifo, ask)), None) => self.find_pipe(world, fifo, ask),
                (None, _) => {}
            },
            Said::Cut(stream) => world.sever(from, stream),
            Said::Writes(_) | Said::YieldAsked | Said::Settled | Said::Connect | Said::Check(_) => {
                match (self.readers.get_mut(&fifo), what) {
                    (Some(reader), _) => reader.message(world, from, what),
                    (None, Said::Connect) => world.post(from, fifo, Said::NoReader),
                    (None, _) => {}
                }
            }
            Said::Waiting
            | Said::Offer(_)
            | Said::Call
            | Said::Granted { .. }
            | Said::Confirmed(_)
            | Said::Peers(_)
            | Said::NoReader => match (self.writers.get_mut(&fifo), what) {
                (Some(writer), _) => writer.message(world, from, what),
                (None, Said::Call) => world.post(from, fifo, Said::Settled),
                (None, Said::Granted { stream, .. }) => world.decline(from, stream),
                (None, _) => {}
            },
        }
        self.advance(world, fifo);
    }

    fn claimed(&mut self, world: &mut dyn World, fifo: FifoId, result: Result<(), u16>) {
        let Some(reader) = self.readers.get_mut(&fifo) else { return };
        let sent_on = reader.claimed(world, result.is_ok());
        let Err(lender) = result else { return };
        for asker in sent_on {
            match asker {
                Asker::Here(ask) => {
                    let borrow = FifoMessage::Borrow { ask: ask.number, writes: ask.opener.writes };
                    world.post(lender, fifo, borrow);
                    self.borrowing.insert((lender, ask.number), (fifo, ask));
                }
                Asker::Borrower { node, ask, .. } => {
                    world.post(node, fifo, FifoMessage::Lent { ask, end: None });
                }
            }
        }
    }

    /// Looks at the threads that are opening; true: to be called again in a moment.
    pub(crate) fn tick(&mut self, world: &mut dyn World) -> bool {
        for fifo in self.opening.clone() {
            self.advance(world, fifo);
        }
        !self.opening.is_empty()
    }

    /// A node is gone; its streams are over and reported as such.
    pub(crate) fn node_gone(&mut self, world: &mut dyn World, node: u16) {
        self.register.node_gone(world, node);
        self.readers.values_mut().for_each(|reader| reader.node_gone(node));
        self.writers.values_mut().for_each(|writer| writer.node_gone(node));
        let (unanswered, others): (BTreeMap<_, _>, _) =
            std::mem::take(&mut self.borrowing).into_iter().partition(|((at, _), _)| *at == node);
        self.borrowing = others;
        for (fifo, ask) in unanswered.into_values() {
            self.find_pipe(world, fifo, ask);
        }
        for fifo in Vec::from_iter(self.readers.keys().chain(self.writers.keys()).copied()) {
            self.advance(world, fifo);
        }
    }
}
