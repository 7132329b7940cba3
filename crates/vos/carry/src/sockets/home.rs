//! Home's side: the real socket of a placed program.
//!
//! Several placed programs can have the same one, and any of them may read. So only one at a time has copies of what
//! waits in it; if that one does not read them, they are recalled, and the next has its turn.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use dvs_sys::socket::{self, Ahead};

use super::relay::{End, MAX_REST, Relay, WINDOW, Way, events, in_band, is_broken, waiting};
use super::{MAX_SOCKET_DATA, SocketNote, Then};
use crate::core::{Backlog, InputSender, SentBytes};
use crate::messages::{ProgramKey, StreamId};

/// The real socket, for one program.
pub(crate) struct Real {
    /// First, so that it is closed before the program's end is shown.
    pub(super) end: End,
    output: Backlog<OwnedFd>,
    input: InputSender,
    sent: SentBytes,
    /// The stand-in exists, and somebody has it.
    open: bool,
    /// Its copies have been asked back.
    recalled: bool,
    /// The other side knows that writing fails.
    told_broken: bool,
    /// The stand-in was shut down, and all of its output has arrived.
    output_ended: bool,
    has_requested_shutdown: bool,
    /// Behind the output follows the closing.
    closing: bool,
    /// So many reasons hold the output back.
    held: u32,
    killed: bool,
    /// The program's end waits until so much is written.
    drain: Option<(u64, Arc<Then>)>,
    /// The totals of output whose flush the target has requested.
    flushes: Vec<u64>,
    _exported: Arc<()>,
}

impl Real {
    pub(super) fn new(end: End, exported: Arc<()>) -> Real {
        Real {
            end,
            output: Backlog::default(),
            input: InputSender::new(),
            sent: SentBytes::default(),
            open: false,
            recalled: false,
            told_broken: false,
            output_ended: false,
            has_requested_shutdown: false,
            closing: false,
            held: 0,
            killed: false,
            drain: None,
            flushes: Vec::new(),
            _exported: exported,
        }
    }

    /// Its number.
    pub(crate) fn stream(&self) -> StreamId {
        self.end.stream
    }

    pub(super) fn has_ended_output(&self) -> bool {
        self.output_ended || self.closing || self.told_broken
    }

    pub(super) fn is_flushed(&self) -> bool {
        self.output.is_empty()
    }

    /// Whether to send [`SocketNote::Shutdown`] now. True at most once.
    pub(super) fn request_shutdown(&mut self) -> bool {
        self.open
            && !self.has_ended_output()
            && !std::mem::replace(&mut self.has_requested_shutdown, true)
    }

    /// Whether the other node may have copies of what waits in it.
    fn has_turn(&self) -> bool {
        self.open && (self.recalled || self.input.outstanding() > 0)
    }

    fn recall(&mut self, way: &Way) {
        if !std::mem::replace(&mut self.recalled, true) {
            way.post(&self.end, SocketNote::Recall);
        }
    }

    /// False: the connection has to end.
    fn write(&mut self, way: &Way) -> bool {
        let before = self.output.written();
        match self.end.write(&mut self.output) {
            Ok(()) => {}
            Err(libc::EPIPE) => self.output.restart_at(self.output.received()),
            Err(_) => return false,
        }
        if self.output.written() > before && self.open {
            way.post(&self.end, SocketNote::Taken(self.output.written()));
        }
        true
    }

    /// Tells how the connection has ended, if it has.
    fn tell_ends(&mut self, way: &Way) {
        // In this order: of a closing the other side must not hear the end alone, which would hide a reset.
        let ended = events(&self.end.fd) & libc::POLLRDHUP != 0;
        if !self.told_broken && is_broken(&self.end.fd) {
            self.told_broken = true;
            let reset = events(&self.end.fd) & libc::POLLERR != 0;
            way.post(&self.end, SocketNote::Broken { reset });
        }
        if ended && !self.recalled && waiting(&self.end.fd) == 0 && self.input.end() {
            way.post(&self.end, SocketNote::End);
        }
    }

    /// Sends copies of what is new in it; or says why they cannot go.
    fn copy(&mut self, way: &Way, buffer: &mut [u8]) -> Result<(), String> {
        let (skip, wanted) = (self.input.outstanding(), self.input.wanted());
        if self.recalled || wanted == 0 || waiting(&self.end.fd) <= skip {
            return Ok(());
        }
        in_band(&self.end.fd)?;
        match socket::look_ahead(&self.end.fd, buffer, false) {
            Ok(Ahead::Plain(length)) => {
                let fresh = buffer.get(skip..length.min(skip + wanted)).unwrap_or_default();
                self.sent.push(fresh);
                for bytes in fresh.chunks(MAX_SOCKET_DATA) {
                    self.input.sent(bytes.len());
                    way.post(&self.end, SocketNote::Data { bytes: bytes.to_vec(), parcel: None });
                }
            }
            Ok(Ahead::Descriptors) if skip == 0 => {
                if let Some((length, note)) = way.pack(&self.end, libc::MSG_PEEK)? {
                    self.input.sent(length);
                    if let SocketNote::Data { bytes, .. } = &note {
                        self.sent.push(bytes);
                    }
                    way.post(&self.end, note);
                }
            }
            // They have been sent; or somebody else has emptied it.
            Ok(Ahead::Descriptors) | Err(_) => {}
        }
        Ok(())
    }

    /// Takes out what the program has read.
    fn discard(&mut self, length: usize, way: &Way) {
        let read = |buffer: &mut [u8]| {
            socket::receive_now(&self.end.fd, buffer).map_or(0, |heard| heard.length)
        };
        if !self.sent.take_out((length, self.input.outstanding()), read) {
            way.double_read(self.end.program);
        }
    }
}

impl Relay {
    /// A program that has it is being placed.
    pub(crate) fn enter_real(&mut self, real: Real) {
        self.shared.entry(real.end.inode).or_default().reals.push_back(real.end.stream);
        self.reals.insert(real.end.stream, real);
    }

    fn remove_real(&mut self, stream: StreamId) {
        let Some(real) = self.reals.remove(&stream) else { return };
        let inode = real.end.inode;
        let shared = self.shared.entry(inode).or_default();
        shared.reals.retain(|other| *other != stream);
        let stand_in = shared.stand_in;
        self.continue_shutdown(inode, Some(&real.end.fd));
        drop(real);
        if let Some(stand_in) = stand_in {
            // We may have been the last who had it.
            self.look_at_stand_in(stand_in);
        }
        self.changed.insert(inode);
    }

    /// Ends the connection for all who have the socket.
    fn fail_real(&mut self, stream: StreamId) {
        if let Some(real) = self.reals.get(&stream) {
            socket::end_reading(&real.end.fd);
            socket::end_writing(&real.end.fd);
            self.way.post(&real.end, SocketNote::Closed);
        }
        self.remove_real(stream);
    }

    /// The open ones of a socket, in the order of their turns.
    fn open_reals(&self, inode: u64) -> impl Iterator<Item = &Real> {
        let streams = self.shared.get(&inode).into_iter().flat_map(|shared| &shared.reals);
        streams.filter_map(|stream| self.reals.get(stream)).filter(|real| real.open)
    }

    fn with_copies(&self, inode: u64) -> Option<StreamId> {
        self.open_reals(inode).find(|real| real.has_turn()).map(Real::stream)
    }

    /// Asks back all copies of what waits in a socket. False: there are none.
    pub(super) fn recall_copies(&mut self, inode: u64) -> bool {
        let real = self.with_copies(inode).and_then(|stream| self.reals.get_mut(&stream));
        real.map(|real| real.recall(&self.way)).is_some()
    }

    /// Who may be sent input now.
    fn turn(&self, inode: u64) -> Option<StreamId> {
        let stand_in = self.shared.get(&inode)?.stand_in.and_then(|it| self.stand_ins.get(&it));
        if stand_in.is_some_and(|stand_in| stand_in.recalled) {
            return None;
        }
        self.with_copies(inode).or_else(|| self.open_reals(inode).next().map(Real::stream))
    }

    pub(super) fn real_hears(&mut self, stream: StreamId, note: SocketNote) {
        let Some(real) = self.reals.get_mut(&stream) else { return };
        let inode = real.end.inode;
        match note {
            SocketNote::Ready if !real.closing => {
                real.open = true;
                real.input.ready();
                if let Some(other) = self.with_copies(inode).and_then(|it| self.reals.get_mut(&it))
                {
                    other.end.look_soon(&mut self.next_look);
                }
            }
            SocketNote::Data { bytes, parcel } => {
                let limit = real.output.written() + WINDOW + (MAX_SOCKET_DATA + MAX_REST) as u64;
                if !self.way.unpack(&real.end, (bytes, parcel), (&mut real.output, limit)) {
                    return self.fail_real(stream);
                }
            }
            SocketNote::Taken(total) => {
                let Ok(more) = real.input.consumed(total) else { return self.fail_real(stream) };
                real.discard(more, &self.way);
                // It keeps its turn; and where somebody reads, those who do not shall have short ones.
                for other in self.shared.get(&inode).into_iter().flat_map(|shared| &shared.reals) {
                    self.reals.entry(*other).and_modify(|other| other.end.put_off());
                }
                self.changed.insert(inode);
            }
            SocketNote::Recalled(total) => {
                let Ok(more) = real.input.recalled(total) else { return self.fail_real(stream) };
                real.discard(more, &self.way);
                real.recalled = false;
                let reals = &mut self.shared.entry(inode).or_default().reals;
                reals.retain(|other| *other != stream);
                reals.push_back(stream);
                self.changed.insert(inode);
            }
            SocketNote::End => {
                real.output_ended = true;
                self.begin_shutdown(inode);
            }
            SocketNote::Broken { .. } => socket::end_reading(&real.end.fd),
            SocketNote::Killed => real.killed = true,
            SocketNote::Flush(total) => real.flushes.push(total),
            SocketNote::Closed => {
                (real.open, real.closing) = (false, true);
                self.changed.insert(inode);
            }
            SocketNote::Ready
            | SocketNote::Recall
            | SocketNote::Returned { .. }
            | SocketNote::Flushed(_)
            | SocketNote::Shutdown => {}
        }
        self.pump_real(stream);
    }

    /// Moves what can be moved.
    pub(super) fn pump_real(&mut self, stream: StreamId) {
        self.transfer_real(stream);
        let Some(real) = self.reals.get_mut(&stream) else { return };
        let (inode, written) = (real.end.inode, real.output.written());
        if let Some(total) = real.flushes.extract_if(.., |total| *total <= written).max() {
            // The socket may be a stand-in itself.
            let answer = self.way.post_later(&real.end, SocketNote::Flushed(total));
            self.flush(inode, Arc::new(answer));
        }
        self.continue_shutdown(inode, None);
    }

    fn transfer_real(&mut self, stream: StreamId) {
        let turn = self.reals.get(&stream).and_then(|real| self.turn(real.end.inode));
        let Some(real) = self.reals.get_mut(&stream) else { return };
        if real.held == 0 {
            if !real.write(&self.way) {
                return self.fail_real(stream);
            }
            if real.closing && real.output.is_empty() {
                return self.remove_real(stream);
            }
        }
        // Natively one that is killed may have been waiting for room, and its end waits for no reader.
        let (written, killed) = (real.output.written(), real.killed && real.held == 0);
        drop(real.drain.take_if(|(mark, _)| written >= *mark || killed));
        if !real.open {
            return;
        }
        real.tell_ends(&self.way);
        if turn != Some(stream) {
            return;
        }
        match real.copy(&self.way, &mut self.buffer) {
            Ok(()) if real.has_turn() => real.end.look_later(&mut self.next_look),
            Ok(()) => {}
            Err(why) => {
                self.explain(stream, &why);
                self.fail_real(stream);
            }
        }
    }

    /// Copies have not been read for a while: they are recalled if another program may want them, or has read them.
    pub(super) fn look_at_real(&mut self, stream: StreamId) {
        let Some(real) = self.reals.get(&stream).filter(|real| real.has_turn()) else { return };
        let wanted = self.open_reals(real.end.inode).nth(1).is_some()
            || waiting(&real.end.fd) < real.input.outstanding();
        let Some(real) = self.reals.get_mut(&stream) else { return };
        if wanted {
            real.recall(&self.way);
        } else {
            real.end.look_later(&mut self.next_look);
        }
    }

    fn reals_of(&self, program: ProgramKey) -> Vec<StreamId> {
        self.reals.values().filter(|real| real.end.program == program).map(Real::stream).collect()
    }

    fn change_reals(&mut self, program: ProgramKey, change: impl Fn(&mut Real)) {
        for stream in self.reals_of(program) {
            self.reals.entry(stream).and_modify(&change);
            self.pump_real(stream);
        }
    }

    /// All that the ended program wrote has come; `then` follows when it is written.
    pub(crate) fn drain(&mut self, program: ProgramKey, then: Then) {
        let then = Arc::new(then);
        self.change_reals(program, |it| it.drain = Some((it.output.received(), Arc::clone(&then))));
    }

    /// See [`crate::Exporter::hold`].
    pub(crate) fn hold(&mut self, program: ProgramKey) {
        self.change_reals(program, |real| real.held += 1);
    }

    /// See [`crate::Exporter::release`].
    pub(crate) fn release(&mut self, program: ProgramKey) {
        self.change_reals(program, |real| real.held = real.held.saturating_sub(1));
    }

    /// The program was not placed.
    pub(crate) fn withdraw(&mut self, program: ProgramKey) {
        self.reals_of(program).into_iter().for_each(|stream| self.remove_real(stream));
    }
}
