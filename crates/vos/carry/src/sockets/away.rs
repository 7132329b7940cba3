//! Away's side: the pair of sockets that stands in for the real one.
//!
//! When the last descriptor of a socket is closed, the kernel forgets how much was left in it and whether it had been
//! shut down before; and both matter to others who have the real one. So we keep a copy of the program's end. Then
//! the kernel no longer tells of its closing: we look whether anybody has it, when the program has ended and after
//! growing pauses, and close the copy when nobody is found. Whoever has it nevertheless (it was passed on) is served
//! without the copy.

use std::io::IoSlice;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use dvs_sys::socket::{self, Ahead};

use super::holders::{self, Holder};
use super::relay::{End, MAX_REST, Relay, WINDOW, Way, events, in_band, is_broken, waiting};
use super::{MAX_SOCKET_DATA, Maker, SocketNote, Then};
use crate::core::{Backlog, INPUT_WINDOW};
use crate::messages::{ProgramKey, StreamId};

/// What is known of the program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Life {
    /// It will have the socket as this descriptor.
    Starting(u32),
    /// Its pid outside.
    Running(u32),
    Ended,
}

/// How far the end of one direction has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shut {
    No,
    /// It follows what waits.
    Behind,
    Done,
}

/// Our end of the pair, and what is known of the other.
pub(crate) struct StandIn {
    pub(super) end: End,
    /// The program's end.
    copy: Option<OwnedFd>,
    maker: Maker,
    life: Life,
    holder: Option<Holder>,
    input: Backlog<OwnedFd>,
    /// Input that home knows to be read.
    read: u64,
    /// Home wants back what was not.
    pub(super) recalled: bool,
    input_shut: Shut,
    /// Output that was sent, and that home has written.
    sent: u64,
    taken: u64,
    flushed: u64,
    /// The waiters for output, each with its total.
    flushes: Vec<(u64, Arc<Then>)>,
    /// So much more is sent without waiting for that: the program has ended.
    rest: usize,
    output_shut: Shut,
    /// Nobody reads at home.
    broken: bool,
    /// Home knows that nobody reads here.
    told_broken: bool,
    /// Nobody has the program's end any more.
    closed: bool,
}

impl StandIn {
    pub(super) fn new(end: End, copy: OwnedFd, number: u32, maker: Maker) -> StandIn {
        StandIn {
            end,
            copy: Some(copy),
            maker,
            life: Life::Starting(number),
            holder: None,
            input: Backlog::default(),
            read: 0,
            recalled: false,
            input_shut: Shut::No,
            sent: 0,
            taken: 0,
            flushed: 0,
            flushes: Vec::new(),
            rest: 0,
            output_shut: Shut::No,
            broken: false,
            told_broken: false,
            closed: false,
        }
    }

    /// The process that was last seen to have it.
    pub(super) fn holder(&self) -> Option<u32> {
        self.holder.map(|holder| holder.process)
    }

    /// Notes what was done with the program's end. True: it has stopped reading, which home does not know.
    fn notice(&mut self) -> bool {
        // Asked first: a closing looks the same, and is told from it by what follows.
        let unread = !self.told_broken && self.input_shut == Shut::No && is_broken(&self.end.fd);
        let events = events(&self.end.fd);
        if self.copy.is_none() && events & libc::POLLHUP != 0 {
            self.closed = true;
            return false;
        }
        if events & libc::POLLRDHUP != 0 && self.output_shut == Shut::No {
            self.output_shut = Shut::Behind;
        }
        self.told_broken |= unread;
        unread
    }

    /// Takes output as far as home has room; or says why it cannot go.
    fn take(
        &mut self,
        way: &Way,
        buffer: &mut [u8],
        notes: &mut Vec<SocketNote>,
    ) -> Result<(), String> {
        let fd = &self.end.fd;
        while !self.broken && (self.rest > 0 || self.sent - self.taken < WINDOW) && waiting(fd) > 0
        {
            in_band(fd)?;
            let failed = |error: dvs_sys::error::SysError| error.to_string();
            let (length, note) = match socket::look_ahead(fd, buffer, false).map_err(failed)? {
                Ahead::Plain(mut length) => {
                    if length > MAX_SOCKET_DATA {
                        let space = buffer.get_mut(..MAX_SOCKET_DATA).unwrap_or_default();
                        length = socket::look_at_whole(fd, space).map_err(failed)?;
                    }
                    let space = buffer.get_mut(..length).unwrap_or_default();
                    let length = socket::receive_now(fd, space).map_err(failed)?.length;
                    let bytes = space.get(..length).unwrap_or_default().to_vec();
                    (length, SocketNote::Data { bytes, parcel: None })
                }
                // One parcel at a time bounds the descriptors on their way.
                Ahead::Descriptors if self.rest == 0 && self.sent > self.taken => break,
                Ahead::Descriptors => match way.pack(&self.end, 0)? {
                    Some(packed) => packed,
                    None => break,
                },
            };
            if length == 0 {
                break;
            }
            self.sent += length as u64;
            self.rest = self.rest.saturating_sub(length);
            notes.push(note);
        }
        Ok(())
    }

    /// Input that has been read.
    fn total_read(&self) -> u64 {
        let written = self.input.written();
        match &self.copy {
            Some(copy) => written.saturating_sub(waiting(copy) as u64),
            // In this order: a closing with something unread sets the error before it empties the socket.
            None if socket::is_all_read(&self.end.fd)
                && events(&self.end.fd) & libc::POLLERR == 0 =>
            {
                written
            }
            None => self.read,
        }
    }

    /// Takes out of the program's end what was not read; how much was. Without the copy it has to stay there.
    fn take_back(&mut self, buffer: &mut [u8]) -> u64 {
        let unread = self.copy.as_ref().map_or(0, |copy| empty(copy, buffer));
        self.read = self.input.written().saturating_sub(unread as u64);
        self.input.restart_at(self.read);
        self.recalled = false;
        self.read
    }

    /// Nobody reads at home: from now on writing fails here.
    fn stop_reading(&mut self, reset: bool, buffer: &mut [u8]) {
        self.broken = true;
        // What is unread in our end when we close it is what gives the program ECONNRESET.
        if let Some(copy) = self.copy.as_ref().filter(|_| reset) {
            let _ = socket::send_now(copy, &[IoSlice::new(&[0])]);
        }
        socket::end_reading(&self.end.fd);
        if !reset {
            empty(&self.end.fd, buffer);
        }
    }

    /// Moves what can be moved; `may_recall`: no other node has copies of the input. True: it is over.
    fn pump(&mut self, way: &Way, buffer: &mut [u8], may_recall: bool) -> Result<bool, String> {
        let stopped_reading = !self.closed && self.notice();
        let mut notes = Vec::new();
        let taken = self.take(way, buffer, &mut notes);
        // Looked at after the output and told before it: who gets an answer finds the question gone.
        let read = self.total_read();
        if read > self.read {
            self.read = read;
            way.post(&self.end, SocketNote::Taken(read));
        }
        if !notes.is_empty() {
            way.send_outputs(self.end.program);
        }
        notes.into_iter().for_each(|note| way.post(&self.end, note));
        taken?;
        if stopped_reading {
            way.post(&self.end, SocketNote::Broken { reset: false });
        }
        let emptied = self.broken || waiting(&self.end.fd) == 0;
        if self.output_shut == Shut::Behind && emptied {
            self.output_shut = Shut::Done;
            way.post(&self.end, SocketNote::End);
        }
        if self.closed {
            return Ok(emptied);
        }
        if !self.recalled {
            match self.end.write(&mut self.input) {
                Ok(()) | Err(libc::EPIPE) => {}
                Err(errno) => return Err(std::io::Error::from_raw_os_error(errno).to_string()),
            }
        } else if may_recall {
            let read = self.take_back(buffer);
            way.post(&self.end, SocketNote::Recalled(read));
        }
        if self.input_shut != Shut::No && self.broken {
            return Ok(true);
        }
        if self.input_shut == Shut::Behind {
            self.input_shut = Shut::Done;
            socket::end_writing(&self.end.fd);
        }
        Ok(false)
    }
}

/// Drops what waits in a socket that nobody writes to now; how much it was.
fn empty(fd: &OwnedFd, buffer: &mut [u8]) -> usize {
    let mut total = 0;
    while waiting(fd) > 0 {
        match socket::receive_now(fd, buffer) {
            Ok(heard) if heard.length > 0 => total += heard.length,
            _ => break,
        }
    }
    total
}

impl Relay {
    /// A program is about to be started with it.
    pub(crate) fn enter_stand_in(&mut self, stand_in: StandIn) {
        let End { stream, inode, .. } = stand_in.end;
        self.remove_stand_in(stream);
        self.makers.lock().unwrap().insert(inode, stand_in.maker);
        self.shared.entry(inode).or_default().stand_in = Some(stream);
        self.way.post(&stand_in.end, SocketNote::Ready);
        self.stand_ins.insert(stream, stand_in);
        self.pump_stand_in(stream);
    }

    fn remove_stand_in(&mut self, stream: StreamId) {
        let Some(inode) = self.stand_ins.remove(&stream).map(|it| it.end.inode) else { return };
        self.makers.lock().unwrap().remove(&inode);
        self.shared.entry(inode).or_default().stand_in = None;
        self.changed.insert(inode);
    }

    /// Tells home these last notes, and forgets it.
    fn close_stand_in(&mut self, stream: StreamId, notes: &[SocketNote]) {
        if let Some(stand_in) = self.stand_ins.get(&stream) {
            let notes = notes.iter().cloned().chain([SocketNote::Closed]);
            notes.for_each(|note| self.way.post(&stand_in.end, note));
        }
        self.remove_stand_in(stream);
    }

    /// Ends the connection for all who have the real socket.
    fn fail_stand_in(&mut self, stream: StreamId) {
        self.close_stand_in(stream, &[SocketNote::End, SocketNote::Broken { reset: false }]);
    }

    pub(super) fn stand_in_hears(&mut self, stream: StreamId, note: SocketNote) {
        let Some(it) = self.stand_ins.get_mut(&stream) else { return };
        match note {
            SocketNote::Data { bytes, parcel } => {
                let limit = it.read + INPUT_WINDOW;
                if !self.way.unpack(&it.end, (bytes, parcel), (&mut it.input, limit)) {
                    return self.fail_stand_in(stream);
                }
            }
            SocketNote::Taken(total) => it.taken = total.clamp(it.taken, it.sent),
            SocketNote::Recall => it.recalled = true,
            SocketNote::End => it.input_shut = Shut::Behind,
            SocketNote::Broken { reset } => {
                it.stop_reading(reset, &mut self.buffer);
                it.flushes.clear();
            }
            SocketNote::Flushed(total) => {
                it.flushed = it.flushed.max(total);
                it.flushes.retain(|(other, _)| *other > total);
            }
            SocketNote::Shutdown => {
                // Programs placed from here may have output under way, too.
                let inode = it.end.inode;
                if !self.begin_shutdown(inode) {
                    self.stand_ins.get(&stream).inspect(|it| socket::end_reading(&it.end.fd));
                }
            }
            SocketNote::Closed => return self.remove_stand_in(stream),
            SocketNote::Ready
            | SocketNote::Recalled(_)
            | SocketNote::Killed
            | SocketNote::Flush(_)
            | SocketNote::Returned { .. } => {}
        }
        self.stand_in_happened(stream);
    }

    /// Holds `waiter` until the output of the stand-in with this inode has reached the real socket.
    pub(crate) fn flush(&mut self, inode: u64, waiter: Arc<Then>) {
        let stream = self.shared.get(&inode).and_then(|shared| shared.stand_in);
        let Some(it) = stream.and_then(|stream| self.stand_ins.get_mut(&stream)) else { return };
        let total = it.sent + waiting(&it.end.fd) as u64;
        if total > it.flushed && !it.broken {
            it.flushes.push((total, waiter));
            self.way.post(&it.end, SocketNote::Flush(total));
        }
    }

    /// Somebody has used it, and may close it next.
    pub(super) fn stand_in_happened(&mut self, stream: StreamId) {
        if let Some(stand_in) = self.stand_ins.get_mut(&stream).filter(|it| it.copy.is_some()) {
            stand_in.end.look_soon(&mut self.next_look);
        }
        self.pump_stand_in(stream);
    }

    /// Moves what can be moved.
    pub(super) fn pump_stand_in(&mut self, stream: StreamId) {
        let Some(stand_in) = self.stand_ins.get(&stream) else { return };
        // What was handed on from here comes back first.
        let may_recall = stand_in.recalled && !self.recall_copies(stand_in.end.inode);
        let Some(stand_in) = self.stand_ins.get_mut(&stream) else { return };
        match stand_in.pump(&self.way, &mut self.buffer, may_recall) {
            Ok(false) => {}
            Ok(true) => self.close_stand_in(stream, &[]),
            Err(why) => {
                self.explain(stream, &why);
                self.fail_stand_in(stream);
            }
        }
    }

    /// Closes our copy of the program's end if nobody else is seen to have it.
    pub(super) fn look_at_stand_in(&mut self, stream: StreamId) {
        let Some(it) = self.stand_ins.get_mut(&stream).filter(|it| it.copy.is_some()) else {
            return;
        };
        let inode = it.end.inode;
        let program = match it.life {
            Life::Starting(_) => return,
            Life::Running(process) => Some(process),
            Life::Ended => None,
        };
        let handed_on = self.shared.get(&inode).is_some_and(|shared| !shared.reals.is_empty());
        let mut held = handed_on || it.holder.is_some_and(|holder| holder.has(inode));
        if !held && let Some(holder) = holders::find(inode, program, self.way.host.reaper()) {
            (it.holder, held) = (Some(holder), true);
        }
        if held {
            it.end.look_later(&mut self.next_look);
        }
        // The last thing that the copy is needed for.
        self.pump_stand_in(stream);
        if let Some(stand_in) = self.stand_ins.get_mut(&stream).filter(|_| !held) {
            stand_in.copy = None;
            self.pump_stand_in(stream);
        }
    }

    fn stand_ins_of(&self, program: ProgramKey) -> Vec<StreamId> {
        let ends = self.stand_ins.values().map(|stand_in| &stand_in.end);
        ends.filter(|end| end.program == program).map(|end| end.stream).collect()
    }

    /// The program exists; `process` is its pid outside.
    pub(crate) fn body_exists(&mut self, program: ProgramKey, process: u32) {
        for it in self.stand_ins.values_mut().filter(|it| it.end.program == program) {
            if let Life::Starting(number) = it.life {
                (it.life, it.holder) = (Life::Running(process), Some(Holder { process, number }));
                it.end.look_soon(&mut self.next_look);
            }
        }
    }

    /// A signal has ended it.
    pub(crate) fn body_killed(&self, program: ProgramKey) {
        for stand_in in self.stand_ins.values().filter(|it| it.end.program == program) {
            self.way.post(&stand_in.end, SocketNote::Killed);
        }
    }

    /// It has ended: sends all that it wrote, and says what it read and what is closed with it.
    pub(crate) fn body_ended(&mut self, program: ProgramKey) {
        for stream in self.stand_ins_of(program) {
            self.stand_ins.entry(stream).and_modify(|it| {
                (it.life, it.rest) = (Life::Ended, waiting(&it.end.fd).min(MAX_REST));
            });
            self.pump_stand_in(stream);
            self.look_at_stand_in(stream);
        }
    }

    /// It never ran here.
    pub(crate) fn discard(&mut self, program: ProgramKey) {
        self.stand_ins_of(program).into_iter().for_each(|it| self.close_stand_in(it, &[]));
    }
}
