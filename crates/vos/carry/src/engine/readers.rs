//! Pipes at home that programs elsewhere read as they need: a second reader of a pipe, whoever
//! holds both its ends (make's jobserver), and who opens a FIFO that is read on another node.
//!
//! Nothing is sent ahead. Each `read` of such a program is one request, done here by one `read` of
//! the real pipe; so all who read it, here and on other nodes, get each byte once, and the kernel
//! decides among them as it does natively. A FIFO that is open for both is written in the same way.
//!
//! One program elsewhere may have the same pipe as an input stream, which is filled ahead (see
//! [`crate::core::InputSender`]). What it has been sent and has not read is recalled before somebody
//! else reads, and offered to it again when nobody else waits.

use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};
use std::time::Duration;

use dvs_sys::error::SysError;
use dvs_sys::poll::Epoll;

use super::{Effects, Engine, IN, ONCE, OUT, Reply, Request, State, Watched};
use crate::description::SharedDescription;
use crate::messages::{
    CarryMessage, DescriptionId, DescriptionOperation, DescriptionOutcome, FileAttributes,
    ProgramKey,
};
use crate::reading::Wake;

/// Most reads of one program that wait, and most writes; further ones are answered `EAGAIN`.
pub const MAX_READS: usize = 1024;

/// Identity of a pipe: device and inode.
pub(super) type Pipe = (u64, u64);

/// A pipe kept for another node.
pub(super) struct Reader {
    to: u16,
    source: Source,
}

enum Source {
    Here(Here),
    /// A stand-in of this node for a pipe of a third one.
    Relay(Arc<SharedDescription>),
}

struct Here {
    fd: OwnedFd,
    key: u64,
    pipe: Pipe,
    waiting: VecDeque<Read>,
    writes: VecDeque<Write>,
    /// The other side polls it and wants to hear when it is ready.
    polled: bool,
    /// What `fd` is watched for, until the next event.
    events: u32,
}

impl Here {
    fn watch_for(&mut self, epoll: &Epoll, events: u32) {
        self.events |= events;
        let _ = epoll.modify(&self.fd, self.events | ONCE, self.key);
    }

    /// Does the writes that wait, as far as there is room.
    fn write(&mut self, to: u16, epoll: &Epoll, effects: &mut Effects) {
        let mut left = VecDeque::new();
        while let Some(mut write) = self.writes.pop_front() {
            let rest = write.data.get(write.done..).unwrap_or_default();
            let errno = match super::write_now(&self.fd, rest) {
                Ok(count) => {
                    write.done += count;
                    libc::EAGAIN
                }
                Err(error) => error.errno,
            };
            if write.wait && errno == libc::EAGAIN && write.done < write.data.len() {
                left.push_back(write);
            } else {
                effects.post(to, write.answer(errno));
            }
        }
        self.writes = left;
        if !self.writes.is_empty() {
            self.watch_for(epoll, OUT);
        }
    }

    fn ready(&self, events: i16) -> u32 {
        let found = dvs_sys::poll::one(&self.fd, events, Some(Duration::ZERO));
        u32::try_from(found.unwrap_or(libc::POLLERR)).unwrap_or(0)
    }
}

struct Write {
    request: u64,
    data: Vec<u8>,
    done: usize,
    wait: bool,
}

impl Write {
    /// `errno` counts if nothing was written.
    fn answer(&self, errno: i32) -> CarryMessage {
        let length = u32::try_from(self.done).unwrap_or(u32::MAX);
        let written = DescriptionOutcome::Written { length, position: 0 };
        let result = if length > 0 || self.data.is_empty() { Ok(written) } else { Err(errno) };
        CarryMessage::DescriptionReply { request: self.request, result }
    }
}

#[derive(Clone, Copy)]
struct Read {
    request: u64,
    length: usize,
    wait: bool,
}

impl Reader {
    fn waits_for(&self, wanted: Pipe) -> bool {
        matches!(&self.source, Source::Here(here) if here.pipe == wanted && !here.waiting.is_empty())
    }
}

impl Engine {
    /// Makes the stand-in for a pipe that another node keeps for this one. It is shown as a file that has no offset;
    /// its number is found again when a program here hands it on.
    pub(crate) fn stand_in_for_pipe(
        &self,
        (home, description): (u16, DescriptionId),
        pipe: FileAttributes,
    ) -> Arc<SharedDescription> {
        let inode = crate::FOREIGN_INODE | description.0;
        let mode = (pipe.mode & !libc::S_IFMT) | libc::S_IFREG;
        let attributes = FileAttributes { inode, mode, ..pipe };
        let shared =
            Arc::new(SharedDescription::of_pipe(self.weak(), home, description, attributes));
        self.locked(|state, _| {
            state.away.pipes.insert((home, description), Arc::downgrade(&shared))
        });
        shared
    }

    /// The stand-in with this inode number.
    pub(crate) fn shared_pipe(&self, inode: u64) -> Option<Arc<SharedDescription>> {
        let description = DescriptionId(inode & !crate::FOREIGN_INODE);
        self.locked(|state, _| {
            let mut pipes = state.away.pipes.iter();
            pipes.find(|((_, number), _)| *number == description).and_then(|(_, it)| it.upgrade())
        })
    }
}

impl State {
    /// Keeps a pipe for a program elsewhere.
    pub(crate) fn home_reader(
        &mut self,
        to: u16,
        program: ProgramKey,
        fd: OwnedFd,
        pipe: Pipe,
    ) -> Result<DescriptionId, SysError> {
        let number = DescriptionId(self.home.number());
        let key = self.watch(&fd, ONCE, Watched::Reader(number))?;
        let (waiting, writes) = Default::default();
        let here = Here { fd, key, pipe, waiting, writes, polled: false, events: 0 };
        self.home.readers.insert(number, Reader { to, source: Source::Here(here) });
        self.home.placed(program, to).descriptions.push(number);
        Ok(number)
    }

    /// A duplicate of a pipe that is kept for another node.
    pub(crate) fn home_pipe_of(&self, number: DescriptionId) -> Option<OwnedFd> {
        match &self.home.readers.get(&number)?.source {
            Source::Here(here) => here.fd.try_clone().ok(),
            Source::Relay(_) => None,
        }
    }

    /// Keeps a stand-in for a program on a third node.
    pub(crate) fn home_relay(
        &mut self,
        to: u16,
        program: ProgramKey,
        shared: Arc<SharedDescription>,
    ) -> DescriptionId {
        let number = DescriptionId(self.home.number());
        self.home.readers.insert(number, Reader { to, source: Source::Relay(shared) });
        self.home.placed(program, to).descriptions.push(number);
        number
    }

    /// Whether a pipe is kept for another node.
    pub(super) fn home_keeps(&self, pipe: Pipe) -> bool {
        let is_it = |it: &Reader| matches!(&it.source, Source::Here(here) if here.pipe == pipe);
        self.home.readers.values().any(is_it)
    }

    /// Whether somebody waits to read a pipe, before whom nobody may be sent anything ahead.
    pub(super) fn home_is_wanted(&self, pipe: Pipe) -> bool {
        self.home.readers.values().any(|reader| reader.waits_for(pipe))
    }

    /// One request for a pipe.
    pub(super) fn home_reader_asked(
        &mut self,
        (from, request): (u16, u64),
        number: DescriptionId,
        operation: DescriptionOperation,
        engine: &Weak<Engine>,
        effects: &mut Effects,
    ) {
        let answer = |effects: &mut Effects, result| {
            effects.post(from, CarryMessage::DescriptionReply { request, result });
        };
        let reader = self.home.readers.get_mut(&number).filter(|reader| reader.to == from);
        let Some(reader) = reader else {
            answer(effects, Err(libc::EBADF));
            return;
        };
        let here = match &mut reader.source {
            Source::Here(here) => here,
            Source::Relay(shared) => {
                let shared = Arc::clone(shared);
                self.home_pass_on((from, request), number, shared, operation, engine, effects);
                return;
            }
        };
        match operation {
            DescriptionOperation::Receive { length, wait } => {
                if here.waiting.len() >= MAX_READS {
                    answer(effects, Err(libc::EAGAIN));
                    return;
                }
                let length = usize::try_from(length).unwrap_or(usize::MAX);
                here.waiting.push_back(Read { request, length, wait });
                self.home_serve(number, effects);
            }
            DescriptionOperation::Send { .. } if here.writes.len() >= MAX_READS => {
                answer(effects, Err(libc::EAGAIN));
            }
            DescriptionOperation::Send { data, wait } => {
                here.writes.push_back(Write { request, data, done: 0, wait });
                here.write(from, &self.epoll, effects);
            }
            DescriptionOperation::FindWriter => {
                // A hang-up is shown only after a writer has come and gone.
                let found = super::is_written(&here.fd) || here.ready(libc::POLLIN) != 0;
                answer(effects, found.then_some(DescriptionOutcome::Done).ok_or(libc::EAGAIN));
            }
            DescriptionOperation::Poll { events, notify } => {
                let found = here.ready(i16::try_from(events).unwrap_or(libc::POLLIN));
                if notify && found == 0 {
                    here.polled = true;
                    here.watch_for(&self.epoll, events & (IN | OUT));
                }
                answer(effects, Ok(DescriptionOutcome::Ready(found)));
            }
            _ => answer(effects, Err(libc::EINVAL)),
        }
    }

    /// Something may be in a pipe, or room for more.
    pub(super) fn home_reader_happened(&mut self, number: DescriptionId, effects: &mut Effects) {
        let Some(reader) = self.home.readers.get_mut(&number) else { return };
        if let Source::Here(here) = &mut reader.source {
            here.events = 0;
            if std::mem::take(&mut here.polled) {
                effects.post(reader.to, CarryMessage::DescriptionReady { description: number });
            }
            here.write(reader.to, &self.epoll, effects);
        }
        self.home_serve(number, effects);
    }

    /// Does the reads that wait, as far as there is something to read.
    fn home_serve(&mut self, number: DescriptionId, effects: &mut Effects) {
        let Some(reader) = self.home.readers.get_mut(&number) else { return };
        let Source::Here(here) = &mut reader.source else { return };
        if here.waiting.is_empty() {
            return;
        }
        let pipe = here.pipe;
        if let Some(stream) = self.home.ahead.get(&pipe).copied()
            && self.home_recall(stream, effects)
        {
            return;
        }
        let Some(Reader { to, source: Source::Here(here) }) = self.home.readers.get_mut(&number)
        else {
            return;
        };
        let mut left = VecDeque::new();
        while let Some(read) = here.waiting.pop_front() {
            let most = read.length.min(self.buffer.len());
            let space = self.buffer.get_mut(..most).unwrap_or_default();
            let result = match super::read_now(&here.fd, space) {
                Err(error) if error.errno == libc::EAGAIN && read.wait => {
                    left.push_back(read);
                    continue;
                }
                Ok(count) => {
                    let data = self.buffer.get(..count).unwrap_or_default().to_vec();
                    Ok(DescriptionOutcome::Data { data, position: 0 })
                }
                Err(error) => Err(error.errno),
            };
            let request = read.request;
            effects.post(*to, CarryMessage::DescriptionReply { request, result });
        }
        here.waiting = left;
        if here.waiting.is_empty() {
            self.home_offer(pipe, effects);
        } else {
            here.watch_for(&self.epoll, IN);
        }
    }

    /// Does what waits for a pipe now that nothing of it is on its way to a program elsewhere.
    pub(super) fn home_recalled_all(&mut self, pipe: Pipe, effects: &mut Effects) {
        if self.home.readers.is_empty() {
            return;
        }
        let waiting: Vec<DescriptionId> = self
            .home
            .readers
            .iter()
            .filter(|(_, reader)| reader.waits_for(pipe))
            .map(|(number, _)| *number)
            .collect();
        for number in waiting {
            self.home_serve(number, effects);
        }
    }

    /// Nobody waits for the pipe on demand any more: the program that is sent it ahead may go on.
    fn home_offer(&mut self, pipe: Pipe, effects: &mut Effects) {
        if let Some(stream) = self.home.ahead.get(&pipe).copied() {
            self.home_pump(stream, effects);
        }
    }

    /// A read or write is not wanted any more. False: there is none like it.
    pub(super) fn home_read_cancelled(
        &mut self,
        from: u16,
        request: u64,
        effects: &mut Effects,
    ) -> bool {
        if let Some((home, passed_on)) = self.home.passed_on.get(&(from, request)).copied() {
            effects.post(home, CarryMessage::DescriptionCancel { request: passed_on });
            return true;
        }
        let mut theirs = self.home.readers.values_mut().filter(|reader| reader.to == from);
        let found = theirs.find_map(|reader| {
            let Source::Here(here) = &mut reader.source else { return None };
            if let Some(at) = here.writes.iter().position(|write| write.request == request) {
                return Some((here.pipe, here.writes.remove(at)?.answer(libc::EINTR)));
            }
            here.waiting.remove(here.waiting.iter().position(|read| read.request == request)?);
            Some((here.pipe, CarryMessage::DescriptionReply { request, result: Err(libc::EINTR) }))
        });
        let Some((pipe, answer)) = found else { return false };
        effects.post(from, answer);
        if !self.home_is_wanted(pipe) {
            self.home_offer(pipe, effects);
        }
        true
    }

    /// Nobody elsewhere has it open any more.
    pub(super) fn home_reader_closed(&mut self, number: DescriptionId, effects: &mut Effects) {
        match self.home.readers.remove(&number).map(|reader| reader.source) {
            Some(Source::Here(here)) => {
                self.watched.remove(&here.key);
                let _ = self.epoll.remove(&here.fd);
                drop(here.fd);
                if !self.home_is_wanted(here.pipe) {
                    self.home_offer(here.pipe, effects);
                }
            }
            Some(Source::Relay(shared)) => effects.close(shared),
            None => {}
        }
    }

    /// Whether a node has this description.
    pub(super) fn home_has_reader(&self, to: u16, number: DescriptionId) -> bool {
        self.home.readers.get(&number).is_some_and(|reader| reader.to == to)
    }

    pub(super) fn home_readers_gone(&mut self, node: u16, effects: &mut Effects) {
        let gone: Vec<DescriptionId> = self
            .home
            .readers
            .iter()
            .filter(|(_, reader)| reader.to == node)
            .map(|(number, _)| *number)
            .collect();
        for number in gone {
            self.home_reader_closed(number, effects);
        }
        self.home.passed_on.retain(|(from, _), _| *from != node);
    }

    /// Asks the pipe's own node, on behalf of a third one.
    fn home_pass_on(
        &mut self,
        asker: (u16, u64),
        number: DescriptionId,
        shared: Arc<SharedDescription>,
        operation: DescriptionOperation,
        engine: &Weak<Engine>,
        effects: &mut Effects,
    ) {
        let (to, request) = asker;
        let Some(up) = engine.upgrade().filter(|_| self.requests.len() < super::MAX_REQUESTS)
        else {
            let result = Err(libc::EAGAIN);
            effects.post(to, CarryMessage::DescriptionReply { request, result });
            return;
        };
        if let DescriptionOperation::Poll { notify: true, .. } = operation {
            let engine = Weak::clone(engine);
            let wake = Box::new(move || {
                if let Some(engine) = engine.upgrade() {
                    engine.send(to, CarryMessage::DescriptionReady { description: number });
                }
            });
            shared.wake_later(Wake { number: crate::FOREIGN_INODE | number.0, wake });
        }
        let (home, description) = (shared.home(), shared.description);
        effects.close(shared);
        let passed_on = up.request_number();
        self.requests.insert(passed_on, Request { home, reply: Reply::PassedOn { to, request } });
        self.home.passed_on.insert(asker, (home, passed_on));
        let asked = CarryMessage::DescriptionRequest { request: passed_on, description, operation };
        effects.post(home, asked);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::{Delivery, MemoryNetwork};
    use dvs_sys::pipe;
    use std::sync::mpsc::channel;

    const PATIENCE: Duration = Duration::from_secs(30);

    fn stand_in(of: &Arc<Engine>, home: u16, number: DescriptionId) -> Arc<SharedDescription> {
        of.stand_in_for_pipe((home, number), FileAttributes::default())
    }

    #[test]
    fn a_pipe_that_is_open_for_both_is_written_from_another_node() {
        let network = MemoryNetwork::new(Delivery::Threaded);
        let carriers = [1, 2].map(|node| network.carrier(node));
        let [home, away] = carriers.each_ref().map(|carrier| &carrier.engine);
        let (read, _) = pipe::pair(pipe::PipeFlags::default()).unwrap();
        let capacity = pipe::capacity(&read).unwrap();
        let own = pipe::reopen(&read, libc::O_RDWR | libc::O_NONBLOCK).unwrap();
        let program = ProgramKey { home: 1, number: 1 };
        let number = home.locked(|state, _| state.home_reader(2, program, own, (1, 1))).unwrap();
        let both = stand_in(away, 1, number);
        assert_eq!(both.has_met_writer(), Ok(true));
        let much = vec![7; 2 * capacity];
        let drain = || assert_eq!(pipe::read(&read, &mut vec![0; capacity]).unwrap(), capacity);
        let is_filled = || dvs_sys::poll::one(&read, libc::POLLIN, Some(PATIENCE)).unwrap() != 0;

        assert_eq!(both.send(1, &much, false), Ok(capacity));
        assert_eq!(both.send(2, b"x", false), Err(libc::EAGAIN));
        let (sender, woken) = channel();
        let wake = Wake { number: 1, wake: Box::new(move || sender.send(()).unwrap()) };
        assert_eq!(both.poll(OUT, Some(wake)), Ok(0));
        drain();
        woken.recv_timeout(PATIENCE).unwrap();

        std::thread::scope(|scope| {
            let whole = scope.spawn(|| both.send(3, &much, true));
            drain();
            assert_eq!(whole.join().unwrap(), Ok(much.len()));
            drain();
            let part = scope.spawn(|| both.send(4, &much, true));
            assert!(is_filled());
            both.interrupt(4);
            assert_eq!(part.join().unwrap(), Ok(capacity));
        });
    }

    /// A program placed on node 2 starts one on node 3: what it reads is node 1's.
    #[test]
    fn a_pipe_is_read_through_a_third_node() {
        let network = MemoryNetwork::new(Delivery::Threaded);
        let carriers = [1, 2, 3].map(|node| network.carrier(node));
        let [home, middle, far] = carriers.each_ref().map(|carrier| &carrier.engine);
        let (read, write) = pipe::pair(pipe::PipeFlags::default()).unwrap();
        let own = pipe::reopen(&read, libc::O_RDONLY | libc::O_NONBLOCK).unwrap();
        let program = ProgramKey { home: 1, number: 1 };
        let first = home.locked(|state, _| state.home_reader(2, program, own, (1, 1))).unwrap();
        let near = stand_in(middle, 1, first);
        let found = middle.shared_pipe(crate::FOREIGN_INODE | first.0).expect("its number");
        assert!(middle.shared_pipe(crate::FOREIGN_INODE | 7).is_none());
        let program = ProgramKey { home: 2, number: 1 };
        let second = middle.locked(|state, _| state.home_relay(3, program, found));
        let distant = stand_in(far, 2, second);

        let (sender, woken) = channel();
        let wake = Wake { number: 1, wake: Box::new(move || sender.send(()).unwrap()) };
        assert_eq!(distant.poll(1, Some(wake)), Ok(0));
        pipe::write(&write, b"abc").unwrap();
        woken.recv_timeout(PATIENCE).unwrap();
        assert_eq!(distant.receive(1, 2, true), Ok(b"ab".to_vec()));
        assert_eq!(near.receive(1, 2, true), Ok(b"c".to_vec()));
        assert_eq!(distant.receive(2, 2, false), Err(libc::EAGAIN));
        let (sender, waiting) = channel();
        let again = Arc::clone(&distant);
        let reader = std::thread::spawn(move || sender.send(again.receive(3, 1, true)));
        distant.interrupt(3);
        assert_eq!(waiting.recv_timeout(PATIENCE).unwrap(), Err(libc::EINTR));
        reader.join().unwrap().unwrap();
        assert!(middle.lock().home.passed_on.is_empty());
        drop(write);
        network.kill(1);
        assert_eq!(distant.receive(4, 1, true), Err(libc::EIO));
    }
}
