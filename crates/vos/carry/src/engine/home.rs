//! Home's side: real pipes, terminals and files.

use std::collections::HashMap;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use dvs_sys::error::SysError;
use dvs_sys::pipe;

use super::fifos::Unread;
use super::files::{Description, Waiting};
use super::readers::{Pipe, Reader};
use super::terminals::Typed;
use super::unread::Cut;
use super::{Effects, IN, ONCE, OUT, State, Watched, room};
use crate::core::{InputSender, MAX_SLOTS, OutputReceiver, SentBytes};
use crate::messages::{CarryMessage, DescriptionId, MAX_STREAM_DATA, ProgramKey, StreamId};

/// Bytes that a terminal is trusted to take soon once it is writable.
const TERMINAL_ROOM: usize = 16 << 10;
/// The largest pipe that a program gets without privileges (`pipe-max-size`).
const MAX_CHOSEN: usize = 1 << 20;

/// How a drain ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DrainOutcome {
    /// All that the body wrote is in home's pipes and terminals, or nobody reads it.
    Drained,
    /// The other node is gone before it had sent everything. What had arrived is written.
    Lost,
}

/// Called when a drain ends.
pub(crate) type Done = Box<dyn FnOnce(DrainOutcome) + Send>;

enum Kind {
    Output {
        core: OutputReceiver,
        terminal: bool,
    },
    Input {
        core: InputSender,
        pipe: Pipe,
        /// What was sent and not read has been asked back.
        recalled: bool,
        copy: SentBytes,
    },
}

pub(crate) struct Stream {
    to: u16,
    program: ProgramKey,
    fd: OwnedFd,
    key: u64,
    /// What `fd` is watched for.
    events: u32,
    kind: Kind,
    /// Of a FIFO: whom to tell that nobody reads.
    unread: Option<Unread>,
    /// That was told; `fd` is not watched.
    paused: bool,
    /// A placed program's output to a FIFO, which can get another reader.
    outlives_readers: bool,
    /// That FIFO has no reader, and `fd` is not watched until the program writes or closes.
    is_idle: bool,
    /// The target has been told that the FIFO has no reader.
    is_target_paused: bool,
    /// See [`State::home_rest`].
    rest: Option<(u64, usize)>,
    /// Whether its pipe stands in for one of a further node, once that matters.
    goes_on: Option<bool>,
}

impl Stream {
    /// Makes a full pipe larger if a body's output would natively have fitted: its parent may wait before it reads.
    /// Our writes leave other gaps in pages than the body's, and it may have chosen a capacity.
    fn make_room(&self) {
        let (Kind::Output { core, terminal: false }, fd) = (&self.kind, &self.fd) else { return };
        let (to_come, chosen) = match self.rest {
            Some((mark, chosen)) if !core.passed(mark) => (core.short_of(mark), chosen),
            // One that lives may be waiting to write its last byte.
            None if core.wants_writable() && core.leaves_gaps() => {
                (core.short_of(core.mark()) + 1, 0)
            }
            _ => return,
        };
        if room(fd) != Some(0) {
            return;
        }
        let (Ok(capacity), Ok(used)) = (pipe::capacity(fd), pipe::available(fd)) else { return };
        let native = capacity.min(MAX_SLOTS * pipe::PAGE).max(chosen).min(MAX_CHOSEN);
        if used.saturating_add(to_come) <= native && capacity < 2 * native {
            // Which wakes who waits for room.
            let _ = pipe::set_capacity(fd, 2 * native).or_else(|_| pipe::set_capacity(fd, native));
        }
    }
}

#[derive(Default)]
pub(super) struct Placed {
    pub(super) to: u16,
    streams: Vec<StreamId>,
    pub(super) descriptions: Vec<DescriptionId>,
    /// The other side has sent everything; how far each stream must be written.
    marks: Option<Vec<(StreamId, u64)>>,
    /// Offsets that are being set and files that are being closed (see `offsets`).
    pub(super) moving: usize,
    /// It has sockets, which are drained after all else.
    sockets: bool,
    lost: bool,
    done: Option<Done>,
}

/// Tables of home's side.
#[derive(Default)]
pub(super) struct Home {
    pub(super) streams: HashMap<StreamId, Stream>,
    /// Streams into FIFOs that nobody reads any more.
    pub(super) cuts: Vec<Cut>,
    pub(super) descriptions: HashMap<DescriptionId, Description>,
    /// What is typed into terminals, by their output's stream.
    pub(super) keyboards: HashMap<StreamId, Typed>,
    /// The sizes that programs elsewhere have given their terminals last, likewise.
    pub(super) sizes: HashMap<StreamId, crate::TerminalSize>,
    /// Pipes that are read on demand.
    pub(super) readers: HashMap<DescriptionId, Reader>,
    /// Requests for pipes of a third node, by asker: that node and the number there.
    pub(super) passed_on: HashMap<(u16, u64), (u16, u64)>,
    /// Pipes of which a program elsewhere is sent something ahead, each to one.
    pub(super) ahead: HashMap<Pipe, StreamId>,
    pub(super) programs: HashMap<ProgramKey, Placed>,
    /// Programs whose output is held back, and how many times.
    held: HashMap<ProgramKey, u32>,
    /// Locks that a thread waits for, by asker and request.
    pub(super) waiting_locks: HashMap<(u16, u64), Waiting>,
    /// See [`crate::Carrier::on_double_read`].
    on_double_read: Option<Arc<dyn Fn(ProgramKey) + Send + Sync>>,
    /// Whether all nodes understand [`CarryMessage::StreamPaused`].
    pub(super) can_pause: bool,
    next: u64,
}

impl Home {
    /// Numbers of this node alone: of two nodes that place programs on each other each numbers its own
    /// streams, and a message about one must not be taken for one about the other's.
    pub(super) fn new(node: u16) -> Self {
        Home { next: u64::from(node) << StreamId::OWN_BITS, ..Home::default() }
    }

    pub(super) fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    pub(super) fn placed(&mut self, program: ProgramKey, to: u16) -> &mut Placed {
        let placed = self.programs.entry(program).or_default();
        placed.to = to;
        placed
    }
}

impl State {
    pub(crate) fn home_double_read(&self, program: ProgramKey, effects: &mut Effects) {
        if let Some(report) = self.home.on_double_read.clone() {
            effects.callbacks.push(Box::new(move || report(program)));
        }
    }

    pub(crate) fn home_on_double_read(&mut self, report: Arc<dyn Fn(ProgramKey) + Send + Sync>) {
        self.home.on_double_read = Some(report);
    }

    /// Whether a program elsewhere is sent this pipe ahead.
    pub(crate) fn home_sends_ahead(&self, pipe: Pipe) -> bool {
        self.home.ahead.contains_key(&pipe)
    }

    /// Whether the node's tables have room for one program's descriptors.
    pub(crate) fn home_has_room(&self, descriptors: usize) -> bool {
        !self.stopped
            && self.streams() + descriptors <= super::MAX_STREAMS
            && self.home.descriptions.len() + self.home.readers.len() + descriptors
                <= super::MAX_DESCRIPTIONS
    }

    /// Starts an output stream into `fd`, non-blocking and our own: its number and first credit.
    pub(crate) fn home_output(
        &mut self,
        to: u16,
        program: ProgramKey,
        fd: OwnedFd,
        terminal: bool,
    ) -> Result<(StreamId, u64), SysError> {
        let free = if terminal { TERMINAL_ROOM } else { room(&fd).unwrap_or(0) };
        let core = OutputReceiver::new(free);
        let credit = core.granted();
        let events = if core.wants_writable() { OUT } else { 0 };
        let stream = StreamId(self.home.number());
        let key = self.watch(&fd, events, Watched::Home(stream))?;
        let kind = Kind::Output { core, terminal };
        let new = Stream {
            to,
            program,
            fd,
            key,
            events,
            kind,
            unread: None,
            paused: false,
            outlives_readers: false,
            is_idle: false,
            is_target_paused: false,
            rest: None,
            goes_on: None,
        };
        self.home.streams.insert(stream, new);
        self.home.placed(program, to).streams.push(stream);
        Ok((stream, credit))
    }

    /// Starts an input stream from `fd`, non-blocking and our own.
    pub(crate) fn home_input(
        &mut self,
        to: u16,
        program: ProgramKey,
        fd: OwnedFd,
        pipe: Pipe,
    ) -> Result<StreamId, SysError> {
        let stream = StreamId(self.home.number());
        let key = self.watch(&fd, ONCE, Watched::Home(stream))?;
        let kind = Kind::Input {
            core: InputSender::new(),
            pipe,
            recalled: false,
            copy: SentBytes::default(),
        };
        self.home.ahead.insert(pipe, stream);
        let new = Stream {
            to,
            program,
            fd,
            key,
            events: ONCE,
            kind,
            unread: None,
            paused: false,
            outlives_readers: false,
            is_idle: false,
            is_target_paused: false,
            rest: None,
            goes_on: None,
        };
        self.home.streams.insert(stream, new);
        self.home.placed(program, to).streams.push(stream);
        Ok(stream)
    }

    /// A number for a socket.
    pub(crate) fn home_stream_number(&mut self) -> StreamId {
        StreamId(self.home.number())
    }

    /// A program has a socket.
    pub(crate) fn home_socket(&mut self, to: u16, program: ProgramKey) {
        self.home.placed(program, to).sockets = true;
    }

    /// Whether it has.
    pub(crate) fn home_has_sockets(&self, program: ProgramKey) -> bool {
        self.home.programs.get(&program).is_some_and(|placed| placed.sockets)
    }

    /// Keeps a description for the other side.
    pub(crate) fn home_description(
        &mut self,
        to: u16,
        program: ProgramKey,
        fd: OwnedFd,
        origin: Option<Arc<crate::SharedDescription>>,
    ) -> DescriptionId {
        let number = DescriptionId(self.home.number());
        self.home.descriptions.insert(
            number,
            Description {
                to,
                program,
                file: Arc::new(File::from(fd)),
                lock: Arc::default(),
                origin,
                loan: None,
            },
        );
        self.home.placed(program, to).descriptions.push(number);
        number
    }

    pub(super) fn home_knows_output(&self, from: u16, stream: StreamId) -> bool {
        self.home
            .streams
            .get(&stream)
            .is_some_and(|found| found.to == from && matches!(found.kind, Kind::Output { .. }))
    }

    pub(super) fn home_knows_input(&self, from: u16, stream: StreamId) -> bool {
        self.home
            .streams
            .get(&stream)
            .is_some_and(|found| found.to == from && matches!(found.kind, Kind::Input { .. }))
    }

    fn own(&mut self, from: u16, stream: StreamId) -> Option<&mut Stream> {
        self.home.streams.get_mut(&stream).filter(|found| found.to == from)
    }

    fn home_remove(&mut self, stream: StreamId, effects: &mut Effects) {
        if let Some(to) = self.home_goes_to(stream) {
            self.home_keyboard_gone(stream, to, effects);
        }
        if let Some(removed) = self.home.streams.remove(&stream) {
            self.watched.remove(&removed.key);
            let _ = self.epoll.remove(&removed.fd);
            if let Kind::Input { pipe, .. } = removed.kind {
                self.home.ahead.remove(&pipe);
                self.home_recalled_all(pipe, effects);
            }
        }
        self.answer_flushes(stream, effects);
    }

    pub(super) fn home_output_core(&self, stream: StreamId) -> Option<&OutputReceiver> {
        match &self.home.streams.get(&stream)?.kind {
            Kind::Output { core, .. } => Some(core),
            Kind::Input { .. } => None,
        }
    }

    /// The descriptor that a placed program's output goes to.
    pub(super) fn home_program_output(&self, stream: StreamId) -> Option<&OwnedFd> {
        self.home.streams.get(&stream).filter(|it| it.unread.is_none()).map(|it| &it.fd)
    }

    /// Resumes the idle streams whose FIFO has a reader again.
    pub(super) fn home_resume_idle(&mut self, effects: &mut Effects) {
        let idle = self.home.streams.iter().filter(|(_, it)| it.is_idle);
        for stream in Vec::from_iter(idle.map(|(stream, _)| *stream)) {
            self.home_pump_output(stream, effects);
        }
    }

    pub(super) fn home_ready(&mut self, from: u16, stream: StreamId, effects: &mut Effects) {
        match self.own(from, stream).map(|found| &mut found.kind) {
            Some(Kind::Input { core, .. }) => {
                core.ready();
                self.home_pump(stream, effects);
            }
            Some(Kind::Output { core, .. }) => {
                effects.post(from, CarryMessage::StreamCredit { stream, total: core.granted() });
            }
            // It broke before the other side had it, which has dropped that word.
            None => effects.post(from, CarryMessage::StreamBroken { stream, consumed: 0 }),
        }
    }

    pub(super) fn home_data(
        &mut self,
        from: u16,
        stream: StreamId,
        records: Vec<u16>,
        bytes: Vec<u8>,
        effects: &mut Effects,
    ) {
        let Some(Stream { kind: Kind::Output { core, .. }, .. }) = self.own(from, stream) else {
            return;
        };
        if core.data(records, bytes).is_err() {
            self.home_cut(&[stream], Vec::new(), effects);
        } else {
            self.home_pump(stream, effects);
        }
    }

    pub(super) fn home_end(&mut self, from: u16, stream: StreamId, effects: &mut Effects) {
        if let Some(Stream { kind: Kind::Output { core, .. }, .. }) = self.own(from, stream) {
            core.end();
            self.home_pump(stream, effects);
        }
    }

    /// The body's side has no reader any more: so has the pipe here, and its writer gets EPIPE.
    pub(super) fn home_broken(
        &mut self,
        from: u16,
        stream: StreamId,
        consumed: u64,
        effects: &mut Effects,
    ) {
        if let Some(Stream { kind: Kind::Input { core, .. }, .. }) = self.own(from, stream) {
            if let Ok(more) = core.consumed(consumed) {
                self.home_take_out(stream, more, effects);
            }
            self.home_remove(stream, effects);
        }
    }

    /// Removes from the pipe what the program has read. If other bytes are there, a process here has read those too.
    fn home_take_out(&mut self, stream: StreamId, length: usize, effects: &mut Effects) {
        let Some(Stream { kind: Kind::Input { core, copy, .. }, fd, program, .. }) =
            self.home.streams.get_mut(&stream)
        else {
            return;
        };
        let read = |buffer: &mut [u8]| loop {
            match super::read_now(fd, buffer) {
                Err(error) if error.errno == libc::EINTR => {}
                result => break result.unwrap_or(0),
            }
        };
        let is_same = copy.take_out((length, core.outstanding()), read);
        if !is_same {
            let program = *program;
            self.home_double_read(program, effects);
        }
    }

    /// Asks back what a program was sent ahead and has not read. False: there is nothing.
    pub(super) fn home_recall(&mut self, stream: StreamId, effects: &mut Effects) -> bool {
        let Some(Stream { kind: Kind::Input { core, recalled, .. }, to, .. }) =
            self.home.streams.get_mut(&stream)
        else {
            return false;
        };
        if core.outstanding() > 0 && !*recalled {
            *recalled = true;
            effects.post(*to, CarryMessage::StreamRecall { stream });
        }
        *recalled
    }

    pub(super) fn home_recalled(
        &mut self,
        from: u16,
        stream: StreamId,
        total: u64,
        effects: &mut Effects,
    ) {
        let Some(Stream { kind: Kind::Input { core, pipe, recalled, .. }, .. }) =
            self.own(from, stream)
        else {
            return;
        };
        let pipe = *pipe;
        if let Ok(more) = core.recalled(total)
            && std::mem::take(recalled)
        {
            self.home_take_out(stream, more, effects);
            self.home_recalled_all(pipe, effects);
            self.home_pump(stream, effects);
        } else {
            self.home_remove(stream, effects);
        }
    }

    pub(super) fn home_consumed(
        &mut self,
        from: u16,
        stream: StreamId,
        total: u64,
        effects: &mut Effects,
    ) {
        let Some(Stream { kind: Kind::Input { core, .. }, .. }) = self.own(from, stream) else {
            return;
        };
        if let Ok(more) = core.consumed(total) {
            self.home_take_out(stream, more, effects);
            self.home_pump(stream, effects);
        } else {
            self.home_remove(stream, effects);
        }
    }

    /// A watched descriptor has something to say.
    pub(super) fn home_happened(&mut self, stream: StreamId, events: u32, effects: &mut Effects) {
        let ends = (libc::EPOLLERR | libc::EPOLLHUP) as u32;
        if self
            .home
            .streams
            .get(&stream)
            .is_some_and(|found| events & ends != 0 && matches!(found.kind, Kind::Output { .. }))
        {
            self.home_output_broken(stream, effects);
        } else {
            self.home_pump(stream, effects);
        }
    }

    /// Moves what can be moved for one stream.
    pub(super) fn home_pump(&mut self, stream: StreamId, effects: &mut Effects) {
        match self.home.streams.get(&stream).map(|found| &found.kind) {
            Some(Kind::Output { .. }) => self.home_pump_output(stream, effects),
            Some(Kind::Input { .. }) => self.home_pump_input(stream, effects),
            None => {}
        }
    }

    fn home_pump_output(&mut self, stream: StreamId, effects: &mut Effects) {
        let Some(found) = self.home.streams.get_mut(&stream).filter(|it| !it.paused) else {
            return;
        };
        if std::mem::take(&mut found.is_idle) {
            let _ = self.epoll.add(&found.fd, found.events, found.key);
            if found.is_target_paused && !super::no_reader(&found.fd) {
                found.is_target_paused = false;
                effects.post(found.to, CarryMessage::StreamPaused { stream, is_paused: false });
            }
        }
        if self.home.held.contains_key(&found.program) {
            if found.events != 0 {
                found.events = 0;
                let _ = self.epoll.modify(&found.fd, 0, found.key);
            }
            return;
        }
        let Kind::Output { core, terminal } = &mut found.kind else { return };
        let mut broken = false;
        loop {
            // Looked at only where it matters: what seems to be one large write.
            // The kernel puts the odd part of that first, so that its buffers, which a further node gets, are not the records.
            let as_one = core.is_large()
                && !*terminal
                && !*found.goes_on.get_or_insert_with(|| self.away.empties(&found.fd));
            let free = if as_one { whole_pages(&found.fd) } else { 0 };
            let Some(bytes) = core.next(free) else { break };
            match super::write_now(&found.fd, bytes) {
                Ok(length) => core.wrote(length),
                Err(error) if error.errno == libc::EAGAIN => break,
                Err(error) if error.errno == libc::EINTR => {}
                Err(_) => {
                    broken = true;
                    break;
                }
            }
        }
        let free = if !core.wants_room() {
            Some(0)
        } else if *terminal {
            Some(if core.next(0).is_none() { TERMINAL_ROOM } else { 0 })
        } else {
            room(&found.fd)
        };
        let Some(free) = free.filter(|_| !broken) else {
            self.home_output_broken(stream, effects);
            return;
        };
        if free > 0
            && let Some(total) = core.room(free)
        {
            effects.post(found.to, CarryMessage::StreamCredit { stream, total });
        }
        let program = found.program;
        let events = if core.wants_writable() { OUT } else { 0 };
        let finished = core.finished();
        found.make_room();
        if !finished && events != found.events {
            found.events = events;
            let _ = self.epoll.modify(&found.fd, events, found.key);
        }
        self.answer_flushes(stream, effects);
        if finished {
            self.home_remove(stream, effects);
        }
        self.home_check_drain(program, effects);
    }

    /// Nothing that the program writes, nor its end, gets into a pipe here until the same number of
    /// [`State::home_release`].
    pub(crate) fn home_hold(&mut self, program: ProgramKey) {
        *self.home.held.entry(program).or_default() += 1;
    }

    pub(crate) fn home_release(&mut self, program: ProgramKey, effects: &mut Effects) {
        let Some(count) = self.home.held.get_mut(&program) else { return };
        *count -= 1;
        if *count > 0 {
            return;
        }
        self.home.held.remove(&program);
        let streams: Vec<StreamId> = self
            .home
            .streams
            .iter()
            .filter(|(_, found)| found.program == program)
            .map(|(stream, _)| *stream)
            .collect();
        for stream in streams {
            if let Some(Kind::Output { .. }) =
                self.home.streams.get(&stream).map(|found| &found.kind)
            {
                self.home_pump_output(stream, effects);
            }
        }
    }

    /// Nobody reads the real pipe any more.
    fn home_output_broken(&mut self, stream: StreamId, effects: &mut Effects) {
        if self.home_program_output(stream).is_some_and(|fd| self.away_is_paused(fd)) {
            self.home_outlive_readers(stream);
        }
        match self.home.streams.get_mut(&stream) {
            Some(Stream { unread: Some(unread), paused, fd, .. }) => {
                if !std::mem::replace(paused, true) {
                    let _ = self.epoll.remove(&*fd);
                    unread();
                }
            }
            Some(Stream {
                outlives_readers: true,
                kind: Kind::Output { core, .. },
                is_idle,
                is_target_paused,
                to,
                fd,
                program,
                ..
            }) if !core.has_ended() && !core.wants_writable() => {
                *is_idle = true;
                if self.home.can_pause && !std::mem::replace(is_target_paused, true) {
                    effects.post(*to, CarryMessage::StreamPaused { stream, is_paused: true });
                }
                let (_, program) = (self.epoll.remove(&*fd), *program);
                self.home_check_drain(program, effects);
            }
            _ => self.home_cut(&[stream], Vec::new(), effects),
        }
    }

    /// Keeps a stream open without a reader until its program writes.
    pub(crate) fn home_outlive_readers(&mut self, stream: StreamId) {
        self.home.streams.entry(stream).and_modify(|found| found.outlives_readers = true);
    }

    /// An output stream goes into a FIFO: see [`super::unread`].
    pub(super) fn home_into_fifo(&mut self, stream: StreamId, unread: Unread) {
        if let Some(found) = self.home.streams.get_mut(&stream) {
            found.unread = Some(unread);
        }
    }

    /// Its FIFO has a reader again.
    pub(super) fn home_resume(&mut self, stream: StreamId, effects: &mut Effects) {
        let Some(found) = self.home.streams.get_mut(&stream).filter(|it| it.paused) else { return };
        found.paused = false;
        match self.epoll.add(&found.fd, found.events, found.key) {
            Ok(()) => self.home_pump_output(stream, effects),
            Err(_) => self.home_cut(&[stream], Vec::new(), effects),
        }
    }

    /// Ends output streams from here; `piped` is what their FIFO had in it.
    pub(super) fn home_cut(&mut self, streams: &[StreamId], piped: Vec<u8>, effects: &mut Effects) {
        let mut cut = Cut::new(piped);
        for &stream in streams {
            let Some(found) = self.home.streams.get_mut(&stream) else { continue };
            let (to, program) = (found.to, found.program);
            if let (Kind::Output { core, .. }, Some(_)) = (&mut found.kind, &found.unread) {
                cut.add((to, stream), std::mem::replace(core, OutputReceiver::new(0)));
            }
            effects.post(to, CarryMessage::StreamBroken { stream, consumed: 0 });
            self.home_remove(stream, effects);
            self.home_check_drain(program, effects);
        }
        self.home.cuts.push(cut);
        self.complete_cuts(effects);
    }

    fn home_pump_input(&mut self, stream: StreamId, effects: &mut Effects) {
        if let Some(Kind::Input { pipe, .. }) = self.home.streams.get(&stream).map(|it| &it.kind)
            && !self.home.readers.is_empty()
            && self.home_is_wanted(*pipe)
        {
            // Goes on when they have what they want.
            return;
        }
        let Some(found) = self.home.streams.get_mut(&stream) else { return };
        let Kind::Input { core, recalled: false, copy, .. } = &mut found.kind else { return };
        let skip = core.outstanding();
        let wanted = core.wanted();
        if wanted == 0 {
            return;
        }
        match pipe::tee(&found.fd, &self.scratch.1, skip + wanted) {
            Ok(0) => {
                if core.end() {
                    effects.post(found.to, CarryMessage::StreamEnd { stream });
                    self.home_remove(stream, effects);
                    return;
                }
            }
            Ok(length) => {
                let mut filled = 0;
                while filled < length {
                    let Some(space) = self.buffer.get_mut(filled..length) else { break };
                    match pipe::read(&self.scratch.0, space) {
                        Ok(0) | Err(_) => break,
                        Ok(count) => filled += count,
                    }
                }
                // Nothing behind what is outstanding: the next report of the body looks again.
                let fresh = self.buffer.get(skip..filled).unwrap_or_default();
                copy.push(fresh);
                for bytes in fresh.chunks(MAX_STREAM_DATA) {
                    core.sent(bytes.len());
                    let (records, bytes) = (Vec::new(), bytes.to_vec());
                    effects.post(found.to, CarryMessage::StreamData { stream, records, bytes });
                }
            }
            // EAGAIN: empty.
            Err(_) => {}
        }
        if core.wants_readable() {
            let _ = self.epoll.modify(&found.fd, IN | ONCE, found.key);
        }
    }

    /// The other side has sent all that the body wrote.
    pub(super) fn home_drained(&mut self, from: u16, program: ProgramKey, effects: &mut Effects) {
        let Some(placed) = self.home.programs.get_mut(&program) else { return };
        if placed.to != from || placed.marks.is_some() {
            return;
        }
        let marks: Vec<_> = placed
            .streams
            .iter()
            .filter_map(|id| match &self.home.streams.get(id)?.kind {
                Kind::Output { core, .. } => Some((*id, core.mark())),
                Kind::Input { .. } => None,
            })
            .collect();
        placed.marks = Some(marks.clone());
        for (stream, mark) in marks {
            self.home_rest(from, stream, (mark, 0));
        }
        self.home_check_drain(program, effects);
    }

    /// The body has ended after so many bytes; its pipe had a capacity.
    pub(super) fn home_rest(&mut self, from: u16, stream: StreamId, rest: (u64, usize)) {
        if let Some(found) = self.own(from, stream) {
            found.rest.get_or_insert(rest);
            found.make_room();
        }
    }

    pub(super) fn home_check_drain(&mut self, program: ProgramKey, effects: &mut Effects) {
        let Some(placed) = self.home.programs.get_mut(&program) else { return };
        let Some(marks) = &mut placed.marks else { return };
        marks.retain(|(id, mark)| match self.home.streams.get(id).map(|found| &found.kind) {
            Some(Kind::Output { core, .. }) => !core.passed(*mark),
            _ => false,
        });
        if marks.is_empty()
            && placed.moving == 0
            && let Some(done) = placed.done.take()
        {
            let outcome = if placed.lost { DrainOutcome::Lost } else { DrainOutcome::Drained };
            self.home.programs.remove(&program);
            effects.callbacks.push(Box::new(move || done(outcome)));
        }
    }

    /// Calls `done` once all output of the ended body is written.
    pub(crate) fn home_drain(&mut self, program: ProgramKey, done: Done, effects: &mut Effects) {
        match self.home.programs.get_mut(&program) {
            Some(placed)
                if placed.sockets
                    || !placed.streams.is_empty()
                    || !placed.descriptions.is_empty() =>
            {
                placed.done = Some(done);
                self.home_check_drain(program, effects);
            }
            _ => {
                self.home.programs.remove(&program);
                effects.callbacks.push(Box::new(move || done(DrainOutcome::Drained)));
            }
        }
    }

    /// The placement did not happen: nothing of it stays.
    pub(crate) fn home_abort(&mut self, program: ProgramKey, effects: &mut Effects) {
        if let Some(placed) = self.home.programs.remove(&program) {
            for stream in placed.streams {
                self.home_remove(stream, effects);
            }
            for description in placed.descriptions {
                effects.close(self.home.descriptions.remove(&description));
                self.home_reader_closed(description, effects);
            }
        }
    }

    /// Nobody will drain this program; its streams live as long as somebody away uses them.
    pub(crate) fn home_finished(&mut self, program: ProgramKey) {
        self.home.programs.remove(&program);
    }

    /// The program's terminals: stream, node and descriptor.
    pub(super) fn home_terminals(
        &self,
        program: ProgramKey,
    ) -> impl Iterator<Item = (StreamId, u16, &OwnedFd)> {
        let streams = self.home.programs.get(&program).map(|placed| &placed.streams);
        streams.into_iter().flatten().filter_map(|stream| {
            let found = self.home.streams.get(stream)?;
            let terminal = matches!(found.kind, Kind::Output { terminal: true, .. });
            terminal.then_some((*stream, found.to, &found.fd))
        })
    }

    /// The real pipe or terminal of a stream.
    pub(crate) fn home_descriptor(&self, stream: StreamId) -> Option<&OwnedFd> {
        self.home.streams.get(&stream).map(|found| &found.fd)
    }

    /// The node that a stream goes to.
    pub(super) fn home_goes_to(&self, stream: StreamId) -> Option<u16> {
        self.home.streams.get(&stream).map(|found| found.to)
    }

    pub(super) fn home_node_gone(&mut self, node: u16, effects: &mut Effects) {
        let (gone, kept) = std::mem::take(&mut self.home.descriptions)
            .into_iter()
            .partition(|(_, description)| description.to == node);
        self.home.descriptions = kept;
        effects.close::<HashMap<_, _>>(gone);
        self.cuts_lose_node(node, effects);
        self.home_readers_gone(node, effects);
        let streams: Vec<StreamId> = self
            .home
            .streams
            .iter()
            .filter(|(_, found)| found.to == node)
            .map(|(stream, _)| *stream)
            .collect();
        let programs: Vec<ProgramKey> = self
            .home
            .programs
            .iter()
            .filter(|(_, placed)| placed.to == node)
            .map(|(program, _)| *program)
            .collect();
        for program in programs {
            if let Some(placed) = self.home.programs.get_mut(&program) {
                placed.lost |= placed.marks.is_none();
            }
            self.home_drained(node, program, effects);
        }
        for stream in streams {
            match self.home.streams.get_mut(&stream).map(|found| &mut found.kind) {
                Some(Kind::Output { core, .. }) => {
                    core.end();
                    self.home_pump(stream, effects);
                }
                // What the body had not read is still in the pipe.
                _ => self.home_remove(stream, effects),
            }
        }
    }

    pub(super) fn home_stop(&mut self, effects: &mut Effects) {
        let Home { programs, descriptions, readers, .. } = std::mem::take(&mut self.home);
        effects.close((descriptions, readers));
        for placed in programs.into_values() {
            if let Some(done) = placed.done {
                effects.callbacks.push(Box::new(move || done(DrainOutcome::Lost)));
            }
        }
    }
}

/// Bytes of a pipe's unused pages, at least: those in use may be half empty.
fn whole_pages(fd: &OwnedFd) -> usize {
    let free = |capacity: usize| Some(capacity.saturating_sub(2 * pipe::available(fd).ok()?));
    pipe::capacity(fd).ok().and_then(free).unwrap_or(0)
}
