//! Home's interface: what becomes of a program's inherited descriptors.

use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};

use dvs_sys::error::SysError;
use dvs_sys::{pipe, terminal};

use crate::classify::{Class, Examined, access, examine};
use crate::description::SharedDescription;
use crate::descriptor::{
    Carried, CarriedDescriptor, InheritedDescriptor, Kind, MAX_DESCRIPTORS, Refusal,
};
use crate::engine::{DrainOutcome, Effects, Engine, State, carried, no_reader, terminal_size};
use crate::fifo::FifoEnd;
use crate::messages::{FileAttributes, ProgramKey, TerminalAttributes, TerminalSize};
use crate::reading::Pipe;
use crate::sockets::{Real, SocketLooks, Then};

/// Status flags that a stand-in takes over.
const CARRIED_FLAGS: i32 = libc::O_NONBLOCK;

/// Home's side of a carrier; clones are the same one.
#[derive(Debug, Clone)]
pub struct Exporter {
    engine: Arc<Engine>,
    named_sockets: bool,
    shared_memory: bool,
    shared_pipes: Vec<i32>,
}

impl Exporter {
    pub(crate) fn new(engine: Arc<Engine>) -> Self {
        Exporter { engine, named_sockets: false, shared_memory: false, shared_pipes: Vec::new() }
    }

    /// Also accepts connected Unix sockets that have names. Their stand-ins show none.
    #[must_use]
    pub fn with_named_sockets(&self) -> Self {
        Exporter { named_sockets: true, ..self.clone() }
    }

    /// Also accepts files in `/dev/shm`, for a receiver that opens them by their inodes.
    #[must_use]
    pub fn with_shared_memory(&self) -> Self {
        Exporter { shared_memory: true, ..self.clone() }
    }

    /// Makes proxy files of the pipes with these numbers, so that each read and write happens on the real pipe
    /// before it returns. Processes that share a pipe under a lock depend on that.
    #[must_use]
    pub fn with_shared_pipes(&self, numbers: Vec<i32>) -> Self {
        Exporter { shared_pipes: numbers, ..self.clone() }
    }

    /// Takes the descriptors of a program that shall run on node `to`.
    ///
    /// Everything or nothing: with a refusal nothing is kept and the program stays at home. The
    /// duplicates are consumed. Streams begin when the other side has imported them; nothing is taken
    /// out of a pipe before the body reads it.
    pub fn export(
        &self,
        to: u16,
        program: ProgramKey,
        descriptors: Vec<InheritedDescriptor>,
    ) -> Result<Vec<CarriedDescriptor>, Refusal> {
        self.export_of(to, program, 0, descriptors)
    }

    /// The same for the process `ghost` (its pid outside), which decides whether the program is in the
    /// foreground of its terminal; 0: it is.
    pub fn export_of(
        &self,
        to: u16,
        program: ProgramKey,
        ghost: u32,
        descriptors: Vec<InheritedDescriptor>,
    ) -> Result<Vec<CarriedDescriptor>, Refusal> {
        if descriptors.len() > MAX_DESCRIPTORS {
            return Err(Refusal::TooMany);
        }
        let mut descriptors = descriptors;
        descriptors.sort_by_key(|descriptor| descriptor.number);
        let mut seen = Vec::with_capacity(descriptors.len());
        for descriptor in descriptors {
            let mut examined = examine(&descriptor.fd, &descriptor.path)
                .map_err(|error| failed(descriptor.number, error))?;
            if self.shared_memory
                && examined.tree_inode.is_some()
                && examined.class == Class::Unsupported(Kind::MemoryFile)
            {
                examined.class = Class::File;
            }
            seen.push(Seen { descriptor, examined, duplicate_of: None });
        }
        find_duplicates(&mut seen);
        let stores = stores(&seen);
        // All that may touch a file system is done before the lock, and after it.
        let mut prepared = VecDeque::with_capacity(seen.len());
        for one in seen {
            prepared.push_back((one.descriptor.number, self.prepare((to, program), one, &stores)?));
        }
        let mut sockets = Vec::new();
        let carried = self.engine.locked(|state, effects| {
            let result = start(state, to, (program, ghost), &mut prepared, &mut sockets);
            if result.is_err() {
                state.home_abort(program, effects);
                effects.close(prepared);
            }
            result
        })?;
        for real in sockets {
            self.engine.sockets.tell(move |relay| relay.enter_real(real));
        }
        Ok(carried)
    }

    fn prepare(
        &self,
        whose: (u16, ProgramKey),
        seen: Seen,
        stores: &[(u64, u64)],
    ) -> Result<Prepared, Refusal> {
        if let Some(number) = seen.duplicate_of {
            return Ok(Prepared::Stateless(Carried::DuplicateOf(number)));
        }
        let Seen { descriptor, examined, .. } = seen;
        let Examined { class, flags, attributes, tree_inode } = examined;
        let InheritedDescriptor { number, fd, position, path, .. } = descriptor;
        let kept_flags = (flags & CARRIED_FLAGS).cast_unsigned();
        let config = &self.engine.config;
        let attributes = config.inside(match (class, config.uids.any(), config.gids.any()) {
            // We may not look at a FIFO of the tree, and its stand-in cannot be opened without an owner that exists.
            (Class::FifoReader | Class::FifoBoth, Some(uid), Some(gid)) => {
                FileAttributes { uid, gid, mode: libc::S_IFIFO | 0o666, ..attributes }
            }
            _ => attributes,
        });
        let owner = (attributes.uid, attributes.gid);
        let pipe = (attributes.device, attributes.inode);
        let is_shared = self.shared_pipes.contains(&number);
        let input = |own: OwnedFd| Prepared::Input {
            own,
            pipe,
            ahead: !is_shared && !stores.contains(&pipe),
            flags: kept_flags,
            attributes,
        };
        let failure = |error| failed(number, error);
        let open = |path: Vec<u8>| {
            Prepared::Stateless(Carried::Path { path, flags: flags.cast_unsigned(), offset: None })
        };
        Ok(match class {
            Class::PipeWriter
                if no_reader(&fd) && self.engine.locked(|state, _| state.away_is_paused(&fd)) =>
            {
                return Err(Refusal::Unsupported { number, kind: Kind::TreeFifo });
            }
            Class::PipeWriter => {
                let own = match own_pipe(fd, libc::O_WRONLY) {
                    Ok(own) => (!no_reader(&own)).then_some(own),
                    // A FIFO that nobody reads.
                    Err(error) if error.errno == libc::ENXIO => None,
                    Err(error) => return Err(failure(error)),
                };
                match own {
                    Some(own) if is_shared => {
                        let flags = kept_flags | libc::O_WRONLY.cast_unsigned();
                        Prepared::Input { own, pipe, ahead: false, flags, attributes }
                    }
                    own => Prepared::Output { own, flags: kept_flags, owner, is_fifo: false },
                }
            }
            Class::PipeReader => {
                let own = own_pipe(fd, libc::O_RDONLY).map_err(failure)?;
                if at_end(&own) {
                    let ended = Carried::Input { stream: None, flags: kept_flags, owner };
                    return Ok(Prepared::Stateless(ended));
                }
                input(own)
            }
            Class::FifoWriter => {
                let own = self.fifo(number, tree_inode, FifoEnd::Writers, libc::O_WRONLY)?;
                Prepared::Output { own: Some(own), flags: kept_flags, owner, is_fifo: true }
            }
            Class::FifoReader => {
                input(self.fifo(number, tree_inode, FifoEnd::Real, libc::O_RDONLY)?)
            }
            // Programs look at what their standard streams are, and would not see a pipe.
            Class::FifoBoth if number <= libc::STDERR_FILENO => {
                return Err(Refusal::Unsupported { number, kind: Kind::ReadWritePipe });
            }
            Class::FifoBoth => Prepared::Input {
                own: self.fifo(number, tree_inode, FifoEnd::Real, libc::O_RDWR)?,
                pipe,
                ahead: false,
                flags: kept_flags | libc::O_RDWR.cast_unsigned(),
                attributes,
            },
            Class::Terminal => {
                let settings = terminal::attributes(&fd).map_err(failure)?;
                let size = terminal::window_size(&fd).map_err(failure)?;
                Prepared::Terminal {
                    own: own(&fd, libc::O_WRONLY).map_err(failure)?,
                    keyboard: (access(flags) != libc::O_WRONLY)
                        .then(|| own(&fd, libc::O_RDWR))
                        .transpose()
                        .map_err(failure)?,
                    flags: flags.cast_unsigned(),
                    owner,
                    attributes: carried(&settings),
                    size: terminal_size(size),
                }
            }
            // Elsewhere the program would be another owner, and meet its own lock.
            Class::File
                if tree_inode.is_some_and(|it| self.engine.attacher.has_record_locks(it)) =>
            {
                return Err(Refusal::Unsupported { number, kind: Kind::LockedFile });
            }
            Class::File => {
                let flags = flags.cast_unsigned();
                // Unlike `/proc` this waits for an offset that is lent.
                let position = tree_inode
                    .and_then(|_| dvs_sys::pipe::seek(&fd, 0, libc::SEEK_CUR).ok())
                    .unwrap_or(position);
                Prepared::File {
                    fd,
                    flags,
                    position,
                    attributes,
                    inode: tree_inode,
                    path,
                    origin: None,
                }
            }
            Class::ByPath => open(path),
            Class::Device(device) => open(device.as_bytes().to_vec()),
            Class::Unsupported(Kind::ForeignFile) => {
                if let Some(shared) = self.engine.shared_pipe(attributes.inode) {
                    return Ok(Prepared::Relay { shared, flags: flags.cast_unsigned() });
                }
                let refusal = Refusal::Unsupported { number, kind: Kind::ForeignFile };
                let (origin, attributes) =
                    self.engine.foreign_file(attributes.inode, flags).ok_or(refusal)?;
                let (flags, origin) = (flags.cast_unsigned(), Some(origin));
                Prepared::File { fd, flags, position, attributes, inode: None, path, origin }
            }
            Class::Unsupported(Kind::Socket) => {
                let (real, looks) =
                    self.engine.real_socket(whose, (number, fd, flags), self.named_sockets)?;
                Prepared::Socket { real, looks }
            }
            Class::Unsupported(kind) => return Err(Refusal::Unsupported { number, kind }),
        })
    }

    /// A description of our own of a FIFO of the tree, which only somebody in the container can open.
    /// One to be written that nobody reads at this moment stays, with its program.
    fn fifo(
        &self,
        number: i32,
        inode: Option<u64>,
        end: FifoEnd,
        mode: i32,
    ) -> Result<OwnedFd, Refusal> {
        let refusal = Refusal::Unsupported { number, kind: Kind::TreeFifo };
        let inode = inode.ok_or(refusal)?;
        self.engine.open_fifo(inode, end, mode | libc::O_NONBLOCK).ok_or(refusal)
    }

    /// The placement did not happen: forgets the program and closes what was kept for it.
    pub fn abort(&self, program: ProgramKey) {
        self.engine.retained().remove(program);
        self.engine.locked(|state, effects| state.home_abort(program, effects));
        self.engine.sockets.tell(move |relay| relay.withdraw(program));
    }

    /// The body has ended; calls `done` once all that it wrote before is in home's pipes and
    /// terminals (or nobody reads them), and what it read is out of home's pipes. Then its exit may be
    /// shown. `done` may be called before this returns, by whatever thread; it must not block.
    pub fn drain(&self, program: ProgramKey, done: impl FnOnce(DrainOutcome) + Send + 'static) {
        self.engine.locked(|state, effects: &mut Effects| {
            if !state.home_has_sockets(program) {
                return state.home_drain(program, Box::new(done), effects);
            }
            let engine = self.engine.weak();
            let sockets = move |outcome| {
                let then = Then::new(move || done(outcome));
                if let Some(engine) = engine.upgrade() {
                    engine.sockets.tell(move |relay| relay.drain(program, then));
                }
            };
            state.home_drain(program, Box::new(sockets), effects);
        });
    }

    /// Forgets a program that will not be drained. Streams that its children hold go on.
    pub fn finished(&self, program: ProgramKey) {
        self.engine.retained().remove(program);
        self.engine.locked(|state, _| state.home_finished(program));
    }

    /// Holds back what a placed program writes, and its end of file, until [`Exporter::release`] has been
    /// called as often: something else has to be seen first. A terminal or pipe whose reader goes
    /// meanwhile is noticed as ever.
    pub fn hold(&self, program: ProgramKey) {
        self.engine.locked(|state, _| state.home_hold(program));
        self.engine.sockets.tell(move |relay| relay.hold(program));
    }

    /// See [`Exporter::hold`].
    pub fn release(&self, program: ProgramKey) {
        self.engine.locked(|state, effects| state.home_release(program, effects));
        self.engine.sockets.tell(move |relay| relay.release(program));
    }

    /// The terminal of the program may have another size or other attributes now (its ghost got
    /// SIGWINCH, or goes on).
    pub fn terminal_changed(&self, program: ProgramKey) {
        self.engine.locked(|state, effects| state.home_terminal_changed(program, effects));
    }
}

struct Seen {
    descriptor: InheritedDescriptor,
    examined: Examined,
    duplicate_of: Option<i32>,
}

/// A descriptor with everything that its stream or description needs.
enum Prepared {
    Stateless(Carried),
    Output {
        own: Option<OwnedFd>,
        flags: u32,
        owner: (u32, u32),
        is_fifo: bool,
    },
    Input {
        own: OwnedFd,
        pipe: (u64, u64),
        /// Whether it may be sent before it is read.
        ahead: bool,
        flags: u32,
        attributes: FileAttributes,
    },
    Socket {
        real: Real,
        looks: SocketLooks,
    },
    /// A pipe of a third node, read on demand.
    Relay {
        shared: Arc<SharedDescription>,
        flags: u32,
    },
    Terminal {
        own: OwnedFd,
        /// For what is typed; `None`: it is open for output only.
        keyboard: Option<OwnedFd>,
        flags: u32,
        owner: (u32, u32),
        attributes: TerminalAttributes,
        size: TerminalSize,
    },
    File {
        fd: OwnedFd,
        flags: u32,
        position: u64,
        attributes: FileAttributes,
        inode: Option<u64>,
        path: Vec<u8>,
        /// Where it has come from itself, if it is outside the tree.
        origin: Option<Arc<SharedDescription>>,
    },
}

/// Enters what was prepared into the tables. What is left in the list is closed by the caller, who also
/// sees to the `sockets`.
fn start(
    state: &mut State,
    to: u16,
    (program, ghost): (ProgramKey, u32),
    prepared: &mut VecDeque<(i32, Prepared)>,
    sockets: &mut Vec<Real>,
) -> Result<Vec<CarriedDescriptor>, Refusal> {
    if !state.home_has_room(prepared.len()) {
        return Err(Refusal::TooMany);
    }
    let mut carried = Vec::with_capacity(prepared.len());
    while let Some((number, one)) = prepared.pop_front() {
        let failure = |error| failed(number, error);
        let what = match one {
            Prepared::Stateless(what) => what,
            Prepared::Output { own, flags, owner, is_fifo } => {
                let started = own
                    .map(|own| state.home_output(to, program, own, false))
                    .transpose()
                    .map_err(failure)?;
                let (stream, credit) = started.unzip();
                if let Some(stream) = stream.filter(|_| is_fifo) {
                    state.home_outlive_readers(stream);
                }
                Carried::Output { stream, flags, credit: credit.unwrap_or(0), owner }
            }
            Prepared::Input { own, pipe, ahead, flags, attributes } => {
                if ahead && !state.home_sends_ahead(pipe) {
                    let stream = state.home_input(to, program, own, pipe).map_err(failure)?;
                    let owner = (attributes.uid, attributes.gid);
                    Carried::Input { stream: Some(stream), flags, owner }
                } else {
                    let description = state.home_reader(to, program, own, pipe).map_err(failure)?;
                    Carried::SharedPipe { description, flags, attributes }
                }
            }
            Prepared::Socket { real, looks } => {
                let stream = real.stream();
                state.home_socket(to, program);
                sockets.push(real);
                Carried::Socket { stream, looks }
            }
            Prepared::Relay { shared, flags } => {
                let attributes = shared.pipe.as_ref().map(Pipe::attributes).unwrap_or_default();
                let description = state.home_relay(to, program, shared);
                Carried::SharedPipe { description, flags, attributes }
            }
            Prepared::Terminal { own, keyboard, flags, owner, attributes, size } => {
                let (stream, credit) =
                    state.home_output(to, program, own, true).map_err(failure)?;
                if let Some(keyboard) = keyboard {
                    state.home_keyboard(stream, keyboard, ghost).map_err(failure)?;
                }
                Carried::Terminal { stream, flags, credit, owner, attributes, size }
            }
            Prepared::File { fd, flags, position, attributes, inode, path, origin } => {
                let description = state.home_description(to, program, fd, origin);
                Carried::Description { description, flags, position, attributes, inode, path }
            }
        };
        carried.push(CarriedDescriptor { number, what });
    }
    Ok(carried)
}

/// Pipes of which the program has both ends: they are no streams, whose reader waits for their end,
/// but stores of tokens for many (make's jobserver).
fn stores(seen: &[Seen]) -> Vec<(u64, u64)> {
    let pipe = |one: &Seen| (one.examined.attributes.device, one.examined.attributes.inode);
    let written = |one: &&Seen| {
        matches!(one.examined.class, Class::PipeWriter | Class::FifoWriter | Class::FifoBoth)
    };
    seen.iter().filter(written).map(pipe).collect()
}

/// Descriptors that share an open file description stay so. The ends of one pipe with the same flags
/// count as shared too: a pipe has no state of its own per description, and one stream keeps the order
/// of what goes through both.
fn find_duplicates(seen: &mut [Seen]) {
    for index in 1..seen.len() {
        let (before, rest) = seen.split_at_mut(index);
        let Some(one) = rest.first_mut() else { continue };
        one.duplicate_of = before
            .iter()
            .filter(|other| other.duplicate_of.is_none())
            .find(|other| same(other, one))
            .map(|other| other.descriptor.number);
    }
}

fn same(left: &Seen, right: &Seen) -> bool {
    const TELLING: i32 = libc::O_ACCMODE | libc::O_NONBLOCK | libc::O_APPEND | libc::O_DIRECT;
    let (a, b) = (&left.examined, &right.examined);
    // Opened again for output, as `/dev/stderr` is: two stand-ins would lose the order.
    let again = b.class == Class::Terminal
        && a.flags & libc::O_ACCMODE != libc::O_RDONLY
        && b.flags & libc::O_ACCMODE == libc::O_WRONLY;
    if a.class != b.class
        || (a.flags ^ b.flags) & if again { libc::O_NONBLOCK } else { TELLING } != 0
        || (a.attributes.device, a.attributes.inode) != (b.attributes.device, b.attributes.inode)
    {
        return false;
    }
    matches!(a.class, Class::PipeReader | Class::PipeWriter | Class::FifoReader | Class::FifoWriter)
        || again
        || a.class == Class::Unsupported(Kind::Socket)
        || pipe::same_description(&left.descriptor.fd, &right.descriptor.fd).unwrap_or(false)
}

/// A description of our own of the same pipe or terminal: its `O_NONBLOCK` is nobody else's.
fn own(fd: &OwnedFd, mode: i32) -> Result<OwnedFd, SysError> {
    pipe::reopen(fd, mode | libc::O_NONBLOCK)
}

/// A pipe to be used without waiting. Where the kernel can be told so with each call, the program's own
/// description does; opening it again costs more than all else that is done with it here, and only its
/// owner may (which is not whoever started this node's daemon with `su` or the like).
fn own_pipe(fd: OwnedFd, mode: i32) -> Result<OwnedFd, SysError> {
    if waits_by_call() { Ok(fd) } else { own(&fd, mode) }
}

/// Whether pipes know `RWF_NOWAIT` (Linux 6.5).
fn waits_by_call() -> bool {
    static KNOWN: OnceLock<bool> = OnceLock::new();
    *KNOWN.get_or_init(|| {
        let pair = pipe::pair(pipe::PipeFlags::default());
        pair.is_ok_and(|(reader, _writer)| {
            pipe::read_now(&reader, &mut [0]).is_err_and(|error| error.errno == libc::EAGAIN)
        })
    })
}

/// Whether a pipe is empty and has no writer: then any number of programs may have it.
fn at_end(reader: &OwnedFd) -> bool {
    let events =
        dvs_sys::poll::one(reader, libc::POLLIN, Some(std::time::Duration::ZERO)).unwrap_or(0);
    events & libc::POLLHUP != 0 && events & libc::POLLIN == 0
}

fn failed(number: i32, error: SysError) -> Refusal {
    match error.errno {
        // A pipe of another user, which only its owner may open again.
        libc::EACCES | libc::EPERM => Refusal::Unsupported { number, kind: Kind::Unknown },
        errno => Refusal::Failed { number, errno },
    }
}
