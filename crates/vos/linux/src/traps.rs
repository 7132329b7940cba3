//! Which system calls of a guest come to the supervisor. Everything else runs natively: fork, clone,
//! wait, exit, read, write, mmap, futex are never seen here.

/// Numbers for the container's filter, each with what it is trapped for.
pub const TRAPS: [(i64, &str); 45] = [
    (libc::SYS_execve, "placement"),
    (libc::SYS_execveat, "placement"),
    (libc::SYS_kill, "signals across nodes"),
    (libc::SYS_rt_sigqueueinfo, "signals across nodes"),
    (libc::SYS_pidfd_send_signal, "signals across nodes"),
    // Of these two the container's filter traps the stop signals of terminals.
    (libc::SYS_tkill, "placed programs that suspend themselves"),
    (libc::SYS_tgkill, "placed programs that suspend themselves"),
    (libc::SYS_pidfd_open, "processes of other nodes"),
    (libc::SYS_getppid, "parents of placed programs; announcements of moved processes"),
    (libc::SYS_getpgid, "process groups of placed programs"),
    (libc::SYS_getpgrp, "process groups of placed programs"),
    (libc::SYS_getsid, "sessions of placed programs"),
    (libc::SYS_setpgid, "process groups of placed programs"),
    (libc::SYS_setsid, "sessions of placed programs"),
    (dvs_sys::ghost::REPORT_CALL as i64, "reports of ghosts"),
    // Of these three the container's filter traps those that name another process.
    (libc::SYS_prlimit64, "limits of placed programs"),
    (libc::SYS_setpriority, "priorities of placed programs"),
    (libc::SYS_getpriority, "priorities of programs of other nodes"),
    (libc::SYS_landlock_restrict_self, "leaves no trace that could be carried"),
    (libc::SYS_set_mempolicy, "leaves no trace that could be carried"),
    (libc::SYS_mbind, "leaves no trace that could be carried"),
    // The container's filter traps three of its operations only.
    (
        libc::SYS_prctl,
        "signals at a parent's end; secure bits and subreapers, which leave no trace",
    ),
    // The container's filter traps changes of a terminal only, and what makes standard output or error non-blocking.
    (libc::SYS_ioctl, "terminals of placed programs"),
    (libc::SYS_fcntl, "room in the pipes of placed programs that do not wait"),
    (libc::SYS_getrusage, "what placed children and moved processes used"),
    (libc::SYS_times, "what placed children and moved processes used"),
    // The container's filter traps the caller's own only.
    (libc::SYS_sched_getaffinity, "the CPUs of all nodes, for build tools"),
    (libc::SYS_chroot, "another root directory"),
    (libc::SYS_personality, "leaves no trace that is cheap to look for"),
    (libc::SYS_shmget, "shared memory"),
    (libc::SYS_shmat, "shared memory whose id a moved process was told"),
    (libc::SYS_semget, "shared semaphores"),
    (libc::SYS_msgget, "shared message queues"),
    (libc::SYS_mq_open, "shared message queues"),
    (libc::SYS_sync, "the tree on stable storage"),
    (libc::SYS_syncfs, "the tree on stable storage"),
    // The container's filter traps these two only with `SYNC_FILE_RANGE_WAIT_AFTER`, `RWF_APPEND` or `RWF_NOAPPEND`.
    (libc::SYS_sync_file_range, "the tree on stable storage"),
    (libc::SYS_pwritev2, "append flags, which FUSE does not pass on"),
    (libc::SYS_io_setup, "append flags of asynchronous writes"),
    (libc::SYS_flock, "locks of directories"),
    (libc::SYS_inotify_add_watch, "changes of files by other nodes and by the host"),
    // The container's filter traps those of sock_diag(7) only.
    (libc::SYS_socket, "the sockets of all nodes, for ss"),
    (libc::SYS_bind, "ports of the DC; sockets that others connect to"),
    (libc::SYS_listen, "sockets that others connect to"),
    (libc::SYS_connect, "sockets of other programs"),
];

/// What is trapped also where a container has one node and gets no other: of what the host's programs change in
/// shared folders the mount's kernel does not tell, nor does it pass on a sync, append flags or the lock of a directory.
/// Everything else is the kernel's own there.
const ALONE: [i64; 7] = [
    libc::SYS_sync,
    libc::SYS_syncfs,
    libc::SYS_sync_file_range,
    libc::SYS_pwritev2,
    libc::SYS_io_setup,
    libc::SYS_flock,
    libc::SYS_inotify_add_watch,
];

/// What a container of one node traps in addition if it starts from a checkpoint.
pub const AFTER_RESTORE: [u32; 2] = [libc::SYS_getrusage as u32, libc::SYS_times as u32];

/// Also trapped where a container may span nodes, if they read at the file's offset: the file may be a passed proxy.
const KERNEL_READS: [i64; 2] = [libc::SYS_sendfile, libc::SYS_splice];

/// Also trapped where a container may span nodes: other holders of the socket may have output under way.
const SOCKET_CALLS: [i64; 1] = [libc::SYS_shutdown];

/// The numbers alone, for `ContainerSpec::traps`; `alone`: of a container that has one node and gets no other.
#[must_use]
pub fn numbers(alone: bool) -> Vec<u32> {
    let all = TRAPS.iter().map(|(number, _)| *number).chain(KERNEL_READS).chain(SOCKET_CALLS);
    let wanted = all.filter(|number| !alone || ALONE.contains(number));
    wanted.filter_map(|number| u32::try_from(number).ok()).collect()
}

/// Adds what `--view dc` needs to the numbers of a container that may span nodes.
pub fn add_for_view(numbers: &mut Vec<u32>) {
    if numbers.contains(&(libc::SYS_sched_getaffinity as u32)) {
        numbers.push(libc::SYS_sysinfo as u32);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_of_one_node_has_nearly_all_calls_to_itself() {
        let all = numbers(false);
        assert_eq!(all.len(), TRAPS.len() + KERNEL_READS.len() + SOCKET_CALLS.len());
        assert!(all.contains(&(libc::SYS_connect as u32)));
        assert!(all.contains(&(libc::SYS_execve as u32)));
        assert!(!numbers(true).contains(&(libc::SYS_execve as u32)));
        assert_eq!(numbers(true), ALONE.map(|number| number as u32));
    }
}
