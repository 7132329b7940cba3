//! Resource limits (getrlimit(2)) of programs that come from hosts with other limits than this one:
//! some of the kernel's defaults depend on a machine's memory, so two hosts hardly ever agree.

use crate::process::prlimit;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::OnceLock;

/// Linux's resource limits, `RLIMIT_CPU` (0) to `RLIMIT_RTTIME` (15).
const RESOURCES: u32 = 16;

/// Lets this process, and those that it makes, have any hard limit, as far as it may (root may). Its
/// soft limits stay.
pub fn raise_hard() {
    // No more open files than this (proc(5)).
    let files = std::fs::read_to_string("/proc/sys/fs/nr_open").ok();
    let files = files.and_then(|text| text.trim().parse().ok());
    for resource in 0..RESOURCES {
        let most =
            if resource == libc::RLIMIT_NOFILE { files } else { Some(libc::RLIM64_INFINITY) };
        if let (Some(most), Ok((soft, hard))) = (most, prlimit(0, resource, None))
            && most > hard
        {
            // An ordinary user keeps what it has: see `attainable`.
            let _ = prlimit(0, resource, Some((soft, most)));
        }
    }
}

/// Limits (`RLIMIT_*`, soft, hard) that a child of this process can have: those that are wanted, but
/// no higher than this process's own hard limits were when this was first asked.
#[must_use]
pub fn attainable(wanted: &[(u32, u64, u64)]) -> Vec<(u32, u64, u64)> {
    static OWN: OnceLock<Vec<u64>> = OnceLock::new();
    let own = OWN.get_or_init(|| {
        let hard = |resource| prlimit(0, resource, None).map_or(u64::MAX, |(_, hard)| hard);
        (0..RESOURCES).map(hard).collect()
    });
    below(wanted, own)
}

/// Whether more than a tenth of this process's descriptors may still be free; `any` is an open one. A new one has the
/// lowest free number (`open(2)`).
#[must_use]
pub fn has_spare_descriptors(any: BorrowedFd<'_>) -> bool {
    let limit = prlimit(0, libc::RLIMIT_NOFILE, None).map_or(u64::MAX, |(soft, _)| soft);
    any.try_clone_to_owned()
        .is_ok_and(|next| u64::from(next.as_raw_fd().unsigned_abs()) < limit - limit / 10)
}

fn below(wanted: &[(u32, u64, u64)], own: &[u64]) -> Vec<(u32, u64, u64)> {
    let limit = |(resource, soft, hard): &(u32, u64, u64)| {
        let most = own.get(*resource as usize).copied().unwrap_or(u64::MAX);
        (*resource, (*soft).min(most), (*hard).min(most))
    };
    wanted.iter().take(RESOURCES as usize).map(limit).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_limit_is_above_what_the_process_may_give() {
        let own = [100, 200];
        let wanted = [(0, 50, 80), (1, 300, 400), (9, 7, 8)];
        assert_eq!(below(&wanted, &own), [(0, 50, 80), (1, 200, 200), (9, 7, 8)]);
        let (_, own) = prlimit(0, libc::RLIMIT_NOFILE, None).unwrap();
        let all = (libc::RLIMIT_NOFILE, u64::MAX, u64::MAX);
        assert_eq!(attainable(&[all]), [(libc::RLIMIT_NOFILE, own, own)]);
    }
}
