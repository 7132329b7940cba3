//! Threads, signal handlers, timers and credentials of a restored process.

use super::{check_pid, clone, malformed};
use crate::error::{Result, failed, unsupported};
use crate::image::{Credentials, Image, PendingSignal, Process, Thread, Timer, TimerKind};
use crate::restart::Waited;
use crate::tracee::{DATA, Tracee, syscall};
use crate::{Sandbox, registers};
use dvs_sys::task::{self, TaskStatus};
use dvs_sys::{limits, process, ptrace};

const THREAD_FLAGS: i32 = libc::CLONE_VM
    | libc::CLONE_FS
    | libc::CLONE_FILES
    | libc::CLONE_SIGHAND
    | libc::CLONE_THREAD
    | libc::CLONE_SYSVSEM;
const PR_TIMER_CREATE_RESTORE_IDS: u64 = 77;
const CAPABILITY_VERSION_3: u64 = 0x2008_0522;
/// The group id that stands for one without a mapping.
const OVERFLOW_ID: u32 = 65534;

/// Creates the zombie children and the threads.
pub(super) fn create_tasks(
    sandbox: &dyn Sandbox,
    tracee: &mut Tracee,
    process: &Process,
) -> Result<()> {
    for &(pid, status) in &process.zombies {
        syscall!(tracee, SYS_rt_sigaction, libc::SIGCHLD, tracee.put(&[0; 4])?, 0, 8)?;
        clone(sandbox, tracee, 0, pid)?;
        let child = tracee.adopt_child()?;
        check_pid(child.pid, pid)?;
        child.end_with(status)?;
        tracee.take_signal(libc::SIGCHLD as u64)?;
    }
    for thread in process.threads.get(1..).ok_or_else(malformed)? {
        clone(sandbox, tracee, THREAD_FLAGS, thread.id)?;
        tracee.adopt_thread()?;
        check_pid(tracee.threads[tracee.threads.len() - 1].id, thread.id)?;
    }
    Ok(())
}

/// Creates the process groups, then moves their other members into them.
pub(super) fn join_groups(tracees: &[&mut Tracee], processes: &[Process]) -> Result<()> {
    for leaders in [true, false] {
        for (tracee, process) in tracees.iter().zip(processes) {
            if let Some(group) = process.group.filter(|group| (*group == process.pid) == leaders)
                && syscall!(tracee, SYS_getpgid, 0)? != u64::from(group)
            {
                syscall!(tracee, SYS_setpgid, 0, group)?;
            }
        }
    }
    Ok(())
}

/// Restores the attributes of a process and its threads. Gives up the restorer's privileges.
///
/// `layout` is that of the registers. An image without one is taken to have this CPU's.
pub(super) fn restore(
    sandbox: &dyn Sandbox,
    tracee: &Tracee,
    process: &Process,
    layout: Option<&[[u32; 3]]>,
) -> Result<()> {
    syscall!(tracee, SYS_umask, process.umask)?;
    // struct prctl_mm_map ends with the auxiliary vector, its length, and -1 to keep the executable.
    let auxv =
        [tracee.put_string(&process.auxv)?, process.auxv.len() as u64 | u64::from(u32::MAX) << 32];
    let map = tracee.put(&[&process.segments[..], &auxv].concat())?;
    syscall!(tracee, SYS_prctl, libc::PR_SET_MM, libc::PR_SET_MM_MAP, map, 104, 0)?;

    let status = TaskStatus::read(tracee.pid)?;
    let is_listed = |signal: &u64| process.actions.iter().any(|action| action.0 == *signal);
    let inherited =
        (1..=64).filter(|signal| status.ignored >> (signal - 1) & 1 == 1 && !is_listed(signal));
    for (signal, action) in
        inherited.map(|signal| (signal, [0; 4])).chain(process.actions.iter().copied())
    {
        syscall!(tracee, SYS_rt_sigaction, signal, tracee.put(&action)?, 0, 8)?;
    }
    process.timers.iter().try_for_each(|timer| create_timer(tracee, timer.kind))?;
    for command in (0..32).map(|bit| 1_u64 << bit).filter(|bit| process.membarrier & bit != 0) {
        syscall!(tracee, SYS_membarrier, command, 0)?;
    }
    let current = task::limits(tracee.pid)?;
    for (resource, soft, hard) in
        limits::attainable(&process.limits).into_iter().filter(|it| !current.contains(it))
    {
        let hard = current.iter().find(|it| it.0 == resource).map_or(hard, |it| it.2.min(hard));
        syscall!(tracee, SYS_prlimit64, 0, resource, tracee.put(&[soft.min(hard), hard])?, 0)?;
    }

    let (current, state_length) =
        (sandbox.credentials(&status), ptrace::extended_state(tracee.pid)?.len());
    for (index, thread) in process.threads.iter().enumerate() {
        restore_thread(tracee, index, thread)?;
        let own = dvs_sys::xsave::components();
        let state =
            registers::convert(&thread.extended_state, layout.unwrap_or(own), own, state_length)?;
        ptrace::set_extended_state(tracee.threads[index].id, &state)
            .or_else(|_| unsupported("the destination's CPU lacks registers that it uses"))?;
        set_credentials(tracee, index, &current, process)?;
    }
    syscall!(tracee, SYS_prctl, libc::PR_SET_DUMPABLE, process.dumpable)?;
    Ok(())
}

fn restore_thread(tracee: &Tracee, index: usize, thread: &Thread) -> Result<()> {
    let id = tracee.threads[index].id;
    syscall!(in index; tracee, SYS_prctl, libc::PR_SET_NAME, tracee.put_string(&thread.name)?)?;
    syscall!(in index; tracee, SYS_set_tid_address, thread.tid_address)?;
    if let [head @ (1..), length] = thread.robust_list {
        syscall!(in index; tracee, SYS_set_robust_list, head, length)?;
    }
    if thread.signal_stack[1] & libc::SS_DISABLE as u64 == 0 {
        syscall!(in index; tracee, SYS_sigaltstack, tracee.put(&thread.signal_stack)?, 0)?;
    }
    if let [area @ (1..), length, signature] = thread.rseq {
        syscall!(in index; tracee, SYS_rseq, area, length, 0, signature)?;
    }
    // A new thread inherits the main thread's value, and a rootless node cannot lower that.
    if task::scheduling(id)?.0 != thread.nice
        && let Err(error) = process::set_nice(id, thread.nice)
    {
        log::debug!("thread {} keeps a higher nice value: {error}", thread.id);
    }
    if let Some(mask) = thread.affinity
        && process::set_affinity(id, mask).is_err()
    {
        return unsupported("it is bound to CPUs that the destination lacks");
    }
    Ok(())
}

/// Changes a thread's credentials from `current`. The kernel refuses anything that would be a gain.
fn set_credentials(
    tracee: &Tracee,
    index: usize,
    current: &Credentials,
    process: &Process,
) -> Result<()> {
    let wanted = &process.credentials;
    let prctl = |option: i32, first: u64, second: u64| syscall!(in index; tracee, SYS_prctl, option, first, second, 0, 0);
    let capset = |effective: u64, permitted: u64, inheritable: u64| -> Result<()> {
        let low = |set: u64| set & 0xffff_ffff;
        let sets = [
            low(effective) | permitted << 32,
            low(inheritable) | effective >> 32 << 32,
            permitted >> 32 | inheritable >> 32 << 32,
        ];
        tracee.put(&[CAPABILITY_VERSION_3, sets[0], sets[1], sets[2]])?;
        Ok(syscall!(in index; tracee, SYS_capset, DATA, DATA + 8).map(drop)?)
    };
    let bits = |set: u64| (0..64).filter(move |bit| set >> bit & 1 == 1);
    let [inheritable, permitted, effective, bounding, ambient] = wanted.capabilities;
    if (inheritable | permitted) >> dvs_sys::capability::CHECKPOINT_RESTORE & 1 == 1 {
        return unsupported(
            "the process image asks for a capability that only the restorer may have",
        );
    }
    let [had_inheritable, had_permitted, _, had_bounding, had_ambient] = current.capabilities;
    for capability in bits(had_bounding & !bounding) {
        prctl(libc::PR_CAPBSET_DROP, capability, 0)?;
    }
    if current.groups != wanted.groups {
        let list: Vec<u8> = wanted.groups.iter().flat_map(|group| group.to_ne_bytes()).collect();
        let done = syscall!(in index; tracee, SYS_setgroups, wanted.groups.len(), tracee.put_string(&list)?);
        // A rootless node cannot set groups, and need not for those that grant nothing.
        if !wanted.groups.iter().all(|group| [wanted.gids[1], OVERFLOW_ID].contains(group)) {
            done?;
        }
    }
    let changes_ids = (current.uids, current.gids) != (wanted.uids, wanted.gids);
    if changes_ids {
        prctl(libc::PR_SET_KEEPCAPS, 1, 0)?;
        syscall!(in index; tracee, SYS_setresgid, wanted.gids[0], wanted.gids[1], wanted.gids[2])?;
        syscall!(in index; tracee, SYS_setresuid, wanted.uids[0], wanted.uids[1], wanted.uids[2])?;
        capset(had_permitted, had_permitted, had_inheritable)?;
        syscall!(in index; tracee, SYS_setfsgid, wanted.gids[3])?;
        syscall!(in index; tracee, SYS_setfsuid, wanted.uids[3])?;
    }
    if changes_ids || process.keeps_capabilities {
        prctl(libc::PR_SET_KEEPCAPS, process.keeps_capabilities.into(), 0)?;
    }
    // This also lowers the ambient set to what is both permitted and inheritable.
    capset(effective, permitted, inheritable)?;
    if had_ambient & permitted & inheritable != 0 {
        prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_CLEAR_ALL as u64, 0)?;
    }
    for capability in bits(ambient) {
        prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_RAISE as u64, capability)?;
    }
    if wanted.no_new_privileges {
        prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0)?;
    }
    Ok(())
}

/// Creates a POSIX timer with its former id, unarmed.
fn create_timer(tracee: &Tracee, kind: TimerKind) -> Result<()> {
    const MAX_SKIPPED_IDS: usize = 4096;
    let TimerKind::Posix { id, clock, signal, value, notify, thread } = kind else { return Ok(()) };
    // Before Linux 6.15 the id cannot be chosen, but ids ascend.
    let chooses = syscall!(tracee, SYS_prctl, PR_TIMER_CREATE_RESTORE_IDS, 1, 0, 0, 0).is_ok();
    for _ in 0..MAX_SKIPPED_IDS {
        // struct sigevent, followed by the id.
        let event = [
            value,
            u64::from(signal) | u64::from(notify) << 32,
            thread.into(),
            0,
            0,
            0,
            0,
            0,
            id.into(),
        ];
        syscall!(tracee, SYS_timer_create, clock, tracee.put(&event)?, DATA + 64)?;
        let [created] = tracee.words(DATA + 64)?;
        if created == u64::from(id) {
            if chooses {
                syscall!(tracee, SYS_prctl, PR_TIMER_CREATE_RESTORE_IDS, 0, 0, 0, 0)?;
            }
            return Ok(());
        }
        syscall!(tracee, SYS_timer_delete, created)?;
    }
    Err(failed(format!("the destination cannot give a POSIX timer the id {id}")))
}

pub(crate) fn arm_timer(tracee: &Tracee, timer: &Timer) -> Result<()> {
    let setting = tracee.put(&timer.setting)?;
    match timer.kind {
        TimerKind::Interval(which) => syscall!(tracee, SYS_setitimer, which, setting, 0)?,
        TimerKind::Posix { id, .. } => syscall!(tracee, SYS_timer_settime, id, 0, setting, 0)?,
    };
    Ok(())
}

/// Queues signals, starts timers and sets the registers that the threads resume with.
pub(super) fn finish(
    tracee: &mut Tracee,
    (image, process): (&Image, &Process),
    signals: &[PendingSignal],
) -> Result<()> {
    for signal in signals.iter().filter(|signal| signal.pid == process.pid) {
        let (info, number) = (tracee.put(&signal.info)?, signal.number());
        // Only a thread itself may queue a signal with any origin.
        let queued = match process
            .threads
            .iter()
            .position(|thread| Some(thread.id) == signal.thread)
        {
            Some(index) => {
                syscall!(in index; tracee, SYS_rt_tgsigqueueinfo, process.pid, process.threads[index].id, number, info)
            }
            None => syscall!(tracee, SYS_rt_sigqueueinfo, process.pid, number, info),
        };
        if let Err(error) = queued {
            log::warn!("process {} has lost signal {number}: {error}", process.pid);
        }
    }
    process.timers.iter().try_for_each(|timer| arm_timer(tracee, timer))?;
    if process.is_subreaper {
        // With six arguments the call is trapped, so the sandbox learns of it.
        syscall!(tracee, SYS_prctl, libc::PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0, 0)?;
    }
    if process.parent_death_signal != 0 {
        syscall!(tracee, SYS_prctl, libc::PR_SET_PDEATHSIG, process.parent_death_signal)?;
    }
    for (stopped, thread) in tracee.threads.iter_mut().zip(&process.threads) {
        (stopped.registers, stopped.blocked) =
            (ptrace::registers_from_words(thread.registers), thread.blocked);
        stopped.since = image.waited(thread.id).map(Waited::since);
    }
    Ok(())
}
