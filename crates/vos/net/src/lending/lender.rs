//! The real socket's side: a thread for each stand-in takes connections out of the queue and offers them.
//!
//! Programs here may have the socket, too. They come first, unless a stand-in has accepted its last offer; and what no
//! stand-in accepts is put back into the queue for a while. That is by a connection of ours in the client's name, which
//! cannot have the client's port: the true one has that. Nor can that of a unix socket have the pid of a client that runs here.

use super::line::{Answers, Client, Ended, Line, Note, Question};
use super::turns::{Turn, Turns, Waiting};
use super::{
    Address, CONNECT_LIMIT, Lending, MAX_STAND_INS, errno, has, is_emptied, plain, reset, spawn,
    without_delay,
};
use dvs_sys::poll::{Epoll, EventFd};
use dvs_sys::{descriptor, inet, listener};
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How long a connection is left to the programs here before it is taken out.
const GRACE: Duration = Duration::from_millis(10);
/// How long one that was put back stays.
const AT_HOME: Duration = Duration::from_millis(20);
/// After an `accept` that has failed, as for want of descriptors.
const AFTER_FAILURE: Duration = Duration::from_millis(100);

/// A real socket that has stand-ins.
pub(super) struct Lent {
    pub(super) socket: OwnedFd,
    cookie: u64,
    /// None of a unix socket.
    port: Option<u16>,
    /// Who takes something out of the queue has this lock.
    turns: Mutex<Turns<OwnedFd>>,
    /// Signalled with each change of the turns, and never cleared.
    changed: EventFd,
}

impl Lent {
    fn turns(&self) -> MutexGuard<'_, Turns<OwnedFd>> {
        self.turns.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Lending {
    pub(super) fn lend(&self, cookie: u64, socket: OwnedFd) -> Result<Arc<Lent>, i32> {
        let mut tables = self.tables();
        tables.lent.retain(|_, lent| lent.strong_count() > 0);
        if let Some(lent) = tables.lent.get(&cookie).and_then(std::sync::Weak::upgrade) {
            return Ok(lent);
        }
        let changed = EventFd::new().map_err(errno)?;
        let port = match Address::of(&socket).map_err(errno)? {
            Address::Tcp(address) => Some(address.port()),
            Address::Unix { .. } => None,
        };
        let lent = Arc::new(Lent { socket, cookie, port, turns: Mutex::default(), changed });
        tables.lent.insert(cookie, Arc::downgrade(&lent));
        Ok(lent)
    }

    /// What a program would see of a connection that was taken out.
    pub(super) fn client(&self, connection: &OwnedFd, is_unix: bool) -> Result<Client, i32> {
        if is_unix {
            return self.ground.caller(connection).map(Client::Unix);
        }
        let own = plain(inet::local_address(connection).map_err(errno)?);
        Ok(Client::Tcp { own, client: plain(listener::last_peer(connection).map_err(errno)?) })
    }

    /// Our end of a new connection in a listener's queue, from the same host or user as `client`; and the pid by which a
    /// unix one is known again.
    pub(super) fn connect_as(
        &self,
        socket: &OwnedFd,
        client: Client,
    ) -> Result<(OwnedFd, Option<i32>), i32> {
        match client {
            Client::Tcp { own, client } => {
                let (member, from) = (self.member()?, SocketAddr::new(client.ip(), 0));
                let connect = || member.connect_from(from, own, CONNECT_LIMIT);
                Ok((listener::without_deferring(socket, connect)?, None))
            }
            Client::Unix(caller) => {
                self.ground.enqueue(socket, caller).map(|(ours, pid)| (ours, Some(pid)))
            }
        }
    }

    /// Serves one more stand-in, on the node `peer`; the socket by which its line is carried.
    pub(super) fn line_for(self: &Arc<Self>, peer: u16, lent: Arc<Lent>) -> Result<OwnedFd, i32> {
        let (line, answers, carried) = Line::new()?;
        let epoll = Epoll::new().map_err(errno)?;
        // A socket that does not listen is always hung up.
        let edges = (libc::EPOLLIN | libc::EPOLLET).cast_unsigned();
        for fd in [lent.socket.as_fd(), lent.changed.as_fd(), line.socket.as_fd()] {
            epoll.add(fd, edges, 0).map_err(errno)?;
        }
        let mut tables = self.tables();
        if tables.lines.len() >= MAX_STAND_INS {
            return Err(libc::ETOOMANYREFS);
        }
        tables.next += 1;
        let number = tables.next;
        tables.lines.insert(number, (lent.port, Arc::clone(&line)));
        drop(tables);
        let (lending, listed) = (Arc::clone(self), Listed(Arc::clone(self), number));
        let mut lender =
            Lender { lending, lent, number, peer, line, eager: false, answers, _listed: listed };
        spawn("net-lender", move || while lender.step(&epoll).is_ok() {})?;
        Ok(carried)
    }
}

/// What the thread of one stand-in has.
struct Lender {
    lending: Arc<Lending>,
    lent: Arc<Lent>,
    number: u64,
    peer: u16,
    line: Arc<Line>,
    /// It has accepted its last offer.
    eager: bool,
    /// These two are last: who waits for the line's end goes on when the socket is closed.
    answers: Answers,
    _listed: Listed,
}

/// Has a line in the table until it is dropped.
struct Listed(Arc<Lending>, u64);

impl Drop for Listed {
    fn drop(&mut self) {
        self.0.tables().lines.remove(&self.1);
    }
}

impl Lender {
    fn step(&mut self, epoll: &Epoll) -> Result<(), Ended> {
        if self.hear()?.is_some() {
            return Err(Ended);
        }
        let lent = Arc::clone(&self.lent);
        let mut turns = lent.turns();
        match turns.next(self.number) {
            Turn::Offer(waiting) => {
                drop(turns);
                let _ = lent.changed.signal();
                return self.offer(waiting);
            }
            Turn::Home(waiting) => {
                self.offer_at_home(waiting, &mut turns);
                let _ = lent.changed.signal();
            }
            Turn::Fetch if has(&lent.socket, libc::POLLIN) => {
                drop(turns);
                self.fetch();
            }
            Turn::Fetch | Turn::Wait => {
                drop(turns);
                epoll.wait(&mut Vec::new(), None).map_err(|_| Ended)?;
            }
        }
        Ok(())
    }

    /// The answer to an offer, if one has come; all else is dealt with.
    fn hear(&self) -> Result<Option<Note>, Ended> {
        loop {
            match self.line.hear()? {
                Some(Note::Ask(number, Question::Listen(backlog))) => {
                    let (socket, cookie) = (&self.lent.socket, self.lent.cookie);
                    let member = self.lending.member();
                    let done = member.and_then(|it| it.listen_for_other(socket, cookie, backlog));
                    self.line.say(Note::Answer(number, done.err().unwrap_or(0)))?;
                }
                Some(Note::Answer(number, errno)) => _ = self.answers.try_send((number, errno)),
                Some(Note::Ready) => self.lent.turns().join(self.number),
                other => return Ok(other),
            }
        }
    }

    fn fetch(&self) {
        if !self.eager && is_emptied(&self.lent.socket, GRACE) {
            return;
        }
        let mut turns = self.lent.turns();
        if !turns.may_fetch() {
            return;
        }
        match take_out(&self.lent.socket) {
            Ok(connection) => turns.fetched(connection),
            Err(error) if error.errno == libc::EAGAIN => {}
            Err(error) => {
                drop(turns);
                log::debug!("a listener that another node has, too: {error}");
                std::thread::sleep(AFTER_FAILURE);
            }
        }
    }

    fn offer(&mut self, waiting: Waiting<OwnedFd>) -> Result<(), Ended> {
        let Ok(client) = self.client(&waiting.connection) else { return Ok(()) };
        let answer = self.line.say(Note::Offer(client)).and_then(|()| {
            loop {
                if let Some(note) = self.hear()? {
                    return Ok(note);
                }
                descriptor::wait_readable(self.line.socket.as_fd(), None).map_err(|_| Ended)?;
            }
        });
        self.eager = matches!(answer, Ok(Note::Accepted(_)));
        match answer {
            Ok(Note::Accepted(stream)) => {
                let streams = self.lending.streams().map_err(|_| Ended)?;
                let connection = without_delay(waiting.connection);
                if let Err(errno) = streams.borrowed(self.peer, stream).attach(connection, 0) {
                    log::debug!("a connection that another node has accepted: errno {errno}");
                }
            }
            Ok(Note::Failed) => reset(waiting.connection),
            _ => {
                self.lent.turns().declined(waiting, Some(self.number));
                let _ = self.lent.changed.signal();
                return matches!(answer, Ok(Note::Declined)).then_some(()).ok_or(Ended);
            }
        }
        Ok(())
    }

    fn offer_at_home(&self, waiting: Waiting<OwnedFd>, turns: &mut Turns<OwnedFd>) {
        let socket = &self.lent.socket;
        // Behind others it could not be taken out again; and who accepts here has those to serve.
        let ours = (!has(socket, libc::POLLIN)).then(|| self.put_back(&waiting.connection));
        let Some(Ok((ours, pid))) = ours else { return turns.declined(waiting, None) };
        if !is_emptied(socket, AT_HOME)
            && let Ok(first) = take_out(socket)
        {
            let is_ours = match pid {
                Some(pid) => {
                    descriptor::peer_credentials(first.as_fd()).is_ok_and(|it| it.pid == pid)
                }
                None => listener::last_peer(&first).map(plain) == inet::local_address(&ours),
            };
            if is_ours {
                [ours, first].into_iter().for_each(reset);
                return turns.declined(waiting, None);
            }
            turns.fetched(first);
        }
        self.join(waiting.connection, ours);
    }

    fn client(&self, connection: &OwnedFd) -> Result<Client, i32> {
        self.lending.client(connection, self.lent.port.is_none())
    }

    /// See [`Lending::connect_as`]; in the name of this connection's client.
    fn put_back(&self, connection: &OwnedFd) -> Result<(OwnedFd, Option<i32>), i32> {
        match self.client(connection)? {
            Client::Unix(_) if !self.lending.joined.has_room() => Err(libc::ENOBUFS),
            client => self.lending.connect_as(&self.lent.socket, client),
        }
    }

    fn join(&self, connection: OwnedFd, ours: OwnedFd) {
        let joined = if self.lent.port.is_none() {
            self.lending.joined.join([connection, ours]).map_err(std::io::Error::from_raw_os_error)
        } else {
            let Ok(member) = self.lending.member() else { return };
            member.connections.join([connection.into(), ours.into()])
        };
        if let Err(error) = joined {
            log::debug!("a connection that was put back into its queue: {error}");
        }
    }
}

impl Drop for Lender {
    fn drop(&mut self) {
        let left = self.lent.turns().leave(self.number);
        let _ = self.lent.changed.signal();
        for connection in left {
            match self.put_back(&connection) {
                Ok((ours, _)) => self.join(connection, ours),
                Err(_) => reset(connection),
            }
        }
    }
}

/// The first connection of a queue, for us to pass its bytes on.
pub(super) fn take_out(socket: &OwnedFd) -> dvs_sys::error::Result<OwnedFd> {
    let connection = listener::accept_now(socket)?;
    if let Err(error) = listener::make_plain(&connection) {
        log::debug!("a connection keeps the options of its listener: {error}");
    }
    Ok(connection)
}
