//! The threads that read the device.
//!
//! A reply must go to the descriptor that the request was read from; each thread has a clone of its
//! own, with a list of requests of its own in the kernel. When all threads are busy one more takes
//! part, up to a bound, so that an operation that waits for another node's recall does not stop the
//! write that this recall needs.
//!
//! The kernel gives each request to the thread that has waited longest. So only a few wait there, and
//! the others for their turn: what few threads do in a row finds its memory in the caches, and several
//! files closed at once wake one or two of them.

use super::kernel::Kernel;
use super::lasting::{Desk, Lasting, MAX_SEATS, MAX_WRITE};
use super::releases::{Phase, Reader};
use super::serve::{Answer, Session};
use dvs_fs::messages::MAX_IO;
use dvs_sys::fuse::abi::{self, init};
use dvs_sys::fuse::reply::{Body, Init};
use dvs_sys::fuse::{Device, Operation, Request, device};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

/// Most threads that read the device.
pub const MAX_READERS: usize = 64;
/// How long a device may be served before it is mounted.
pub const MOUNT_WAIT: Duration = Duration::from_secs(30);
/// Pause between two looks whether it is mounted.
const MOUNT_PAUSE: Duration = Duration::from_millis(1);
/// So many wait in the device at least: with only one of them, each request that may wait would have
/// to call another thread first.
const LEAST_READING: usize = 2;
/// Idle threads kept beyond those that wait in the device.
const KEEP_IDLE: usize = 6;
/// Bytes of a reader's buffer: the largest write and its headers.
const BUFFER: usize = MAX_IO + 4096;
/// A reader's stack.
const STACK: usize = 1 << 20;
/// Pages of the largest request.
const MAX_PAGES: u16 = 256;
/// Requests in the background (read-ahead, releases).
const MAX_BACKGROUND: u16 = 64;

#[derive(Default)]
struct Count {
    threads: usize,
    /// Those that wait in the device.
    reading: usize,
    /// Those that wait for their turn to do so.
    idle: usize,
    /// The mount is gone.
    over: bool,
}

/// The readers of one mount.
pub(super) struct Readers {
    session: Arc<Session>,
    first: Arc<Device>,
    /// So many wait in the device.
    always: usize,
    count: Mutex<Count>,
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
        always: usize,
    ) -> std::io::Result<Arc<Readers>> {
        let readers = Arc::new(Readers::new(session, Arc::new(device), always, Desks::default()));
        let this = Arc::clone(&readers);
        readers.spawn(move || this.first())?;
        Ok(readers)
    }

    fn new(session: Arc<Session>, first: Arc<Device>, always: usize, desks: Desks) -> Readers {
        Readers {
            session,
            first,
            always: always.clamp(LEAST_READING, MAX_READERS),
            count: Mutex::default(),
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
        always: usize,
    ) -> std::io::Result<Arc<Readers>> {
        let Some(first) = desks.first().map(|desk| Arc::clone(desk.device())) else {
            return Err(std::io::ErrorKind::InvalidInput.into());
        };
        let desks = Desks { made: desks.len(), free: desks };
        let readers = Arc::new(Readers::new(session, first, always, desks));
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
        self.count.lock().unwrap().threads
    }

    pub(super) fn wait(&self, timeout: Duration) -> bool {
        let count = self.count.lock().unwrap();
        let (count, _) =
            self.ended.wait_timeout_while(count, timeout, |count| count.threads > 0).unwrap();
        count.threads == 0
    }

    fn spawn(&self, body: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
        self.count.lock().unwrap().threads += 1;
        let started = std::thread::Builder::new()
            .name("fs-reader".into())
            .stack_size(STACK)
            .spawn(body)
            .map(drop);
        if started.is_err() {
            self.count.lock().unwrap().threads -= 1;
        }
        started
    }

    /// The thread is about to end.
    fn leave(&self) {
        let mut count = self.count.lock().unwrap();
        count.threads -= 1;
        if count.threads == 0 {
            self.session.end();
            self.ended.notify_all();
        }
    }

    fn first(self: Arc<Self>) {
        let mut buffer = vec![0; BUFFER];
        let device = Arc::clone(&self.first);
        if !self.wait_for_init(&device, &mut buffer) {
            self.leave();
            return;
        }
        if let Some(lasting) = self.session.lasting.clone() {
            drop(buffer);
            let desk = Desk::new(0, device, &lasting);
            self.desks.lock().unwrap().made = 1;
            self.begin();
            match desk {
                Ok(desk) => self.read_at(desk),
                Err(error) => log::error!("no memory for requests: {error}"),
            }
        } else {
            self.begin();
            drop(buffer);
            self.read(&device);
        }
        self.leave();
    }

    /// The mount can be used: all but one of the readers that wait in the device are started.
    fn begin(self: &Arc<Self>) {
        let kernel = Kernel::new(&self.session, Arc::clone(&self.first));
        self.session.begin(Arc::new(kernel));
        self.ready.store(true, Ordering::Release);
        for _ in 1..self.always {
            self.more();
        }
    }

    /// Has one more thread read, if that is possible; if not, the others go on.
    fn more(self: &Arc<Self>) {
        let (threads, idle) = {
            let count = self.count.lock().unwrap();
            (count.threads, count.idle)
        };
        if idle > 0 {
            self.turn.notify_one();
            return;
        }
        if let Some(lasting) = &self.session.lasting {
            if let Some(desk) = self.free_desk(lasting) {
                let this = Arc::clone(self);
                let _ = self.spawn(move || {
                    this.read_at(desk);
                    this.leave();
                });
            }
            return;
        }
        if threads >= MAX_READERS {
            return;
        }
        // Without a clone the first descriptor serves as well, only with more contention.
        let device = self.first.duplicate().map_or_else(|_| Arc::clone(&self.first), Arc::new);
        let this = Arc::clone(self);
        let _ = self.spawn(move || {
            this.read(&device);
            this.leave();
        });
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
            let mut flags = flags & wanted();
            if self.session.lasting.is_some() {
                // The kernel keeps them itself: no other node can ask for one.
                flags &= !(init::POSIX_LOCKS | init::FLOCK_LOCKS);
            }
            if self.session.unopened.is_some() {
                // Without a word about closings nobody else can keep locks, and none about openings can truncate.
                flags &= !(init::POSIX_LOCKS | init::FLOCK_LOCKS | init::ATOMIC_O_TRUNC);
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

    /// Waits for this thread's turn to read the device. False: the mount is over, or this thread is
    /// one too many.
    fn take_turn(&self) -> bool {
        let mut count = self.count.lock().unwrap();
        while count.reading >= self.always && !count.over {
            if count.idle >= KEEP_IDLE {
                return false;
            }
            count.idle += 1;
            count = self.turn.wait(count).unwrap();
            count.idle -= 1;
        }
        count.reading += usize::from(!count.over);
        !count.over
    }

    /// The device has answered. True: nobody reads it now.
    fn give_turn(&self, over: bool) -> bool {
        let mut count = self.count.lock().unwrap();
        count.reading -= 1;
        if over {
            count.over = true;
            self.turn.notify_all();
        }
        count.reading == 0
    }

    /// Reads, does and answers until the mount is over or this thread is one too many.
    fn read(self: &Arc<Self>, device: &Arc<Device>) {
        let reader = self.session.releases.reader();
        let mut buffer = Arc::new(vec![0; BUFFER]);
        let mut body = Body::new();
        while self.take_turn() {
            if Arc::get_mut(&mut buffer).is_none() {
                // A write that is not done yet holds it.
                buffer = Arc::new(vec![0; BUFFER]);
            }
            let room = Arc::get_mut(&mut buffer).map(Vec::as_mut_slice).unwrap_or_default();
            reader.enter(Phase::Reading);
            let length = device.read(room);
            reader.enter(Phase::Holding);
            let over = length.as_ref().is_err_and(device::is_over);
            let last = self.give_turn(over);
            if let Ok(length) = length {
                self.answer(device, &reader, (&buffer, length), last, &mut body);
            }
            reader.enter(Phase::Other);
        }
    }

    /// As `read`, at a desk that outlives this process.
    fn read_at(self: &Arc<Self>, mut desk: Desk) {
        let mut body = Body::new();
        while self.take_turn() {
            let read = desk.read();
            let over = read.as_ref().is_err_and(device::is_over);
            let last = self.give_turn(over);
            if read.is_ok() {
                desk.answer(&self.session, &mut body, |request| self.before(request, last));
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
        if last && !self.session.is_quick(request) {
            self.more();
        }
    }

    /// Does and answers one request.
    fn answer(
        self: &Arc<Self>,
        device: &Arc<Device>,
        reader: &Reader,
        (buffer, length): (&Arc<Vec<u8>>, usize),
        last: bool,
        body: &mut Body,
    ) {
        let bytes = buffer.get(..length).unwrap_or_default();
        let Some(request) = Request::decode(bytes, self.session.setxattr_extended()) else {
            return;
        };
        if !matches!(request.operation, Some(Operation::Release { .. })) {
            reader.enter(Phase::Other);
        }
        let unique = request.header.unique;
        body.clear();
        // A bug in one operation must not take the whole tree away.
        let before = |request: &Request<'_>| self.before(request, last);
        let serve = || self.session.serve(device, (request, Some(buffer)), body, before);
        let result = catch_unwind(AssertUnwindSafe(serve)).unwrap_or(Err(libc::EIO));
        // A reply fails when its caller was killed meanwhile, or with the mount: nobody waits then.
        let _ = match result {
            Ok(Answer::Nothing | Answer::Later) => Ok(()),
            Ok(Answer::Body) => device.reply(unique, 0, body.bytes()),
            Ok(Answer::Data(data)) => device.reply(unique, 0, &data),
            Err(errno) => device.reply(unique, errno, &[]),
        };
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
        | init::ABORT_ERROR
        | init::MAX_PAGES
        // The target of a symbolic link never changes while its inode lives.
        | init::CACHE_SYMLINKS
        | init::HANDLE_KILLPRIV_V2
        | init::SETXATTR_EXT
        | init::INIT_EXT
        | if dvs_sys::features::direct_mmap() { init::DIRECT_IO_ALLOW_MMAP } else { 0 }
}
