//! The receiver's side: a socket that listens where only we can connect, and the thread that does.
//!
//! We do not keep it open, so that the kernel tells when the programs have closed it. For the time of an offer we take
//! a copy from one of them, to see whether the connection is accepted and else to take it out again.

use super::line::{Answers, Client, Ended, Line, Note, Question};
use super::{
    Address, Borrowed, CONNECT_LIMIT, Finder, Lending, MAX_STAND_INS, Passed, errno, is_emptied,
    reset, spawn, without_delay,
};
use crate::streams::Opening;
use dvs_sys::descriptor::{self, Poll};
use dvs_sys::inet::{self, SocketInfo};
use dvs_sys::inotify::Inotify;
use dvs_sys::{listener, socket, stat};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

/// How long an offer stands.
const OFFERED: Duration = Duration::from_millis(40);
/// There is one connection at a time in its queue.
const BACKLOG: i32 = 1;

impl Lending {
    /// Makes a stand-in, and serves it until its line ends.
    pub(super) fn stand_in(
        self: &Arc<Self>,
        passed: &Passed,
        opening: Opening,
    ) -> Result<OwnedFd, i32> {
        if self.closings.get().is_none() {
            let _ = self.closings.set(Inotify::new().map_err(errno)?);
        }
        let closings = self.closings.get().ok_or(libc::ENOBUFS)?;
        let (socket, beside) = match &passed.address {
            Address::Tcp(address) => {
                let mut unused = self.ground.apart(inet::family_of(address.ip()), None)?;
                (unused.pop().ok_or(libc::EPROTO)?, unused.pop())
            }
            Address::Unix { kind, name } => (self.ground.listening(*kind, name)?, None),
        };
        make(&socket, passed).map_err(errno)?;
        let cookie = SocketInfo::of(&socket).map_err(errno)?.cookie;
        let finder = self.ground.finder(stat::fstat(&socket).map_err(errno)?.inode);
        let (line, answers, carried) = Line::new()?;
        let mut tables = self.tables();
        if tables.borrowed.len() >= MAX_STAND_INS {
            return Err(libc::ETOOMANYREFS);
        }
        let last = libc::IN_CLOSE_WRITE | libc::IN_CLOSE_NOWRITE;
        let watch = closings.watch(socket.as_fd(), last).map_err(errno)?;
        let (origin, lending) = (passed.origin, Arc::clone(self));
        tables.borrowed.insert(cookie, Borrowed { origin, line: Arc::clone(&line), watch });
        drop(tables);
        let (unused, has_listened) = (Default::default(), passed.listens);
        let mut it = StandIn {
            lending,
            cookie,
            node: origin.0,
            line,
            answers,
            finder,
            beside,
            unused,
            has_listened,
        };
        opening.attach(carried, 0)?;
        spawn("net-stand-in", move || _ = it.serve())?;
        Ok(socket)
    }

    /// Forgets the stand-ins that were closed, and tells their lenders.
    fn notice_closings(&self) {
        let Some(closings) = self.closings.get() else { return };
        // They are read under this lock, so who has looked knows of all.
        let mut tables = self.tables();
        while let Ok(changes) = closings.read()
            && !changes.is_empty()
        {
            tables.borrowed.retain(|_, it| {
                let closed = changes.iter().any(|change| change.watch == it.watch);
                if closed {
                    closings.forget(it.watch);
                    socket::end_writing(&it.line.socket);
                }
                !closed
            });
        }
    }
}

/// Has an unused socket look like the one that was passed.
fn make(socket: &OwnedFd, passed: &Passed) -> dvs_sys::error::Result<()> {
    passed.settings.give(socket)?;
    let Address::Tcp(address) = passed.address else { return Ok(()) };
    listener::bind_freely(socket, address)?;
    if passed.listens { inet::listen(socket, BACKLOG) } else { Ok(()) }
}

/// What the thread has.
struct StandIn {
    lending: Arc<Lending>,
    cookie: u64,
    /// Of the real socket.
    node: u16,
    line: Arc<Line>,
    answers: Answers,
    finder: Finder,
    /// A socket of its network namespace, for TCP.
    beside: Option<OwnedFd>,
    /// More of them, for connections by IPv4 and by IPv6.
    unused: [Vec<OwnedFd>; 2],
    has_listened: bool,
}

impl StandIn {
    fn serve(&mut self) -> Result<(), Ended> {
        let lending = Arc::clone(&self.lending);
        let closings = lending.closings.get().ok_or(Ended)?;
        self.line.say(Note::Ready)?;
        loop {
            let note = self.line.hear()?;
            lending.notice_closings();
            // Where that has ended our direction nothing is answered, and the lender ends the other one.
            match note {
                Some(Note::Offer(client)) => self.offer(client),
                Some(Note::Ask(number, Question::IsOpen)) => {
                    _ = self.line.say(Note::Answer(number, 0));
                }
                Some(Note::Answer(number, errno)) => _ = self.answers.try_send((number, errno)),
                Some(_) => return Err(Ended),
                None => {
                    let mut waits =
                        [self.line.socket.as_fd(), closings.as_fd()].map(Poll::readable);
                    descriptor::poll(&mut waits, None).map_err(|_| Ended)?;
                }
            }
        }
    }

    fn offer(&mut self, client: Client) {
        // None is found while it is on its way to a program. It is kept until the answer is written, which its closing
        // must not overtake.
        let copy = (self.finder)();
        let put = copy.as_ref().and_then(|copy| Some((copy, self.put(copy, client).ok()?)));
        let answer = match put {
            Some((copy, ours)) => self.watch(copy, ours),
            None => {
                std::thread::sleep(OFFERED);
                Note::Declined
            }
        };
        let _ = self.line.say(answer);
    }

    /// Our end of a new connection in its queue.
    fn put(&mut self, copy: &OwnedFd, client: Client) -> Result<OwnedFd, i32> {
        let (own, client) = match client {
            Client::Tcp { own, client } => (own, client),
            Client::Unix(caller) => return Ok(self.lending.ground.enqueue(copy, caller)?.0),
        };
        let beside = self.beside.as_ref().ok_or(libc::EPROTO)?;
        // Somebody else who has the socket has let it listen. One that was shut down here stays so.
        if !self.has_listened && !listener::listens(copy) {
            inet::listen(copy, BACKLOG).map_err(errno)?;
        }
        self.has_listened = true;
        let unused = &mut self.unused[usize::from(own.is_ipv6())];
        if unused.is_empty() {
            let family = inet::family_of(own.ip());
            *unused = self.lending.ground.apart(family, Some(beside.as_fd()))?;
        }
        let ours = unused.pop().ok_or(libc::EPROTO)?;
        listener::without_deferring(copy, || inet::connect_as(&ours, client, own, CONNECT_LIMIT))
            .map_err(errno)?;
        Ok(ours)
    }

    /// What becomes of it.
    fn watch(&self, copy: &OwnedFd, ours: OwnedFd) -> Note {
        if !is_emptied(copy, OFFERED) {
            let taken_back = listener::accept_now(copy);
            // After another error it is still in the queue, dead: a program may meet it there, but no client is lost.
            if !taken_back.as_ref().is_err_and(|error| error.errno == libc::EAGAIN) {
                [ours].into_iter().chain(taken_back).for_each(reset);
                return Note::Declined;
            }
        }
        let ours = without_delay(ours);
        let lent = self.lending.streams().and_then(|streams| streams.lend(self.node, ours, 0));
        lent.map_or(Note::Failed, Note::Accepted)
    }
}

impl Drop for StandIn {
    fn drop(&mut self) {
        let Some(open) = self.lending.tables().borrowed.remove(&self.cookie) else { return };
        self.lending.closings.get().inspect(|closings| closings.forget(open.watch));
        // The real one is lost with its node: `accept` fails, and does not wait for ever.
        if let Some(copy) = (self.finder)() {
            socket::end_reading(copy);
        }
    }
}
