//! Terminals of placed programs: who waits for what is typed, and changes of attributes.
//!
//! A placed program has a stand-in of its terminal (see `dvs_carry`). What is typed stays at home until
//! a program waits for it, and nobody is told of that by the kernel: so when something was typed, the
//! programs that have the stand-in are looked at (`/proc/PID/syscall`).

use super::Personality;
use super::background::is_in_background;
use crate::files::Probe;
use crate::image::Image;
use crate::quirks::Quirk;
use dvs_carry::{InheritedDescriptor, TerminalAttributes, TerminalOrder, TerminalSize};
use dvs_sys::seccomp::Notification;
use dvs_sys::stat::fstat;
use dvs_sys::task::{self, TaskMemory, TaskStat, write_memory};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

/// Bytes that a program asks for that waits for any number of them.
const ANY: u32 = 4096;
/// Most descriptors looked at in one call that waits for many.
const MAX_WATCHED: u64 = 1024;
/// Most processes looked at for one question.
const MAX_PROCESSES: usize = 4096;
/// Device number of `/dev/tty`, the terminal of whoever opens it.
const OWN_TERMINAL: u64 = 5 << 8;
/// Attributes are dropped, too, of what was typed (`TCSETSF`, `TCSETSF2`).
const FLUSHING: [u32; 2] = [0x5404, 0x402c_542d];
/// `TIOCGPGRP`.
const GET_GROUP: u32 = 0x540f;
/// `TIOCSWINSZ`.
const RESIZE: u32 = 0x5414;
/// `TCFLSH`.
const FLUSH: u32 = 0x540b;
/// Bytes of the kernel's `struct termios` that matter: four words, the discipline, 19 characters.
const TERMIOS: usize = 36;

/// Whether a program is a shell, by its own name (a login shell has a dash before it) or that of its
/// path.
fn is_shell(name: &[u8]) -> bool {
    Quirk::Shell.applies_to(name)
}

pub(super) fn has_terminal(descriptors: &[InheritedDescriptor]) -> bool {
    descriptors.iter().any(|it| it.path.starts_with(b"/dev/pts/"))
}

/// A caller's controlling terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Controlling {
    /// It has none.
    None,
    /// It is open as this descriptor, whose stand-in takes its place.
    Open { number: i32, in_background: bool },
    /// No descriptor leads to it, so the program has none elsewhere.
    Closed,
}

impl Controlling {
    pub(super) fn of(image: &Image) -> Controlling {
        let Some(stat) = TaskStat::read(image.process).ok().filter(|it| it.terminal != 0) else {
            return Controlling::None;
        };
        let (device, in_background) = (u64::from(stat.terminal), is_in_background(&stat));
        let is_it = |it: &&InheritedDescriptor| {
            it.path.starts_with(b"/dev/pts/") && fstat(&it.fd).is_ok_and(|it| it.rdev == device)
        };
        let open = image.descriptors.iter().find(is_it);
        open.map_or(Controlling::Closed, |it| Controlling::Open {
            number: it.number,
            in_background,
        })
    }
}

/// Whether a program is known to open `/dev/tty`.
pub(super) fn prompts(image: &Image) -> bool {
    Quirk::Prompter.applies_to(&image.spec.path.0)
}

impl Personality {
    /// Whether a program is a shell, or a script for one, with a terminal: these stay, and what they
    /// start is placed. An interactive one hands the terminal from one of its programs to the next,
    /// which can be done at home only. Any may leave programs behind, which the kernel would hang up on
    /// at its end: away each program has a session of its own.
    pub(crate) fn is_shell_with_terminal(&self, image: &Image) -> bool {
        let spec = &image.spec;
        let name = spec.arguments.iter().next().unwrap_or_default();
        let probe = Probe {
            directory: &spec.directory.0,
            path: &spec.path.0,
            user: (spec.credentials.uids[1], spec.credentials.gids[1]),
        };
        has_terminal(&image.descriptors)
            && (is_shell(name)
                || is_shell(&spec.path.0)
                || self.files.interpreter(probe).is_some_and(|name| is_shell(&name)))
    }
}

/// What a thread waits for, by its line in `/proc/PID/syscall`.
#[derive(Debug, PartialEq, Eq)]
enum Wait {
    /// Bytes of one descriptor, at most so many.
    Read(u64, u32),
    /// Descriptors in an array of `pollfd`: address and number.
    Poll(u64, u64),
    /// Descriptors in a set: address and highest number.
    Select(u64, u64),
    /// Those of an epoll.
    Epoll(u64),
    /// Something else.
    Other,
}

fn wait(line: &str) -> Wait {
    let mut words = line.split_ascii_whitespace();
    let number = words.next().and_then(|word| word.parse().ok()).unwrap_or(-1_i64);
    let arguments: Vec<u64> = words
        .map_while(|word| u64::from_str_radix(word.trim_start_matches("0x"), 16).ok())
        .collect();
    let [first, second, third] = [0, 1, 2].map(|at| arguments.get(at).copied().unwrap_or(0));
    match number {
        libc::SYS_read => Wait::Read(first, u32::try_from(third).unwrap_or(ANY).min(ANY)),
        libc::SYS_readv => Wait::Read(first, ANY),
        libc::SYS_poll | libc::SYS_ppoll => Wait::Poll(first, second.min(MAX_WATCHED)),
        libc::SYS_select | libc::SYS_pselect6 => Wait::Select(second, first.min(MAX_WATCHED)),
        libc::SYS_epoll_wait | libc::SYS_epoll_pwait | libc::SYS_epoll_pwait2 => Wait::Epoll(first),
        _ => Wait::Other,
    }
}

/// Device number behind a descriptor of a task.
fn device_of(task: u32, descriptor: u64) -> Option<u64> {
    let found = dvs_sys::guest_file::descriptor_metadata(task, descriptor).ok()?.rdev();
    if found == OWN_TERMINAL {
        return TaskStat::read(task).ok().map(|stat| u64::from(stat.terminal));
    }
    Some(found)
}

fn wait_of(thread: u32) -> Wait {
    wait(&dvs_sys::guest_file::read_to_string(thread, "syscall").unwrap_or_default())
}

/// Whether a thread is in a `read` of a terminal.
pub(super) fn reads(thread: u32, device: u64) -> bool {
    matches!(wait_of(thread), Wait::Read(descriptor, _) if device_of(thread, descriptor) == Some(device))
}

/// Bytes that a thread waits for from a terminal; 0: it does not.
fn wanted(thread: u32, device: u64) -> u32 {
    let is_it = |descriptor: u64| device_of(thread, descriptor) == Some(device);
    let mut memory = TaskMemory::new(thread);
    let any = match wait_of(thread) {
        Wait::Other => false,
        Wait::Read(descriptor, length) => return if is_it(descriptor) { length } else { 0 },
        Wait::Poll(address, count) => {
            let entries = memory.bytes(address, count as usize * 8).unwrap_or_default();
            entries.chunks_exact(8).any(|entry| {
                let word = |at: usize| entry.get(at).copied().map_or(0, u16::from);
                let descriptor = word(0) | word(1) << 8;
                word(4) & libc::POLLIN as u16 != 0 && word(3) < 128 && is_it(descriptor.into())
            })
        }
        Wait::Select(address, end) => {
            let set = memory.bytes(address, end.div_ceil(64) as usize * 8).unwrap_or_default();
            let has = |number: &u64| {
                set.get((number / 8) as usize).is_some_and(|byte| byte & 1 << (number % 8) != 0)
            };
            (0..end).filter(has).any(is_it)
        }
        Wait::Epoll(descriptor) => {
            let text = std::fs::read_to_string(format!("/proc/{thread}/fdinfo/{descriptor}"));
            text.unwrap_or_default().lines().any(|line| {
                let number =
                    line.strip_prefix("tfd:").and_then(|rest| rest.split_whitespace().next());
                number.and_then(|number| number.parse().ok()).is_some_and(is_it)
            })
        }
    };
    if any { ANY } else { 0 }
}

impl Personality {
    /// How many bytes a program here waits for from the terminal with this device number; 0: none does.
    #[must_use]
    pub fn terminal_wanted(&self, device: u64) -> u32 {
        let has = |process: &u32| {
            TaskStat::read(*process).is_ok_and(|stat| u64::from(stat.terminal) == device)
        };
        // Only a placed program and what it has started can have a stand-in. One that is nobody's controlling
        // terminal can be anybody's.
        let all: Vec<u32> = self.bodies.lock().unwrap().processes().collect();
        let controlled: Vec<u32> = all.iter().copied().filter(has).collect();
        let processes = task::descendants(if controlled.is_empty() { all } else { controlled });
        let threads = processes.take(MAX_PROCESSES).flat_map(task::threads);
        threads.map(|thread| wanted(thread, device)).find(|bytes| *bytes > 0).unwrap_or(0)
    }

    /// Lets the call go on, unless the caller may have a stand-in.
    pub(crate) fn terminal_at_once(&self, call: &Notification) -> bool {
        let none = self.bodies.lock().unwrap().is_empty();
        if none {
            let _ = self.listener.proceed(call.id);
        }
        none
    }

    /// A program sets the attributes of a terminal, or asks who is in its foreground.
    pub(crate) fn terminal(self: &Arc<Self>, call: &Notification) {
        let [descriptor, request, address, ..] = call.arguments;
        let request = request as u32;
        if request == libc::FIONBIO as u32 {
            return self.stops_waiting(call);
        }
        let device = device_of(call.pid, descriptor & 0xffff_ffff);
        let device = device.filter(|device| self.carry.is_stand_in(*device));
        let controlled = device.and_then(|device| {
            TaskStat::read(call.pid).ok().filter(|stat| u64::from(stat.terminal) == device)
        });
        if !matches!(request, GET_GROUP | RESIZE)
            && controlled.as_ref().is_some_and(|stat| self.stops_changer(call, stat))
        {
            return;
        }
        let answer = device.and_then(|device| {
            if request == GET_GROUP {
                let group = self.foreground(call.pid, &controlled?)?.to_ne_bytes();
                return Some(write_memory(call.pid, address, &group).map_err(|error| error.errno));
            }
            if matches!(request, RESIZE | FLUSH) {
                // The kernel does it to the stand-in, or says what is wrong.
                self.carry.order_terminal(device, order(call)?);
                return None;
            }
            let bytes = match TaskMemory::new(call.pid).bytes(address, TERMIOS) {
                Ok(bytes) => bytes,
                Err(error) => return Some(Err(error.errno)),
            };
            self.carry.set_terminal(device, attributes(&bytes)?, FLUSHING.contains(&request))
        });
        let _ = match answer {
            None => self.listener.proceed(call.id),
            Some(Ok(())) => self.listener.answer(call.id, 0).map(|_| ()),
            Some(Err(errno)) => self.listener.fail(call.id, errno).map(|_| ()),
        };
    }

    /// A program makes its output non-blocking.
    pub(crate) fn stops_waiting(&self, call: &Notification) {
        let found =
            dvs_sys::guest_file::descriptor_metadata(call.pid, u64::from(call.arguments[0] as u32));
        if let Some(pipe) = found.ok().filter(|it| it.mode() & libc::S_IFMT == libc::S_IFIFO) {
            self.carry.keep_room(pipe.ino());
        }
        let _ = self.listener.proceed(call.id);
    }

    /// A key was pressed at the home of a body (its pid outside). True: that has given its terminal to another group, as
    /// a shell does, which has the signal now.
    pub(super) fn presses_for_others(&self, process: u32, signal: i32) -> bool {
        TaskStat::read(process).is_ok_and(|stat| {
            stat.group != stat.foreground && self.carry.press_key(stat.terminal.into(), signal)
        })
    }

    /// A placed program's group is in the foreground here under the program's own number; what it is
    /// told is the number at home, as `getpgrp` does.
    fn foreground(&self, thread: u32, stat: &TaskStat) -> Option<u32> {
        if stat.group != stat.foreground {
            return None;
        }
        let group = self.bodies.lock().unwrap().by_process(stat.group)?.group;
        Some(self.ask_background(thread, 0).unwrap_or(group))
    }
}

fn order(call: &Notification) -> Option<TerminalOrder> {
    let [_, request, argument, ..] = call.arguments;
    if request as u32 == FLUSH {
        return matches!(argument as i32, libc::TCIFLUSH | libc::TCIOFLUSH)
            .then_some(TerminalOrder::DropInput);
    }
    let bytes = TaskMemory::new(call.pid).bytes(argument, 8).ok()?;
    let half = |at: usize| bytes.get(at..)?.first_chunk().map(|it| u16::from_ne_bytes(*it));
    Some(TerminalOrder::Resize(TerminalSize {
        rows: half(0)?,
        columns: half(2)?,
        width: half(4)?,
        height: half(6)?,
    }))
}

fn attributes(bytes: &[u8]) -> Option<TerminalAttributes> {
    let word = |at: usize| bytes.get(at..)?.first_chunk::<4>().map(|it| u32::from_ne_bytes(*it));
    let mut characters = [0; 32];
    characters.get_mut(..19)?.copy_from_slice(bytes.get(17..36)?);
    Some(TerminalAttributes {
        input: word(0)?,
        output: word(4)?,
        control: word(8)?,
        local: word(12)?,
        line: *bytes.get(16)?,
        characters,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsRawFd;

    #[test]
    fn calls_that_wait_are_understood() {
        let line = |number: i64| format!("{number} 0x0 0x7ffd 0x80 0x0 0x0 0x0 0x7ffc 0x7f12\n");
        assert_eq!(wait(&line(libc::SYS_read)), Wait::Read(0, 0x80));
        assert_eq!(wait(&line(libc::SYS_ppoll)), Wait::Poll(0, MAX_WATCHED));
        assert_eq!(wait(&line(libc::SYS_select)), Wait::Select(0x7ffd, 0));
        assert_eq!(wait(&line(libc::SYS_epoll_wait)), Wait::Epoll(0));
        assert_eq!(wait(&line(libc::SYS_wait4)), Wait::Other);
        assert_eq!(wait("running\n"), Wait::Other);
    }

    #[test]
    fn shells_are_known_by_name() {
        for name in ["bash", "-bash", "/bin/sh", "/usr/bin/-zsh"] {
            assert!(is_shell(name.as_bytes()), "{name}");
        }
        for name in ["cat", "", "/", "sh.txt", "/bin/sh/x"] {
            assert!(!is_shell(name.as_bytes()), "{name}");
        }
    }

    /// Programs that wait for a terminal in all the ways there are.
    #[test]
    fn who_waits_for_a_terminal_is_seen() {
        let multiplexer = std::path::Path::new(dvs_sys::terminal::PTMX);
        let (_master, slave) = dvs_sys::terminal::open_pair(multiplexer).unwrap();
        let device = dvs_sys::stat::fstat(&slave).unwrap().rdev;
        for (program, expected) in [
            ("import os; os.read(0, 7)", 7),
            ("import select; select.select([0], [], [])", ANY),
            ("import select; p = select.poll(); p.register(0, 1); p.poll()", ANY),
            ("import select; p = select.epoll(); p.register(0, 1); p.poll()", ANY),
            ("import time; time.sleep(1000)", 0),
        ] {
            let mut command = std::process::Command::new("python3");
            let input = slave.try_clone().unwrap();
            let Ok(mut child) = command.args(["-S", "-c", program]).stdin(input).spawn() else {
                println!("SKIPPED: python3");
                return;
            };
            let end = std::time::Instant::now() + std::time::Duration::from_secs(30);
            let mut seen = 0;
            while seen == 0 && std::time::Instant::now() < end {
                std::thread::sleep(std::time::Duration::from_millis(5));
                seen = wanted(child.id(), device);
                let line = std::fs::read_to_string(format!("/proc/{}/syscall", child.id()));
                if line.is_ok_and(|line| line.starts_with(&libc::SYS_clock_nanosleep.to_string())) {
                    break;
                }
            }
            child.kill().unwrap();
            child.wait().unwrap();
            assert_eq!(seen, expected, "{program}");
        }
        assert!(slave.as_raw_fd() > 2);
    }
}
