//! What the last reader of a FIFO leaves unread. A kernel keeps it for the next reader as long as a writer has the FIFO
//! open (fifo(7)); but the next reader may be on another node. So it goes back to the writers' node, which knows when they
//! are gone, and is the first thing that their next stream sends.
//!
//! 1. Nobody reads: the stream *pauses*, and the bridge decides, since it knows who is about to open.
//! 2. It *cuts* the stream: the pipe is emptied and closed, and the writers' node hears `StreamBroken`.
//! 3. That answers `StreamEnd`, behind all that it has sent.
//! 4. The bytes go back as `StreamData`, and then `StreamEnd`.

use std::collections::VecDeque;
use std::os::fd::OwnedFd;

use super::fifos::Over;
use super::{Effects, State};
use crate::core::OutputReceiver;
use crate::fifo::FifoId;
use crate::messages::{CarryMessage, MAX_RECORD, MAX_STREAM_DATA, StreamId};

/// Most FIFOs of which a node keeps what was not read; the oldest is dropped.
const MAX_RESTS: usize = 64;
/// Most bytes that are kept of one: the largest pipe of an ordinary user, and as much again for what was under way.
const MAX_REST: usize = 2 << 20;

/// Where the FIFO is read: a stream that was cut, until its sender has ended it.
pub(super) struct Cut {
    pub(super) to: u16,
    /// What was in the pipe.
    pub(super) piped: Vec<u8>,
    /// What was not yet, and what still comes.
    pub(super) core: OutputReceiver,
}

/// Where the writers are: what was not read of one FIFO.
struct Rest {
    fifo: FifoId,
    /// The stream that it is coming back from, which is over for the bridge when all has.
    from: Option<((u16, StreamId), Over)>,
    back: Vec<u8>,
    /// Of an earlier rest; behind `back`.
    unsent: VecDeque<u8>,
}

impl Rest {
    fn end(&mut self) {
        if let Some((_, over)) = self.from.take() {
            over();
        }
    }
}

/// All of them, the oldest first.
#[derive(Default)]
pub(super) struct Rests(VecDeque<Rest>);

impl Rests {
    /// A stream was cut.
    pub(super) fn expect(
        &mut self,
        fifo: FifoId,
        from: ((u16, StreamId), Over),
        unsent: VecDeque<u8>,
    ) {
        self.take(fifo);
        if self.0.len() >= MAX_RESTS
            && let Some(mut oldest) = self.0.pop_front()
        {
            oldest.end();
        }
        self.0.push_back(Rest { fifo, from: Some(from), back: Vec::new(), unsent });
    }

    fn coming(&mut self, name: (u16, StreamId)) -> Option<&mut Rest> {
        self.0.iter_mut().find(|rest| rest.from.as_ref().is_some_and(|(from, _)| *from == name))
    }

    /// Bytes of a stream have come back, if it is one of these.
    pub(super) fn add(&mut self, name: (u16, StreamId), bytes: &[u8]) {
        if let Some(rest) = self.coming(name) {
            let room = MAX_REST.saturating_sub(rest.back.len() + rest.unsent.len());
            rest.back.extend(bytes.iter().take(room));
        }
    }

    /// All have.
    pub(super) fn end(&mut self, name: (u16, StreamId)) {
        self.coming(name).into_iter().for_each(Rest::end);
        self.0.retain(|rest| rest.from.is_some() || rest.back.len() + rest.unsent.len() > 0);
    }

    /// Nothing more comes from a node.
    pub(super) fn node_gone(&mut self, node: u16) {
        let names = self.0.iter().filter_map(|rest| Some(rest.from.as_ref()?.0));
        for name in names.filter(|(from, _)| *from == node).collect::<Vec<_>>() {
            self.end(name);
        }
    }

    /// What is kept of a FIFO; it is not any more.
    pub(super) fn take(&mut self, fifo: FifoId) -> VecDeque<u8> {
        let at = self.0.iter().position(|rest| rest.fifo == fifo);
        let Some(mut rest) = at.and_then(|at| self.0.remove(at)) else { return VecDeque::new() };
        rest.end();
        rest.back.into_iter().chain(rest.unsent).collect()
    }
}

impl State {
    /// What is in a pipe; `reader` does not wait.
    pub(super) fn empty_pipe(&mut self, reader: &OwnedFd) -> Vec<u8> {
        let mut piped = Vec::new();
        while piped.len() < MAX_REST
            && let Ok(length @ 1..) = dvs_sys::pipe::read(reader, &mut self.buffer)
        {
            piped.extend(self.buffer.iter().take(length));
        }
        piped
    }

    /// Bytes (or the end) of a stream, if it is one that was cut.
    pub(super) fn cut_hears(
        &mut self,
        (from, stream): (u16, StreamId),
        bytes: Option<&[u8]>,
        effects: &mut Effects,
    ) -> bool {
        let Some(cut) = self.home.cut.get_mut(&stream).filter(|cut| cut.to == from) else {
            return false;
        };
        if bytes.is_some_and(|bytes| cut.core.data(Vec::new(), bytes.to_vec()).is_ok()) {
            return true;
        }
        while let Some(bytes) = cut.core.next(MAX_RECORD) {
            cut.piped.extend_from_slice(bytes);
            cut.core.wrote(bytes.len());
        }
        for bytes in cut.piped.chunks(MAX_STREAM_DATA) {
            let (records, bytes) = (Vec::new(), bytes.to_vec());
            effects.post(from, CarryMessage::StreamData { stream, records, bytes });
        }
        effects.post(from, CarryMessage::StreamEnd { stream });
        self.home.cut.remove(&stream);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    /// Expects what is left of FIFO and stream with this number; ends are counted.
    fn expect(rests: &mut Rests, number: u64, unsent: &[u8], over: &Arc<AtomicUsize>) -> FifoId {
        let (fifo, over) = (FifoId { number, generation: 0 }, Arc::clone(over));
        let count = Box::new(move || _ = over.fetch_add(1, Ordering::Relaxed));
        rests.expect(fifo, ((2, StreamId(number)), count), unsent.to_vec().into());
        fifo
    }

    #[test]
    fn what_comes_back_precedes_what_was_never_sent() {
        let (mut rests, over) = (Rests::default(), Arc::default());
        let fifo = expect(&mut rests, 1, b"c", &over);
        for (node, bytes) in [(2, b"a"), (3, b"x"), (2, b"b")] {
            rests.add((node, StreamId(1)), bytes);
        }
        assert_eq!(over.load(Ordering::Relaxed), 0);
        rests.node_gone(2);
        assert_eq!(over.load(Ordering::Relaxed), 1);
        assert_eq!(rests.take(fifo), b"abc");
        assert_eq!(rests.take(fifo), b"");
    }

    #[test]
    fn rests_are_bounded_and_each_stream_is_over_once() {
        let (mut rests, over) = (Rests::default(), Arc::default());
        let all = 0..=MAX_RESTS as u64;
        let fifos: Vec<_> = all.map(|number| expect(&mut rests, number, b"x", &over)).collect();
        rests.add((2, StreamId(1)), &vec![0; 2 * MAX_REST]);
        let kept: Vec<usize> = fifos.iter().map(|fifo| rests.take(*fifo).len()).collect();
        assert_eq!(kept[..3], [0, MAX_REST, 1]);
        assert_eq!(over.load(Ordering::Relaxed), MAX_RESTS + 1);
    }
}
