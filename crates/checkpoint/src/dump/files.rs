//! Open files, locks and memory objects of a frozen process tree.

use super::memory::AddressSpace;
use super::survey::{Class, Open, Outsiders};
use super::{Frozen, sockets};
use crate::Sandbox;
use crate::error::{Result, busy, failed, shown, unsupported};
use crate::image::{
    Channel, Descriptor, FileKind, Image, Lock, LockKind, MAX_OBJECT_BYTES, MemoryObject,
    NamedFile, OpenFile, SharedMapping,
};
use crate::proc::{self, Device};
use crate::supplement::{ObjectAttributes, Supplement};
use crate::tracee::{DATA, DATA_LENGTH, Tracee, syscall};
use dvs_sys::{descriptor, pipe, socket_options};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

const F_GETSIG: i32 = 11;
const F_GETOWN_EX: i32 = 16;

fn too_large<T>() -> Result<T> {
    unsupported(format!(
        "it has more than {} MiB of shared memory and deleted files",
        MAX_OBJECT_BYTES >> 20
    ))
}

/// Refuses memory objects that a process outside the tree has open or mapped.
pub(super) fn check_objects(
    opens: &[Open],
    spaces: &[AddressSpace],
    outsiders: &Outsiders,
) -> Result<()> {
    let mut objects: HashMap<(Device, u64), (&[u8], u64)> = HashMap::new();
    for open in opens.iter().filter(|open| open.class == Class::Object) {
        objects.insert((open.device, open.inode), (&open.path, 0));
    }
    for area in spaces.iter().flat_map(|space| &space.shared) {
        let (_, size) = objects.entry((area.device, area.inode)).or_insert((&area.path, 0));
        *size = (area.offset + (area.range.end - area.range.start)).max(*size);
    }
    if objects.is_empty() {
        return Ok(());
    }
    if objects.values().map(|(_, size)| size).sum::<u64>() > MAX_OBJECT_BYTES {
        return too_large();
    }
    // The caller maps the message rings of programs that use the DVK.
    let others = outsiders.processes.iter().copied().chain([std::process::id()]);
    let maps = others.filter_map(|process| proc::read(process, "maps").ok());
    let mapped: Vec<_> =
        maps.flat_map(|text| proc::parse_areas(&text)).map(|it| (it.device, it.inode)).collect();
    match objects
        .iter()
        .find(|(key, (path, _))| mapped.contains(key) || outsiders.have_open(path, key.1))
    {
        Some((_, (path, _))) => unsupported(format!(
            "it shares memory ({}) with another process; move their common ancestor with --tree",
            shown(path)
        )),
        None => Ok(()),
    }
}

/// Adds the files to an image that has its processes.
pub(super) fn dump(frozen: &Frozen, sandbox: &dyn Sandbox, image: &mut Image) -> Result<()> {
    let mut dump = Dump {
        frozen,
        sandbox,
        image,
        objects: HashMap::new(),
        channels: HashMap::new(),
        externals: 0,
    };
    frozen.opens.iter().try_for_each(|open| dump.file(open))?;
    (0..frozen.tracees.len()).try_for_each(|index| dump.shared_memory(index))?;
    for (index, tracee) in frozen.tracees.iter().enumerate() {
        sandbox.transfer_locks(tracee.pid, true);
        let locks = locks(tracee, index, &frozen.opens);
        sandbox.transfer_locks(tracee.pid, false);
        image.processes[index].locks = locks?;
    }
    Ok(())
}

struct Dump<'a> {
    frozen: &'a Frozen,
    sandbox: &'a dyn Sandbox,
    image: &'a mut Image,
    /// Index in the image, and whether the content is complete.
    objects: HashMap<(Device, u64), (usize, bool)>,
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

impl<'a> Dump<'a> {
    fn file(&mut self, open: &'a Open) -> Result<()> {
        let (tracee, file) = (&self.frozen.tracees[open.holders[0].0], self.image.files.len());
        let kind = match open.class {
            Class::Named { verify } => FileKind::Named(named(open, verify)),
            Class::Object => FileKind::Object(self.object(tracee, open)?),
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
        let Some(path) = open.or_else(|| self.sandbox.directory_path(inode)) else {
            return inotify
                .refuse("an inotify that watches a file that the process does not have open");
        };
        let file = NamedFile { path: path.into(), inode: Some(inode) };
        Ok((proc::number(line, "wd:", 16)?, file, proc::number(line, "mask:", 16)?))
    }

    fn object_bytes(&self) -> u64 {
        self.image.objects.iter().map(|object| object.content.len() as u64).sum()
    }

    /// Copies a memfd or deleted file through the tracee, which may read it whatever its file system.
    fn object(&mut self, tracee: &Tracee, open: &Open) -> Result<usize> {
        if let Some((index, _)) = self.objects.get(&(open.device, open.inode)) {
            return Ok(*index);
        }
        syscall!(tracee, SYS_fstat, open.number(), DATA)?;
        let [_, _, links, mode_and_user, group, _, size, _, _, times @ ..] =
            tracee.words::<13>(DATA)?;
        if links != 0 && !open.path.starts_with(b"/memfd:") {
            return open
                .refuse("a file that has lost the name by which it was opened, but has another");
        }
        let attributes = ObjectAttributes {
            mode: mode_and_user as u32 & 0o7777,
            owner: [(mode_and_user >> 32) as u32, group as u32],
            times,
            directory: open.tmpfile_directory().map(Into::into),
        };
        self.image.supplements.push(Supplement::Object(self.image.objects.len(), attributes));
        if size > MAX_OBJECT_BYTES - self.object_bytes() {
            return too_large();
        }
        let mut content = Vec::new();
        while (content.len() as u64) < size {
            match syscall!(tracee, SYS_pread64, open.number(), DATA, DATA_LENGTH, content.len()) {
                Ok(length @ 1..) => content.extend(tracee.read(DATA, length as usize)?),
                _ => return open.refuse("a deleted file or directory that it cannot read"),
            }
        }
        let seals = descriptor::seals(open.fd.as_fd()).unwrap_or(0);
        self.objects.insert((open.device, open.inode), (self.image.objects.len(), true));
        self.image.objects.push(MemoryObject {
            name: object_name(&open.path),
            content: content.into(),
            seals,
        });
        Ok(self.image.objects.len() - 1)
    }

    /// Describes a process's mappings of objects. One without a descriptor is read through them.
    fn shared_memory(&mut self, index: usize) -> Result<()> {
        for area in &self.frozen.spaces[index].shared {
            let (object, is_complete) = match self.objects.entry((area.device, area.inode)) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(new) => {
                    let name = object_name(&area.path);
                    self.image.objects.push(MemoryObject {
                        name,
                        content: Vec::new().into(),
                        seals: 0,
                    });
                    *new.insert((self.image.objects.len() - 1, false))
                }
            };
            if !is_complete {
                let bytes = self.frozen.tracees[index]
                    .read(area.range.start, (area.range.end - area.range.start) as usize)?;
                let (content, at) = (&mut self.image.objects[object].content, area.offset as usize);
                let length = content.len().max(at + bytes.len());
                content.resize(length, 0);
                content[at..at + bytes.len()].copy_from_slice(&bytes);
            }
            let mapping = SharedMapping {
                range: area.range.clone(),
                protection: area.protection,
                object,
                offset: area.offset,
            };
            self.image.processes[index].shared_memory.push(mapping);
        }
        Ok(())
    }
}

fn named(open: &Open, verify: bool) -> NamedFile {
    NamedFile { path: open.path.clone().into(), inode: verify.then_some(open.inode) }
}

fn object_name(path: &[u8]) -> serde_bytes::ByteBuf {
    let name = path.strip_suffix(b" (deleted)").unwrap_or(path);
    name.strip_prefix(b"/memfd:")
        .unwrap_or(name)
        .iter()
        .copied()
        .take(200)
        .collect::<Vec<u8>>()
        .into()
}

/// Lists a process's locks on reopened files, through [`Sandbox::transfer_locks`].
fn locks(tracee: &Tracee, index: usize, opens: &[Open]) -> Result<Vec<Lock>> {
    const MAX_LOCKS: usize = 4096;
    let probes = [
        (LockKind::Process, libc::F_GETLK, libc::F_WRLCK),
        (LockKind::Description, libc::F_OFD_GETLK, libc::F_WRLCK),
        (LockKind::Flock, libc::F_OFD_GETLK, libc::F_RDLCK),
    ];
    let mut locks = Vec::new();
    for open in opens
        .iter()
        .filter(|it| it.class == Class::Named { verify: true } && it.flags & libc::O_PATH == 0)
    {
        let Some(&(_, number, _)) = open.holders.iter().find(|holder| holder.0 == index) else {
            continue;
        };
        // The first holder restores the locks that belong to the description.
        for &(kind, command, probe) in &probes[..if open.holders[0].0 == index { 3 } else { 1 }] {
            let mut start = 0;
            loop {
                syscall!(
                    tracee,
                    SYS_fcntl,
                    number,
                    command,
                    tracee.put(&[probe as u64, start, 0, 0])?
                )?;
                let [kind_and_whence, first, length] = tracee.words(DATA)?;
                let mode = kind_and_whence & 0xffff;
                if mode == libc::F_UNLCK as u64 {
                    break;
                }
                if locks.len() == MAX_LOCKS {
                    return Err(failed(format!("it has more than {MAX_LOCKS} file locks")));
                }
                locks.push(Lock { number, kind, range: [mode, first, length, 0] });
                if length == 0 {
                    break;
                }
                start = first + length;
            }
        }
    }
    Ok(locks)
}
