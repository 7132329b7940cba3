//! Who watches files (`inotify`), and which.
//!
//! A call that adds a watch is held until the file tree's server tells this node what others change (other nodes,
//! and the host's programs in shared folders), so that nothing is missed; then it goes on natively. What is
//! watched the kernel says in `/proc/PID/fdinfo`; it is read when something has changed elsewhere, and not again
//! as long as no watch is added. Who inherited a descriptor is looked for when its first owner is gone.

use super::Personality;
use dvs_sys::seccomp::Notification;
use dvs_sys::task::TaskStatus;
use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Most descriptors that are looked at. Who watches with more hears of changes by this node only.
const MAX_DESCRIPTORS: usize = 4096;
/// Most threads that are in the call at a time; more are treated as if the last was still in it.
const MAX_CALLING: usize = 256;
/// How long a list counts although nothing was added: so long it can name what nobody watches any more.
const KEPT: Duration = Duration::from_secs(1);
/// Stands in the list for what somebody is about to watch; no file has this number.
const TO_COME: u64 = 0;

#[derive(Debug, Default)]
struct State {
    /// Process outside and descriptor.
    descriptors: BTreeSet<(u32, i32)>,
    /// Threads that are adding a watch.
    calling: Vec<u32>,
    list: Option<(Instant, Arc<HashSet<u64>>)>,
}

/// The watchers of a container on this node.
#[derive(Debug, Default)]
pub(crate) struct Watchers(Mutex<State>);

/// The numbers of the files that `/proc/PID/fdinfo` of an inotify descriptor names.
fn numbers(text: &str) -> impl Iterator<Item = u64> {
    let lines = text.lines().filter_map(|line| line.strip_prefix("inotify "));
    let number = |line: &str| {
        let word = line.split_ascii_whitespace().find_map(|word| word.strip_prefix("ino:"))?;
        u64::from_str_radix(word, 16).ok()
    };
    lines.filter_map(number)
}

/// Whether a thread with this `/proc/TID/syscall` may still be adding a watch.
fn is_adding(line: &str) -> bool {
    let first = line.split_ascii_whitespace().next();
    first.is_some_and(|word| word == "running" || word.parse() == Ok(libc::SYS_inotify_add_watch))
}

/// The descriptors of a process that are for `inotify`.
fn descriptors(process: u32) -> Vec<i32> {
    let all = dvs_sys::guest_file::descriptor_links(process);
    all.filter(|(_, target)| target == b"anon_inode:inotify").map(|(number, _)| number).collect()
}

impl State {
    /// Reads what is watched now; `all` says the container's processes.
    fn read(&mut self, all: impl FnOnce() -> Vec<u32>) -> HashSet<u64> {
        // First, so that what is added from now on is still awaited.
        self.calling.retain(|thread| {
            dvs_sys::guest_file::read_to_string(*thread, "syscall").is_ok_and(|it| is_adding(&it))
        });
        let mut found = HashSet::new();
        let mut look = |of: &(u32, i32)| {
            let (process, descriptor) = of;
            let text = fs::read_to_string(format!("/proc/{process}/fdinfo/{descriptor}"));
            let before = found.len();
            found.extend(numbers(&text.unwrap_or_default()));
            found.len() > before
        };
        let known = std::mem::take(&mut self.descriptors);
        let count = known.len();
        self.descriptors = known.into_iter().filter(&mut look).collect();
        if self.descriptors.len() < count {
            for process in all() {
                let inherited = descriptors(process).into_iter().map(|number| (process, number));
                let new = inherited.filter(|it| !self.descriptors.contains(it));
                let new: Vec<_> = new.filter(&mut look).collect();
                let room = MAX_DESCRIPTORS.saturating_sub(self.descriptors.len());
                self.descriptors.extend(new.into_iter().take(room));
            }
        }
        if !self.calling.is_empty() {
            found.insert(TO_COME);
        }
        found
    }

    fn begin(&mut self, process: u32, descriptor: i32, thread: u32) {
        if self.descriptors.len() < MAX_DESCRIPTORS {
            self.descriptors.insert((process, descriptor));
        }
        if !self.calling.contains(&thread) {
            self.calling.truncate(MAX_CALLING - 1);
            self.calling.push(thread);
        }
        self.list = None;
    }
}

impl Personality {
    /// A program adds a watch. Returns when changes by others will be told.
    pub(crate) fn begin_watch(&self, call: &Notification) {
        let Ok(status) = TaskStatus::read(call.pid) else { return };
        let descriptor = call.arguments[0] as u32 as i32;
        self.watchers.0.lock().unwrap().begin(status.process, descriptor, call.pid);
        self.hear_of_changes();
    }

    fn hear_of_changes(&self) {
        if let Err(errno) = self.files.watch() {
            log::warn!("an inotify watch will miss the changes of other nodes: errno {errno}");
        }
    }

    /// Looks for programs that watch files since another process served the container.
    pub fn find_watchers(&self) {
        let processes = self.launcher.processes().into_iter().map(|(outside, _)| outside);
        let found = processes.flat_map(|it| descriptors(it).into_iter().map(move |fd| (it, fd)));
        let mut state = self.watchers.0.lock().unwrap();
        state.descriptors = found.take(MAX_DESCRIPTORS).collect();
        let any = !state.descriptors.is_empty();
        drop(state);
        if any {
            self.hear_of_changes();
        }
    }

    /// The numbers of all files that programs of this node watch, and 0 where one is about to.
    #[must_use]
    pub fn watched(&self) -> Arc<HashSet<u64>> {
        let mut state = self.watchers.0.lock().unwrap();
        if let Some((since, list)) = &state.list
            && since.elapsed() < KEPT
        {
            return Arc::clone(list);
        }
        let processes = || self.launcher.processes().into_iter().map(|(outside, _)| outside);
        let list = Arc::new(state.read(|| processes().collect()));
        state.list = state.calling.is_empty().then(|| (Instant::now(), Arc::clone(&list)));
        list
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dvs_sys::inotify::Inotify;
    use std::os::fd::{AsFd, AsRawFd};
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn calls_and_lists_are_read_as_the_kernel_writes_them() {
        let call = libc::SYS_inotify_add_watch;
        assert!(is_adding(&format!("{call} 0x3 0x7ffd 0x80241\n")) && is_adding("running\n"));
        assert!(!is_adding("0 0x3\n") && !is_adding("-1 0x3\n") && !is_adding(""));
        let text = "pos:\\t0\nflags:\\t02004000\ninotify wd:2 ino:1f sdev:38 mask:3 \
                    ignored_mask:0 fhandle-bytes:8\ninotify wd:1 ino:zz sdev:38\ninotify x\n";
        assert_eq!(numbers(text).collect::<Vec<_>>(), [0x1f]);
    }

    #[test]
    fn what_is_watched_is_found_also_by_who_inherits_it() {
        let folder = tempfile::tempdir().unwrap();
        let number = fs::metadata(folder.path()).unwrap().ino();
        let inotify = Inotify::new().unwrap();
        let opened = fs::File::open(folder.path()).unwrap();
        inotify.watch(opened.as_fd(), libc::IN_CREATE).unwrap();
        let (own, descriptor) = (std::process::id(), inotify.as_fd().as_raw_fd());
        let mut state = State::default();
        state.begin(own, descriptor, u32::MAX);
        assert_eq!(state.read(|| panic!("nobody is missing")), HashSet::from([number]));
        assert!(state.calling.is_empty(), "there is no such thread");
        // The process that added the watch is gone.
        state.descriptors = BTreeSet::from([(u32::MAX, 3)]);
        assert!(state.read(|| vec![own]).contains(&number));
        assert!(state.descriptors.contains(&(own, descriptor)));
        for number in 0..2 * MAX_DESCRIPTORS as i32 {
            state.begin(own, number, number as u32);
        }
        assert_eq!(state.descriptors.len(), MAX_DESCRIPTORS);
        assert_eq!(state.calling.len(), MAX_CALLING);
    }
}
