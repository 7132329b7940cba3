//! What a thread is opening, seen while it waits in the call: FIFOs are opened without anybody being
//! asked, but not without their attributes being asked for (see `dvs_fs_client::fifo`). In the same way a `pread` is told
//! from a `read`, and the signals of a `sigwait` are found.

use super::Personality;
use super::shared::tell;
use dvs_pm::placement::Policy;
use dvs_sys::guest_file::{current_call, parse_call};
use dvs_sys::task::{TaskMemory, TaskStat, TaskStatus};
use std::time::Duration;

/// How often a thread that is about to wait is looked at until it does.
const MAX_LOOKS: u32 = 20_000;
/// The time between two looks, after the first few.
const PAUSE: Duration = Duration::from_micros(100);
/// Looks without a pause.
const QUICK_LOOKS: u32 = 100;
/// Clock ticks of CPU time: far more than an open takes.
const OPEN_TICKS: u64 = 3;

/// A call that opens a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenCall {
    /// The thread's pid outside.
    pub thread: u32,
    /// Its line in `/proc/PID/syscall`: the same as long as it is in this very call.
    pub line: String,
    /// `O_*` flags.
    pub flags: i32,
}

/// What a thread is in, by its line.
#[derive(Debug, PartialEq, Eq)]
enum Place {
    /// On a processor, or waiting for one: the kernel does not say.
    Running,
    /// In a call that opens, with these flags.
    Opens(i32),
    /// In one whose flags are in memory, there.
    OpensBy(u64),
    /// In one that has an offset of its own for what it reads, or writes.
    Apart { reads: bool, writes: bool },
    /// Somewhere else.
    Elsewhere,
}

/// The call of a thread that is about to wait for the file system.
pub(crate) fn call_of_waiting(thread: u32) -> Option<(i64, Vec<u64>)> {
    parse_call(&line_of_waiting(thread)?)
}

fn place(line: &str) -> Place {
    let Some((number, arguments)) = parse_call(line) else { return Place::Running };
    let argument = |index: usize| arguments.get(index).copied().unwrap_or(0);
    // Flags are an `int`: the upper half means nothing.
    let flags = |index: usize| Place::Opens(argument(index) as u32 as i32);
    match number {
        libc::SYS_open => flags(1),
        libc::SYS_openat => flags(2),
        libc::SYS_creat => Place::Opens(libc::O_WRONLY),
        libc::SYS_openat2 => Place::OpensBy(argument(2)),
        libc::SYS_pread64
        | libc::SYS_preadv
        | libc::SYS_pwrite64
        | libc::SYS_pwritev
        | libc::SYS_io_submit => Place::Apart { reads: true, writes: true },
        libc::SYS_preadv2 | libc::SYS_pwritev2 if argument(3) != u64::MAX => {
            Place::Apart { reads: true, writes: true }
        }
        libc::SYS_sendfile => Place::Apart { reads: argument(2) != 0, writes: false },
        libc::SYS_splice | libc::SYS_copy_file_range => {
            Place::Apart { reads: argument(1) != 0, writes: argument(3) != 0 }
        }
        _ => Place::Elsewhere,
    }
}

fn line(thread: u32) -> std::io::Result<String> {
    dvs_sys::guest_file::read_to_string(thread, "syscall")
}

/// The line of a thread that is about to wait for the file system, once it does.
fn line_of_waiting(thread: u32) -> Option<String> {
    for look in 0..MAX_LOOKS {
        let line = line(thread).ok()?;
        if place(&line) != Place::Running {
            return Some(line);
        }
        if look >= QUICK_LOOKS {
            std::thread::sleep(PAUSE);
        } else {
            std::thread::yield_now();
        }
    }
    log::warn!("thread {thread} waits for the file system and is never seen to wait");
    None
}

/// Whether a thread (its pid outside) that is about to wait for the file system reads, or writes, at an offset that
/// its call names, and not at the file's.
#[must_use]
pub fn names_offset(thread: u32, is_writing: bool) -> bool {
    if dvs_sys::appending::names_offset(thread) {
        return true;
    }
    match line_of_waiting(thread).map(|line| place(&line)) {
        Some(Place::Apart { writes, .. }) if is_writing => writes,
        Some(Place::Apart { reads, .. }) => reads,
        _ => false,
    }
}

/// Whether a thread is in one of these calls, or runs, so that the kernel does not say.
pub(super) fn may_be_in(thread: u32, calls: &[i64]) -> bool {
    let number = |line: &str| line.split_ascii_whitespace().next()?.parse().ok();
    line(thread).is_ok_and(|line| number(&line).is_none_or(|number| calls.contains(&number)))
}

/// The signals that a thread waits for in sigwait(3). Meanwhile its status does not show them as blocked.
pub(super) fn awaited_signals(thread: u32) -> Option<u64> {
    let (libc::SYS_rt_sigtimedwait, arguments) = current_call(thread)? else { return None };
    let mut set = [0; 8];
    dvs_sys::task::read_memory(thread, *arguments.first()?, &mut set).ok()?;
    Some(u64::from_ne_bytes(set))
}

/// `syscr` and `syscw` of proc_pid_io(5) together.
fn transfers(thread: u32) -> u64 {
    let text = dvs_sys::guest_file::read_to_string(thread, &format!("task/{thread}/io"))
        .unwrap_or_default();
    let counts = text.lines().filter_map(|line| line.strip_prefix("sysc")?.split_once(' '));
    counts.filter_map(|(_, count)| count.parse::<u64>().ok()).sum()
}

impl OpenCall {
    /// Whether the thread is still in it.
    #[must_use]
    pub fn is_going_on(thread: u32, call: &str) -> bool {
        match line(thread) {
            Ok(now) => now == call || place(&now) == Place::Running,
            // A shortage of ours says nothing about the thread, which is looked at again.
            Err(error) => {
                matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM))
            }
        }
    }

    /// The CPU time that a thread has used, in clock ticks, and how often it has read or written, if that is counted.
    #[must_use]
    pub fn used_by(thread: u32) -> (u64, u64) {
        (TaskStat::of_thread(thread).map_or(0, |stat| stat.cpu.0 + stat.cpu.1), transfers(thread))
    }

    /// Whether a thread that had used so much in an open is behind it, although its line does not show that: it
    /// works, or was stopped on its way out.
    #[must_use]
    pub fn has_gone_on(thread: u32, (time, calls): (u64, u64)) -> bool {
        transfers(thread) > calls
            || TaskStat::of_thread(thread).is_ok_and(|stat| {
                matches!(stat.state, b'T' | b't') || stat.cpu.0 + stat.cpu.1 > time + OPEN_TICKS
            })
    }
}

impl Personality {
    /// Whether programs of the DC may run on other nodes.
    #[must_use]
    pub fn is_spread(&self) -> bool {
        let has_others = || self.placement.lock().unwrap().nodes().nth(1).is_some();
        let has_moved = self.migrations.fifos.has_moved.load(std::sync::atomic::Ordering::SeqCst);
        // A container with one node has connections if it can grow.
        (self.config.policy != Policy::Home || has_moved)
            && (self.connections.is_some() || has_others())
    }

    /// What a thread (its pid outside) is opening; it must be about to wait for the file system.
    /// `None`: nothing, or it is the launcher, which opens for the bridge.
    #[must_use]
    pub fn opening(&self, thread: u32) -> Option<OpenCall> {
        if thread == self.launcher.process() {
            return None;
        }
        let line = line_of_waiting(thread)?;
        let flags = match place(&line) {
            Place::Opens(flags) => flags,
            Place::OpensBy(address) => {
                let bytes = TaskMemory::new(thread).bytes(address, 8).ok()?;
                u64::from_ne_bytes(bytes.try_into().ok()?) as u32 as i32
            }
            _ => return None,
        };
        (flags & libc::O_PATH == 0).then_some(OpenCall { thread, line, flags })
    }

    /// Says on a program's stderr why its FIFO could not be opened.
    pub fn fifo_refused(&self, thread: u32, why: &str) {
        let Ok(status) = TaskStatus::read(thread) else { return };
        let name = String::from_utf8_lossy(&status.name);
        let line = format!(
            "dvs: {name}: {why}; this program runs on node {}; run with --place home\n",
            self.config.node
        );
        tell(&status, line);
    }

    /// Explains the `SIGBUS` or `EIO` of a thread whose file is locked by an outsider.
    pub fn mapping_refused(&self, thread: u32) {
        let Ok(status) = TaskStatus::read(thread) else { return };
        let name = String::from_utf8_lossy(&status.name);
        let line = format!(
            "dvs: {name}: cannot map a file that the host or another container has locked too; stop the other program, or use a container of one node with a bind mount\n"
        );
        tell(&status, line);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_that_open_are_recognized() {
        let at = |number: i64| {
            format!("{number} 0xffffff9c 0x7ffd 0x80241 0x1b6 0x0 0x0 0x7ffc 0x7f12\n")
        };
        assert_eq!(place(&at(libc::SYS_openat)), Place::Opens(0x80241));
        assert_eq!(place(&at(libc::SYS_open)), Place::Opens(0x7ffd));
        assert_eq!(place(&at(libc::SYS_creat)), Place::Opens(libc::O_WRONLY));
        assert_eq!(place(&at(libc::SYS_openat2)), Place::OpensBy(0x80241));
        assert_eq!(place(&at(libc::SYS_newfstatat)), Place::Elsewhere);
        assert_eq!(place("running\n"), Place::Running);
        assert_eq!(place("-1 0x7ffc 0x7f12\n"), Place::Elsewhere);
        assert_eq!(place("257\n"), Place::Opens(0));
        assert_eq!(place("x y z"), Place::Elsewhere);
    }

    #[test]
    fn a_thread_that_waits_in_an_open_is_seen_there() {
        let folder = tempfile::tempdir().unwrap();
        let fifo = folder.path().join("f");
        let status = std::process::Command::new("mkfifo").arg(&fifo).status().unwrap();
        assert!(status.success());
        let mut reader = std::process::Command::new("cat").arg(&fifo).spawn().unwrap();
        let waits = || line(reader.id()).ok().filter(|line| matches!(place(line), Place::Opens(_)));
        let mut seen = None;
        for _ in 0..10_000 {
            // Its loader opens files too, and does not wait there.
            seen = waits().filter(|first| {
                std::thread::sleep(Duration::from_millis(20));
                OpenCall::is_going_on(reader.id(), first)
            });
            if seen.is_some() {
                break;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        let call = seen.expect("the reader waits for a writer");
        std::fs::write(&fifo, "").unwrap();
        assert!(reader.wait().unwrap().success());
        assert!(!OpenCall::is_going_on(reader.id(), &call));
    }
}
