//! The system calls of a native guest. All others fail with `ENOSYS`.

use dvs_sys::seccomp::{
    ARCHITECTURE, Action, Filter, NUMBER, Program, X86_64, argument_high, argument_low,
};
use std::io;

/// None of these names a file, opens a socket or acts on another process.
const ALLOWED: &[i64] = &[
    // Descriptors that it has: the standard streams and the DVK's.
    libc::SYS_read,
    libc::SYS_write,
    libc::SYS_readv,
    libc::SYS_writev,
    libc::SYS_close,
    libc::SYS_fstat,
    libc::SYS_poll,
    libc::SYS_ppoll,
    libc::SYS_sendmsg,
    libc::SYS_recvmsg,
    libc::SYS_setsockopt,
    libc::SYS_shutdown,
    libc::SYS_eventfd2,
    // Memory, also the DVK's shared regions.
    libc::SYS_brk,
    libc::SYS_mmap,
    libc::SYS_munmap,
    libc::SYS_mremap,
    libc::SYS_mprotect,
    libc::SYS_madvise,
    libc::SYS_memfd_create,
    libc::SYS_ftruncate,
    // Threads.
    libc::SYS_arch_prctl,
    libc::SYS_set_tid_address,
    libc::SYS_set_robust_list,
    libc::SYS_rseq,
    libc::SYS_futex,
    libc::SYS_futex_waitv,
    libc::SYS_sched_yield,
    libc::SYS_sched_getaffinity,
    libc::SYS_getpid,
    libc::SYS_gettid,
    libc::SYS_exit,
    libc::SYS_exit_group,
    // Signals.
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sigaltstack,
    libc::SYS_restart_syscall,
    // Time and randomness.
    libc::SYS_clock_gettime,
    libc::SYS_clock_nanosleep,
    libc::SYS_nanosleep,
    libc::SYS_getrandom,
];
/// The allowed requests of `fcntl`. `F_SETOWN` could signal other processes.
const FCNTL_REQUESTS: [i32; 7] = [
    libc::F_GETFD,
    libc::F_SETFD,
    libc::F_GETFL,
    libc::F_SETFL,
    libc::F_DUPFD_CLOEXEC,
    libc::F_ADD_SEALS,
    libc::F_GET_SEALS,
];

/// Confines this process. Returns the cookie that allows its one `execveat`; the guest never learns it.
pub(super) fn install() -> io::Result<u64> {
    let mut cookie = [0; 8];
    rustix::rand::getrandom(&mut cookie, rustix::rand::GetRandomFlags::empty())?;
    let cookie = u64::from_ne_bytes(cookie);
    rustix::thread::set_no_new_privs(true)?;
    build(std::process::id(), cookie)?.install()?;
    Ok(cookie)
}

fn build(own_pid: u32, cookie: u64) -> io::Result<Filter> {
    let mut program = Program::new();
    let [allow, deny, clone, tgkill, fcntl, execveat] = [(); 6].map(|()| program.label());
    program.load(ARCHITECTURE);
    program.unless_equal(X86_64, deny);
    program.load(NUMBER);
    let conditional = [
        (libc::SYS_clone, clone),
        (libc::SYS_tgkill, tgkill),
        (libc::SYS_fcntl, fcntl),
        (libc::SYS_execveat, execveat),
    ];
    for (number, label) in ALLOWED.iter().map(|number| (*number, allow)).chain(conditional) {
        program.if_equal(number as u32, label);
    }
    program.jump(deny);

    program.place(clone);
    program.load(argument_low(0));
    program.if_any(libc::CLONE_THREAD as u32, allow);
    program.jump(deny);

    program.place(tgkill);
    program.load(argument_low(0));
    program.if_equal(own_pid, allow);
    program.jump(deny);

    program.place(fcntl);
    program.load(argument_low(1));
    FCNTL_REQUESTS.iter().for_each(|request| program.if_equal(*request as u32, allow));
    program.jump(deny);

    program.place(execveat);
    program.load(argument_high(5));
    program.unless_equal((cookie >> 32) as u32, deny);
    program.load(argument_low(5));
    program.unless_equal(cookie as u32, deny);
    program.place(allow);
    program.answer(Action::Allow);
    program.place(deny);
    program.answer(Action::Fail(libc::ENOSYS as u16));
    Ok(program.assemble()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditional_calls_need_their_arguments() {
        const COOKIE: u64 = 7 << 32 | 9;
        let filter = build(42, COOKIE).unwrap();
        let allows = |number: i64, arguments| {
            filter.simulate(X86_64, number as u32, arguments) == Some(libc::SECCOMP_RET_ALLOW)
        };
        for (number, index, good, bad) in [
            (libc::SYS_clone, 0, libc::CLONE_THREAD as u64, libc::SIGCHLD as u64),
            (libc::SYS_tgkill, 0, 42, 43),
            (libc::SYS_fcntl, 1, libc::F_GET_SEALS as u64, libc::F_SETOWN as u64),
            (libc::SYS_execveat, 5, COOKIE, COOKIE ^ 1),
            (libc::SYS_execveat, 5, COOKIE, COOKIE ^ 1 << 32),
        ] {
            let with = |value| std::array::from_fn(|at| if at == index { value } else { 0 });
            assert!(allows(number, with(good)) && !allows(number, with(bad)), "{number}");
        }
        let plain: Vec<i64> = (0..500).filter(|number| allows(*number, [0; 6])).collect();
        assert!(plain.len() == ALLOWED.len() && plain.iter().all(|it| ALLOWED.contains(it)));
    }
}
