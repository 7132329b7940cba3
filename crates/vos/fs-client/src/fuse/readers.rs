//! The threads that read the device.
//!
//! A reply must go to the descriptor that the request was read from; each thread has a clone of its
//! own, with a list of requests of its own in the kernel. When all threads are busy one more takes
//! part, up to a bound, so that an operation that waits for another node's recall does not stop the
//! write that this recall needs (see [`super::turns`]).

use super::burst::GAP;
use super::kernel::Kernel;
use super::lasting::{Desk, Lasting, MAX_SEATS, MAX_WRITE};
use super::releases::{Phase, Reader};
use super::serve::{Answer, Served, Session};
use super::turns::{Call, LEAST_READY, Next, Turns};
use dvs_fs::messages::MAX_IO;
use dvs_sys::descriptor::{set_nonblocking, wait_readable};
use dvs_sys::error::SysError;
use dvs_sys::fuse::abi::{self, init};
use dvs_sys::fuse::reply::{Body, Init};
use dvs_sys::fuse::{Device, Operation, Request, device};
use std::os::fd::AsFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// How long a device may be served before it is mounted.
pub const MOUNT_WAIT: Duration = Duration::from_secs(30);
/// Pause between two looks whether it is mounted.
const MOUNT_PAUSE: Duration = Duration::from_millis(1);
/// A thread that nobody has called for so long ends.
const REST: Duration = Duration::from_secs(2);
/// Between two looks of the thread that stands by: a request that waits holds others up for twice as long at most.
const LOOK: Duration = Duration::from_millis(1);
/// Bytes of a reader's buffer: the largest write and its headers.
const BUFFER: usize = MAX_IO + 4096;
/// A reader's stack.
const STACK: usize = 1 << 20;
/// Pages of the largest request.
const MAX_PAGES: u16 = 256;
/// Requests in the background (read-ahead, releases).
pub(super) const MAX_BACKGROUND: u16 = 64;

/// The readers of one mount.
pub(super) struct Readers {
    session: Arc<Session>,
    first: Arc<Device>,
    turns: Mutex<Turns>,
    /// With one CPU, or a quota below two, polling would take its time from the programs.
    may_poll: bool,
    /// The mount is gone. Set under the lock of `turns`.
    over: AtomicBool,
    turn: Condvar,
    ended: Condvar,
    ready: AtomicBool,
    /// Of a mount that outlives this process.
    desks: Mutex<Desks>,
}

/// What the readers of a lasting mount work at.
#[derive(Default)]
struct Desks {
    made: usize,
    /// Those that nobody works at.
    free: Vec<Desk>,
}

impl Readers {
    /// Starts the first reader, which waits for the mount, answers INIT and starts the others.
    pub(super) fn start(
        session: Arc<Session>,
        device: Device,
        cores: usize,
    ) -> std::io::Result<Arc<Readers>> {
        let readers = Arc::new(Readers::new(session, Arc::new(device), cores, Desks::default()));
        readers.turns().call();
        readers.spawn(Readers::first)?;
        Ok(readers)
    }

    fn new(session: Arc<Session>, first: Arc<Device>, cores: usize, desks: Desks) -> Readers {
        Readers {
            session,
            first,
            turns: Mutex::new(Turns::new(cores)),
            may_poll: cores > 1,
            over: AtomicBool::new(false),
            turn: Condvar::new(),
            ended: Condvar::new(),
            ready: AtomicBool::new(false),
            desks: Mutex::new(desks),
        }
    }

    /// Goes on with a mount that an earlier process has served.
    pub(super) fn resume(
        session: Arc<Session>,
        desks: Vec<Desk>,
        cores: usize,
    ) -> std::io::Result<Arc<Readers>> {
        let Some(first) = desks.first().map(|desk| Arc::clone(desk.device())) else {
            return Err(std::io::ErrorKind::InvalidInput.into());
        };
        let desks = Desks { made: desks.len(), free: desks };
        let readers = Arc::new(Readers::new(session, first, cores, desks));
        readers.begin();
        readers.more();
        if readers.threads() == 0 {
            return Err(std::io::ErrorKind::WouldBlock.into());
        }
        Ok(readers)
    }

    pub(super) fn session(&self) -> &Arc<Session> {
        &self.session
    }

    pub(super) fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Acquire)
    }

    pub(super) fn threads(&self) -> usize {
        self.turns().threads()
    }

    pub(super) fn wait(&self, timeout: Duration) -> bool {
        let any = |turns: &mut Turns| turns.threads() > 0;
        !self.ended.wait_timeout_while(self.turns(), timeout, any).unwrap().1.timed_out()
    }

    fn turns(&self) -> MutexGuard<'_, Turns> {
        self.turns.lock().unwrap()
    }

    /// Starts a thread that [`Turns::call`] has counted.
    fn spawn(
        self: &Arc<Self>,
        body: impl FnOnce(&Arc<Self>) + Send + 'static,
    ) -> std::io::Result<()> {
        let this = Arc::clone(self);
        let thread = std::thread::Builder::new().name("fs-reader".into()).stack_size(STACK);
        let started = thread.spawn(move || {
            body(&this);
            this.leave();
        });
        started.map(drop).inspect_err(|_| self.turns().not_started())
    }

    /// The thread is about to end.
    fn leave(&self) {
        let mut turns = self.turns();
        turns.end();
        if turns.threads() == 0 {
            self.session.end();
            self.ended.notify_all();
        }
    }

    fn first(self: &Arc<Self>) {
        let device = Arc::clone(&self.first);
        if !self.wait_for_init(&device, &mut vec![0; BUFFER]) {
            return self.turns().take();
        }
        let Some(lasting) = &self.session.lasting else {
            self.begin();
            return self.read(&device);
        };
        let desk = Desk::new(0, device, lasting);
        self.desks.lock().unwrap().made = 1;
        self.begin();
        match desk {
            Ok(desk) => self.read_at(desk),
            Err(error) => {
                log::error!("no memory for requests: {error}");
                self.turns().take();
            }
        }
    }

    /// The mount can be used: all but one of the first readers are started.
    fn begin(self: &Arc<Self>) {
        let kernel = Kernel::new(&self.session, Arc::clone(&self.first));
        self.session.begin(Arc::new(kernel));
        self.ready.store(true, Ordering::Release);
        for _ in 1..LEAST_READY {
            self.more();
        }
    }

    /// Has one more thread read, if that is possible; if not, the others go on.
    fn more(self: &Arc<Self>) {
        let call = self.turns().call();
        match (call, &self.session.lasting) {
            (None, _) => {}
            (Some(Call::Wake), _) => self.turn.notify_one(),
            (Some(Call::Start), Some(lasting)) => match self.free_desk(lasting) {
                Some(desk) => drop(self.spawn(move |this| this.read_at(desk))),
                None => self.turns().not_started(),
            },
            (Some(Call::Start), None) => {
                // Without a clone the first descriptor serves as well, only with more contention.
                let own = self.first.duplicate();
                let device = own.map_or_else(|_| Arc::clone(&self.first), Arc::new);
                let _ = self.spawn(move |this| this.read(&device));
            }
        }
    }

    /// Answers INIT. False: that did not come.
    fn wait_for_init(&self, device: &Device, buffer: &mut [u8]) -> bool {
        let end = Instant::now() + MOUNT_WAIT;
        let mut body = Body::new();
        loop {
            let length = match device.read(buffer) {
                Ok(length) => length,
                Err(error) if error.errno == libc::EPERM && Instant::now() < end => {
                    std::thread::sleep(MOUNT_PAUSE);
                    continue;
                }
                Err(error) if !device::is_over(&error) => continue,
                Err(_) => return false,
            };
            let Some(request) =
                buffer.get(..length).and_then(|bytes| Request::decode(bytes, false))
            else {
                return false;
            };
            let unique = request.header.unique;
            let Some(Operation::Init { major, minor, max_readahead, flags }) = request.operation
            else {
                let _ = device.reply(unique, libc::EIO, &[]);
                continue;
            };
            body.clear();
            if major > abi::MAJOR {
                // The kernel asks again in our version.
                body.init(&Init::default());
                let _ = device.reply(unique, 0, body.bytes());
                continue;
            }
            if major < abi::MAJOR || minor < abi::MIN_MINOR {
                let _ = device.reply(unique, libc::EPROTO, &[]);
                return false;
            }
            let mut flags = self.session.with_passthrough(flags & wanted(), flags);
            let is_alone = self.session.alone || self.session.lasting.is_some();
            if is_alone && !self.session.client.forwards_locks() {
                // The kernel keeps them itself: nobody else can ask for one.
                flags &= !(init::POSIX_LOCKS | init::FLOCK_LOCKS);
            }
            let max_readahead = max_readahead.max(u32::try_from(MAX_IO).unwrap_or(u32::MAX));
            let max_write = if self.session.lasting.is_some() { MAX_WRITE } else { MAX_IO };
            body.init(&Init {
                minor: minor.min(abi::MAX_MINOR),
                max_readahead,
                flags,
                max_background: MAX_BACKGROUND,
                congestion_threshold: MAX_BACKGROUND / 4 * 3,
                max_write: u32::try_from(max_write).unwrap_or(u32::MAX),
                max_pages: MAX_PAGES,
            });
            self.session.agree(flags);
            return device.reply(unique, 0, body.bytes()).is_ok();
        }
    }

    /// Waits until this thread is called. False: the mount is over, or nobody needs it.
    fn rest(&self) -> bool {
        let is_over = || self.over.load(Ordering::Relaxed);
        let calm = |turns: &mut Turns| !turns.is_called() && !is_over();
        let mut turns = self.turns();
        let mut stands_by = turns.rest();
        while stands_by {
            turns = self.turn.wait_timeout_while(turns, LOOK, calm).unwrap().0;
            stands_by = turns.look();
        }
        self.turn.wait_timeout_while(turns, REST, calm).unwrap().0.get_up()
    }

    /// The device has answered, with the bytes of a request. `None`: the mount is over; else whether nobody reads it now.
    fn taken(&self, read: Result<&[u8], &SysError>) -> Option<bool> {
        let now = self.session.client.microseconds();
        let mut turns = self.turns();
        turns.take();
        if read.is_err_and(device::is_over) {
            self.over.store(true, Ordering::Relaxed);
            self.turn.notify_all();
            return None;
        }
        if self.may_poll {
            turns.burst.asked(read.ok().and_then(Request::caller).unwrap_or(0), now);
        }
        Some(turns.lacks_one(true))
    }

    /// The thread is about to reply.
    fn come_back(&self) -> Next {
        let now = self.session.client.microseconds();
        let mut turns = self.turns();
        turns.burst.answered(now);
        turns.come_back()
    }

    /// What the thread does after its reply. Whether it reads again.
    fn go_on(&self, next: Next, device: &Device) -> bool {
        if next == Next::Poll {
            for_a_moment(|| (wait_readable(device.as_fd(), Some(0)) != Ok(false)).then_some(()));
        }
        next != Next::Rest || self.rest()
    }

    /// Reads, does and answers until the mount is over or this thread is not needed.
    fn read(self: &Arc<Self>, device: &Arc<Device>) {
        let reader = self.session.releases.reader();
        let mut buffer = Arc::new(vec![0; BUFFER]);
        let mut body = Body::new();
        // A descriptor whose reads do not wait: polling by these saves a system call for each request.
        let mut hasty = None;
        let mut next = Next::Read;
        loop {
            if Arc::get_mut(&mut buffer).is_none() {
                // A write that is not done yet holds it.
                buffer = Arc::new(vec![0; BUFFER]);
            }
            let room = Arc::get_mut(&mut buffer).map(Vec::as_mut_slice).unwrap_or_default();
            let mut read = |device: &Device| {
                reader.enter(Phase::Reading);
                device.read(room)
            };
            let polled =
                hasty.as_ref().filter(|_| next == Next::Poll).and_then(|hasty: &Arc<Device>| {
                    let is_empty = |length: &Result<_, SysError>| {
                        length.as_ref().is_err_and(|it| it.errno == libc::EAGAIN)
                    };
                    for_a_moment(|| Some(read(hasty)).filter(|it| !is_empty(it)))
                        .map(|length| (hasty, length))
                });
            let (device, length) = polled.unwrap_or_else(|| (device, read(device)));
            reader.enter(Phase::Holding);
            let Some(last) = self.taken(length.as_ref().map(|_| buffer.as_slice())) else { return };
            let request = (&buffer, length.unwrap_or(0));
            let served = self.serve(device, &reader, request, last, &mut body);
            next = self.come_back();
            // A reply fails when its caller was killed meanwhile, or with the mount: nobody waits then.
            let _ = match served {
                None | Some((_, Ok(Answer::Nothing | Answer::Later))) => Ok(()),
                Some((unique, Ok(Answer::Body))) => device.reply(unique, 0, body.bytes()),
                Some((unique, Ok(Answer::Data(data)))) => device.reply(unique, 0, &data),
                Some((unique, Err(errno))) => device.reply(unique, errno, &[]),
            };
            self.session.releases.answered(&reader);
            if next == Next::Poll && hasty.is_none() {
                let clone = self.first.duplicate().ok();
                hasty = clone.filter(|it| set_nonblocking(it.as_fd(), true).is_ok()).map(Arc::new);
            }
            if (next != Next::Poll || hasty.is_none()) && !self.go_on(next, &self.first) {
                return;
            }
        }
    }

    /// As `read`, at a desk that outlives this process.
    fn read_at(self: &Arc<Self>, mut desk: Desk) {
        let reader = self.session.releases.reader();
        let mut body = Body::new();
        loop {
            reader.enter(Phase::Reading);
            let read = desk.read();
            reader.enter(if desk.has_release() { Phase::Holding } else { Phase::Other });
            let Some(last) = self.taken(read.as_ref().map(|_| desk.request().0)) else { break };
            let before = |request: &Request<'_>| self.before(request, last);
            let served = read.ok().map(|_| desk.serve(&self.session, &mut body, before));
            let next = self.come_back();
            if let Some(served) = served {
                desk.finish(&self.session, served, &body);
            }
            self.session.releases.answered(&reader);
            if !self.go_on(next, desk.device()) {
                break;
            }
        }
        self.desks.lock().unwrap().free.push(desk);
    }

    /// A desk that nobody works at, or a new one if there may be more.
    fn free_desk(&self, lasting: &Lasting) -> Option<Desk> {
        let mut desks = self.desks.lock().unwrap();
        if let Some(desk) = desks.free.pop() {
            return Some(desk);
        }
        if desks.made >= MAX_SEATS {
            return None;
        }
        // A request must be answered where it was read, so each needs a descriptor of its own.
        let device = self.first.duplicate().ok()?;
        let desk = Desk::new(desks.made, Arc::new(device), lasting).ok()?;
        desks.made += 1;
        Some(desk)
    }

    /// A request is about to be done. Where that may take long and nobody else reads (`last`), somebody
    /// else begins to.
    fn before(self: &Arc<Self>, request: &Request<'_>, last: bool) {
        if last && !self.session.is_quick(request) && self.turns().lacks_one(true) {
            self.more();
        }
    }

    /// Does one request; its number and answer. `None`: it is none.
    fn serve(
        self: &Arc<Self>,
        device: &Arc<Device>,
        reader: &Reader,
        (buffer, length): (&Arc<Vec<u8>>, usize),
        last: bool,
        body: &mut Body,
    ) -> Option<(u64, Served)> {
        let request = Request::decode(buffer.get(..length)?, self.session.setxattr_extended())?;
        if !matches!(
            request.operation,
            Some(Operation::Release { .. } | Operation::ReleaseDir { .. })
        ) {
            reader.enter(Phase::Other);
        }
        if last && self.turns().lacks_one(false) {
            self.more();
        }
        let unique = request.header.unique;
        body.clear();
        // A bug in one operation must not take the whole tree away.
        let before = |request: &Request<'_>| self.before(request, last);
        let serve = || self.session.serve(device, (request, Some(buffer)), body, before);
        Some((unique, catch_unwind(AssertUnwindSafe(serve)).unwrap_or(Err(libc::EIO))))
    }
}

/// Looks for the next request of a burst until it is found, or late.
fn for_a_moment<T>(mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let mut end = None;
    loop {
        let found = look();
        if found.is_some()
            || Instant::now()
                >= *end.get_or_insert_with(|| Instant::now() + Duration::from_micros(GAP))
        {
            return found;
        }
        std::thread::yield_now();
    }
}

/// What is wanted of the kernel. Never `WRITEBACK_CACHE`: it breaks coherence between nodes.
fn wanted() -> u64 {
    init::ASYNC_READ
        | init::POSIX_LOCKS
        | init::FLOCK_LOCKS
        | init::ATOMIC_O_TRUNC
        | init::BIG_WRITES
        | init::AUTO_INVAL_DATA
        | init::DO_READDIRPLUS
        | init::READDIRPLUS_AUTO
        | init::ASYNC_DIO
        | init::PARALLEL_DIROPS
        | init::POSIX_ACL
        // Only the server knows whether a default ACL takes the umask's place.
        | init::DONT_MASK
        | init::ABORT_ERROR
        | init::MAX_PAGES
        // The target of a symbolic link never changes while its inode lives.
        | init::CACHE_SYMLINKS
        | init::HANDLE_KILLPRIV_V2
        | init::SETXATTR_EXT
        | init::INIT_EXT
        | if dvs_sys::features::direct_mmap() { init::DIRECT_IO_ALLOW_MMAP } else { 0 }
}
