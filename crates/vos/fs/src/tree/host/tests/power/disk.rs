//! A disk that forgets what was not synced.
//!
//! The code under test runs unchanged in a real folder. Each system call by which it could change that is trapped
//! (seccomp), and the folder is read before the call goes on: so no way of writing escapes, and no effect is modelled.
//! Only what lasts is, as the least that ext4 and XFS give:
//!
//! - Names, sizes, modes, times and extended attributes are those of one earlier moment: the journal loses its end.
//! - `fsync` commits the journal as far as the last change of that object or of its names, `fdatasync` only as far as
//!   the last change of its size.
//! - Each sector of a file is as it was at any moment since the file was last synced.
//!
//! (After Pillai and others, "All File Systems Are Not Created Equal", OSDI 2014.)

use super::history::{History, Object, SECTOR, State, sector};
use crate::messages::MAX_XATTR;
use crate::test_random::Random;
use crate::tree::host::checksums::{self, FileId};
use crate::tree::host::files::read_range;
use crate::tree::host::resolve::c_name;
use crate::tree::host::walk::{children, open_quietly};
use dvs_sys::hostfile::{self, SetTime, Status};
use dvs_sys::seccomp::{self, Action, Listener, Notification, Program, Reception};
use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

/// A call that is missing here shows with the next one; a sync that is missing does not count.
const TRAPPED: [libc::c_long; 20] = [
    libc::SYS_openat,
    libc::SYS_mkdirat,
    libc::SYS_mknodat,
    libc::SYS_symlink,
    libc::SYS_symlinkat,
    libc::SYS_linkat,
    libc::SYS_unlinkat,
    libc::SYS_renameat,
    libc::SYS_renameat2,
    libc::SYS_chmod,
    libc::SYS_fchmod,
    libc::SYS_fchownat,
    libc::SYS_utimensat,
    libc::SYS_setxattr,
    libc::SYS_removexattr,
    libc::SYS_ftruncate,
    libc::SYS_fallocate,
    libc::SYS_copy_file_range,
    libc::SYS_fsync,
    libc::SYS_fdatasync,
];
/// These are trapped, too, and sync if their file was opened so.
const WRITES: [libc::c_long; 2] = [libc::SYS_pwrite64, libc::SYS_pwritev2];
/// How long the work may take from one trapped call to the next.
const PATIENCE: Duration = Duration::from_secs(120);

/// The folder before each trapped call, and at the end. Objects are numbered as they appeared; the folder is 0.
#[derive(Default)]
pub(super) struct Disk {
    history: History,
    /// For each moment, how many steps of the work were over.
    pub(super) steps_done: Vec<usize>,
    /// For each moment, the times of modification.
    times: Vec<Vec<(i64, u32)>>,
    /// Held, so that no inode is used twice.
    objects: Vec<(OwnedFd, Status)>,
}

impl Disk {
    /// Does work in a folder, on a thread of its own, which counts its steps. `None`: calls cannot be trapped.
    pub(super) fn record<T: Send>(
        folder: &Path,
        work: impl FnOnce(&AtomicUsize) -> T + Send,
    ) -> Option<(Disk, T)> {
        let (mut disk, steps) = (Disk::default(), &AtomicUsize::new(0));
        disk.number(File::open(folder).unwrap().into());
        let (sender, receiver) = std::sync::mpsc::channel();
        std::thread::scope(|scope| {
            let worker = scope.spawn(move || {
                sender.send(trap()?).unwrap();
                Some(work(steps))
            });
            let listener = receiver.recv().ok()?;
            while let Some(call) = next_call(&listener) {
                let changes = (libc::O_CREAT | libc::O_TRUNC) as u64;
                if i64::from(call.number) != libc::SYS_openat || call.arguments[2] & changes != 0 {
                    disk.look(steps.load(SeqCst));
                    disk.note_sync(&call);
                }
                listener.proceed(call.id).unwrap();
            }
            disk.look(steps.load(SeqCst));
            Some((disk, worker.join().expect("the work is done")?))
        })
    }

    fn number(&mut self, fd: OwnedFd) -> u64 {
        let status = hostfile::status(fd.as_fd()).unwrap();
        self.known(status.device, status.inode).unwrap_or_else(|| {
            self.objects.push((fd, status));
            self.objects.len() as u64 - 1
        })
    }

    fn known(&self, device: u64, inode: u64) -> Option<u64> {
        let is_it = |(_, it): &(OwnedFd, Status)| (it.device, it.inode) == (device, inode);
        self.objects.iter().position(is_it).map(|number| number as u64)
    }

    /// Reads all objects, also those that have lost their names.
    fn look(&mut self, steps_done: usize) {
        let (mut state, mut times) = (State::new(), Vec::new());
        while let Some((fd, _)) = self.objects.get(times.len()) {
            let (fd, mut below) = (fd.as_fd(), BTreeMap::new());
            let Status { mode, uid, gid, size, modified, .. } = hostfile::status(fd).unwrap();
            let mut object = Object { mode, owner: (uid, gid), ..Object::default() };
            match object.kind() {
                libc::S_IFREG => {
                    let file = open_quietly(fd).unwrap();
                    object.content = read_range(file.as_fd(), 0, size as usize).unwrap();
                }
                libc::S_IFLNK => object.content = hostfile::read_link(fd).unwrap(),
                libc::S_IFDIR => {
                    let all = children(fd).unwrap().map(Result::unwrap);
                    below.extend(all.map(|child| (child.name.into_bytes(), child.fd)));
                }
                _ => {}
            }
            if matches!(object.kind(), libc::S_IFREG | libc::S_IFDIR) {
                object.read_xattrs(&hostfile::list_xattrs(fd, MAX_XATTR).unwrap(), |name| {
                    hostfile::get_xattr(fd, &c_name(name).unwrap(), MAX_XATTR).unwrap()
                });
            }
            object.entries = below.into_iter().map(|(name, fd)| (name, self.number(fd))).collect();
            state.insert(times.len() as u64, object);
            times.push(modified);
        }
        self.history.states.push(state);
        self.times.push(times);
        self.steps_done.push(steps_done);
    }

    /// If a call syncs, that is done by the next moment.
    fn note_sync(&mut self, call: &Notification) {
        let fd = call.arguments[0];
        let data_only = match i64::from(call.number) {
            libc::SYS_fsync => false,
            libc::SYS_fdatasync => true,
            number if WRITES.contains(&number) => match flags_of(fd) & libc::O_SYNC {
                0 => return,
                flags => flags == libc::O_DSYNC,
            },
            _ => return,
        };
        let file = std::fs::metadata(format!("/proc/self/fd/{fd}")).unwrap();
        if let Some(object) = self.known(file.dev(), file.ino()) {
            self.history.sync_by_next(object, data_only);
        }
    }

    /// Fills an empty folder with something that a power cut at a moment can leave; the moment of its names.
    pub(super) fn cut(&self, moment: usize, random: &mut Random, folder: &Path) -> usize {
        let way = random.below(4);
        let journal = choose(self.history.committed(moment), moment, way, random);
        let (way, seed, made) = (random.below(4), random.next(), BTreeMap::new());
        let mut remains = Remains { disk: self, moment, journal, way, seed, made };
        remains.fill(0, File::open(folder).unwrap().as_fd());
        remains.rename_checksums(folder);
        journal
    }
}

/// The first, the last, or (from `way` 2 on) any.
fn choose(first: usize, last: usize, way: u64, random: &mut Random) -> usize {
    match way {
        0 => first,
        1 => last,
        _ => first + random.below((last - first + 1) as u64) as usize,
    }
}

/// What one power cut leaves.
struct Remains<'a> {
    disk: &'a Disk,
    moment: usize,
    journal: usize,
    /// How sectors are chosen.
    way: u64,
    seed: u64,
    made: BTreeMap<u64, OwnedFd>,
}

impl Remains<'_> {
    fn fill(&mut self, number: u64, directory: BorrowedFd<'_>) {
        let state = &self.disk.history.states[self.journal];
        for (name, number) in &state[&number].entries {
            let (name, object) = (c_name(name).unwrap(), &state[number]);
            if let Some(made) = self.made.get(number) {
                hostfile::link_descriptor(made.as_fd(), directory, &name).unwrap();
                continue;
            }
            match object.kind() {
                libc::S_IFREG => {
                    let file = hostfile::create_at(directory, &name, libc::O_WRONLY, 0o600);
                    let content = self.content(*number, object.content.len());
                    File::from(file.unwrap()).write_all_at(&content, 0).unwrap();
                }
                libc::S_IFDIR => hostfile::make_directory_at(directory, &name, 0o700).unwrap(),
                libc::S_IFLNK => {
                    let target = c_name(&object.content).unwrap();
                    hostfile::make_link_at(&target, directory, &name).unwrap();
                }
                libc::S_IFCHR => hostfile::make_whiteout_at(directory, &name).unwrap(),
                kind => hostfile::make_node_at(directory, &name, kind).unwrap(),
            }
            let made = hostfile::path_at(directory, &name).unwrap();
            let fd = made.as_fd();
            self.fill(*number, fd);
            hostfile::set_owner(fd, Some(object.owner.0), Some(object.owner.1)).unwrap();
            if object.kind() != libc::S_IFLNK {
                hostfile::set_mode(fd, object.mode & 0o7777).unwrap();
            }
            for (name, value) in &object.xattrs {
                hostfile::set_xattr(fd, &c_name(name).unwrap(), value, 0).unwrap();
            }
            let (seconds, nanoseconds) = self.disk.times[self.journal][*number as usize];
            hostfile::set_times(fd, SetTime::Keep, SetTime::To(seconds, nanoseconds)).unwrap();
            self.made.insert(*number, made);
        }
    }

    fn content(&self, number: u64, size: usize) -> Vec<u8> {
        // Of its own, since the length of the log of checksums depends on the host's inodes.
        let mut random = Random::new(self.seed + number);
        let versions = self.disk.history.versions(number, self.moment, self.moment);
        let sectors = (0..size.div_ceil(SECTOR))
            .map(|at| sector(versions[choose(0, versions.len() - 1, self.way, &mut random)], at));
        sectors.flatten().take(size).collect()
    }

    /// Checksums name a file by inode and birth, which a real power cut leaves as they were.
    fn rename_checksums(&self, folder: &Path) {
        let ids = self.made.iter().map(|(number, made)| {
            let old = FileId::from(&self.disk.objects[*number as usize].1);
            (old, FileId::from(&hostfile::status(made.as_fd()).unwrap()))
        });
        let (ids, path): (HashMap<_, _>, _) = (ids.collect(), folder.join(checksums::LOG));
        if let Ok(log) = std::fs::read(&path) {
            std::fs::write(path, checksums::with_other_files(&log, &ids)).unwrap();
        }
    }
}

/// Traps the calls of this thread.
fn trap() -> Option<Listener> {
    let mut program = Program::new();
    let trapped = program.label();
    program.load(seccomp::NUMBER);
    for call in TRAPPED.into_iter().chain(WRITES) {
        program.if_equal(call as u32, trapped);
    }
    program.answer(Action::Allow);
    program.place(trapped);
    program.answer(Action::Notify);
    let listener = match program.assemble().unwrap().install_with_listener(0) {
        Err(error) if matches!(error.errno, libc::EACCES | libc::EBUSY) => return None,
        listener => listener.unwrap(),
    };
    let _ = listener.set_sync_wake_up();
    Some(listener)
}

/// `None` when the thread has ended.
fn next_call(listener: &Listener) -> Option<Notification> {
    loop {
        let events = dvs_sys::poll::one(listener, libc::POLLIN, Some(PATIENCE)).unwrap();
        assert_ne!(events, 0, "the work neither goes on nor ends");
        if events & libc::POLLHUP != 0 {
            return None;
        }
        if let Reception::Call(call) = listener.receive().unwrap() {
            return Some(call);
        }
    }
}

fn flags_of(fd: u64) -> i32 {
    let text = std::fs::read_to_string(format!("/proc/self/fdinfo/{fd}")).unwrap();
    let flags = text.lines().find_map(|line| line.strip_prefix("flags:")).unwrap();
    i32::from_str_radix(flags.trim(), 8).unwrap()
}
