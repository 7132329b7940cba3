//! What a system call wants of `/proc`, by its path. Pure.

use dvs_container::view::{STANDING, TABLES, number};

/// See the module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    /// `/proc` itself, to list it or to go on from there.
    All,
    /// Something of a process; whether that may be where it stands.
    One { pid: u32, standing: bool },
    /// Where the caller itself stands.
    Own,
    /// A table of sockets.
    Sockets,
}

/// Which argument of a call is its path, and whether it opens or enters what that names. `None`: none that is used on
/// the files of processes.
pub(super) fn path_argument(call: i64) -> Option<(usize, bool)> {
    match call {
        libc::SYS_open | libc::SYS_chdir => Some((0, true)),
        libc::SYS_openat | libc::SYS_openat2 => Some((1, true)),
        libc::SYS_stat
        | libc::SYS_lstat
        | libc::SYS_access
        | libc::SYS_readlink
        | libc::SYS_execve
        | libc::SYS_creat => Some((0, false)),
        libc::SYS_newfstatat
        | libc::SYS_statx
        | libc::SYS_faccessat
        | libc::SYS_faccessat2
        | libc::SYS_readlinkat => Some((1, false)),
        _ => None,
    }
}

/// What a path wants that is known to lead through `/proc`. `None`: nothing that other nodes have a part in, or it gets
/// there by a link (`/dev/fd`).
pub(super) fn wanted(path: &[u8], opens: bool) -> Option<Wanted> {
    let names = path.split(|byte| *byte == b'/').filter(|name| !name.is_empty() && *name != b".");
    let mut names = names.skip_while(|name| *name != b"proc");
    names.next()?;
    let names: Vec<&[u8]> = names.collect();
    let is_of = |list: &[&str], name: &[u8]| list.iter().any(|it| it.as_bytes() == name);
    let Some(&first) = names.first() else { return opens.then_some(Wanted::All) };
    if let [b"net", table] | [b"self", b"net", table] = names[..] {
        return (opens && is_of(&TABLES, table)).then_some(Wanted::Sockets);
    }
    // Who opens the folder may go on from it.
    let standing = opens && names.get(1).is_none_or(|name| is_of(&STANDING, name));
    if first == b"self" {
        return standing.then_some(Wanted::Own);
    }
    Some(Wanted::One { pid: number(first)?, standing })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_say_what_is_wanted() {
        let one = |standing| Some(Wanted::One { pid: 8200, standing });
        for (path, opens, expected) in [
            ("/proc", true, Some(Wanted::All)),
            ("../..//proc/./", true, Some(Wanted::All)),
            ("/proc", false, None),
            ("/proc/8200", false, one(false)),
            ("/proc/8200/", true, one(true)),
            ("proc/8200/stat", true, one(true)),
            ("/proc/8200/cmdline", true, one(false)),
            ("/proc/self/status", true, Some(Wanted::Own)),
            ("/proc/self/maps", true, None),
            ("/proc/net/tcp6", true, Some(Wanted::Sockets)),
            ("/proc/self/net/unix", true, Some(Wanted::Sockets)),
            ("/proc/net/dev", true, None),
            ("/proc/cpuinfo", true, None),
            ("/proc/08200", true, None),
            ("/dev/fd/3", true, None),
            ("", true, None),
        ] {
            assert_eq!(wanted(path.as_bytes(), opens), expected, "{path}");
        }
    }
}
