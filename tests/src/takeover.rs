//! Kills a daemon at a chosen system call of its life.
//!
//! A takeover lasts milliseconds, and a step of it that must not be left half done microseconds: kills at random
//! moments meet it once in thousands. So the guard's next child is traced from its fork on, and its calls are counted.

use crate::descend;
use anyhow::{Context, ensure};
use dvs_sys::process::{self, WaitState, Waited};
use dvs_sys::ptrace;

/// `PTRACE_O_TRACEFORK`, and the event of its stop.
const OPTION_FORK: u64 = 1 << 1;
const EVENT_FORK: i32 = 1;
/// The signal of a stop at a system call.
const AT_CALL: i32 = libc::SIGTRAP | 0x80;

/// Kills the one daemon below this process, and its successor after so many system calls of all its threads. Whether
/// the successor had begun to serve files by then.
pub fn kill_successor(calls: u32) -> anyhow::Result<bool> {
    let all = descend::look();
    let pid_of = |name: &str| all.iter().find(|it| it.name == name).map(|it| it.pid);
    let guard = pid_of("dvs-guard").context("there is no guard")?;
    ptrace::seize(guard, OPTION_FORK).context("trace the guard")?;
    process::kill(pid_of("dvs-n1").context("there is no daemon")?.cast_signed(), libc::SIGKILL)?;
    let successor = next_child(guard)?;
    next(successor.cast_signed())?;
    ptrace::set_options(successor, ptrace::OPTION_CLONE | ptrace::OPTION_SYSCALL_GOOD)?;
    ptrace::cont_to_syscall(successor, 0)?;
    let (mut stops, mut serves) = (0, None);
    loop {
        let Waited { pid, state, .. } = next(-1)?;
        match state {
            WaitState::Stopped(signal, event) if serves.is_none() => {
                // A call stops twice.
                stops += u32::from(signal == AT_CALL);
                if stops >= 2 * calls {
                    serves = Some(has_thread(successor, "fs-reader"));
                    process::kill(successor.cast_signed(), libc::SIGKILL)?;
                } else {
                    let is_signal = signal != AT_CALL && event == 0;
                    ptrace::cont_to_syscall(pid, if is_signal { signal } else { 0 })?;
                }
            }
            WaitState::Exited(_) | WaitState::Killed(..) if pid == successor => {
                return serves.with_context(|| format!("the successor ended by itself: {state:?}"));
            }
            _ => {}
        }
    }
}

/// Lets a traced process go on to its next fork, and then go; its child stays traced.
fn next_child(parent: u32) -> anyhow::Result<u32> {
    loop {
        let state = next(parent.cast_signed())?.state;
        let WaitState::Stopped(signal, event) = state else {
            anyhow::bail!("the guard: {state:?}")
        };
        if event == EVENT_FORK {
            let child = u32::try_from(ptrace::event_message(parent)?)?;
            ptrace::detach(parent, 0)?;
            return Ok(child);
        }
        ensure!(event == 0, "the guard has stopped with event {event}");
        ptrace::cont(parent, signal)?;
    }
}

/// What happens next to a tracee; the children of other threads are left to them.
fn next(target: i32) -> anyhow::Result<Waited> {
    loop {
        if let Some(waited) = process::wait(target, libc::__WALL | libc::__WNOTHREAD, 0)? {
            return Ok(waited);
        }
    }
}

fn has_thread(process: u32, name: &str) -> bool {
    let threads =
        std::fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    threads
        .filter_map(|thread| std::fs::read_to_string(thread.path().join("comm")).ok())
        .any(|own| own.trim_end() == name)
}
