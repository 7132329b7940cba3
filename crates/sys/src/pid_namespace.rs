//! Finding a process by the number that it has in another pid namespace (pid_namespaces(7)).

use crate::error::{Result, SysError, check};
use crate::task::{TaskStatus, numbers};
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

/// `ioctl_nsfs(2)`, Linux 6.11.
const NS_GET_TGID_FROM_PIDNS: libc::c_ulong = 0x8004_b707;

/// A pid namespace below the caller's, or its own.
#[derive(Debug)]
pub struct PidNamespace(File);

impl PidNamespace {
    /// That of a process.
    ///
    /// # Errors
    /// When the process is gone or may not be looked at.
    pub fn of(process: u32) -> std::io::Result<Self> {
        File::open(format!("/proc/{process}/ns/pid")).map(PidNamespace)
    }

    /// The caller's number for the process that has `number` in it, or has a thread of that number.
    ///
    /// # Errors
    /// `ESRCH` if there is none.
    pub fn process(&self, number: u32) -> Result<u32> {
        // SAFETY: an ioctl that takes and returns plain numbers.
        let answer = check("NS_GET_TGID_FROM_PIDNS", unsafe {
            libc::ioctl(self.0.as_raw_fd(), NS_GET_TGID_FROM_PIDNS, u64::from(number)).into()
        });
        let process = match answer {
            Err(error) if error.errno == libc::ENOTTY => self.search(number),
            answer => Some(answer? as u32).filter(|process| *process != 0),
        };
        process.ok_or(SysError::new("NS_GET_TGID_FROM_PIDNS", libc::ESRCH))
    }

    /// The slower way of older kernels: through all of `/proc`. It misses the processes of nested namespaces.
    fn search(&self, number: u32) -> Option<u32> {
        let list = |folder: &str| numbers(&File::open(folder).ok()?).ok();
        let own = self.0.metadata().ok()?.ino();
        let is_member = |process: &u32| {
            std::fs::metadata(format!("/proc/{process}/ns/pid")).is_ok_and(|it| it.ino() == own)
        };
        list("/proc")?
            .into_iter()
            .rev()
            .filter(is_member)
            .flat_map(|process| list(&format!("/proc/{process}/task")).unwrap_or_default())
            .filter_map(|thread| TaskStatus::read(thread).ok())
            .find(|status| status.ns_thread.last() == Some(&number))
            .map(|status| status.process)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_ways_find_a_process_by_any_of_its_threads() {
        let own = std::process::id();
        let thread = std::fs::read_link("/proc/thread-self").unwrap();
        let thread = thread.file_name().unwrap().to_str().unwrap().parse().unwrap();
        let namespace = PidNamespace::of(own).unwrap();
        for (number, process) in [(own, Some(own)), (thread, Some(own)), (5_000_000, None)] {
            assert_eq!(namespace.process(number).ok(), process);
            assert_eq!(namespace.search(number), process);
        }
    }
}
