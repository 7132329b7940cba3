//! Threads, signal handlers, timers and attributes of a frozen process.

use super::Frozen;
use crate::error::{Result, failed, shown, unsupported};
use crate::image::{NamedFile, Process, Thread, Timer, TimerKind};
use crate::restart::RESTART_FROM_BLOCK;
use crate::tracee::{DATA, Tracee, syscall};
use crate::{Sandbox, proc};
use dvs_sys::ptrace;
use dvs_sys::task::{self, TaskStatus};

const MEMBARRIER_GET_REGISTRATIONS: u64 = 1 << 9;
const ARCH_GET_XCOMP_PERM: u64 = 0x1022;
const TILE_DATA: u64 = 1 << 18;

/// Dumps everything except memory and files. Stops the timers, so that none fires on both sides.
pub(super) fn dump(frozen: &mut Frozen, sandbox: &dyn Sandbox, index: usize) -> Result<Process> {
    let (tracee, member) = (&frozen.tracees[index], &frozen.members[index]);
    let (process, status) = (tracee.pid, &member.status);
    // The permission to use AMX belongs to the process. A kernel without it fails the call.
    if syscall!(tracee, SYS_arch_prctl, ARCH_GET_XCOMP_PERM, DATA).is_ok()
        && tracee.words::<1>(DATA)?[0] & TILE_DATA != 0
    {
        return unsupported("it has asked for the AMX registers");
    }
    let mut timers = Vec::new();
    for kind in (0..3).map(TimerKind::Interval).chain(posix_timers(process)?) {
        let timer = Timer { kind, setting: disarm(tracee, kind)? };
        let is_armed = timer.setting[2..] != [0; 2];
        frozen.disarmed.extend(is_armed.then_some((index, timer)));
        timers.extend((is_armed || matches!(kind, TimerKind::Posix { .. })).then_some(timer));
    }
    // SIGCHLD has flags that matter with the default action too.
    let changed = status.caught | status.ignored | 1 << (libc::SIGCHLD - 1);
    let action = |signal| {
        syscall!(tracee, SYS_rt_sigaction, signal, 0, DATA, 8)?;
        Ok((signal, tracee.words(DATA)?))
    };
    let directory = task::link(process, "cwd")?;
    if directory.ends_with(b" (deleted)") {
        return unsupported(format!("its working directory {} is gone", shown(&directory)));
    }
    let is_shared = !directory.starts_with(b"/proc")
        && !directory.starts_with(b"/dev")
        && !directory.starts_with(b"/sys");
    let inode = task::behind_link(process, "cwd").filter(|_| is_shared).map(|(_, inode)| inode);
    let stat = proc::stat(process)?;
    let mut segments = [26, 27, 45, 46, 47, 0, 28, 48, 49, 50, 51].map(|field| stat[field]);
    segments[5] = syscall!(tracee, SYS_brk, 0)?;
    syscall!(tracee, SYS_prctl, libc::PR_GET_PDEATHSIG, tracee.put(&[0])?)?;
    let [parent_death_signal] = tracee.words(DATA)?;
    syscall!(tracee, SYS_prctl, libc::PR_GET_CHILD_SUBREAPER, tracee.put(&[0])?)?;
    let is_subreaper = tracee.words(DATA)? != [0];
    let is_in_roots_group = status.ns_group[0] == frozen.members[0].status.ns_group[0];
    Ok(Process {
        pid: member.pid(),
        group: status.ns_group.last().copied().filter(|_| !is_in_roots_group),
        directory: NamedFile { path: directory.into(), inode },
        umask: status.umask,
        segments,
        auxv: proc::read(process, "auxv")?.into(),
        limits: task::limits(process)?,
        credentials: sandbox.credentials(status),
        dumpable: syscall!(tracee, SYS_prctl, libc::PR_GET_DUMPABLE)? == 1,
        keeps_capabilities: syscall!(tracee, SYS_prctl, libc::PR_GET_KEEPCAPS)? == 1,
        parent_death_signal,
        is_subreaper,
        // Before Linux 6.3 registrations cannot be read.
        membarrier: syscall!(tracee, SYS_membarrier, MEMBARRIER_GET_REGISTRATIONS, 0).unwrap_or(0),
        actions: (1..=64_u64)
            .filter(|signal| changed >> (signal - 1) & 1 == 1)
            .map(action)
            .collect::<Result<_>>()?,
        timers,
        threads: (0..tracee.threads.len())
            .map(|at| thread(tracee, sandbox, at))
            .collect::<Result<_>>()?,
        descriptors: Vec::new(),
        locks: Vec::new(),
        shared_memory: Vec::new(),
        zombies: member.zombies.clone(),
    })
}

fn thread(tracee: &Tracee, sandbox: &dyn Sandbox, index: usize) -> Result<Thread> {
    let stopped = &tracee.threads[index];
    let (id, mut registers) = (stopped.id, stopped.registers);
    if registers.orig_rax as i64 >= 0 && registers.rax as i64 == RESTART_FROM_BLOCK {
        // A stop signal or the cgroup freezer has replaced the call's number, so the call cannot be repeated.
        registers.rax = -libc::EINTR as u64;
    }
    syscall!(in index; tracee, SYS_prctl, libc::PR_GET_TID_ADDRESS, DATA)?;
    syscall!(in index; tracee, SYS_sigaltstack, 0, DATA + 8)?;
    let [tid_address, stack, flags, size] = tracee.words(DATA)?;
    let status = TaskStatus::read(id)?;
    let mut name = task::text(tracee.pid, &format!("task/{id}/comm"))?;
    name.pop();
    Ok(Thread {
        id: status.ns_thread.last().copied().unwrap_or(0),
        name: name.into(),
        registers: ptrace::registers_to_words(registers),
        extended_state: ptrace::extended_state(id)?.into(),
        blocked: stopped.blocked,
        signal_stack: [stack, flags & 0xffff_ffff & !(libc::SS_ONSTACK as u64), size],
        tid_address,
        robust_list: ptrace::robust_list(id)?,
        rseq: ptrace::rseq_registration(id)?,
        nice: task::scheduling(id)?.0,
        affinity: sandbox.affinity(&status),
    })
}

/// Parses `/proc/PID/timers`, ascending by id.
fn posix_timers(process: u32) -> Result<Vec<TimerKind>> {
    let parse = |entry: &str| {
        let (signal, value) = proc::word(entry, "signal:")?.split_once('/')?;
        let (how, whom) = proc::word(entry, "notify:")?.split_once('/')?;
        let (notify, thread) = match (how, whom.strip_prefix("tid.")) {
            ("none", _) => (libc::SIGEV_NONE, 0),
            (_, Some(id)) => {
                (libc::SIGEV_THREAD_ID, *TaskStatus::read(id.parse().ok()?).ok()?.ns_thread.last()?)
            }
            (_, None) => (libc::SIGEV_SIGNAL, 0),
        };
        Some(TimerKind::Posix {
            id: entry.split_whitespace().next()?.parse().ok()?,
            clock: proc::word(entry, "ClockID:")?.parse().ok()?,
            signal: signal.parse().ok()?,
            value: u64::from_str_radix(value, 16).ok()?,
            notify: notify as u32,
            thread,
        })
    };
    let text = format!("\n{}", proc::text(process, "timers")?);
    let timers: Option<Vec<_>> = text.split("\nID:").skip(1).map(parse).collect();
    let mut timers = timers.ok_or_else(|| failed("a POSIX timer cannot be read"))?;
    timers.sort_by_key(|timer| if let TimerKind::Posix { id, .. } = timer { *id } else { 0 });
    Ok(timers)
}

/// Stops a timer and returns its former setting.
fn disarm(tracee: &Tracee, kind: TimerKind) -> Result<[u64; 4]> {
    let (zero, old) = (tracee.put(&[0; 4])?, DATA + 32);
    match kind {
        TimerKind::Interval(which) => drop(syscall!(tracee, SYS_setitimer, which, zero, old)?),
        TimerKind::Posix { id, .. } => {
            // Setting a timer drops its pending signal, so an expired one is left alone.
            syscall!(tracee, SYS_timer_gettime, id, old)?;
            if tracee.words::<4>(old)?[2..] != [0; 2] {
                syscall!(tracee, SYS_timer_settime, id, 0, zero, old)?;
            }
        }
    }
    let mut setting: [u64; 4] = tracee.words(old)?;
    // A periodic `ITIMER_REAL` reads as zero while its signal is pending.
    if matches!(kind, TimerKind::Interval(_)) && setting[2..] == [0; 2] {
        setting.copy_within(..2, 2);
    }
    Ok(setting)
}
