//! Open files of a frozen process tree.

use super::objects::Objects;
use super::survey::{Class, Open};
use super::{Dumper, Frozen, locks, sockets, terminals};
use crate::Sink;
use crate::error::{Result, busy};
use crate::image::{Channel, Descriptor, FileKind, Image, NamedFile, OpenFile};
use crate::proc;
use crate::supplement::Supplement;
use crate::tracee::{DATA, Tracee, syscall};
use dvs_sys::{pipe, socket_options};
use std::collections::HashMap;
use std::time::{Duration, Instant};

const F_GETSIG: i32 = 11;
const F_GETOWN_EX: i32 = 16;

/// Adds the files to an image that has its processes.
pub(super) fn dump(
    frozen: &Frozen,
    dumper: &Dumper<'_>,
    sink: &dyn Sink,
    image: &mut Image,
) -> Result<()> {
    let objects = Objects::new(frozen, dumper, sink);
    let mut dump = Dump { frozen, dumper, image, objects, channels: HashMap::new(), externals: 0 };
    frozen.opens.iter().try_for_each(|open| dump.file(open))?;
    dump.objects.mappings(dump.image)?;
    for (index, tracee) in frozen.tracees.iter().enumerate() {
        image.processes[index].locks = locks::dump(dumper, tracee, index, &frozen.opens)?;
    }
    Ok(())
}

struct Dump<'a> {
    frozen: &'a Frozen,
    dumper: &'a Dumper<'a>,
    image: &'a mut Image,
    objects: Objects<'a>,
    /// By link text of the pipe or of the first socket.
    channels: HashMap<&'a [u8], usize>,
    externals: usize,
}

/// Reads a timerfd. A timer that is due but has not fired yet reads like one that is disarmed.
fn timerfd(tracee: &Tracee, number: i32) -> Result<FileKind> {
    /// How long a timer with an interval is watched before it counts as disarmed.
    const EXPIRY_TIMEOUT: Duration = Duration::from_millis(50);
    let deadline = Instant::now() + EXPIRY_TIMEOUT;
    loop {
        // This brings the tick count of a periodic timer up to date.
        syscall!(tracee, SYS_timerfd_gettime, number, DATA)?;
        let info = proc::text(tracee.pid, &format!("fdinfo/{number}"))?;
        let (clock, ticks) =
            (proc::number(&info, "clockid:", 10)?, proc::number(&info, "ticks:", 10)?);
        let mut setting: [u64; 4] = tracee.words(DATA)?;
        let (is_periodic, is_counting) = (setting[..2] != [0; 2], setting[2..] != [0; 2]);
        if ticks > 0 && !(is_periodic && is_counting) {
            // It has just fired, so the next expiry is one interval away, or never.
            setting.copy_within(..2, 2);
        } else if is_periodic && !is_counting && Instant::now() < deadline {
            std::thread::sleep(Duration::from_micros(200));
            continue;
        }
        return Ok(FileKind::TimerFd { clock, ticks, setting });
    }
}

/// Corrects the one-shot timerfds that were due when they were read, and have fired since.
pub(super) fn add_late_expiries(frozen: &Frozen, image: &mut Image) {
    for (open, file) in frozen.opens.iter().zip(&mut image.files) {
        if let FileKind::TimerFd { ticks: ticks @ 0, setting: [0, 0, 0, 0], .. } = &mut file.kind {
            let events = dvs_sys::poll::one(&open.fd, libc::POLLIN, Some(Duration::ZERO));
            *ticks = events.is_ok_and(|it| it & libc::POLLIN != 0).into();
        }
    }
}

impl<'a> Dump<'a> {
    fn file(&mut self, open: &'a Open) -> Result<()> {
        let (tracee, file) = (&self.frozen.tracees[open.holders[0].0], self.image.files.len());
        let kind = match open.class {
            Class::Named { verify } => FileKind::Named(named(open, verify)),
            Class::Object => FileKind::Object(self.objects.file(self.image, tracee, open)?),
            Class::PidFd(pid) => FileKind::PidFd(pid),
            Class::Slave(number) => FileKind::Slave(number),
            Class::Master(number) => {
                let groups = Vec::from_iter(self.image.processes.iter().filter_map(|it| it.group));
                self.image
                    .supplements
                    .push(Supplement::Terminal(terminals::dump(tracee, open, number, &groups)?));
                FileKind::Master(number)
            }
            Class::Pipe => self.pipe(open)?,
            Class::Unix(Some(state)) => match state.peer {
                None => {
                    let credentials = &self.image.processes[open.holders[0].0].credentials;
                    let (socket, owner) = sockets::unconnected(tracee, open, state, credentials)?;
                    self.image
                        .supplements
                        .extend(owner.map(|it| Supplement::SocketOwner(file, it)));
                    FileKind::Unix(socket)
                }
                Some(peer) => self.socket_pair(open, peer.into())?,
            },
            Class::Anonymous(kind) => self.anonymous(tracee, open, kind)?,
            Class::Unix(None) | Class::External => {
                self.externals += 1;
                FileKind::External(self.externals - 1)
            }
        };
        let mut owner = None;
        if open.flags & libc::O_ASYNC != 0 {
            syscall!(tracee, SYS_fcntl, open.number(), F_GETOWN_EX, DATA)?;
            owner = Some((
                tracee.words::<1>(DATA)?[0],
                syscall!(tracee, SYS_fcntl, open.number(), F_GETSIG)?,
            ));
        }
        if open.path.starts_with(b"socket:") && !open.is_shared {
            let options = Some(socket_options::changed(&open.fd)).filter(|it| !it.is_empty());
            self.image.supplements.extend(options.map(|it| Supplement::SocketOptions(file, it)));
        }
        self.image.files.push(OpenFile { kind, flags: open.flags, position: open.position, owner });
        for &(process, number, close_on_exec) in &open.holders {
            self.image.processes[process].descriptors.push(Descriptor {
                number,
                file,
                close_on_exec,
            });
        }
        Ok(())
    }

    fn pipe(&mut self, open: &'a Open) -> Result<FileKind> {
        let index = *self.channels.entry(&open.path).or_insert(self.image.channels.len());
        let capacity = pipe::capacity(&open.fd)?;
        if index == self.image.channels.len() {
            self.image.channels.push(Channel::Pipe { capacity, content: Vec::new().into() });
        }
        let is_writer = open.flags & libc::O_ACCMODE != libc::O_RDONLY;
        let mut content = vec![0; pipe::available(&open.fd)?];
        if !is_writer && !content.is_empty() {
            let (reader, writer) = pipe::pair(pipe::PipeFlags::default())?;
            pipe::set_capacity(&writer, capacity)?;
            let copied = pipe::tee(&open.fd, &writer, content.len())?;
            if copied != content.len() || pipe::read(&reader, &mut content)? != copied {
                return busy(format!("descriptor {} is a pipe with unread packets", open.number()));
            }
            self.image.channels[index] = Channel::Pipe { capacity, content: content.into() };
        }
        Ok(FileKind::Channel(index, is_writer.into()))
    }

    fn socket_pair(&mut self, open: &'a Open, peer: u64) -> Result<FileKind> {
        let is_peer = |it: &&Open| matches!(it.class, Class::Unix(_)) && it.inode == peer;
        let peer = self.frozen.opens.iter().find(is_peer);
        if peer.is_some_and(|it| !matches!(it.class, Class::Unix(Some(back)) if back.peer == Some(open.inode as u32))) {
            return open.refuse("a Unix datagram socket that is connected to a bound socket");
        }
        if let Some(index) = peer.and_then(|peer| self.channels.get(&peer.path[..])) {
            return Ok(FileKind::Channel(*index, 1));
        }
        self.channels.insert(&open.path, self.image.channels.len());
        let own = sockets::endpoint(self.frozen, open)?;
        let other = match peer {
            Some(peer) => sockets::endpoint(self.frozen, peer)?,
            None => own.closed_peer(dvs_sys::inet::unix_peer(&open.fd).unwrap_or_default()),
        };
        self.image.supplements.push(Supplement::Endpoints(self.image.channels.len(), [own, other]));
        self.image.channels.push(sockets::pair(open, peer)?);
        Ok(FileKind::Channel(self.image.channels.len() - 1, 0))
    }

    fn anonymous(&self, tracee: &Tracee, open: &Open, kind: &str) -> Result<FileKind> {
        let entries = |key| open.info.lines().filter(move |line: &&str| line.starts_with(key));
        Ok(match kind {
            "[eventpoll]" => FileKind::Epoll(
                entries("tfd:").map(|line| self.registration(open, line)).collect::<Result<_>>()?,
            ),
            "[eventfd]" => FileKind::EventFd {
                count: proc::number(&open.info, "eventfd-count:", 16)?,
                semaphore: proc::word(&open.info, "eventfd-semaphore:") == Some("1"),
            },
            "[timerfd]" => timerfd(tracee, open.number())?,
            "[signalfd]" => FileKind::SignalFd(proc::number(&open.info, "sigmask:", 16)?),
            _ => {
                let mut watches: Vec<_> = entries("inotify ")
                    .map(|line| self.watch(open, line))
                    .collect::<Result<_>>()?;
                watches.sort_by_key(|watch| watch.0);
                FileKind::Inotify(watches)
            }
        })
    }

    fn registration(&self, epoll: &Open, line: &str) -> Result<(i32, u32, u64)> {
        let (number, inode) =
            (proc::number(line, "tfd:", 10)? as i32, proc::number(line, "ino:", 16)?);
        let holds = |it: &(usize, i32, bool)| (it.0, it.1) == (epoll.holders[0].0, number);
        if !self
            .frozen
            .opens
            .iter()
            .any(|open| open.inode == inode && open.holders.iter().any(holds))
        {
            return busy(format!(
                "descriptor {} is an epoll that watches a closed descriptor",
                epoll.number()
            ));
        }
        Ok((number, proc::number(line, "events:", 16)? as u32, proc::number(line, "data:", 16)?))
    }

    fn watch(&self, inotify: &Open, line: &str) -> Result<(u64, NamedFile, u64)> {
        let inode = proc::number(line, "ino:", 16)?;
        let is_it = |it: &&Open| {
            it.inode == inode
                && it.class == Class::Named { verify: true }
                && it.path.starts_with(b"/")
                && it.tmpfile_directory().is_none()
        };
        let open = self.frozen.opens.iter().find(is_it).map(|open| open.path.clone());
        let device = proc::number(line, "sdev:", 16)? as u32;
        let (device, sandbox) = ((device >> 20, device & 0xf_ffff), self.dumper.sandbox);
        let file_system = self.dumper.mounts.by_device(device);
        let path = if file_system == "fuse" {
            open.or_else(|| sandbox.directory_path(inode))
        } else {
            open.filter(|path| sandbox.is_in_host_folder(path, file_system))
                .or_else(|| sandbox.host_directory_path(libc::makedev(device.0, device.1), inode))
        };
        let Some(path) = path else {
            return inotify.refuse(
                "an inotify that watches a tmpfs, or a file that the process does not have open",
            );
        };
        let file = NamedFile { path: path.into(), inode: Some(inode) };
        Ok((proc::number(line, "wd:", 16)?, file, proc::number(line, "mask:", 16)?))
    }
}

fn named(open: &Open, verify: bool) -> NamedFile {
    NamedFile { path: open.path.clone().into(), inode: verify.then_some(open.inode) }
}
