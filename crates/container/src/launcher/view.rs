//! Covers and placeholders in the guest's `/proc`; see [`crate::view`].

use super::looking;
use super::script::Base;
use crate::launch::LauncherRequest;
use crate::view::{
    Cover, MACHINE, MAX_NUMBERS, MAX_PLACEHOLDERS, OF_INIT, STANDING, Seen, TABLES, ViewRequest,
};
use dvs_sys::birth::{Birth, Script};
use dvs_sys::error::SysError;
use dvs_sys::{hostfile, mount, process};
use std::collections::{HashMap, HashSet};
use std::ffi::{CStr, CString};
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

/// Where the view is mounted. Before Linux 6.15 nothing can be bound from a mount that is nowhere.
const PLACE: &CStr = c"/dev/.dvs-view";

fn errno(error: SysError) -> i32 {
    error.errno
}

fn text(text: String) -> CString {
    CString::new(text).unwrap_or_default()
}

/// What a launcher keeps for the view.
#[derive(Debug)]
pub struct View {
    /// `/dev/fuse`, until the view is mounted.
    device: Option<File>,
    /// The root of the view, and its device number.
    root: Option<(OwnedFd, u64)>,
    /// The guest's `/proc` without anything that is mounted in it.
    bare: Option<OwnedFd>,
    /// By their pids inside. They share this process's memory, so one costs a task and no more.
    placeholders: HashMap<u32, Birth>,
    /// Their pids inside by those outside.
    pids: HashMap<u32, u32>,
    /// Those of [`Cover::Named`].
    named: HashSet<u32>,
}

impl View {
    /// `device` must have been opened in the container's user namespace; without one nothing is shown.
    #[must_use]
    pub fn new(device: Option<File>) -> View {
        View {
            device,
            root: None,
            bare: None,
            placeholders: HashMap::new(),
            pids: HashMap::new(),
            named: HashSet::new(),
        }
    }

    /// Does what is asked.
    pub(super) fn answer(
        &mut self,
        base: &Base,
        request: ViewRequest,
    ) -> Result<(Seen, Option<File>), i32> {
        let seen = match request {
            ViewRequest::Begin => return Ok((Seen::Done, Some(self.begin()?))),
            ViewRequest::Table(index) => {
                let name = TABLES.get(usize::from(index)).ok_or(libc::EINVAL)?;
                let path = text(format!("1/net/{name}"));
                let table = hostfile::open_beneath(self.bare()?.as_fd(), &path, libc::O_RDONLY);
                return Ok((Seen::Done, Some(table.map_err(errno)?.into())));
            }
            ViewRequest::Show(processes) => {
                // What fails has ended meanwhile, or finds no room; others may.
                for (pid, cover) in processes {
                    let _ = self.show(base, pid, cover);
                }
                Seen::Done
            }
            ViewRequest::Machine => {
                for (name, place) in MACHINE {
                    match self.cover(name.to_owned(), place) {
                        // An image need not have `/sys`.
                        Ok(()) | Err(libc::ENOENT) => {}
                        Err(errno) => return Err(errno),
                    }
                }
                Seen::Done
            }
            ViewRequest::Init => {
                for name in OF_INIT {
                    self.cover(format!("1.{name}"), &text(format!("/proc/1/{name}")))?;
                }
                Seen::Done
            }
            ViewRequest::Hide(pids) => {
                pids.into_iter().for_each(|pid| self.hide(base, pid));
                Seen::Done
            }
            ViewRequest::List => {
                let mut pids = looking::numbers(self.bare()?.as_fd(), c".", MAX_NUMBERS)?;
                pids.retain(|pid| !self.placeholders.contains_key(pid));
                Seen::Numbers(pids)
            }
            ViewRequest::Look(look) if self.placeholders.contains_key(&look.object.pid) => {
                return Err(libc::ESRCH);
            }
            ViewRequest::Look(look) => looking::look(base, self.bare()?.as_fd(), &look)?,
        };
        Ok((seen, None))
    }

    fn bare(&mut self) -> Result<&OwnedFd, i32> {
        let bare = match self.bare.take() {
            Some(bare) => bare,
            None => mount::detached_copy(c"/proc", false).map_err(errno)?,
        };
        Ok(self.bare.insert(bare))
    }

    fn begin(&mut self) -> Result<File, i32> {
        let device = self.device.take().ok_or(libc::ENODEV)?;
        let number = text(device.as_raw_fd().to_string());
        // No `default_permissions`: the kernel of the process decides.
        let options = [
            (c"source", Some(c"dvs-view")),
            (c"fd", Some(number.as_c_str())),
            (c"rootmode", Some(c"40000")),
            (c"user_id", Some(c"0")),
            (c"group_id", Some(c"0")),
            (c"allow_other", None),
        ];
        let root = mount::detached_new(c"fuse", &options).map_err(errno)?;
        let dev = hostfile::open_folder(c"/dev").map_err(errno)?;
        // If it is there, it serves as well.
        let _ = hostfile::make_directory_at(dev.as_fd(), PLACE, 0o555);
        mount::attach(root.as_fd(), PLACE).map_err(errno)?;
        // Nobody serves it yet.
        let number = hostfile::device_of(root.as_fd(), c"").map_err(errno)?;
        self.root = Some((root, number));
        Ok(device)
    }

    /// Whether the view is at a path.
    fn covers(&self, path: &CStr) -> bool {
        let is_ours = |(root, number): &(OwnedFd, u64)| {
            hostfile::device_of(root.as_fd(), path) == Ok(*number)
        };
        self.root.as_ref().is_some_and(is_ours)
    }

    fn cover(&self, name: String, path: &CStr) -> Result<(), i32> {
        let (root, _) = self.root.as_ref().ok_or(libc::ENODEV)?;
        if self.covers(path) {
            return Ok(());
        }
        let part = mount::detached_copy_at(root.as_fd(), &text(name)).map_err(errno)?;
        mount::attach(part.as_fd(), path).map_err(errno)
    }

    fn show(&mut self, base: &Base, pid: u32, cover: Cover) -> Result<(), i32> {
        let folder = text(format!("/proc/{pid}"));
        match cover {
            Cover::Absent if self.placeholders.contains_key(&pid) => Ok(()),
            Cover::Absent if self.placeholders.len() >= MAX_PLACEHOLDERS => Err(libc::EAGAIN),
            Cover::Absent => {
                let mut script = Script::new(base.calls.cookie);
                script.sleep_for_good();
                let birth = script.run(Some(pid)).map_err(errno)?;
                self.pids.insert(birth.child(), pid);
                self.placeholders.insert(pid, birth);
                self.cover(pid.to_string(), &folder).inspect_err(|_| self.vacate(base, pid))
            }
            Cover::Named => {
                self.show(base, pid, Cover::Absent)?;
                self.named.insert(pid);
                Ok(())
            }
            Cover::Ghost => self.cover(pid.to_string(), &folder),
            Cover::Standing | Cover::Network if self.covers(&folder) => Ok(()),
            // The kernel forgets the names in it at once, and with them what is mounted there.
            Cover::Network => self.cover("net".to_owned(), &text(format!("/proc/{pid}/net"))),
            Cover::Standing => STANDING.iter().try_for_each(|name| {
                self.cover(format!("{pid}.{name}"), &text(format!("/proc/{pid}/{name}")))
            }),
        }
    }

    fn hide(&mut self, base: &Base, pid: u32) {
        if self.placeholders.contains_key(&pid) {
            // The kernel takes away what is mounted on the folder of a process that is gone.
            return self.vacate(base, pid);
        }
        let files = STANDING.iter().chain(&["net"]).map(|name| format!("/proc/{pid}/{name}"));
        for path in [format!("/proc/{pid}")].into_iter().chain(files).map(text) {
            if self.covers(&path) {
                let _ = mount::unmount(&path, libc::MNT_DETACH | libc::UMOUNT_NOFOLLOW);
            }
        }
    }

    /// A request is about to be done: a placeholder gives up the pid that it needs.
    pub(super) fn make_room(&mut self, base: &Base, request: &LauncherRequest) {
        let is_program = matches!(request, LauncherRequest::Launch { .. });
        if let Some(pid) =
            request.borrowed_pid().filter(|it| is_program || !self.named.contains(it))
        {
            self.vacate(base, pid);
        }
    }

    fn vacate(&mut self, base: &Base, pid: u32) {
        let Some(child) = self.placeholders.get(&pid).map(Birth::child) else { return };
        let _ = base.calls.kill(child.cast_signed(), libc::SIGKILL);
        let _ = process::wait(child.cast_signed(), libc::__WALL, base.calls.cookie);
        self.ended(child);
    }

    /// A child has been waited for; a guest may have killed a placeholder.
    pub(super) fn ended(&mut self, host_pid: u32) {
        if let Some(pid) = self.pids.remove(&host_pid) {
            self.placeholders.remove(&pid);
            self.named.remove(&pid);
        }
    }
}
