//! Every special case by program name, in one table.
//!
//! Some programs depend on behaviour that does not hold across nodes, and nothing in their system
//! calls shows it in time. They are recognized by name instead. To give another program an existing
//! quirk, add its name to a row of [`TABLE`]. The code that asks for a quirk implements it and
//! checks any further condition.

/// A special treatment. Each variant says which string [`Quirk::applies_to`] expects.
///
/// `comm` is the kernel's process name: at most 15 bytes, given without its terminator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Quirk {
    /// Stays on its caller's node. By executable path.
    Observer,
    /// Stays on its caller's node. By any argument.
    InitScript,
    /// The programs that it executes stay on its node. By `comm`.
    DaemonStarter,
    /// Stays if an argument is the pid of a process on this node. By executable path.
    Tuner,
    /// Stays if it has a terminal. By executable path, `argv[0]` or script interpreter.
    Shell,
    /// Stays if no descriptor leads to its controlling terminal. By executable path.
    Prompter,
    /// The next word of a `#!` line names the real interpreter. By the interpreter's file name.
    InterpreterWrapper,
    /// `sched_getaffinity` reports the CPUs of all nodes. By `comm`.
    CountsAllCpus,
    /// Gets its own jobserver pipe when it is placed. By executable path.
    OwnJobserver,
    /// With `--output-sync`, descendants that share its standard output stay. By `comm`.
    OutputSync,
    /// Its shared memory does not pull other programs to its node. By `comm`.
    PrivateMemory,
    /// Mapping the file does not keep a process's children on its node. By file name in `/dev/shm`.
    PrivateMemoryFile,
    /// Stays on its caller's node. By any argument.
    ForkServer,
    /// `wait4` includes the resource usage of placed descendants. By `comm`.
    Stopwatch,
    /// Stays if it inherits a directory descriptor. By executable path.
    LocksForCaller,
    /// Its sock_diag(7) requests fail, so that it falls back to `/proc/net`. By `comm`.
    SocketLister,
}

/// How a string is compared with the names of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Match {
    /// The whole string equals a name.
    Exact,
    /// The part after the last `/` equals a name.
    Basename,
    /// As [`Match::Basename`], ignoring the one leading `-` of a login shell.
    LoginBasename,
    /// The string starts with a name.
    Prefix,
    /// The string contains a name.
    Substring,
}

/// A program or group of programs, and its quirk.
#[derive(Debug)]
pub struct Row {
    /// What identifies the programs.
    pub names: &'static [&'static str],
    /// How the names are compared.
    pub matching: Match,
    /// How the programs are treated.
    pub quirk: Quirk,
    /// Why they need that treatment.
    pub reason: &'static str,
}

/// All special cases. A program may be in several rows, and a quirk may have several.
pub const TABLE: &[Row] = &[
    Row {
        names: &[
            "ps",
            "pgrep",
            "pkill",
            "pidof",
            "pidwait",
            "killall",
            "pstree",
            "top",
            "htop",
            "pmap",
            "lsof",
            "fuser",
            "gdb",
            "strace",
            "screen",
            "start-stop-daemon",
            "service",
            "invoke-rc.d",
        ],
        matching: Match::Basename,
        quirk: Quirk::Observer,
        reason: "They inspect other processes. A process on another node cannot be traced, and \
                 its pipes cannot be opened.",
    },
    Row {
        names: &["/etc/init.d/"],
        matching: Match::Prefix,
        quirk: Quirk::InitScript,
        reason: "Init scripts start daemons and look for their processes later.",
    },
    Row {
        names: &["start-stop-daem"],
        matching: Match::Exact,
        quirk: Quirk::DaemonStarter,
        reason: "start-stop-daemon finds a daemon by its executable, which a ghost does not have.",
    },
    Row {
        names: &["taskset", "chrt", "ionice"],
        matching: Match::Basename,
        quirk: Quirk::Tuner,
        reason: "They change scheduling settings, which only works on the target process's node.",
    },
    Row {
        names: &["sh", "bash", "dash", "ash", "zsh", "ksh", "fish", "tcsh", "csh"],
        matching: Match::LoginBasename,
        quirk: Quirk::Shell,
        reason: "Job control only works on the terminal's node, and a placed shell's exit would \
                 hang up its background jobs.",
    },
    Row {
        names: &[
            "ssh",
            "scp",
            "sftp",
            "ssh-add",
            "ssh-keygen",
            "rsync",
            "git",
            "git-remote-http",
            "git-remote-https",
            "gpg",
            "openssl",
            "psql",
            "mysql",
            "fzf",
        ],
        matching: Match::Basename,
        quirk: Quirk::Prompter,
        reason: "They prompt on /dev/tty even if their streams are redirected, or start a program \
                 that does.",
    },
    Row {
        names: &["env"],
        matching: Match::Exact,
        quirk: Quirk::InterpreterWrapper,
        reason: "A script that starts with `#!/usr/bin/env bash` is a shell script.",
    },
    Row {
        names: &["nproc", "ninja", "cargo", "cargo-nextest"],
        matching: Match::Exact,
        quirk: Quirk::CountsAllCpus,
        reason: "Their CPU count decides how many processes start, and processes use all nodes.",
    },
    Row {
        names: &["rustc", "rustdoc", "clippy-driver", "cargo"],
        matching: Match::Basename,
        quirk: Quirk::OwnJobserver,
        reason: "They warn unless the jobserver is a pipe; a carried read end looks like a file.",
    },
    Row {
        names: &["make", "gmake"],
        matching: Match::Exact,
        quirk: Quirk::OutputSync,
        reason: "Before 4.4, recursive makes take turns by locking standard output. A placed \
                 program has its own pipe, whose lock excludes nobody.",
    },
    Row {
        names: &["postgres", "postmaster"],
        matching: Match::Exact,
        quirk: Quirk::PrivateMemory,
        reason: "PostgreSQL shares memory only with its own forks.",
    },
    Row {
        names: &["PostgreSQL."],
        matching: Match::Prefix,
        quirk: Quirk::PrivateMemoryFile,
        reason: "Only the server's forks open PostgreSQL's dynamic shared memory segments.",
    },
    Row {
        names: &[".forkserver import "],
        matching: Match::Substring,
        quirk: Quirk::ForkServer,
        reason: "Python's fork server later forks workers that open its parent's semaphores.",
    },
    Row {
        names: &["time"],
        matching: Match::Exact,
        quirk: Quirk::Stopwatch,
        reason: "It reports the usage from wait4, where the kernel counts only the ghost.",
    },
    Row {
        names: &["flock"],
        matching: Match::Basename,
        quirk: Quirk::LocksForCaller,
        reason: "It locks a descriptor for its caller. On another node the directory would be \
                 reopened, and the lock would end with flock.",
    },
    Row {
        names: &["ss"],
        matching: Match::Exact,
        quirk: Quirk::SocketLister,
        reason: "sock_diag lists the sockets of one node; /proc/net lists those of all nodes.",
    },
];

impl Quirk {
    /// Whether a row of [`TABLE`] gives this quirk to `subject`.
    #[must_use]
    pub fn applies_to(self, subject: &[u8]) -> bool {
        TABLE.iter().any(|row| row.quirk == self && row.matches(subject))
    }
}

impl Row {
    fn matches(&self, subject: &[u8]) -> bool {
        let basename = || subject.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        let mut names = self.names.iter().map(|name| name.as_bytes());
        let wanted = match self.matching {
            Match::Exact => subject,
            Match::Basename => basename(),
            Match::LoginBasename => basename().strip_prefix(b"-").unwrap_or_else(basename),
            Match::Prefix => return names.any(|name| subject.starts_with(name)),
            Match::Substring => {
                return names.any(|name| subject.windows(name.len()).any(|part| part == name));
            }
        };
        names.any(|name| name == wanted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_match_accepts_and_rejects() {
        for (quirk, subject, expected) in [
            (Quirk::Stopwatch, "time", true),
            (Quirk::Stopwatch, "timeout", false),
            (Quirk::Stopwatch, "/usr/bin/time", false),
            (Quirk::Prompter, "ssh", true),
            (Quirk::Prompter, "/usr/bin/ssh", true),
            (Quirk::Prompter, "/usr/sbin/sshd", false),
            (Quirk::Prompter, "/ssh/", false),
            (Quirk::Prompter, "-ssh", false),
            (Quirk::Shell, "/bin/bash", true),
            (Quirk::Shell, "-bash", true),
            (Quirk::Shell, "--bash", false),
            (Quirk::InitScript, "/etc/init.d/cron", true),
            (Quirk::InitScript, "/mnt/etc/init.d/cron", false),
            (Quirk::ForkServer, "from multiprocessing.forkserver import main", true),
            (Quirk::ForkServer, "forkserver", false),
        ] {
            assert_eq!(quirk.applies_to(subject.as_bytes()), expected, "{quirk:?} {subject}");
        }
        assert!(TABLE.iter().all(|row| !row.matches(b"")));
    }

    #[test]
    fn a_program_has_the_quirks_of_its_rows_only() {
        assert!(Quirk::CountsAllCpus.applies_to(b"cargo"));
        assert!(Quirk::OwnJobserver.applies_to(b"cargo"));
        assert!(!Quirk::Observer.applies_to(b"cargo"));
    }
}
