//! Finding a process by the number that it has in another pid namespace (pid_namespaces(7)).

use crate::error::{Result, SysError, check};
use crate::task::{TaskStatus, numbers};
use std::collections::HashMap;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::sync::{Mutex, PoisonError};

/// `ioctl_nsfs(2)`, Linux 6.11.
const NS_GET_TGID_FROM_PIDNS: libc::c_ulong = 0x8004_b707;

/// A pid namespace below the caller's, or its own.
#[derive(Debug)]
pub struct PidNamespace {
    file: File,
    /// What the last search has met: the caller's numbers of threads by those in the namespace.
    met: Mutex<HashMap<u32, u32>>,
}

impl PidNamespace {
    /// That of a process.
    ///
    /// # Errors
    /// When the process is gone or may not be looked at.
    pub fn of(process: u32) -> std::io::Result<Self> {
        let file = File::open(format!("/proc/{process}/ns/pid"))?;
        Ok(PidNamespace { file, met: Mutex::default() })
    }

    /// The caller's number for the process that has `number` in it, or has a thread of that number.
    ///
    /// # Errors
    /// `ESRCH` if there is none.
    pub fn process(&self, number: u32) -> Result<u32> {
        // SAFETY: an ioctl that takes and returns plain numbers.
        let answer = check("NS_GET_TGID_FROM_PIDNS", unsafe {
            libc::ioctl(self.file.as_raw_fd(), NS_GET_TGID_FROM_PIDNS, u64::from(number)).into()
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
        let own = self.file.metadata().ok()?.ino();
        let is_member = |process: &u32| {
            std::fs::metadata(format!("/proc/{process}/ns/pid")).is_ok_and(|it| it.ino() == own)
        };
        let is_wanted = |status: &TaskStatus| status.ns_thread.last() == Some(&number);
        let met = || self.met.lock().unwrap_or_else(PoisonError::into_inner);
        // Who asks for one process after the other would else read all of them for each.
        let known = met().get(&number).copied().filter(is_member);
        if let Some(status) = known.and_then(|it| TaskStatus::read(it).ok()).filter(is_wanted) {
            return Some(status.process);
        }
        let mut passed = HashMap::new();
        let found = list("/proc")?
            .into_iter()
            .rev()
            .filter(is_member)
            .flat_map(|process| list(&format!("/proc/{process}/task")).unwrap_or_default())
            .filter_map(|thread| Some((thread, TaskStatus::read(thread).ok()?)))
            .inspect(|(thread, status)| {
                passed.extend(status.ns_thread.last().map(|it| (*it, *thread)));
            })
            .find(|(_, status)| is_wanted(status));
        *met() = passed;
        found.map(|(_, status)| status.process)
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
            assert_eq!([namespace.search(number), namespace.search(number)], [process; 2]);
        }
    }
}
