//! Streams from the writers' end of a FIFO, on this or another node, into the FIFO (see
//! [`crate::fifo`]), and ends of it that are lent to readers of other nodes. They belong to no program: nothing is drained at a program's end.

use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};

use dvs_sys::descriptor::set_nonblocking;

use super::Engine;
use crate::classify::TREE_DEVICE;
use crate::fifo::bridge::Bridge;
use crate::fifo::{FifoEnd, FifoHost, FifoId, Opened, Opener};
use crate::messages::{CarryMessage, DescriptionId, FileAttributes, ProgramKey, StreamId};

/// Called when a stream is over. Under the engine's lock: it must not wait.
pub(super) type Over = Box<dyn FnOnce() + Send>;

/// Called when nobody reads a stream's FIFO; likewise.
pub(crate) type Unread = Box<dyn Fn() + Send>;

/// The bridge of FIFOs, where there is one.
#[derive(Default)]
pub(crate) struct Fifos(OnceLock<Arc<Bridge>>);

impl Fifos {
    pub(crate) fn get(&self) -> Option<&Arc<Bridge>> {
        self.0.get()
    }
}

/// No program has this number.
fn nobody(home: u16) -> ProgramKey {
    ProgramKey { home, number: u64::MAX }
}

impl Engine {
    /// From now on FIFOs reach over nodes.
    pub(crate) fn bridge_fifos(&self, registrar: u16, host: Arc<dyn FifoHost>) {
        self.lock().home.can_pause = host.tracks_peers();
        let bridge = Bridge::new(registrar, host, self.weak());
        let _ = self.fifos.0.set(bridge);
    }

    pub(super) fn report_fifo_overflow(&self) {
        self.fifos.get().inspect(|bridge| bridge.report_overflow(super::unread::MAX_REST));
    }

    /// Lets placed programs write again to the FIFOs that have got a reader.
    pub(crate) fn resume_placed_writers(&self) {
        self.locked(super::State::home_resume_idle);
    }

    /// See [`crate::Carrier::fifo_opening`].
    pub(crate) fn fifo_opening(
        &self,
        fifo: FifoId,
        end: FifoEnd,
        opener: Opener,
        attributes: FileAttributes,
    ) -> Opened {
        self.fifos.get().map_or(Ok(None), |bridge| bridge.opening(fifo, end, opener, attributes))
    }

    /// Where the FIFO is read: keeps an end of it for a reader of another node.
    pub(crate) fn lend_fifo(&self, to: u16, fifo: FifoId, end: OwnedFd) -> Option<DescriptionId> {
        let program = nobody(self.config.node);
        self.locked(|state, _| {
            if !state.home_has_room(1) {
                return None;
            }
            let lent = state.home_reader(to, program, end, (TREE_DEVICE, fifo.number)).ok();
            state.home_finished(program);
            lent
        })
    }

    /// Whether a program of another node reads this node's FIFO.
    pub(crate) fn has_lent_fifo(&self, fifo: FifoId) -> bool {
        self.locked(|state, _| state.home_keeps((TREE_DEVICE, fifo.number)))
    }

    /// Opens an end of a FIFO of the tree; `None`: not possible, or FIFOs are not bridged.
    pub(crate) fn open_fifo(&self, inode: u64, end: FifoEnd, flags: i32) -> Option<OwnedFd> {
        // Numbers of the tree are never used twice, so the generation is always this.
        let fifo = FifoId { number: inode, generation: 0 };
        self.fifos.get()?.open(fifo, end, flags).ok()
    }

    /// Sends one message, perhaps to this node.
    pub(crate) fn send(&self, to: u16, message: CarryMessage) {
        self.locked(|state, effects| {
            if !state.stopped {
                effects.post(to, message);
            }
        });
    }

    /// Where the FIFO is read: begins a stream into it from the writers of a node.
    pub(crate) fn fifo_output(
        &self,
        writer: u16,
        fifo: OwnedFd,
        unread: Unread,
    ) -> Option<(StreamId, u64)> {
        let program = nobody(self.config.node);
        self.locked(|state, _| {
            if !state.home_has_room(1) {
                return None;
            }
            let started = state.home_output(writer, program, fifo, false).ok();
            state.home_finished(program);
            state.home_into_fifo(started?.0, unread);
            started
        })
    }

    /// Whether the FIFO of a stream has a reader; `None`: the stream is over.
    pub(crate) fn is_fifo_read(&self, stream: StreamId) -> Option<bool> {
        self.locked(|state, _| state.home_descriptor(stream).map(|fd| !super::no_reader(fd)))
    }

    /// Where the writers are: sends what can be sent now. Whether the stream goes on.
    pub(crate) fn pump_fifo(&self, reader: u16, stream: StreamId) -> bool {
        self.locked(|state, effects| {
            state.away_pump(reader, stream, effects);
            state.away_knows(reader, stream)
        })
    }

    /// Where the writers are: ends a stream that was cut.
    pub(crate) fn sever_fifo(&self, reader: u16, stream: StreamId) {
        self.locked(|state, effects| state.away_broken(reader, stream, effects));
    }

    /// Lets a stream go on whose FIFO was without a reader.
    pub(crate) fn resume_fifo(&self, stream: StreamId) {
        self.locked(|state, effects| state.home_resume(stream, effects));
    }

    /// Ends streams instead. What `reader` finds in the FIFO goes back to one of the writers' nodes.
    pub(crate) fn cut_fifo(&self, streams: &[StreamId], reader: Option<OwnedFd>) {
        self.locked(|state, effects| {
            let piped = reader.map(|reader| state.empty_pipe(&reader)).unwrap_or_default();
            state.home_cut(streams, piped, effects);
        });
    }

    /// Where the writers are: whether unread data has come back.
    pub(crate) fn has_unread_fifo(&self, fifo: FifoId) -> bool {
        self.locked(|state, _| state.away.rests.contains(fifo))
    }

    /// Where the writers are: drops what was not read of them.
    pub(crate) fn forget_fifo(&self, fifo: FifoId) {
        self.locked(|state, _| state.away.rests.take(fifo));
    }

    /// Where the writers are: begins to empty their end.
    pub(crate) fn fifo_input(
        &self,
        (reader, stream): (u16, StreamId),
        (fifo, end): (FifoId, OwnedFd),
        credit: u64,
        over: Over,
    ) -> bool {
        use std::os::fd::AsFd;
        if set_nonblocking(end.as_fd(), true).is_err() {
            return false;
        }
        self.locked(|state, effects| {
            // It is sent when the stream exists.
            effects.ask_for_credit(reader, stream, credit);
            state.away_has_room(1)
                && state
                    .away_fifo((reader, stream), nobody(reader), (fifo, end), credit, over, effects)
                    .is_ok()
        })
    }
}
