//! The view as a FUSE file system.
//!
//! One thread reads requests and answers what needs nobody else, so the launcher, which binds parts of this file system,
//! never waits for a thread that waits for it. The kernel may keep nothing but the names that every process has.

use super::tree::Node;
use crate::supervisor::Personality;
use crate::supervisor::exec::is_dying;
use dvs_container::view::{Asker, Kind, Look, Object, Question, Seen};
use dvs_pool::{Limits, Pool};
use dvs_sys::fuse::abi::{self, init, open};
use dvs_sys::fuse::reply::{Attr, Body, Entry, Init, StatFs};
use dvs_sys::fuse::request::ReadArguments;
use dvs_sys::fuse::{Device, Header, Operation, Request, device};
use dvs_sys::task::TaskStatus;
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

/// A group that no process has: -1 of 16 bits.
const NO_GROUP: u32 = 65535;
/// Threads that ask, and requests that wait for them; more fail with `EAGAIN`.
const ASKERS: Limits = Limits { idle: 1, ..Limits::new("linux-view", 8, 4096) };
/// Most bytes that open files and folders hold together; beyond it, opening fails with `ENOMEM`.
const MAX_HELD: usize = 64 << 20;
/// What each counts for beside its content.
const OVERHEAD: usize = 256;
/// Most bytes of a write: a setting is a number.
const MAX_WRITE: u32 = 4096;
/// The pause between two attempts to write to the full output of pid 1.
const FULL_PAUSE: Duration = Duration::from_millis(10);
/// How long the kernel may keep a name that every process has.
const NAME_LIFE: Duration = Duration::from_secs(3600);

/// What open files and folders have read.
#[derive(Default)]
struct Handles {
    /// The content (of a folder its names, each ending with NUL), and whether nothing of it was read yet.
    open: HashMap<u64, (Arc<Vec<u8>>, bool)>,
    last: u64,
    held: usize,
}

impl Handles {
    fn put(&mut self, handle: u64, content: Arc<Vec<u8>>, is_new: bool) -> Result<(), i32> {
        self.remove(handle);
        if self.held + content.len() + OVERHEAD > MAX_HELD {
            return Err(libc::ENOMEM);
        }
        self.held += content.len() + OVERHEAD;
        self.open.insert(handle, (content, is_new));
        Ok(())
    }

    fn remove(&mut self, handle: u64) {
        self.held -= self.open.remove(&handle).map_or(0, |(old, _)| old.len() + OVERHEAD);
    }

    /// What a read at an offset is answered from. `None`: it begins anew, and procfs makes a file anew then.
    fn content(&mut self, handle: u64, offset: u64) -> Option<Arc<Vec<u8>>> {
        let (content, is_new) = self.open.get_mut(&handle)?;
        (std::mem::take(is_new) || offset > 0).then(|| Arc::clone(content))
    }
}

/// What needs other nodes, or the launcher.
enum Work {
    Lookup(Object),
    Attributes(Object),
    Access(Object, u32),
    ReadLink,
    Open { reads: bool, writes: bool },
    Read(ReadArguments),
    Write(Object, Vec<u8>),
}

enum Step {
    Nothing,
    Answer(Vec<u8>),
    Ask(Work),
}

struct Server {
    personality: Weak<Personality>,
    launcher: u32,
    device: Device,
    handles: Mutex<Handles>,
}

/// Serves the view until it is unmounted.
pub(super) fn serve(personality: &Arc<Personality>, device: OwnedFd) -> Result<(), i32> {
    let server = Arc::new(Server {
        personality: Arc::downgrade(personality),
        launcher: personality.launcher.process(),
        device: device.into(),
        handles: Mutex::default(),
    });
    let thread = std::thread::Builder::new().name("linux-view".to_owned());
    thread.spawn(move || server.run()).map(drop).map_err(|_| libc::EAGAIN)
}

fn bytes(write: impl FnOnce(&mut Body) -> &mut Body) -> Vec<u8> {
    write(&mut Body::new()).bytes().to_vec()
}

/// The attributes that are known without asking.
fn plain_attributes(node: Node) -> Attr {
    let ino = if let Node::Socket(inode) = node { inode.into() } else { node.id() };
    Attr { ino, mode: node.mode(), links: 1, block_size: 1024, ..Attr::default() }
}

fn entry(node: Node, name_valid: Duration) -> Vec<u8> {
    let attr = plain_attributes(node);
    bytes(|body| body.entry(&Entry { node: node.id(), name_valid, attr, ..Entry::default() }))
}

fn is_folder(node: Node) -> bool {
    node.mode() & libc::S_IFMT == libc::S_IFDIR
}

/// The answer to a read of a file or folder.
fn piece(node: Node, content: &[u8], read: ReadArguments) -> Vec<u8> {
    let (offset, size) = (usize::try_from(read.offset).unwrap_or(usize::MAX), read.size as usize);
    if !is_folder(node) {
        return content.iter().skip(offset).take(size).copied().collect();
    }
    let mut body = Body::new();
    for (name, next) in content.split(|byte| *byte == 0).zip(1..).skip(offset) {
        let Attr { ino, mode, .. } = plain_attributes(node.child(name).unwrap_or(node));
        if name.is_empty() || !body.dirent(size, None, (ino, next, mode), name) {
            break;
        }
    }
    body.bytes().to_vec()
}

impl Server {
    fn run(self: Arc<Self>) {
        let askers = Pool::new(ASKERS);
        let mut buffer = vec![0; abi::MIN_READ_BUFFER];
        loop {
            let request = match self.device.read(&mut buffer) {
                Ok(length) => buffer.get(..length).and_then(|bytes| Request::decode(bytes, false)),
                Err(error) if device::is_over(&error) => return askers.stop(),
                Err(_) => None,
            };
            let Some(Request { header, operation }) = request else { continue };
            match operation.ok_or(libc::EIO).and_then(|it| self.step(&header, &it)) {
                Ok(Step::Nothing) => {}
                Ok(Step::Answer(answer)) => self.reply(&header, Ok(answer)),
                Err(errno) => self.reply(&header, Err(errno)),
                Ok(Step::Ask(work)) => {
                    let server = Arc::clone(&self);
                    let job = move || server.reply(&header, server.work(&header, work));
                    if askers.run(job).is_err() {
                        self.reply(&header, Err(libc::EAGAIN));
                    }
                }
            }
        }
    }

    fn reply(&self, header: &Header, answer: Result<Vec<u8>, i32>) {
        // Fails only when nobody waits for the answer any more.
        let _ = match answer {
            Ok(answer) => self.device.reply(header.unique, 0, &answer),
            // A peer's number: the kernel would refuse an answer that is no errno, and its caller wait for ever.
            Err(errno) if (1..512).contains(&errno) && errno != libc::EINTR => {
                self.device.reply(header.unique, errno, &[])
            }
            Err(_) => self.device.reply(header.unique, libc::EIO, &[]),
        };
    }

    fn step(&self, header: &Header, operation: &Operation<'_>) -> Result<Step, i32> {
        let node = Node::of(header.node);
        // The launcher could not answer a question that it waits for.
        let object = node.object().filter(|_| header.pid != self.launcher);
        let answer = match (operation, object) {
            (Operation::Init { minor, flags, .. }, _) => bytes(|body| {
                body.init(&Init {
                    minor: abi::MAX_MINOR.min(*minor),
                    flags: flags & (init::PARALLEL_DIROPS | init::ATOMIC_O_TRUNC),
                    max_write: MAX_WRITE,
                    ..Init::default()
                })
            }),
            (
                Operation::Forget { .. }
                | Operation::BatchForget { .. }
                | Operation::Interrupt { .. },
                _,
            ) => return Ok(Step::Nothing),
            (Operation::Lookup { name }, _) if node == Node::Root => {
                let found = node.child(name).filter(|_| header.pid == self.launcher);
                entry(found.ok_or(libc::ENOENT)?, Duration::ZERO)
            }
            (Operation::Lookup { name }, _) => match node.child(name).ok_or(libc::ENOENT)? {
                Node::Of(found) if found.name().is_none() => {
                    return Ok(Step::Ask(Work::Lookup(found)));
                }
                // CPUs come and go with nodes.
                Node::Hardware(found) => {
                    let machine = self.personality.upgrade().and_then(|it| it.machine());
                    machine.filter(|it| found.cpu < it.cpus).ok_or(libc::ENOENT)?;
                    entry(Node::Hardware(found), Duration::ZERO)
                }
                found => entry(found, NAME_LIFE),
            },
            (Operation::GetAttr { .. }, None) => {
                bytes(|body| body.attr_out(Duration::ZERO, &plain_attributes(node)))
            }
            (Operation::StatFs, _) => bytes(|body| {
                body.statfs(&StatFs { block_size: 4096, name_length: 255, ..StatFs::default() })
            }),
            (Operation::Release { handle, .. } | Operation::ReleaseDir { handle }, _) => {
                self.handles.lock().unwrap().remove(*handle);
                Vec::new()
            }
            (Operation::Destroy, _) | (Operation::Access { .. }, None) => Vec::new(),
            (Operation::Read(read) | Operation::ReadDir(read), _) => {
                match self.handles.lock().unwrap().content(read.handle, read.offset) {
                    Some(content) => piece(node, &content, *read),
                    None => return Ok(Step::Ask(Work::Read(*read))),
                }
            }
            (Operation::ReadLink, None) => node.own_link().ok_or(libc::EINVAL)?.into(),
            (Operation::ReadLink, Some(_)) => return Ok(Step::Ask(Work::ReadLink)),
            (Operation::GetAttr { .. }, Some(it)) => return Ok(Step::Ask(Work::Attributes(it))),
            (Operation::Access { mask }, Some(it)) => {
                return Ok(Step::Ask(Work::Access(it, *mask)));
            }
            (Operation::Open { flags, .. } | Operation::OpenDir { flags }, _) => {
                let access = flags.cast_signed() & libc::O_ACCMODE;
                if access != libc::O_RDONLY && object.and_then(Object::kind) != Some(Kind::Setting)
                {
                    return Err(libc::EACCES);
                }
                return Ok(Step::Ask(Work::Open {
                    reads: access != libc::O_WRONLY,
                    writes: access != libc::O_RDONLY,
                }));
            }
            (Operation::Write { data, .. }, Some(object)) => {
                return Ok(Step::Ask(Work::Write(object, data.to_vec())));
            }
            (
                Operation::SetAttr(_)
                | Operation::Create { .. }
                | Operation::MkNod { .. }
                | Operation::MkDir { .. }
                | Operation::Symlink { .. }
                | Operation::Link { .. }
                | Operation::Unlink { .. }
                | Operation::RmDir { .. }
                | Operation::Rename { .. },
                _,
            ) => return Err(libc::EPERM),
            (Operation::Ioctl, _) => return Err(libc::ENOTTY),
            // So the kernel tells of no closing that it would wait for, which a dying daemon could not answer.
            _ => return Err(libc::ENOSYS),
        };
        Ok(Step::Answer(answer))
    }

    fn work(&self, header: &Header, work: Work) -> Result<Vec<u8>, i32> {
        let personality = self.personality.upgrade().ok_or(libc::ENOENT)?;
        let node = Node::of(header.node);
        if !matches!(node, Node::Hardware(_)) {
            personality.note_use();
        }
        // The kernel's words for a process that is gone: before a file is open, and afterwards.
        let is_open = matches!(work, Work::Read(_) | Work::Write(..));
        let gone = if is_open { libc::ESRCH } else { libc::ENOENT };
        let caller = TaskStatus::read(header.pid).ok();
        let asker = asker(&personality, header, caller.as_ref());
        let look = |object, question| {
            let seen = personality.look(&Look { object, question, asker });
            seen.map_err(|errno| if errno == libc::ESRCH { gone } else { errno })
        };
        let content = || match (node, node.names()) {
            (Node::Of(object), Some(names)) => {
                look(object, Question::Status).map(|_| listing(names))
            }
            (_, Some(names)) => Ok(listing(names)),
            (Node::Hardware(item), _) => {
                let machine = personality.machine().ok_or(libc::ENOENT)?;
                let host = |path: &str| dvs_sys::text::read(path).unwrap_or_default();
                Ok(match item.is_folder() {
                    true => listing(item.names(machine)),
                    false => item.text(machine, host).into_bytes(),
                })
            }
            (Node::InNetwork(table), _) => personality.sockets(table),
            (Node::Of(object), None) => match look(object, Question::Read)? {
                Seen::Numbers(numbers) if is_folder(node) => {
                    Ok(listing(numbers.iter().map(|number| number.to_string().into()).collect()))
                }
                Seen::Bytes(content) if !is_folder(node) => {
                    Ok(personality.seen_by(caller.as_ref(), object, content.0))
                }
                _ => Err(libc::EIO),
            },
            _ => Err(libc::EINVAL),
        };
        match work {
            Work::Lookup(found) => {
                look(found, Question::Status).map(|_| entry(Node::Of(found), Duration::ZERO))
            }
            Work::Attributes(object) => {
                let attributes = attributes(object, &look(object, Question::Status)?)?;
                Ok(bytes(|body| body.attr_out(Duration::ZERO, &attributes)))
            }
            Work::Access(object, mask) => {
                let attributes = attributes(object, &look(object, Question::Status)?)?;
                (mask & !rights(asker, &attributes) == 0).then(Vec::new).ok_or(libc::EACCES)
            }
            Work::ReadLink => content(),
            Work::Open { reads, writes } => {
                // Who writes later can be another one, with more rights.
                if let (Node::Of(object), true) = (node, writes) {
                    look(object, Question::Write(Vec::new().into()))?;
                }
                let content = if reads { content()? } else { Vec::new() };
                let mut handles = self.handles.lock().unwrap();
                handles.last += 1;
                let handle = handles.last;
                handles.put(handle, Arc::new(content), true)?;
                Ok(bytes(|body| body.open(handle, open::DIRECT_IO | open::NOFLUSH)))
            }
            Work::Read(read) => {
                let content = Arc::new(content()?);
                self.handles.lock().unwrap().put(read.handle, Arc::clone(&content), false)?;
                Ok(piece(node, &content, read))
            }
            Work::Write(object, data) if object.is_init_output() => loop {
                // The caller's standard output can lead to the same pipe.
                personality.connections.iter().for_each(|it| it.flush_output(header.pid));
                match look(object, Question::Write(data.clone().into())) {
                    Ok(Seen::Numbers(count)) => {
                        return Ok(bytes(|body| body.size(count.first().copied().unwrap_or(0))));
                    }
                    Err(libc::EAGAIN) if !is_dying(header.pid) => std::thread::sleep(FULL_PAUSE),
                    other => return Err(other.err().unwrap_or(libc::EIO)),
                }
            },
            Work::Write(object, value) => {
                let length = value.len() as u32;
                look(object, Question::Write(value.into()))?;
                Ok(bytes(|body| body.size(length)))
            }
        }
    }
}

fn asker(personality: &Personality, header: &Header, caller: Option<&TaskStatus>) -> Asker {
    // Only root's capabilities count, and not those in a nested user namespace.
    let is_nested =
        !personality.baseline().is_some_and(|baseline| baseline.has_namespaces(header.pid));
    let counts = header.uid == 0 && !is_nested;
    let [_, _, effective, ..] = caller.filter(|_| counts).map_or([0; 5], |it| it.capabilities);
    // From there nobody may look into a process outside, and no more may who has another group (ptrace(2)). Root's lack of
    // capabilities does the same.
    let gid = if is_nested && header.uid != 0 { NO_GROUP } else { header.gid };
    Asker { uid: header.uid, gid, capabilities: effective }
}

fn listing(names: Vec<Vec<u8>>) -> Vec<u8> {
    let all = [b".".to_vec(), b"..".to_vec()].into_iter().chain(names);
    all.flat_map(|name| name.into_iter().chain([0])).collect()
}

/// What access(2) grants, as `rwx`. No file of a process gives its group more than others.
fn rights(asker: Asker, of: &Attr) -> u32 {
    if asker.uid == 0 && asker.capabilities & 1 << dvs_sys::capability::DAC_OVERRIDE != 0 {
        0o6 | u32::from(of.mode & 0o111 != 0)
    } else if asker.uid == of.uid {
        of.mode >> 6 & 0o7
    } else {
        of.mode & 0o7
    }
}

fn attributes(object: Object, seen: &Seen) -> Result<Attr, i32> {
    let &Seen::Status { mode, uid, gid, links, size, time } = seen else { return Err(libc::EIO) };
    let (plain, time) = (plain_attributes(Node::Of(object)), (time, 0));
    let mode = plain.mode & libc::S_IFMT | mode & 0o777;
    let times = Attr { accessed: time, modified: time, changed: time, ..plain };
    Ok(Attr { mode, uid, gid, links, size, ..times })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_made_anew_when_it_is_read_from_its_beginning_again() {
        let mut handles = Handles::default();
        handles.put(1, Arc::new(b"abc".to_vec()), true).unwrap();
        assert!(handles.content(1, 0).is_some() && handles.content(1, 2).is_some());
        assert!(handles.content(1, 0).is_none());
    }

    #[test]
    fn what_open_files_hold_is_bounded_and_given_back() {
        let (mut handles, half) = (Handles::default(), Arc::new(vec![0; MAX_HELD / 2]));
        assert_eq!(handles.put(1, Arc::clone(&half), true), Ok(()));
        assert_eq!(handles.put(1, Arc::clone(&half), false), Ok(()));
        assert_eq!(handles.put(2, Arc::clone(&half), true), Err(libc::ENOMEM));
        handles.remove(1);
        assert_eq!(handles.held, 0);
    }
}
