//! Away's side: the local pipes and terminals that stand in for those at home.

use std::collections::{HashMap, VecDeque};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Weak;
use std::time::{Duration, Instant};

use dvs_sys::descriptor::{Poll, poll};
use dvs_sys::error::SysError;
use dvs_sys::pipe::{self, PAGE};

use super::fifos::Over;
use super::offsets::OpenFile;
use super::terminals::StandIn;
use super::unread::Rests;
use super::{Effects, IN, ONCE, OUT, State, Watched, no_reader};
use crate::core::{InputFeeder, MAX_SLOTS, Newlines, OutputSender, layout, would_merge};
use crate::description::SharedDescription;
use crate::fifo::FifoId;
use crate::messages::{
    CarryMessage, DescriptionId, MAX_RECORD, MAX_RECORDS, MAX_STREAM_DATA, ProgramKey, StreamId,
};

/// How long a terminal's carriage return waits for the newline that may belong to it: far longer than
/// the kernel takes between the two, and too short for people to see.
const HALF: Duration = Duration::from_millis(10);

enum Kind {
    Output {
        core: OutputSender,
        source: Source,
        /// Slots of the local pipe now.
        slots: usize,
        /// How far the stream must be sent before its program counts as drained.
        mark: Option<u64>,
        /// Bytes that the origin has reported as written.
        flushed: u64,
    },
    Input {
        core: InputFeeder,
        /// Slots of the local pipe now.
        slots: usize,
    },
}

/// What an output stream is taken from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    /// A pipe of ours whose size follows the credit; its buffers are the records.
    Pipe,
    /// The master of a terminal.
    Terminal,
    /// A pipe whose size is its writers' affair, as that of the writers' end of a FIFO.
    FixedPipe,
}

pub(super) struct Stream {
    program: ProgramKey,
    pub(super) fd: OwnedFd,
    pub(super) key: u64,
    kind: Kind,
    fifo: Option<Fifo>,
}

/// Of a stream from the writers' end of a FIFO.
struct Fifo {
    id: FifoId,
    over: Over,
    /// What an earlier reader has left, which is sent first.
    rest: VecDeque<u8>,
}

/// The number of a stream among all homes.
pub(super) type Name = (u16, StreamId);

/// Called when all that a body wrote is on its way.
pub(crate) type Sent = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub(super) struct Body {
    streams: Vec<Name>,
    /// Its shared files.
    pub(super) files: Vec<OpenFile>,
    /// It has sockets.
    sockets: bool,
    /// The body has ended; whom to tell that what it wrote has been sent.
    ended: Option<Sent>,
}

/// Tables of away's side.
#[derive(Default)]
pub(super) struct Away {
    pub(super) streams: HashMap<Name, Stream>,
    pub(super) bodies: HashMap<ProgramKey, Body>,
    pub(super) paused: super::paused::Paused,
    /// What readers have left of what was written here into FIFOs.
    pub(super) rests: Rests,
    /// Stand-ins of terminals.
    pub(super) terminals: HashMap<Name, StandIn>,
    /// Terminals whose last byte may be half of a newline, and since when.
    halves: Vec<(Instant, Name)>,
    /// Stand-ins of pipes that are read on demand.
    pub(super) pipes: HashMap<(u16, DescriptionId), Weak<SharedDescription>>,
    /// Files from outside the tree.
    pub(super) foreign: HashMap<(u16, DescriptionId), super::foreign::Foreign>,
}

impl Away {
    /// Whether a pipe is one that is emptied here.
    pub(super) fn empties(&self, pipe: &OwnedFd) -> bool {
        let inode = |fd| dvs_sys::stat::fstat(fd).ok().map(|found| found.inode);
        // The tree does not say it of a FIFO.
        let Some(wanted) = inode(pipe) else { return true };
        self.streams.values().any(|it| it.fifo.is_none() && inode(&it.fd) == Some(wanted))
    }
}

impl State {
    /// Whether the node's tables have room for one program's descriptors.
    pub(crate) fn away_has_room(&self, descriptors: usize) -> bool {
        !self.stopped && self.streams() + descriptors <= super::MAX_STREAMS
    }

    /// Starts to empty a local pipe or terminal's master, non-blocking.
    pub(crate) fn away_output(
        &mut self,
        home: u16,
        program: ProgramKey,
        stream: StreamId,
        fd: OwnedFd,
        credit: u64,
        terminal: Option<StandIn>,
    ) -> Result<(), SysError> {
        let core = OutputSender::new(credit);
        let slots = core.slots();
        if terminal.is_none() {
            pipe::set_capacity(&fd, slots * PAGE)?;
        }
        let key = self.watch(&fd, IN | ONCE, Watched::Away(home, stream))?;
        let source = if terminal.is_some() { Source::Terminal } else { Source::Pipe };
        let kind = Kind::Output { core, source, slots, mark: None, flushed: 0 };
        self.away_insert((home, stream), Stream { program, fd, key, kind, fifo: None });
        self.away.terminals.extend(terminal.map(|stand_in| ((home, stream), stand_in)));
        Ok(())
    }

    /// Somebody is about to write without waiting into the pipe of this inode, which may be one that is emptied here.
    pub(crate) fn away_keep_room(&mut self, inode: u64) {
        for Stream { kind, fd, .. } in self.away.streams.values_mut() {
            if let Kind::Output { source: source @ Source::Pipe, slots, .. } = kind
                && dvs_sys::stat::fstat(&*fd).is_ok_and(|found| found.inode == inode)
                && pipe::capacity(&*fd).is_ok_and(|size| size <= MAX_SLOTS * PAGE)
            {
                *source = Source::FixedPipe;
                return resize(fd, slots, MAX_SLOTS);
            }
        }
    }

    /// Starts to empty the writers' end of a FIFO, non-blocking; `over` is called when that ends.
    pub(super) fn away_fifo(
        &mut self,
        (home, stream): Name,
        program: ProgramKey,
        (id, fd): (FifoId, OwnedFd),
        credit: u64,
        over: Over,
        effects: &mut Effects,
    ) -> Result<(), SysError> {
        let key = self.watch(&fd, IN | ONCE, Watched::Away(home, stream))?;
        let (core, source) = (OutputSender::new(credit), Source::FixedPipe);
        let kind = Kind::Output { core, source, slots: MAX_SLOTS, mark: None, flushed: 0 };
        let fifo = Some(Fifo { id, over, rest: self.away.rests.take(id) });
        self.away_remove((home, stream));
        self.away.streams.insert((home, stream), Stream { program, fd, key, kind, fifo });
        self.away_pump_output((home, stream), effects);
        Ok(())
    }

    /// Starts to fill a local pipe, non-blocking.
    pub(crate) fn away_input(
        &mut self,
        home: u16,
        program: ProgramKey,
        stream: StreamId,
        fd: OwnedFd,
        effects: &mut Effects,
    ) -> Result<(), SysError> {
        let key = self.watch(&fd, 0, Watched::Away(home, stream))?;
        let slots = pipe::capacity(&fd)? / PAGE;
        let kind = Kind::Input { core: InputFeeder::new(), slots };
        self.away_insert((home, stream), Stream { program, fd, key, kind, fifo: None });
        effects.post(home, CarryMessage::StreamReady { stream });
        Ok(())
    }

    /// The end of this program will be told to its home, whatever it has open.
    pub(crate) fn away_expect(&mut self, program: ProgramKey, sockets: bool) {
        self.away.bodies.entry(program).or_default().sockets = sockets;
    }

    /// The stream behind a program's stand-in pipe with this inode number.
    pub(crate) fn away_stream_of(&self, program: ProgramKey, inode: u64) -> Option<StreamId> {
        let is_it = |name: &&Name| {
            let found = self.away.streams.get(name).map(|stream| dvs_sys::stat::fstat(&stream.fd));
            matches!(found, Some(Ok(it)) if it.inode == inode && it.mode & libc::S_IFMT == libc::S_IFIFO)
        };
        self.away.bodies.get(&program)?.streams.iter().find(is_it).map(|(_, stream)| *stream)
    }

    /// The origin and the stream of the stand-in pipe with this inode, whichever program it was made for.
    /// `None` also while the real pipe holds bytes that have been read here.
    pub(crate) fn away_stream_with(&self, inode: u64) -> Option<(u16, StreamId)> {
        let is_it = |stream: &Stream| {
            let found = dvs_sys::stat::fstat(&stream.fd);
            found.is_ok_and(|it| it.inode == inode && it.mode & libc::S_IFMT == libc::S_IFIFO)
        };
        let (name, stream) = self.away.streams.iter().find(|(_, stream)| is_it(stream))?;
        match &stream.kind {
            Kind::Input { core, .. } if !core.is_reported(pipe::available(&stream.fd).ok()?) => {
                None
            }
            _ => Some(*name),
        }
    }

    /// Sends what a program has written to its pipes and terminals, as far as their origin has room.
    pub(crate) fn away_pump_outputs(&mut self, program: ProgramKey, effects: &mut Effects) {
        let names = self.away.bodies.get(&program).map(|body| body.streams.clone());
        for name in names.into_iter().flatten() {
            if self.away_sent(name).is_some() {
                self.away_pump(name.0, name.1, effects);
            }
        }
    }

    /// Whether a program has sockets.
    pub(crate) fn away_has_sockets(&self, program: ProgramKey) -> bool {
        self.away.bodies.get(&program).is_some_and(|body| body.sockets)
    }

    fn away_insert(&mut self, name: Name, stream: Stream) {
        self.away_remove(name);
        self.away.bodies.entry(stream.program).or_default().streams.push(name);
        self.away.streams.insert(name, stream);
    }

    fn away_remove(&mut self, name: Name) {
        if let Some(removed) = self.away.streams.remove(&name) {
            self.away.terminals.remove(&name);
            self.away.paused.remove(name);
            self.watched.remove(&removed.key);
            let _ = self.epoll.remove(&removed.fd);
            // Closed before anybody hears of it.
            drop(removed.fd);
            if let Some(fifo) = removed.fifo {
                (fifo.over)();
            }
        }
    }

    pub(super) fn away_data(
        &mut self,
        from: u16,
        stream: StreamId,
        bytes: &[u8],
        effects: &mut Effects,
    ) {
        let name = (from, stream);
        let Some(Stream { kind: Kind::Input { core, .. }, .. }) = self.away.streams.get_mut(&name)
        else {
            if !self.away.rests.add(name, bytes) {
                let engine = self.engine.clone();
                let report =
                    move || engine.upgrade().iter().for_each(|it| it.report_fifo_overflow());
                effects.callbacks.push(Box::new(report));
            }
            return;
        };
        if core.data(bytes).is_ok() {
            self.away_pump(from, stream, effects);
        } else {
            self.away_remove(name);
        }
    }

    pub(super) fn away_end(&mut self, from: u16, stream: StreamId, effects: &mut Effects) {
        let name = (from, stream);
        if let Some(Stream { kind: Kind::Input { core, .. }, .. }) =
            self.away.streams.get_mut(&name)
        {
            core.end();
            self.away_pump(from, stream, effects);
        } else {
            self.away.rests.end(name);
        }
    }

    pub(super) fn away_credit(
        &mut self,
        from: u16,
        stream: StreamId,
        total: u64,
        effects: &mut Effects,
    ) {
        let name = (from, stream);
        let Some(Stream { kind: Kind::Output { core, .. }, .. }) = self.away.streams.get_mut(&name)
        else {
            return;
        };
        if core.credit(total).is_ok() {
            self.away_pump(from, stream, effects);
        } else {
            self.away_broken(from, stream, effects);
        }
    }

    /// Nobody reads at home: closing the local read end gives the body SIGPIPE or EPIPE.
    pub(super) fn away_broken(&mut self, from: u16, stream: StreamId, effects: &mut Effects) {
        if let Some(found) = self.away.streams.get_mut(&(from, stream)) {
            let (program, fifo) = (found.program, found.fifo.take());
            self.away_remove((from, stream));
            if let Some(Fifo { id, over, rest }) = fifo {
                self.away.rests.expect(id, ((from, stream), over), rest);
                effects.post(from, CarryMessage::StreamBroken { stream, consumed: 0 });
                effects.post(from, CarryMessage::StreamEnd { stream });
            }
            self.request_flushes((from, stream), true, effects);
            self.away_check_drain(program, effects);
        }
    }

    /// The inode that programs see for an output stream's stand-in.
    fn away_inode(&self, name: Name) -> Option<u64> {
        let found = self.away.streams.get(&name)?;
        match (&found.fifo, self.away.terminals.get(&name)) {
            (Some(fifo), _) => Some(fifo.id.number),
            (None, Some(terminal)) => Some(terminal.inode),
            (None, None) => dvs_sys::stat::fstat(&found.fd).ok().map(|it| it.inode),
        }
    }

    /// The output streams with bytes that the origin has not reported as written, and their inodes.
    pub(super) fn away_unflushed(&self) -> impl Iterator<Item = (Name, u64)> {
        let outputs = self.away.streams.iter().filter_map(|(name, found)| {
            let Kind::Output { core, flushed, .. } = &found.kind else { return None };
            Some(((*name, core.mark(0) > *flushed), Poll::readable(found.fd.as_fd())))
        });
        // One call for all streams, because this precedes every network frame.
        let (outputs, mut polls): (Vec<_>, Vec<_>) = outputs.unzip();
        let has_failed = !polls.is_empty() && poll(&mut polls, Some(0)).is_err();
        outputs.into_iter().zip(polls).filter_map(move |((name, is_in_flight), polled)| {
            let is_unflushed = is_in_flight || has_failed || polled.ready & libc::POLLIN != 0;
            Some((name, is_unflushed.then(|| self.away_inode(name))??))
        })
    }

    /// Bytes that an output stream has sent. `None` after its end.
    pub(super) fn away_sent(&self, name: Name) -> Option<u64> {
        match &self.away.streams.get(&name)?.kind {
            Kind::Output { core, .. } => Some(core.mark(0)),
            Kind::Input { .. } => None,
        }
    }

    /// Bytes that were written to an output stream's stand-in. For a terminal this is an upper bound.
    pub(super) fn away_mark(&self, name: Name) -> u64 {
        let waiting = match self.away.streams.get(&name) {
            Some(_) if self.away.terminals.contains_key(&name) => MAX_STREAM_DATA,
            Some(found) => {
                let rest = found.fifo.as_ref().map_or(0, |fifo| fifo.rest.len());
                rest + pipe::available(&found.fd).unwrap_or(0)
            }
            None => 0,
        };
        self.away_sent(name).unwrap_or(0) + waiting as u64
    }

    pub(super) fn away_flushed(&mut self, name: Name, total: u64) {
        if let Some(Stream { kind: Kind::Output { flushed, .. }, .. }) =
            self.away.streams.get_mut(&name)
        {
            *flushed = total.max(*flushed);
        }
    }

    pub(super) fn away_knows(&self, home: u16, stream: StreamId) -> bool {
        self.away.streams.contains_key(&(home, stream))
    }

    /// The master of a stand-in.
    pub(super) fn away_master(&self, home: u16, stream: StreamId) -> Option<&OwnedFd> {
        let found = self.away.streams.get(&(home, stream))?;
        let terminal = matches!(found.kind, Kind::Output { source: Source::Terminal, .. });
        terminal.then_some(&found.fd)
    }

    /// Moves what can be moved for one stream.
    pub(super) fn away_pump(&mut self, home: u16, stream: StreamId, effects: &mut Effects) {
        let name = (home, stream);
        match self.away.streams.get(&name).map(|found| &found.kind) {
            Some(Kind::Output { .. }) if self.away.paused.contains(name) => {
                self.away_pump_paused(name, effects);
            }
            Some(Kind::Output { .. }) => self.away_pump_output(name, effects),
            Some(Kind::Input { .. }) => self.away_pump_input(name, effects),
            None => {}
        }
    }

    pub(super) fn away_pump_output(&mut self, name: Name, effects: &mut Effects) {
        let (home, stream) = name;
        // Taken out of the table for the time, since the engine's buffers are needed with it.
        let Some(mut found) = self.away.streams.remove(&name) else { return };
        let Kind::Output { core, source, slots, mark, .. } = &mut found.kind else {
            self.away.streams.insert(name, found);
            return;
        };
        if *source != Source::Terminal
            && let Some(chosen) =
                pipe::capacity(&found.fd).ok().filter(|size| *size != *slots * PAGE)
        {
            *slots = chosen / PAGE;
            if *slots >= MAX_SLOTS {
                *source = Source::FixedPipe;
            }
        }
        let source = *source;
        let structured = source != Source::Terminal;
        let mut batch = Batch { home, stream, structured, ..Batch::default() };
        let (mut ended, mut emptied) = (false, false);
        while core.may_take() {
            // All at once: the pipe has to shrink before its writer can fill it again.
            // By what is there and not by its size, which the writer may be changing: that ends where a write does.
            let waiting =
                (structured && found.fifo.is_none()).then(|| pipe::available(&found.fd).ok());
            let waiting = waiting.flatten().unwrap_or(0);
            let whole = (1..=core.most()).contains(&waiting);
            let all_full =
                whole && waiting == *slots * PAGE && pipe::capacity(&found.fd) == Ok(waiting);
            let taken = if whole {
                pipe::splice(&found.fd, &self.scratch.1, waiting)
            } else if let Some(Fifo { rest, .. }) = &mut found.fifo
                && !rest.is_empty()
            {
                let Some(space) = self.buffer.get_mut(..MAX_RECORD) else { break };
                Ok(std::io::Read::read(rest, space).unwrap_or(0))
            } else if structured {
                take_buffer(&found.fd, &self.single, &mut self.buffer)
            } else {
                let Some(space) = self.buffer.get_mut(..MAX_RECORD) else { break };
                pipe::read(&found.fd, space)
            };
            match taken {
                Ok(0) => {
                    ended = true;
                    break;
                }
                Ok(length) if whole => {
                    if source == Source::Pipe {
                        resize(&found.fd, slots, core.after(length));
                    }
                    let mut left = length;
                    while left > 0 {
                        // A read of less than all could end in the middle of a write.
                        let taken = if all_full || left <= MAX_RECORD {
                            pipe::read(&self.scratch.0, &mut self.buffer)
                        } else {
                            take_buffer(&self.scratch.0, &self.single, &mut self.buffer)
                        };
                        let Ok(taken @ 1..) = taken else { break };
                        for record in
                            self.buffer.get(..taken).unwrap_or_default().chunks(MAX_RECORD)
                        {
                            core.took(record.len());
                            batch.add(record, effects);
                        }
                        left = left.saturating_sub(taken);
                    }
                }
                Ok(length) => {
                    let mut bytes = self.buffer.get(..length).unwrap_or_default().to_vec();
                    if let Some(newlines) = newlines(&mut self.away, name) {
                        newlines.undo(&mut bytes);
                    }
                    core.took(bytes.len());
                    batch.add(&bytes, effects);
                }
                Err(error) if error.errno == libc::EINTR => {}
                Err(error) if error.errno == libc::EAGAIN => {
                    emptied = true;
                    break;
                }
                // EIO: the last slave of the terminal is closed.
                Err(_) => {
                    ended = true;
                    break;
                }
            }
        }
        self.away.halves.retain(|(_, half)| *half != name);
        // With more to read, or not to be read yet, what follows is not known.
        if (ended || emptied)
            && let Some(newlines) = newlines(&mut self.away, name)
            && newlines.waits()
        {
            // The program is over, and this was the last that it wrote; what its children write may go on.
            let last = mark.is_some_and(|mark| !core.passed(mark));
            if ended || last {
                core.took(1);
                batch.add(newlines.give_up(), effects);
            } else {
                self.away.halves.push((Instant::now(), name));
                let _ = self.wake.signal();
            }
        }
        batch.post(effects);
        if source == Source::Pipe {
            resize(&found.fd, slots, core.slots());
        }
        if emptied && source == Source::Terminal && mark.is_some() {
            // A terminal cannot say how much waits in it, but when it has nothing it has nothing.
            *mark = Some(0);
        }
        let program = found.program;
        if ended {
            core.end();
            effects.post_in_company(home, CarryMessage::StreamEnd { stream });
        } else if core.may_take() {
            let _ = self.epoll.modify(&found.fd, IN | ONCE, found.key);
        }
        let has_output = core.mark(0) > 0;
        self.away.streams.insert(name, found);
        if ended {
            if let Some(inode) = has_output.then(|| self.away_inode(name)).flatten() {
                self.flushes.note_ended(name, inode);
            }
            self.away_remove(name);
        }
        self.request_flushes(name, emptied, effects);
        self.away_check_drain(program, effects);
    }

    /// Whether a terminal's last byte waits for what follows it.
    pub(super) fn away_has_halves(&self) -> bool {
        !self.away.halves.is_empty()
    }

    /// Sends those that have waited long enough and that nothing follows.
    pub(super) fn away_give_up_halves(&mut self, effects: &mut Effects) {
        let due = self.away.halves.extract_if(.., |(since, _)| since.elapsed() >= HALF);
        for (_, name) in due.collect::<Vec<_>>() {
            // Asking also makes the kernel hand over what it still has on its way.
            let follows = self.away.streams.get(&name).is_none_or(|found| {
                dvs_sys::poll::one(&found.fd, libc::POLLIN, Some(Duration::ZERO))
                    .is_ok_and(|events| events & libc::POLLIN != 0)
            });
            if follows {
                // It is read as always, and the half with it.
                continue;
            }
            let bytes = newlines(&mut self.away, name).map_or(&b""[..], Newlines::give_up);
            if let Some(Stream { kind: Kind::Output { core, .. }, .. }) =
                self.away.streams.get_mut(&name)
                && !bytes.is_empty()
            {
                core.took(bytes.len());
                let (stream, records, bytes) = (name.1, Vec::new(), bytes.to_vec());
                effects.post(name.0, CarryMessage::StreamData { stream, records, bytes });
            }
        }
    }

    fn away_pump_input(&mut self, name: Name, effects: &mut Effects) {
        let (home, stream) = name;
        let Some(found) = self.away.streams.get_mut(&name) else { return };
        let Kind::Input { core, slots } = &mut found.kind else { return };
        let broken = no_reader(&found.fd);
        let writable = dvs_sys::poll::one(&found.fd, libc::POLLOUT, Some(Duration::ZERO))
            .is_ok_and(|events| events & libc::POLLOUT != 0);
        // A pipe that is writable is not full: a slot was read, or nothing is in it.
        if !broken && writable {
            take_back(&found.fd, core, &mut self.buffer);
            fill(&found.fd, &self.scratch, core, slots);
        }
        let available = pipe::available(&found.fd).unwrap_or(0);
        if let Some(total) = core.look(available)
            && !broken
        {
            effects.post(home, CarryMessage::Consumed { stream, total });
        }
        if broken {
            let consumed = core.total_consumed();
            effects.post(home, CarryMessage::StreamBroken { stream, consumed });
            self.away_remove(name);
        } else if core.finished() {
            self.away_remove(name);
        } else {
            let events = if core.wants_writable() { OUT } else { 0 };
            let _ = self.epoll.modify(&found.fd, events, found.key);
        }
    }

    /// Home wants back what the body has not read of an input stream.
    pub(super) fn away_recall(&mut self, home: u16, stream: StreamId, effects: &mut Effects) {
        let found = self.away.streams.get_mut(&(home, stream));
        let Some(Stream { kind: Kind::Input { core, .. }, fd, .. }) = found else {
            // It has ended, which home is told; again, in case that its end was never known there.
            effects.post(home, CarryMessage::StreamBroken { stream, consumed: 0 });
            return;
        };
        take_back(fd, core, &mut self.buffer);
        let total = core.recalled();
        effects.post(home, CarryMessage::StreamRecalled { stream, total });
        self.away_pump_input((home, stream), effects);
    }

    /// A pipe that was polled may be ready.
    pub(super) fn away_ready(
        &mut self,
        home: u16,
        description: DescriptionId,
        effects: &mut Effects,
    ) {
        let found = self.away.pipes.get(&(home, description)).and_then(Weak::upgrade);
        if let Some(shared) = found {
            effects.callbacks.extend(shared.take_wakes().into_iter().map(|wake| wake.wake));
            effects.close(shared);
        }
    }

    /// The body has ended (its descriptors are closed): sends all that it wrote, says what it read,
    /// then `Drained`. Children that still hold descriptors keep their streams.
    pub(crate) fn away_body_ended(
        &mut self,
        program: ProgramKey,
        sent: Sent,
        effects: &mut Effects,
    ) {
        let Some(body) = self.away.bodies.get_mut(&program) else {
            effects.callbacks.push(sent);
            return;
        };
        body.ended = Some(sent);
        for name in body.streams.clone() {
            if let Some(stand_in) = self.away.terminals.get_mut(&name) {
                stand_in.release();
            }
            let Some(found) = self.away.streams.get_mut(&name) else { continue };
            match &mut found.kind {
                Kind::Output { core, source, mark, .. } => {
                    let waiting = if *source == Source::Terminal {
                        // Not known: until it is seen empty, or a full terminal's worth has passed.
                        MAX_STREAM_DATA
                    } else {
                        pipe::available(&found.fd).unwrap_or(0)
                    };
                    *mark = Some(core.mark(waiting));
                }
                Kind::Input { .. } => {}
            }
            self.away_pump(name.0, name.1, effects);
            let (home, stream) = name;
            match self.away.streams.get_mut(&name).map(|found| &mut found.kind) {
                Some(Kind::Input { core, .. }) => {
                    if let Some(total) = core.report() {
                        effects.post(home, CarryMessage::Consumed { stream, total });
                    }
                }
                Some(Kind::Output { core, slots, mark: Some(total), .. })
                    if !core.passed(*total) =>
                {
                    let capacity = u32::try_from(*slots * PAGE).unwrap_or(u32::MAX);
                    effects
                        .post(home, CarryMessage::StreamRest { stream, total: *total, capacity });
                }
                _ => {}
            }
        }
        self.away_check_drain(program, effects);
    }

    fn away_check_drain(&mut self, program: ProgramKey, effects: &mut Effects) {
        let Some(body) = self.away.bodies.get(&program) else { return };
        if body.ended.is_none() {
            return;
        }
        let drained = body.streams.iter().all(|name| {
            match self.away.streams.get(name).map(|found| &found.kind) {
                Some(Kind::Output { core, mark, .. }) => mark.is_some_and(|mark| core.passed(mark)),
                _ => true,
            }
        });
        if drained {
            effects.post(program.home, CarryMessage::Drained { program });
            let ended = self.away.bodies.remove(&program).and_then(|body| body.ended);
            effects.callbacks.extend(ended);
        }
    }

    pub(super) fn away_stop(&mut self, effects: &mut Effects) {
        for body in std::mem::take(&mut self.away).bodies.into_values() {
            effects.callbacks.extend(body.ended);
            effects.close(body.files);
        }
    }

    /// The program never ran here.
    pub(crate) fn away_abort(&mut self, program: ProgramKey, effects: &mut Effects) {
        if let Some(body) = self.away.bodies.remove(&program) {
            effects.close(body.files);
            for name in body.streams {
                self.away_remove(name);
            }
        }
    }

    pub(super) fn away_node_gone(&mut self, node: u16, effects: &mut Effects) {
        self.away.bodies.retain(|program, body| {
            if program.home == node {
                effects.callbacks.extend(body.ended.take());
                effects.close(std::mem::take(&mut body.files));
            }
            program.home != node
        });
        let names: Vec<Name> =
            self.away.streams.keys().filter(|name| name.0 == node).copied().collect();
        for name in names {
            self.away_remove(name);
        }
        self.away.rests.node_gone(node);
        let pipes = self.away.pipes.iter().filter(|((home, _), _)| *home == node);
        for shared in pipes.filter_map(|(_, shared)| shared.upgrade()).collect::<Vec<_>>() {
            // Whoever polls asks again, and is told the error.
            effects.callbacks.extend(shared.take_wakes().into_iter().map(|wake| wake.wake));
            effects.close(shared);
        }
    }
}

/// Records on their way into messages.
#[derive(Default)]
struct Batch {
    home: u16,
    stream: StreamId,
    /// Whether the lengths of the records mean anything.
    structured: bool,
    records: Vec<u16>,
    bytes: Vec<u8>,
}

impl Batch {
    fn add(&mut self, record: &[u8], effects: &mut Effects) {
        if self.bytes.len() + record.len() > MAX_STREAM_DATA || self.records.len() >= MAX_RECORDS {
            self.post(effects);
        }
        self.bytes.extend_from_slice(record);
        if self.structured {
            self.records.push(u16::try_from(record.len()).unwrap_or(u16::MAX));
        }
    }

    fn post(&mut self, effects: &mut Effects) {
        if !self.bytes.is_empty() {
            let (stream, records) = (self.stream, std::mem::take(&mut self.records));
            let bytes = std::mem::take(&mut self.bytes);
            effects.post(self.home, CarryMessage::StreamData { stream, records, bytes });
        }
    }
}

/// How the output of a stand-in is undone.
fn newlines(away: &mut Away, name: Name) -> Option<&mut Newlines> {
    away.terminals.get_mut(&name)?.newlines.as_mut()
}

/// Takes one buffer out of a pipe, through a pipe of a `single` one. The kernel never divides a write of at most a page
/// among two, so what must stay together does.
fn take_buffer(
    from: &OwnedFd,
    single: &(OwnedFd, OwnedFd),
    buffer: &mut [u8],
) -> Result<usize, SysError> {
    let length = pipe::splice(from, &single.1, MAX_RECORD)?;
    if length == 0 { Ok(0) } else { pipe::read(&single.0, buffer) }
}

/// Takes what the body has not read out of its pipe, in one step.
fn take_back(fd: &OwnedFd, core: &mut InputFeeder, buffer: &mut [u8]) {
    if pipe::available(fd).is_ok_and(|left| left > 0)
        && let Ok(reader) = pipe::reopen(fd, libc::O_RDONLY | libc::O_NONBLOCK)
        && let Ok(length) = pipe::read(&reader, buffer)
    {
        core.taken_back(buffer.get(..length).unwrap_or_default());
    }
}

/// Gives a local pipe another size, if that is possible now.
fn resize(fd: &OwnedFd, slots: &mut usize, wanted: usize) {
    if *slots != wanted && pipe::set_capacity(fd, wanted * PAGE).is_ok() {
        *slots = wanted;
    }
}

/// Puts as much as possible into an empty local pipe, in one step and so that it is full.
fn fill(fd: &OwnedFd, scratch: &(OwnedFd, OwnedFd), core: &mut InputFeeder, slots: &mut usize) {
    let wanted = layout(core.unfed().len(), MAX_SLOTS).len();
    if wanted == 0 {
        return;
    }
    resize(fd, slots, wanted);
    let writes = layout(core.unfed().len(), *slots);
    if writes.len() < *slots {
        // Could not be made smaller: no event would come from a part of it.
        return;
    }
    let between =
        would_merge(&writes).then(|| pipe::pair(pipe::PipeFlags::default()).ok()).flatten();
    let put = |bytes| match &between {
        Some((reader, writer)) => {
            pipe::write(writer, bytes).and_then(|count| pipe::splice(reader, &scratch.1, count))
        }
        None => pipe::write(&scratch.1, bytes),
    };
    let (mut length, unfed) = (0, core.unfed());
    for write in writes {
        let Some(bytes) = unfed.get(length..length + write) else { break };
        match put(bytes) {
            Ok(count) if count == write => length += write,
            _ => break,
        }
    }
    let moved = pipe::splice(&scratch.0, fd, length).unwrap_or(0);
    core.fed(moved);
    // Nothing is left, unless the kernel moved less; what was not fed stays unfed.
    let mut rest = [0; PAGE];
    while moved < length && pipe::read(&scratch.0, &mut rest).is_ok_and(|count| count > 0) {}
}
