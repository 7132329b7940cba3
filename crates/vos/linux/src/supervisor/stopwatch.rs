//! What `/usr/bin/time` is told of its child.
//!
//! It takes the times from `wait4`, which nearly everybody calls and which is not trapped. So a `time` that has a placed
//! program below it is traced until its wait is over, and what was used on other nodes is added to the result.

use super::Personality;
use crate::core::usage::Usage;
use dvs_sys::process::{self, WaitState};
use dvs_sys::ptrace::{self, EVENT_EXEC, EVENT_STOP, SyscallInfo};
use dvs_sys::task;
use std::sync::{Arc, mpsc};

/// Most that are traced at a time, each by a thread; others see their own node's times.
const MAX_STOPWATCHES: usize = 64;
/// Most stops of one: a program of this name that does more than wait is left alone.
const MAX_STOPS: usize = 1000;
/// Words at the beginning of `struct rusage`: two times, and the largest resident size.
const WORDS: usize = 5;

fn add(words: [u64; WORDS], used: Usage) -> [u64; WORDS] {
    let [user_seconds, user, system_seconds, system, resident] = words;
    let time = |seconds: u64, part: u64, more: u64| {
        let part = part.saturating_add(more);
        (seconds.saturating_add(part / 1_000_000), part % 1_000_000)
    };
    let (user, system) =
        (time(user_seconds, user, used.cpu.0), time(system_seconds, system, used.cpu.1));
    [user.0, user.1, system.0, system.1, resident.max(used.max_resident)]
}

impl Personality {
    /// A process above a ghost is a `time`. Returns when its wait cannot end unseen.
    pub(super) fn follow_stopwatch(self: &Arc<Self>, process: u32) {
        {
            let mut all = self.stopwatches.lock().unwrap();
            if all.len() >= MAX_STOPWATCHES || !all.insert(process) {
                return;
            }
        }
        let (personality, (attached, is_attached)) = (Arc::clone(self), mpsc::channel::<()>());
        let follow = move || {
            // The end of this thread lets it go, whatever has happened.
            personality.follow(process, attached);
            personality.stopwatches.lock().unwrap().remove(&process);
        };
        if std::thread::Builder::new().name("linux-stopwatch".to_owned()).spawn(follow).is_err() {
            self.stopwatches.lock().unwrap().remove(&process);
        }
        let _ = is_attached.recv();
    }

    fn follow(&self, process: u32, attached: mpsc::Sender<()>) -> Option<()> {
        ptrace::seize(process, ptrace::OPTION_EXEC | ptrace::OPTION_SYSCALL_GOOD).ok()?;
        // A wait that this interrupts is begun again.
        ptrace::interrupt(process).ok()?;
        drop(attached);
        let mut address = 0;
        for _ in 0..MAX_STOPS {
            let Some(stop) = process::wait(-1, libc::__WALL | libc::__WNOTHREAD, 0).ok()? else {
                continue;
            };
            let signal = match stop.state {
                WaitState::Stopped(signal, _) if signal == libc::SIGTRAP | 0x80 => {
                    match ptrace::syscall_info(process).ok()? {
                        SyscallInfo::Entry { number, arguments } => {
                            address =
                                if number == libc::SYS_wait4 as u64 { arguments[3] } else { 0 };
                        }
                        SyscallInfo::Exit { value } if value > 0 && address != 0 => {
                            self.add_elsewhere(process, address);
                            return ptrace::detach(process, 0).ok();
                        }
                        _ => {}
                    }
                    0
                }
                WaitState::Stopped(_, EVENT_EXEC) => return ptrace::detach(process, 0).ok(),
                WaitState::Stopped(libc::SIGTRAP, EVENT_STOP) => 0,
                WaitState::Stopped(_, EVENT_STOP) => {
                    let _ = ptrace::listen(process);
                    continue;
                }
                WaitState::Stopped(signal, _) => signal,
                WaitState::Continued => continue,
                WaitState::Exited(_) | WaitState::Killed(..) => return None,
            };
            let _ = ptrace::cont_to_syscall(process, signal);
        }
        None
    }

    fn add_elsewhere(&self, process: u32, address: u64) -> Option<()> {
        let mut bytes = [[0; 8]; WORDS];
        task::read_memory(process, address, bytes.as_flattened_mut()).ok()?;
        let sum = add(bytes.map(u64::from_ne_bytes), self.used_elsewhere(process));
        task::write_memory(process, address, sum.map(u64::to_ne_bytes).as_flattened()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_added_and_the_larger_size_is_taken() {
        let used = Usage { cpu: (2_600_000, 1), max_resident: 900 };
        assert_eq!(add([1, 500_000, 0, 7, 100], used), [4, 100_000, 0, 8, 900]);
        assert_eq!(add([u64::MAX; WORDS], used)[4], u64::MAX);
    }
}
