//! Inherited sockets: ends of a `socketpair`, as Node.js gives them to all its children.
//!
//! The real socket stays at home ([`home`]), and the program gets an end of a new pair ([`away`]). Output is pumped.
//! Input is copied by looking, and taken out at home only as far as it was read, since nobody can tell who else has
//! the real socket. A [`shutdown`] is done on the real socket, for all who have it; a closing closes our copy alone.
//!
//! One thread does all of it ([`relay`]), apart from the engine's, because passing descriptors and looking into `/proc`
//! may wait. Others give it jobs, in the order of the messages.

mod away;
mod holders;
mod home;
mod notes;
mod relay;
mod shutdown;

use std::collections::HashMap;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use dvs_sys::error::SysError;
use dvs_sys::inet::{self, SocketInfo};
use dvs_sys::poll::{Epoll, EventFd};
use dvs_sys::task::{self, TaskStatus};
use dvs_sys::{descriptor, socket, stat};

pub(crate) use self::away::StandIn;
pub use self::holders::Holders;
pub(crate) use self::home::Real;
pub use self::notes::{MAX_SOCKET_DATA, Maker, Parcel, SocketLooks, SocketNote};
pub(crate) use self::relay::Relay;
use self::relay::{End, WAKE};
use self::shutdown::Exported;
use crate::CarrierConfig;
use crate::descriptor::{Kind, Refusal};
use crate::engine::Engine;
use crate::messages::{ProgramKey, StreamId};

/// Most sockets that a node keeps for programs elsewhere, and most stand-ins.
pub const MAX_SOCKETS: usize = 4096;

/// What the container does for inherited sockets. All but `reaper` may wait.
pub trait SocketHost: Send + Sync {
    /// Two connected stream sockets of the container; errno.
    fn pair(&self, maker: Maker) -> Result<(OwnedFd, OwnedFd), i32>;
    /// Who gets the container's orphans: its pid outside.
    fn reaper(&self) -> u32;
    /// Writes down what passed descriptors become on the node `to`, or why one cannot go there.
    fn pack(&self, to: u16, descriptors: Vec<OwnedFd>) -> Result<Vec<u8>, String>;
    /// As `pack`, for a message that stays queued on this node until its receiver has read it.
    fn pack_peeked(&self, to: u16, descriptors: Vec<OwnedFd>) -> Result<Vec<u8>, String> {
        self.pack(to, descriptors)
    }
    /// Whether all nodes understand [`SocketNote::Shutdown`].
    fn can_request_shutdown(&self) -> bool {
        false
    }
    /// Shuts a real socket down for writing, after any output that other relays have for it.
    fn shut_down(&self, socket: &OwnedFd) {
        socket::end_writing(socket);
    }
    /// Makes what the node `from` has packed; errno.
    fn unpack(&self, from: u16, content: &[u8]) -> Result<Vec<OwnedFd>, i32>;
    /// What was packed is not unpacked by the node `by`.
    fn returned(&self, by: u16, content: &[u8]);
    /// Tells a program (its pid outside) why what it passed has ended its connection.
    fn refused(&self, program: u32, why: &str);
}

/// What the thread is to do. Those that wait are bounded by the sockets and their windows.
type Job = Box<dyn FnOnce(&mut Relay) + Send>;

/// Is called when it is dropped: so also where the thread ends before it has come to it.
pub(crate) struct Then(Mutex<Option<Box<dyn FnOnce() + Send>>>);

impl Then {
    pub(crate) fn new(call: impl FnOnce() + Send + 'static) -> Then {
        Then(Mutex::new(Some(Box::new(call))))
    }
}

impl Drop for Then {
    fn drop(&mut self) {
        if let Some(call) = self.0.get_mut().ok().and_then(Option::take) {
            call();
        }
    }
}

#[derive(Default)]
enum Thread {
    #[default]
    NotYet,
    Runs {
        jobs: Sender<Job>,
        wake: Arc<EventFd>,
        epoll: Arc<Epoll>,
    },
    Stopped,
}

/// Whom the stand-ins show as their makers, by inode number: the process that did it here is gone.
type Makers = Arc<Mutex<HashMap<u64, Maker>>>;

/// The inherited sockets of one node, for other threads.
#[derive(Default)]
pub(crate) struct Sockets {
    host: OnceLock<Arc<dyn SocketHost>>,
    thread: Mutex<Thread>,
    makers: Makers,
    /// Each real socket has a clone of this, and each stand-in one of the next: so they are counted.
    reals: Arc<()>,
    stand_ins: Arc<()>,
    pub(crate) exported: Exported,
}

impl Sockets {
    pub(crate) fn begin(&self, host: Arc<dyn SocketHost>) {
        let _ = self.host.set(host);
    }

    /// Has the thread do something, if there is one: else there is no socket. Does not wait.
    pub(crate) fn tell(&self, job: impl FnOnce(&mut Relay) + Send + 'static) {
        let job: Job = Box::new(job);
        let undone = match &*self.thread.lock().unwrap() {
            Thread::Runs { jobs, wake, .. } => {
                let undone = jobs.send(job).err().map(|error| error.0);
                let _ = wake.signal();
                undone
            }
            _ => Some(job),
        };
        // Not under the lock: see `Then`.
        drop(undone);
    }

    pub(crate) fn stop(&self) {
        let thread = std::mem::replace(&mut *self.thread.lock().unwrap(), Thread::Stopped);
        if let Thread::Runs { jobs, wake, .. } = thread {
            drop(jobs);
            let _ = wake.signal();
        }
    }

    pub(crate) fn stand_in_inodes(&self) -> Vec<u64> {
        self.makers.lock().unwrap().keys().copied().collect()
    }

    /// Real sockets, and stand-ins.
    pub(crate) fn counts(&self) -> (usize, usize) {
        (Arc::strong_count(&self.reals) - 1, Arc::strong_count(&self.stand_ins) - 1)
    }

    /// What the thread waits for; it begins with the first socket.
    fn epoll(&self, engine: Weak<Engine>) -> Result<Arc<Epoll>, SysError> {
        let mut thread = self.thread.lock().unwrap();
        let host = match (&*thread, self.host.get()) {
            (Thread::Runs { epoll, .. }, _) => return Ok(Arc::clone(epoll)),
            (Thread::NotYet, Some(host)) => Arc::clone(host),
            _ => return Err(SysError::new("sockets", libc::ESHUTDOWN)),
        };
        let (epoll, wake) = (Arc::new(Epoll::new()?), Arc::new(EventFd::new()?));
        epoll.add(&*wake, libc::EPOLLIN as u32, WAKE)?;
        let (jobs, list) = channel();
        let relay = Relay::new(engine, host, Arc::clone(&self.makers));
        let (waits, woken) = (Arc::clone(&epoll), Arc::clone(&wake));
        std::thread::Builder::new()
            .name("carry-sockets".into())
            .spawn(move || relay.run(&waits, &woken, &list))
            .map_err(|error| {
                SysError::new("clone", error.raw_os_error().unwrap_or(libc::EAGAIN))
            })?;
        *thread = Thread::Runs { jobs, wake, epoll: Arc::clone(&epoll) };
        Ok(epoll)
    }

    fn maker(&self, fd: &OwnedFd, inode: u64, config: &CarrierConfig) -> Result<Maker, SysError> {
        if let Some(maker) = self.makers.lock().unwrap().get(&inode) {
            return Ok(*maker);
        }
        let seen = descriptor::peer_credentials(fd.as_fd())?;
        let status = TaskStatus::read(seen.pid.cast_unsigned()).ok();
        let pid = status.and_then(|status| status.ns_process.get(1).copied()).unwrap_or(0);
        Ok(Maker { pid, uid: config.uids.inside(seen.uid), gid: config.gids.inside(seen.gid) })
    }
}

impl Engine {
    /// Home: takes the socket that a program has as its descriptor `number`. Nothing is done with it before the
    /// thread is given it.
    pub(crate) fn real_socket(
        &self,
        (to, program): (u16, ProgramKey),
        (number, fd, flags): (i32, OwnedFd, i32),
        may_have_names: bool,
    ) -> Result<(Real, SocketLooks), Refusal> {
        let sockets = &self.sockets;
        if sockets.host.get().is_none() || !is_plain_pair(&fd, flags, may_have_names) {
            return Err(Refusal::Unsupported { number, kind: Kind::Socket });
        }
        if sockets.counts().0 >= MAX_SOCKETS {
            return Err(Refusal::TooMany);
        }
        let take = || -> Result<_, SysError> {
            let inode = stat::fstat(&fd)?.inode;
            let looks = SocketLooks {
                nonblocking: flags & libc::O_NONBLOCK != 0,
                broken: relay::is_broken(&fd),
                buffers: socket::buffers(&fd)?,
                maker: sockets.maker(&fd, inode, &self.config)?,
            };
            let stream = self.locked(|state, _| state.home_stream_number());
            let epoll = sockets.epoll(self.weak())?;
            let end = End::new(fd, (to, program, stream), inode, (epoll, &sockets.reals))?;
            Ok((Real::new(end, sockets.exported.register(inode)), looks))
        };
        take().map_err(|error| Refusal::Failed { number, errno: error.errno })
    }

    /// Away: a socket for the program's descriptor `number`, and what the thread is to be given. May wait.
    pub(crate) fn stand_in_socket(
        &self,
        (program, stream): (ProgramKey, StreamId),
        number: i32,
        looks: SocketLooks,
    ) -> Result<(OwnedFd, StandIn), SysError> {
        let sockets = &self.sockets;
        let failed = |errno| SysError::new("socketpair", errno);
        let host = sockets.host.get().ok_or(failed(libc::ENOSYS))?;
        // The number names it among all sockets of this node.
        if stream.node() != program.home || program.home == self.config.node || stream.0 == WAKE {
            return Err(failed(libc::EPROTO));
        }
        if sockets.counts().1 >= MAX_SOCKETS {
            return Err(failed(libc::EMFILE));
        }
        let (theirs, ours) = host.pair(looks.maker).map_err(failed)?;
        descriptor::set_nonblocking(theirs.as_fd(), looks.nonblocking)?;
        socket::set_buffers(&theirs, looks.buffers)?;
        if looks.broken {
            socket::end_reading(&ours);
        }
        let (inode, copy) =
            (stat::fstat(&theirs)?.inode, descriptor::duplicate(theirs.as_fd(), 0)?);
        let epoll = sockets.epoll(self.weak())?;
        let end =
            End::new(ours, (program.home, program, stream), inode, (epoll, &sockets.stand_ins))?;
        Ok((theirs, StandIn::new(end, copy, number.cast_unsigned(), looks.maker)))
    }
}

/// Whether a socket is an end of a pair of streams, with nothing about it that a stand-in would lack.
fn is_plain_pair(fd: &OwnedFd, flags: i32, may_have_names: bool) -> bool {
    let unnamed =
        |name: Result<Vec<u8>, SysError>| name.is_ok_and(|name| may_have_names || name.is_empty());
    let is_stream = |it: SocketInfo| (it.family, it.kind) == (libc::AF_UNIX, libc::SOCK_STREAM);
    SocketInfo::of(fd).is_ok_and(is_stream)
        && unnamed(inet::unix_own(fd))
        && unnamed(inet::unix_peer(fd))
        && flags & libc::O_ASYNC == 0
        && socket::has_plain_options(fd)
        && relay::events(fd) & (libc::POLLERR | libc::POLLPRI) == 0
        && passes_nothing(fd)
}

/// Whether no descriptors wait in a socket. Below level 7, a connection among them is read ahead even if the program never
/// takes it.
fn passes_nothing(fd: &OwnedFd) -> bool {
    let told = task::text(std::process::id(), &format!("fdinfo/{}", fd.as_raw_fd()));
    told.is_ok_and(|told| told.split(|byte| *byte == b'\n').any(|line| line == b"scm_fds: 0"))
}
