//! The container as the dumper and the restorer see it.

use super::Migrations;
use super::pid_counter::BorrowedCounter;
use crate::Personality;
use crate::files::Opener;
use crate::image::Baseline;
use dvs_checkpoint::image::Credentials;
use dvs_checkpoint::{Error, Origin, Result, Sandbox, Segment, Tracee};
use dvs_container::launch::{OPEN_FLAGS, SignalSender, SocketRequest};
use dvs_fs_client::fifo::{DELETED_PREFIX, MEMORY_PREFIX};
use dvs_sys::descriptor::set_status_flags;
use dvs_sys::error::SysError;
use dvs_sys::task::TaskStatus;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Mutex, MutexGuard, OnceLock};

/// Most locked directories that are remembered. Beyond that, every directory counts as locked.
const MAX_LOCKED_DIRECTORIES: usize = 1 << 16;

pub(super) struct Container<'a> {
    personality: &'a Personality,
    pub(super) baseline: &'a Baseline,
    keeps_inodes: bool,
    /// The user and group of a helper, in a container that has no root.
    user: (u32, u32),
    /// The mount points of the tmpfs mounts that a checkpoint holds.
    pub(super) archived: Vec<Vec<u8>>,
    borrowed: Mutex<Option<BorrowedCounter<'a>>>,
    host_directories: OnceLock<super::host_folders::Directories>,
}

impl<'a> Container<'a> {
    pub(super) fn new(personality: &'a Personality) -> Result<Self> {
        let baseline = personality
            .baseline()
            .ok_or_else(|| Error::Failed("the container has not started".into()))?;
        Ok(Container {
            personality,
            baseline,
            keeps_inodes: true,
            user: (0, 0),
            archived: Vec::new(),
            borrowed: Mutex::default(),
            host_directories: OnceLock::new(),
        })
    }

    /// For a checkpoint, whose files are restored as copies.
    pub(super) fn with_new_inodes(self) -> Self {
        Container { keeps_inodes: false, ..self }
    }

    pub(super) fn with_user(self, user: (u32, u32)) -> Self {
        Container { user, ..self }
    }

    /// With the effective user and group of a process.
    pub(super) fn with_user_of(self, status: &TaskStatus) -> Self {
        let user = (self.baseline.user(status.uids[1]), self.baseline.group(status.gids[1]));
        self.with_user(user)
    }

    /// Opens a file by the one-time name that `name` gives it.
    fn open_by_inode(
        &self,
        flags: i32,
        name: impl FnOnce(&Opener<'_>) -> std::result::Result<OwnedFd, i32>,
    ) -> Result<OwnedFd> {
        let open = |path: &[u8]| self.personality.launcher.open(path, flags | OPEN_FLAGS);
        let opened = name(&open);
        // The process may have released the file since it was listed.
        let fd = opened.map_err(|errno| {
            Error::Busy(SysError::new("opening one of its files without a name", errno).to_string())
        })?;
        if flags & libc::O_PATH == 0 {
            set_status_flags(fd.as_fd(), flags)?;
        }
        Ok(fd)
    }
}

impl Migrations {
    pub(crate) fn note_directory_lock(&self, directory: &std::fs::File) {
        let mut locked = self.locked_directories.lock().unwrap();
        if locked.len() < MAX_LOCKED_DIRECTORIES {
            locked.extend(dvs_carry::inode_number(directory));
        }
    }
}

impl Sandbox for Container<'_> {
    fn cookie(&self) -> u64 {
        self.personality.injection_cookie()
    }

    fn processes(&self) -> Vec<u32> {
        self.personality.launcher.processes().into_iter().map(|(outside, _)| outside).collect()
    }

    fn credentials(&self, status: &TaskStatus) -> Credentials {
        Credentials {
            uids: status.uids.map(|id| self.baseline.user(id)),
            gids: status.gids.map(|id| self.baseline.group(id)),
            groups: status.groups.iter().map(|id| self.baseline.group(*id)).collect(),
            capabilities: status.capabilities,
            no_new_privileges: status.no_new_privileges,
        }
    }

    fn affinity(&self, status: &TaskStatus) -> Option<u64> {
        (!self.baseline.has_all_cpus(status)).then_some(status.cpus)
    }

    fn admit(&self, thread: u32, status: &TaskStatus) -> Result<()> {
        use crate::Reason::{Filter, Namespaces, Pinned};
        let personality = self.personality;
        let is_main = thread == status.process;
        if is_main && personality.ghosts.lock().unwrap().pid_of(thread).is_some() {
            return Err(Error::Busy("a descendant runs on another node".into()));
        }
        let refusal = match self.baseline.admits_migration(thread, status) {
            Err(Filter) => "it has a seccomp filter of its own".into(),
            Err(Namespaces) => "it is in namespaces of its own".into(),
            Err(_) => "it has a scheduling policy of its own".into(),
            Ok(())
                if is_main && personality.is_pinned(thread)
                    || personality.may_be_confined(thread, status) =>
            {
                personality.cause_of_pin(thread).map_or_else(
                    || Pinned.to_string(),
                    |cause| format!("it or an ancestor {cause}"),
                )
            }
            // A container of one node does not trap the calls that would show these.
            Ok(()) if dvs_sys::task::link(thread, "root").is_ok_and(|root| root != b"/") => {
                "it has another root directory".into()
            }
            Ok(()) if !personality.config.traps && status.no_new_privileges => {
                "it has no_new_privs set, so it may be confined by Landlock".into()
            }
            Ok(()) => return Ok(()),
        };
        Err(Error::Unsupported(refusal))
    }

    fn origin(&self, path: &[u8], file_system: &str, inode: u64) -> Origin {
        let name = path.strip_prefix(b"/").unwrap_or_default();
        let locked = self.personality.migrations.locked_directories.lock().unwrap();
        let is_below = |top: &Vec<u8>| {
            path.strip_prefix(&top[..]).is_some_and(|it| it.is_empty() || it[0] == b'/')
        };
        if file_system == "tmpfs" && self.archived.iter().any(is_below)
            || self.is_in_host_folder(path, file_system)
        {
            if name.ends_with(b" (deleted)") { Origin::Deleted } else { Origin::Shared }
        } else if file_system != "fuse"
            || name.starts_with(dvs_fs_client::attach::NAME_PREFIX.as_bytes())
        {
            Origin::Local
        } else if name.starts_with(MEMORY_PREFIX.as_bytes())
            || name.starts_with(b"dev/shm/") && name.ends_with(b" (deleted)")
        {
            Origin::Unnamed
        } else if locked.contains(&inode) || locked.len() >= MAX_LOCKED_DIRECTORIES {
            Origin::Unsupported("a directory that has been locked with flock")
        } else if name.starts_with(DELETED_PREFIX.as_bytes()) || name.ends_with(b" (deleted)") {
            Origin::Deleted
        } else {
            Origin::Shared
        }
    }

    fn keeps_inodes(&self) -> bool {
        self.keeps_inodes
    }

    fn open_as_root(&self, path: &[u8], flags: i32, inode: u64) -> Option<OwnedFd> {
        let fd = self.personality.launcher.open(path, flags | OPEN_FLAGS).ok()?;
        // The launcher can open anything. Only the tree refuses `fstat` from outside the container.
        let is_shared =
            dvs_sys::stat::fstat(&fd).is_err() || self.personality.is_of_host_folder(&fd);
        let is_it = is_shared && dvs_carry::inode_number(&fd) == Ok(inode);
        (is_it && (flags & libc::O_PATH != 0 || set_status_flags(fd.as_fd(), flags).is_ok()))
            .then_some(fd)
    }

    fn open_unnamed(&self, inode: u64, flags: i32) -> Result<OwnedFd> {
        self.open_by_inode(flags, |open| self.personality.files.open_shared_memory(inode, open))
    }

    fn open_deleted(&self, inode: u64, flags: i32) -> Result<OwnedFd> {
        self.open_by_inode(flags, |open| self.personality.files.open_deleted(inode, open))
    }

    fn reuse_tmpfile(&self, process: u32, inode: Option<u64>) {
        self.personality.files.reuse_tmpfile(process, inode);
    }

    fn is_remote_listener(&self, socket: &OwnedFd) -> bool {
        self.personality.lending().is_ok_and(|lending| lending.is_stand_in(socket))
    }

    fn directory_path(&self, inode: u64) -> Option<Vec<u8>> {
        self.personality
            .files
            .path_of(inode)
            .map(|path| if path.is_empty() { b"/".to_vec() } else { path })
    }

    fn is_in_host_folder(&self, path: &[u8], file_system: &str) -> bool {
        !["", "fuse", "tmpfs"].contains(&file_system) && self.personality.is_in_host_folder(path)
    }

    fn host_directory_path(&self, device: u64, inode: u64) -> Option<Vec<u8>> {
        let directories = self.host_directories.get_or_init(|| self.personality.host_directories());
        directories.get(&(device, inode)).cloned()
    }

    fn forwards_locks(&self) -> bool {
        self.personality.config.traps || self.personality.files.forwards_locks()
    }

    fn transfer_locks(&self, process: u32, active: bool) {
        let mut processes = self.personality.migrations.transferring_locks.lock().unwrap();
        if active {
            processes.insert(process);
        } else {
            processes.remove(&process);
        }
    }

    fn segments(&self) -> Result<Vec<Segment>> {
        self.personality.segments()
    }

    fn choose_segment_id(&self, id: u32) -> Result<()> {
        let chosen = self.personality.launcher.choose_segment_id(id);
        Ok(chosen.map_err(|errno| SysError::new("choosing the id of a System V segment", errno))?)
    }

    fn hidden_listener(&self, kind: i32, path: &[u8]) -> Result<OwnedFd> {
        let request = SocketRequest::Listening { kind, name: path.to_vec().into() };
        let made = self.personality.launcher.socket(request);
        Ok(made.map_err(|errno| SysError::new("restoring the name of a Unix connection", errno))?)
    }

    fn delay_connects(&self) -> Option<MutexGuard<'_, ()>> {
        self.personality.joining.lock().ok()
    }

    fn helper(&self) -> Result<Tracee> {
        self.personality.start_helper(self.user)
    }

    fn free_pid(&self, pid: u32) {
        let personality = self.personality;
        if personality.holder_of(pid).is_ok() && personality.process_of(pid).is_err() {
            // The launcher removes a placeholder before it uses the pid for a sender.
            let sender = SignalSender { pid, uid: 0, code: libc::SI_QUEUE, value: 0 };
            let _ = personality.launcher.signal(1, 0, Some(sender));
        }
    }

    fn choose_pid(&self, pid: Option<u32>) -> Result<()> {
        let mut borrowed = self.borrowed.lock().unwrap();
        let counter = borrowed.take().map_or_else(|| BorrowedCounter::new(self.personality), Ok)?;
        borrowed.insert(counter).aim(pid)
    }

    fn finish_choosing_pids(&self) {
        *self.borrowed.lock().unwrap() = None;
    }
}
