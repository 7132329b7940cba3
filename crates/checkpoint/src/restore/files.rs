//! Open files, locks and memory objects of a restored process tree.

use super::objects::Object;
use super::terminals::Terminals;
use super::{Supplied, malformed, open};
use crate::Sandbox;
use crate::connection::Connector;
use crate::error::{Result, busy, failed, shown};
use crate::image::{
    Channel, FileKind, Image, LockKind, NamedFile, OpenFile, Process, SocketEnd, SocketOptions,
    UnixSocket,
};
use crate::tracee::{DATA, Tracee, syscall};
use dvs_sys::{descriptor, inet, listener, pipe, socket, socket_options};
use std::collections::HashMap;
use std::io::IoSlice;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

const F_SETSIG: i32 = 10;
const F_SETOWN_EX: i32 = 15;
const TFD_IOC_SET_TICKS: u64 = 0x4008_5400;
const INOTIFY_IOC_SETNEXTWD: u64 = 0x4004_4900;
/// How long the source may take to give up a socket name after the commit.
const NAME_TIMEOUT: Duration = Duration::from_secs(2);

/// The ends of Unix connections, by index into [`Image::channels`].
pub(super) type Connections = HashMap<usize, [OwnedFd; 2]>;

/// Creates the connections of which an image has the names and credentials.
pub(super) fn connections(connector: &mut Connector<'_>, image: &Image) -> Result<Connections> {
    let mut made = HashMap::new();
    for (index, channel) in image.channels.iter().enumerate() {
        if let (Channel::Sockets { kind, ends }, Some(endpoints)) =
            (channel, image.endpoints(index))
        {
            made.insert(index, fill_sockets(connector.connect(*kind, endpoints)?, ends)?);
        }
    }
    Ok(made)
}

/// Gives every process its descriptors, shared memory and locks. `tracees` are in the image's order.
pub(super) fn restore(
    sandbox: &dyn Sandbox,
    tracees: &mut [&mut Tracee],
    image: &Image,
    supplied: Vec<Supplied>,
    (mut streamed, mut connections, terminals): (
        HashMap<usize, OwnedFd>,
        Connections,
        &mut Terminals,
    ),
) -> Result<()> {
    for (tracee, process) in tracees.iter_mut().zip(&image.processes) {
        tracee.close_channel()?;
        tracee.open_channel(
            process.descriptors.iter().map(|it| it.number.saturating_add(1)).max().unwrap_or(0),
        )?;
    }
    let root = &*tracees[0];
    let credentials = &image.processes[0].credentials;
    let channel = |(index, channel): (usize, &Channel)| match (channel, connections.remove(&index))
    {
        (Channel::Pipe { capacity, content }, _) => {
            create_pipe(root, *capacity, content, [credentials.uids[3], credentials.gids[3]])
        }
        (Channel::Sockets { .. }, Some(sockets)) => Ok(sockets),
        // An image of commit e8034d70.
        (Channel::Sockets { kind, ends }, None) => {
            let create = || syscall!(root, SYS_socketpair, libc::AF_UNIX, *kind, 0, DATA);
            root.as_user([credentials.uids[3], credentials.gids[3]], create)
                .unwrap_or_else(|_| create())?;
            fill_sockets(root.take_pair()?, ends)
        }
    };
    let mut shared = Shared {
        sandbox,
        objects: (0..image.objects.len())
            .map(|index| Object::create(root, image, index, &mut streamed))
            .collect::<Result<_>>()?,
        channels: image.channels.iter().enumerate().map(channel).collect::<Result<_>>()?,
        supplied,
        terminals,
    };
    for (process, attachment) in image.attachments() {
        attachment.restore(tracees.get(process).ok_or_else(malformed)?)?;
    }
    for (index, file) in image.files.iter().enumerate() {
        let mut first: Option<(&Tracee, i32)> = None;
        for (tracee, process) in tracees.iter().zip(&image.processes) {
            let own = process.descriptors.iter().filter(|it| it.file == index);
            let targets: Vec<_> = own.map(|it| (it.number, it.close_on_exec)).collect();
            let Some(&(number, _)) = targets.first() else { continue };
            let source = match first {
                None => shared.create(tracee, file)?,
                Some((holder, number)) => tracee.give(holder.duplicate(number)?.as_fd())?,
            };
            tracee.place(source, &targets)?;
            first = first.or(Some((tracee, number)));
        }
    }
    for (tracee, process) in tracees.iter_mut().zip(&image.processes) {
        for mapping in &process.shared_memory {
            let number = tracee
                .give(shared.objects.get(mapping.object).ok_or_else(malformed)?.fd.as_fd())?;
            let (range, flags) = (&mapping.range, libc::MAP_SHARED | libc::MAP_FIXED_NOREPLACE);
            syscall!(
                tracee,
                SYS_mmap,
                range.start,
                range.end.wrapping_sub(range.start),
                mapping.protection,
                flags,
                number,
                mapping.offset
            )?;
            syscall!(tracee, SYS_close, number)?;
        }
        let directory =
            open(sandbox, tracee, &process.directory, libc::O_PATH | libc::O_DIRECTORY)?;
        syscall!(tracee, SYS_fchdir, directory)?;
        syscall!(tracee, SYS_close, directory)?;
    }
    for (index, (made, object)) in shared.objects.iter().zip(&image.objects).enumerate() {
        made.finish(tracees[0], object.seals, image.object_attributes(index))?;
    }
    drop(shared);
    let mut done = vec![false; image.files.len()];
    for (tracee, process) in tracees.iter_mut().zip(&image.processes) {
        for descriptor in &process.descriptors {
            if !std::mem::replace(done.get_mut(descriptor.file).ok_or_else(malformed)?, true) {
                connect(sandbox, tracee, descriptor.number, &image.files[descriptor.file])?;
                if let Some(options) = image.socket_options(descriptor.file) {
                    socket_options::apply(&tracee.duplicate(descriptor.number)?, options)?;
                }
            }
        }
        tracee.close_channel()?;
        // Last, because closing any descriptor of a file releases the process's locks on it.
        sandbox.transfer_locks(tracee.pid, true);
        let locked = take_locks(tracee, process);
        sandbox.transfer_locks(tracee.pid, false);
        locked?;
    }
    Ok(())
}

/// What several open files can refer to.
struct Shared<'a> {
    sandbox: &'a dyn Sandbox,
    objects: Vec<Object>,
    channels: Vec<[OwnedFd; 2]>,
    supplied: Vec<Supplied>,
    terminals: &'a mut Terminals,
}

impl Shared<'_> {
    /// Creates an open file in a tracee and returns its temporary number.
    fn create(&mut self, tracee: &Tracee, file: &OpenFile) -> Result<u64> {
        let number = match &file.kind {
            FileKind::Named(named) => {
                return open_at(self.sandbox, tracee, named, file.flags, file.position);
            }
            FileKind::External(index) => return self.external(tracee, *index, file),
            FileKind::Object(index) => {
                self.objects.get_mut(*index).ok_or_else(malformed)?.open(tracee, file)?
            }
            FileKind::Channel(index, end) => tracee.give(
                self.channels
                    .get(*index)
                    .and_then(|ends| ends.get(*end))
                    .ok_or_else(malformed)?
                    .as_fd(),
            )?,
            FileKind::Unix(unix) => {
                let number = syscall!(tracee, SYS_socket, libc::AF_UNIX, unix.kind, 0)?;
                set_options(&tracee.duplicate(number as i32)?, &unix.options)?;
                number
            }
            FileKind::PidFd(pid) => {
                syscall!(tracee, SYS_pidfd_open, *pid, file.flags & libc::O_EXCL)?
            }
            FileKind::Master(number) => {
                tracee.give(self.terminals.master(tracee, *number)?.as_fd())?
            }
            FileKind::Slave(number) => {
                self.terminals.open_slave(tracee, *number, file.flags & libc::O_ACCMODE)?
            }
            FileKind::Epoll(_) => syscall!(tracee, SYS_epoll_create1, 0)?,
            FileKind::Inotify(_) => syscall!(tracee, SYS_inotify_init1, 0)?,
            FileKind::SignalFd(mask) => {
                syscall!(tracee, SYS_signalfd4, -1_i64, tracee.put(&[*mask])?, 8, 0)?
            }
            FileKind::EventFd { count, semaphore } => {
                let number = syscall!(
                    tracee,
                    SYS_eventfd2,
                    0,
                    if *semaphore { libc::EFD_SEMAPHORE } else { 0 }
                )?;
                syscall!(tracee, SYS_write, number, tracee.put(&[*count])?, 8)?;
                number
            }
            FileKind::TimerFd { clock, ticks, setting } => {
                let number = syscall!(tracee, SYS_timerfd_create, *clock, 0)?;
                syscall!(tracee, SYS_timerfd_settime, number, 0, tracee.put(setting)?, 0)?;
                if *ticks > 0 {
                    syscall!(tracee, SYS_ioctl, number, TFD_IOC_SET_TICKS, tracee.put(&[*ticks])?)?;
                }
                number
            }
        };
        syscall!(
            tracee,
            SYS_fcntl,
            number,
            libc::F_SETFL,
            file.flags & (libc::O_NONBLOCK | libc::O_APPEND)
        )?;
        Ok(number)
    }

    fn external(&mut self, tracee: &Tracee, index: usize, file: &OpenFile) -> Result<u64> {
        let index = match self.supplied.get(index) {
            Some(Supplied::SameAs(earlier)) => *earlier,
            _ => index,
        };
        let supplied = self.supplied.get_mut(index).ok_or_else(malformed)?;
        match supplied {
            Supplied::File(fd) => {
                descriptor::set_nonblocking(fd.as_fd(), file.flags & libc::O_NONBLOCK != 0)?;
                tracee.give(fd.as_fd())
            }
            Supplied::Path { path, flags, offset } => {
                let named = NamedFile { path: std::mem::take(path).into(), inode: None };
                let number = open_at(self.sandbox, tracee, &named, *flags, *offset)?;
                *supplied = Supplied::File(tracee.duplicate(number as i32)?);
                Ok(number)
            }
            Supplied::Shared(fd) => tracee.give(fd.as_fd()),
            Supplied::SameAs(_) => Err(malformed()),
        }
    }
}

fn open_at(
    sandbox: &dyn Sandbox,
    tracee: &Tracee,
    file: &NamedFile,
    flags: i32,
    offset: u64,
) -> Result<u64> {
    let number = open(sandbox, tracee, file, flags & !libc::O_ASYNC)?;
    if offset != 0 {
        syscall!(tracee, SYS_lseek, number, offset, libc::SEEK_SET)?;
    }
    Ok(number)
}

fn set_options(fd: &OwnedFd, options: &SocketOptions) -> Result<()> {
    listener::set_options(fd, &options.values)?;
    Ok(socket::set_buffers(fd, options.buffers)?)
}

fn does_not_fit<T>() -> Result<T> {
    busy("the unread data of a pipe or socket does not fit on the destination")
}

fn create_pipe(
    root: &Tracee,
    capacity: usize,
    content: &[u8],
    [user, group]: [u32; 2],
) -> Result<[OwnedFd; 2]> {
    syscall!(root, SYS_pipe2, DATA, libc::O_NONBLOCK)?;
    // The owner decides who may reopen it through /proc. Without the right it stays as it is.
    let _ = syscall!(root, SYS_fchown, root.words::<1>(DATA)?[0] as u32, user, group);
    let ends = root.take_pair()?;
    pipe::set_capacity(&ends[1], capacity)?;
    if !content.is_empty() && pipe::write(&ends[1], content)? != content.len() {
        return does_not_fit();
    }
    Ok(ends)
}

/// Gives two connected sockets their options, unread data and shutdowns.
pub(super) fn fill_sockets(fds: [OwnedFd; 2], ends: &[SocketEnd; 2]) -> Result<[OwnedFd; 2]> {
    for (fd, end) in fds.iter().zip(ends) {
        end.options.iter().try_for_each(|options| set_options(fd, options))?;
    }
    for (peer, end) in fds.iter().rev().zip(ends).filter(|(_, end)| !end.unread.is_empty()) {
        if socket::send_now(peer, &[IoSlice::new(&end.unread)])? != end.unread.len() {
            return does_not_fit();
        }
    }
    for (fd, end) in fds.iter().zip(ends) {
        if end.shutdown & 1 != 0 {
            socket::end_reading(fd);
        }
        if end.shutdown & 2 != 0 {
            socket::end_writing(fd);
        }
    }
    Ok(fds)
}

/// Restores what refers to other descriptors, files or processes.
fn connect(sandbox: &dyn Sandbox, tracee: &Tracee, number: i32, file: &OpenFile) -> Result<()> {
    if let Some((owner, signal)) = file.owner {
        syscall!(tracee, SYS_fcntl, number, F_SETOWN_EX, tracee.put(&[owner])?)?;
        syscall!(tracee, SYS_fcntl, number, F_SETSIG, signal)?;
        syscall!(tracee, SYS_fcntl, number, libc::F_SETFL, file.flags)?;
    }
    match &file.kind {
        FileKind::Epoll(registrations) => {
            for &(target, events, data) in registrations {
                // struct epoll_event is packed.
                let event = tracee.put(&[u64::from(events) | data << 32, data >> 32])?;
                syscall!(tracee, SYS_epoll_ctl, number, libc::EPOLL_CTL_ADD, target, event)?;
            }
        }
        FileKind::Inotify(watches) => {
            for (id, watched, mask) in watches {
                syscall!(tracee, SYS_close, open(sandbox, tracee, watched, libc::O_PATH)?)?;
                syscall!(tracee, SYS_ioctl, number, INOTIFY_IOC_SETNEXTWD, *id)?;
                // With six arguments the call is trapped, so the sandbox learns of the watch.
                syscall!(
                    tracee,
                    SYS_inotify_add_watch,
                    number,
                    tracee.put_string(&watched.path)?,
                    *mask,
                    0,
                    0,
                    0
                )?;
            }
        }
        _ => {}
    }
    Ok(())
}

fn take_locks(tracee: &Tracee, process: &Process) -> Result<()> {
    for lock in &process.locks {
        let range = tracee.put(&lock.range)?;
        let mode =
            if lock.range[0] == libc::F_RDLCK as u64 { libc::LOCK_SH } else { libc::LOCK_EX };
        let done = match lock.kind {
            LockKind::Process => syscall!(tracee, SYS_fcntl, lock.number, libc::F_SETLK, range),
            LockKind::Description => {
                syscall!(tracee, SYS_fcntl, lock.number, libc::F_OFD_SETLK, range)
            }
            LockKind::Flock => syscall!(tracee, SYS_flock, lock.number, mode | libc::LOCK_NB),
        };
        // A process's lock is listed for each descriptor of the file, also one with the wrong access mode.
        let is_listed_again =
            || process.locks.iter().any(|it| it.range == lock.range && it.number != lock.number);
        if done.is_err_and(|error| error.errno == libc::EAGAIN) {
            return Err(failed(format!(
                "the host or another container has locked the file of descriptor {}; try again later",
                lock.number
            )));
        }
        if !done.is_err_and(|error| error.errno == libc::EBADF && is_listed_again()) {
            done?;
        }
    }
    Ok(())
}

/// Binds the named Unix sockets. This follows the commit, because a name has one socket at a time.
pub(super) fn bind_names(tracee: &Tracee, process: &Process, image: &Image) {
    for descriptor in &process.descriptors {
        if let Some(OpenFile { kind: FileKind::Unix(unix), .. }) = image.files.get(descriptor.file)
            && !unix.name.is_empty()
            && let Err(error) =
                bind_name(tracee, descriptor.number, unix, image.socket_owner(descriptor.file))
        {
            log::error!(
                "process {} has lost its socket name {}: {error}",
                process.pid,
                shown(&unix.name)
            );
        }
    }
}

fn bind_name(
    tracee: &Tracee,
    number: i32,
    unix: &UnixSocket,
    owner: Option<[u32; 2]>,
) -> Result<()> {
    if !inet::unix_own(&tracee.duplicate(number)?)?.is_empty() {
        return Ok(());
    }
    let (is_path, deadline) = (unix.name[0] != 0, Instant::now() + NAME_TIMEOUT);
    if is_path {
        syscall!(tracee, SYS_unlink, tracee.put_string(&unix.name)?)?;
    }
    // With six arguments these calls are trapped, so the sandbox learns of the name.
    let address = inet::unix_address(&unix.name);
    while let Err(error) =
        syscall!(tracee, SYS_bind, number, tracee.put_string(&address)?, address.len(), 0, 0, 0)
    {
        if error.errno != libc::EADDRINUSE || Instant::now() > deadline {
            return Err(error.into());
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    // Before it listens, so that nobody connects under other permissions.
    let mut permitted = Ok(0);
    if is_path {
        let path = tracee.put_string(&unix.name)?;
        permitted = syscall!(tracee, SYS_chmod, path, unix.mode);
        if let Some([user, group]) = owner {
            permitted = permitted.and(syscall!(tracee, SYS_lchown, path, user, group));
        }
    }
    if let Some(backlog) = unix.backlog {
        syscall!(tracee, SYS_listen, number, backlog, 0, 0, 0, 0)?;
    }
    Ok(permitted.map(drop)?)
}
