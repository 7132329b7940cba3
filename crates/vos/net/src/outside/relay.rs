//! Two sockets joined to one connection: bytes, half-closes and resets pass in both directions.

use crate::handover::{self, Daemon, Outcome, SocketKey, Token};
use crate::linger::Unsent;
use dvs_sys::signals;
use dvs_sys::socket::{finish_at_close, keep_alive, reset_at_close, unsent};
use std::collections::HashMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

/// Most connections of one container with the outside, on one node: each is two descriptors and two threads.
pub const MAX_CONNECTIONS: usize = 4096;
/// Bytes read at once.
const BLOCK: usize = 128 << 10;
/// Stack of a thread, which calls nothing deep.
const STACK: usize = 128 << 10;
/// How often a direction that is silent looks whether its receiver is still there.
const LOOK: Duration = Duration::from_secs(60);

/// Those of one container.
#[derive(Default)]
pub(crate) struct Relays(Mutex<Table>);

#[derive(Default)]
struct Table {
    next: u64,
    running: HashMap<u64, Weak<Relay>>,
    ended: bool,
}

impl Table {
    fn has_room(&self) -> bool {
        !self.ended && self.running.len() < MAX_CONNECTIONS
    }
}

/// One connection.
pub struct Relay {
    /// Towards the program, and towards the outside.
    ends: [TcpStream; 2],
    /// What has come from each.
    directions: [Direction; 2],
    lingers: bool,
    failed: AtomicBool,
    /// That of the first end, once it was needed.
    key: OnceLock<Option<SocketKey>>,
    /// Its container's home is moving.
    is_diverted: AtomicBool,
    /// Its second end has been exchanged.
    is_parked: AtomicBool,
    all: Arc<Relays>,
    number: u64,
}

#[derive(Default)]
struct Direction {
    bytes: AtomicU64,
    over: AtomicBool,
    thread: OnceLock<JoinHandle<()>>,
    /// Its thread no longer uses the parked socket.
    has_let_go: AtomicBool,
}

impl Relays {
    pub(super) fn has_room(&self) -> bool {
        self.0.lock().unwrap().has_room()
    }

    /// Carries both directions until both have ended. If that cannot be, both ends are reset. `lingers`: the
    /// container's end waits for what the first one has sent.
    pub(super) fn start(
        self: &Arc<Self>,
        ends: [TcpStream; 2],
        lingers: bool,
    ) -> std::io::Result<()> {
        self.start_after(Vec::new(), ends, lingers)
    }

    /// Like [`Relays::start`]. The first end gets `earlier` before all else.
    pub(crate) fn start_after(
        self: &Arc<Self>,
        earlier: Vec<u8>,
        ends: [TcpStream; 2],
        lingers: bool,
    ) -> std::io::Result<()> {
        // Also if this process dies.
        ends.iter().for_each(reset_at_close);
        let mut table = self.0.lock().unwrap();
        if !table.has_room() {
            return Err(std::io::Error::from_raw_os_error(libc::ENOBUFS));
        }
        let number = table.next;
        let relay = Arc::new(Relay {
            ends,
            directions: Default::default(),
            lingers,
            failed: false.into(),
            key: OnceLock::new(),
            is_diverted: false.into(),
            is_parked: false.into(),
            all: Arc::clone(self),
            number,
        });
        table.next += 1;
        table.running.insert(number, Arc::downgrade(&relay));
        drop(table);
        let begin = |(from, earlier): (usize, Vec<u8>)| {
            let own = Arc::clone(&relay);
            let thread = std::thread::Builder::new().name("net-relay".into()).stack_size(STACK);
            let carry = move || {
                own.carry(from, earlier).unwrap_or_else(|_| own.fail());
                own.directions[from].over.store(true, Ordering::SeqCst);
            };
            thread.spawn(carry).map(|thread| drop(relay.directions[from].thread.set(thread)))
        };
        [Vec::new(), earlier]
            .into_iter()
            .enumerate()
            .try_for_each(begin)
            .inspect_err(|_| relay.fail())
    }

    fn all(&self) -> impl Iterator<Item = Arc<Relay>> {
        // Not under the lock, which the end of one takes.
        let all: Vec<_> = self.0.lock().unwrap().running.values().cloned().collect();
        all.into_iter().filter_map(|relay| relay.upgrade())
    }

    /// The relay that has the peer of a program's socket. It counts as diverted from now on.
    pub(crate) fn facing(&self, socket: &SocketKey) -> Option<Arc<Relay>> {
        let is_it = |relay: &Arc<Relay>| {
            let key = relay.key.get_or_init(|| SocketKey::of(&relay.ends[0]));
            key.is_some_and(|key| key.faces(socket, true))
        };
        self.all().find(is_it).inspect(|it| it.is_diverted.store(true, Ordering::SeqCst))
    }

    pub(super) fn is_diverting(&self) -> bool {
        self.all().any(|relay| {
            relay.is_diverted.load(Ordering::SeqCst)
                && !relay.directions[0].over.load(Ordering::SeqCst)
        })
    }

    pub(super) fn unsent(&self) -> Unsent {
        self.all().filter_map(|relay| relay.unsent()).sum()
    }

    /// Ends all of them, and takes no more. The outside gets a reset where it has not got all.
    pub(super) fn end(&self) {
        let mut table = self.0.lock().unwrap();
        table.ended = true;
        let running = std::mem::take(&mut table.running);
        drop(table);
        for relay in running.values().filter_map(Weak::upgrade) {
            let [inside, outside] = &relay.ends;
            let is_cut = relay.unsent().is_some();
            relay.fail();
            // These also wake who waits for room.
            if !relay.lingers || is_cut && dvs_sys::inet::dissolve(outside).is_err() {
                let _ = outside.shutdown(Shutdown::Both);
            }
            let _ = inside.shutdown(Shutdown::Both);
        }
    }
}

impl Relay {
    /// Identifies the socket towards the outside.
    #[must_use]
    pub fn outer(&self) -> Option<SocketKey> {
        SocketKey::of(&self.ends[1])
    }

    /// Hands the socket towards the outside to the daemon; see [`crate::handover`].
    pub fn park(&self, token: Token, daemon: &dyn Daemon) -> Outcome {
        let Ok((outer, rest)) = handover::exchange(&self.ends[1]) else { return Outcome::Lost };
        self.is_parked.store(true, Ordering::SeqCst);
        for Direction { over, thread, has_let_go, .. } in &self.directions {
            while !over.load(Ordering::SeqCst) && !has_let_go.load(Ordering::SeqCst) {
                thread.get().into_iter().for_each(signals::interrupt);
                std::thread::sleep(Duration::from_micros(100));
            }
        }
        if self.failed.load(Ordering::SeqCst) {
            return Outcome::Lost;
        }
        daemon.park(token, outer, Some(rest))
    }

    fn unsent(&self) -> Option<Unsent> {
        let Direction { bytes, over, .. } = &self.directions[0];
        (self.lingers && !over.load(Ordering::SeqCst))
            .then(|| Unsent::one(bytes.load(Ordering::Relaxed), unsent(&self.ends[1])))
    }

    /// One direction.
    fn carry(&self, from: usize, earlier: Vec<u8>) -> std::io::Result<()> {
        let Direction { bytes, has_let_go, .. } = &self.directions[from];
        let (mut from, to) = (&self.ends[from], &self.ends[1 - from]);
        let before_call = || {
            if self.is_parked.load(Ordering::SeqCst) {
                has_let_go.store(true, Ordering::SeqCst);
            }
        };
        let write_all = |mut rest: &[u8]| {
            while !rest.is_empty() {
                before_call();
                match { to }.write(rest) {
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    length => rest = &rest[length?..],
                }
            }
            std::io::Result::Ok(())
        };
        signals::allow_interrupts()?;
        from.set_nonblocking(false)?;
        to.set_nonblocking(false)?;
        // What is carried from another node is no connection of TCP, and has no such delay.
        let _ = to.set_nodelay(true);
        // A program's own probes end here, so nobody else would notice a peer that has vanished.
        keep_alive(from);
        from.set_read_timeout(Some(LOOK))?;
        write_all(&earlier)?;
        drop(earlier);
        let mut block = vec![0; BLOCK];
        loop {
            before_call();
            match from.read(&mut block) {
                // An orderly end would pass off half of an answer as all of it.
                Ok(0) if self.failed.load(Ordering::SeqCst) => return Ok(()),
                Ok(0) => {
                    finish_at_close(to);
                    return to.shutdown(Shutdown::Write);
                }
                Ok(length) => {
                    write_all(&block[..length])?;
                    bytes.fetch_add(length as u64, Ordering::Relaxed);
                }
                Err(error)
                    if error.kind() == ErrorKind::WouldBlock
                        && !dvs_sys::socket::is_hung_up(to) => {}
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// One end has failed: the other is reset, when what was received is passed on.
    fn fail(&self) {
        self.failed.store(true, Ordering::SeqCst);
        for end in &self.ends {
            let _ = end.shutdown(Shutdown::Read);
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.all.0.lock().unwrap().running.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;
    use std::time::Instant;

    const LIMIT: Duration = Duration::from_secs(60);

    /// The far ends of two connections that are joined, if there is room.
    fn joined(relays: &Arc<Relays>) -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let pair = || {
            let far = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            far.set_read_timeout(Some(LIMIT)).unwrap();
            (far, listener.accept().unwrap().0)
        };
        let ((program, inside), (server, outside)) = (pair(), pair());
        let _ = relays.start([inside, outside], true);
        (program, server)
    }

    fn heard(end: &TcpStream) -> Result<String, ErrorKind> {
        std::io::read_to_string(end).map_err(|error| error.kind())
    }

    #[test]
    fn both_directions_are_carried_and_end() {
        let relays = Arc::default();
        let (mut program, mut server) = joined(&relays);
        program.write_all(b"question").unwrap();
        program.shutdown(Shutdown::Write).unwrap();
        assert_eq!(heard(&server).unwrap(), "question");
        server.write_all(b"answer").unwrap();
        drop(server);
        assert_eq!(heard(&program).unwrap(), "answer");
        let start = Instant::now();
        while !relays.0.lock().unwrap().running.is_empty() {
            assert!(start.elapsed() < LIMIT, "the connection is forgotten");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    #[test]
    fn a_reset_is_passed_on_as_one() {
        let (program, server) = joined(&Arc::default());
        reset_at_close(server);
        assert_eq!(heard(&program), Err(ErrorKind::ConnectionReset));
    }

    #[test]
    fn one_connection_too_many_is_reset() {
        let relays = Arc::<Relays>::default();
        relays
            .0
            .lock()
            .unwrap()
            .running
            .extend((0..MAX_CONNECTIONS as u64).map(|it| (it, Weak::new())));
        assert_eq!(heard(&joined(&relays).0), Err(ErrorKind::ConnectionReset));
    }
}
