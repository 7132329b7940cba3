//! What the last reader of a FIFO leaves unread. A kernel keeps it for the next reader as long as a writer has the FIFO
//! open (fifo(7)); but the next reader may be on another node. So it goes back to a node with writers, which finds out
//! when all are gone, and is the first thing that its next stream sends.
//!
//! 1. Nobody reads: the stream *pauses*, and the bridge decides, since it knows who is about to open.
//! 2. It *cuts* all streams: the pipe is emptied and closed, and the writers' nodes hear `StreamBroken`.
//! 3. Each answers `StreamBroken` and `StreamEnd`, behind all that it has sent.
//! 4. The bytes go back to one of them as `StreamData`, and then all get `StreamEnd`.

use std::collections::VecDeque;
use std::os::fd::OwnedFd;

use super::fifos::Over;
use super::{Effects, State};
use crate::core::OutputReceiver;
use crate::fifo::FifoId;
use crate::messages::{CarryMessage, MAX_RECORD, MAX_STREAM_DATA, StreamId};

/// Most bytes that a node keeps of all FIFOs together.
pub(super) const MAX_REST: usize = 128 << 20;

/// Where the FIFO is read: the streams that were cut together, until all senders have ended them.
pub(super) struct Cut {
    /// What was in the pipe.
    piped: Vec<u8>,
    streams: Vec<CutStream>,
}

struct CutStream {
    name: (u16, StreamId),
    /// What was not yet in the pipe, and what still comes.
    core: OutputReceiver,
    /// Its sender had not ended it before the cut, and so accepts returned data.
    is_acknowledged: bool,
}

impl Cut {
    pub(super) fn new(piped: Vec<u8>) -> Cut {
        Cut { piped, streams: Vec::new() }
    }

    pub(super) fn add(&mut self, name: (u16, StreamId), core: OutputReceiver) {
        self.streams.push(CutStream { name, core, is_acknowledged: false });
    }

    fn return_data(mut self, effects: &mut Effects) {
        for CutStream { core, .. } in &mut self.streams {
            while let Some(bytes) = core.next(MAX_RECORD) {
                self.piped.extend_from_slice(bytes);
                core.wrote(bytes.len());
            }
        }
        // Older releases do not acknowledge.
        let receiver = self.streams.iter().find(|it| it.is_acknowledged).or(self.streams.first());
        let Some((to, stream)) = receiver.map(|it| it.name) else { return };
        for bytes in self.piped.chunks(MAX_STREAM_DATA) {
            let (records, bytes) = (Vec::new(), bytes.to_vec());
            effects.post(to, CarryMessage::StreamData { stream, records, bytes });
        }
        for CutStream { name: (to, stream), .. } in self.streams {
            effects.post(to, CarryMessage::StreamEnd { stream });
        }
    }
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

/// At most one for each FIFO that has writers on this node, which bounds their number.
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
        self.0.push_back(Rest { fifo, from: Some(from), back: Vec::new(), unsent });
    }

    fn coming(&mut self, name: (u16, StreamId)) -> Option<&mut Rest> {
        self.0.iter_mut().find(|rest| rest.from.as_ref().is_some_and(|(from, _)| *from == name))
    }

    /// Stores returned bytes of a stream, if it is one of these. False if they exceed the limit.
    pub(super) fn add(&mut self, name: (u16, StreamId), bytes: &[u8]) -> bool {
        let used = self.0.iter().map(|rest| rest.back.len() + rest.unsent.len()).sum();
        let room = MAX_REST.saturating_sub(used);
        let Some(rest) = self.coming(name) else { return true };
        rest.back.extend_from_slice(&bytes[..bytes.len().min(room)]);
        bytes.len() <= room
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

    pub(super) fn contains(&self, fifo: FifoId) -> bool {
        self.0.iter().any(|rest| rest.fifo == fifo)
    }

    /// What is kept of a FIFO; it is not any more.
    pub(super) fn take(&mut self, fifo: FifoId) -> VecDeque<u8> {
        let at = self.0.iter().position(|rest| rest.fifo == fifo);
        let Some(mut rest) = at.and_then(|at| self.0.remove(at)) else { return VecDeque::new() };
        rest.end();
        rest.back.extend(rest.unsent);
        rest.back.into()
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

    fn cut_stream(&mut self, name: (u16, StreamId)) -> Option<&mut CutStream> {
        self.home.cuts.iter_mut().flat_map(|cut| &mut cut.streams).find(|it| it.name == name)
    }

    /// Bytes (or the end) of a stream, if it is one that was cut.
    pub(super) fn cut_hears(
        &mut self,
        name: (u16, StreamId),
        bytes: Option<&[u8]>,
        effects: &mut Effects,
    ) -> bool {
        let Some(CutStream { core, .. }) = self.cut_stream(name) else { return false };
        if bytes.is_none_or(|bytes| core.data(Vec::new(), bytes.to_vec()).is_err()) {
            core.end();
            self.complete_cuts(effects);
        }
        true
    }

    /// Notes that a sender has learned of the cut. False if the stream was not cut.
    pub(super) fn cut_is_acknowledged(&mut self, name: (u16, StreamId)) -> bool {
        self.cut_stream(name).map(|stream| stream.is_acknowledged = true).is_some()
    }

    pub(super) fn cuts_lose_node(&mut self, node: u16, effects: &mut Effects) {
        let streams = self.home.cuts.iter_mut().flat_map(|cut| &mut cut.streams);
        for stream in streams.filter(|it| it.name.0 == node) {
            stream.core.end();
            stream.is_acknowledged = false;
        }
        self.complete_cuts(effects);
    }

    pub(super) fn complete_cuts(&mut self, effects: &mut Effects) {
        let is_complete = |cut: &mut Cut| cut.streams.iter().all(|it| it.core.has_ended());
        self.home.cuts.extract_if(.., is_complete).for_each(|cut| cut.return_data(effects));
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
            assert!(rests.add((node, StreamId(1)), bytes));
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
        let all = 0..100;
        let fifos: Vec<_> = all.map(|number| expect(&mut rests, number, b"x", &over)).collect();
        assert!(!rests.add((2, StreamId(1)), &vec![0; MAX_REST + 1]));
        let kept: Vec<usize> = fifos.iter().map(|fifo| rests.take(*fifo).len()).collect();
        assert_eq!(kept[..3], [1, MAX_REST - 99, 1]);
        assert_eq!(over.load(Ordering::Relaxed), 100);
    }
}
