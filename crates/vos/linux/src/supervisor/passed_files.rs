//! Proxy files that a program sends with `SCM_RIGHTS`.
//!
//! The receiver may not trap `lseek`, and would get an outdated offset from its kernel. So the sender's descriptor is
//! replaced by an unseekable one before the call proceeds.

use super::Personality;
use super::seeks::is_proxy;
use dvs_sys::seccomp::Notification;
use dvs_sys::task::{self, read_memory};
use std::os::fd::{AsFd, OwnedFd};

/// Returns an unseekable descriptor for the same open file, `None` if the file needs none, or an errno.
pub(super) type MakeUnseekable = Box<dyn Fn(OwnedFd) -> Result<Option<OwnedFd>, i32> + Send + Sync>;

/// Sizes of `struct msghdr`, `struct mmsghdr` and `struct cmsghdr`.
const HEADER: usize = 56;
const BATCH_ENTRY: usize = 64;
const CONTROL_HEADER: usize = 16;
/// `UIO_MAXIOV`.
const MAX_MESSAGES: u32 = 1024;
/// The default of `net.core.optmem_max`.
const MAX_CONTROL: u64 = 128 << 10;

fn word(bytes: &[u8], at: usize) -> Option<u64> {
    bytes.get(at..)?.first_chunk().map(|it| u64::from_ne_bytes(*it))
}

/// The descriptors in a control buffer.
fn descriptors(mut control: &[u8]) -> Vec<i32> {
    const RIGHTS: u64 = (libc::SCM_RIGHTS as u64) << 32 | libc::SOL_SOCKET as u64;
    let mut found = Vec::new();
    while let Some(length) = word(control, 0).map(|it| it as usize)
        && let Some(data) = control.get(CONTROL_HEADER..length)
    {
        if word(control, 8) == Some(RIGHTS) {
            found.extend(data.as_chunks().0.iter().map(|it| i32::from_ne_bytes(*it)));
        }
        control = control.get(length.next_multiple_of(8)..).unwrap_or_default();
    }
    found
}

/// The proxy files that a `sendmsg` or `sendmmsg` passes. The kernel refuses memory that cannot be read.
fn passed_proxies(call: &Notification) -> Vec<i32> {
    let read = |address, length| {
        let mut bytes = vec![0; length];
        (length > 0 && read_memory(call.pid, address, &mut bytes).is_ok()).then_some(bytes)
    };
    let control = |index: u64| {
        let header = read(call.arguments[1].wrapping_add(index * BATCH_ENTRY as u64), HEADER)?;
        read(word(&header, 32)?, word(&header, 40)?.min(MAX_CONTROL) as usize)
    };
    let is_batch = i64::from(call.number) == libc::SYS_sendmmsg;
    let count = if is_batch { (call.arguments[2] as u32).min(MAX_MESSAGES) } else { 1 };
    let passed = (0..count.into()).filter_map(control).flat_map(|it| descriptors(&it));
    passed.filter(|number| is_proxy(call.pid, *number)).collect()
}

impl Personality {
    /// Sets how proxy files are replaced. Without it, passing one fails.
    pub fn set_file_replacer(&self, replacer: MakeUnseekable) {
        let _ = self.make_unseekable.set(replacer);
    }

    /// Lets the call proceed unless it passes a proxy file; false if it does.
    pub(super) fn send_at_once(&self, call: &Notification) -> bool {
        let passes_none = passed_proxies(call).is_empty();
        if passes_none {
            let _ = self.listener.proceed(call.id);
        }
        passes_none
    }

    pub(super) fn send_proxies(&self, call: &Notification) {
        let replace = |number| {
            let file = self.last_caller.duplicate(call.pid, number).ok_or(libc::EBADF)?;
            let Some(file) = self.make_unseekable.get().ok_or(libc::EOPNOTSUPP)?(file)? else {
                return Ok(());
            };
            let info = task::text(call.pid, &format!("fdinfo/{number}")).map_err(|it| it.errno)?;
            let (_, flags) = task::parse_fdinfo(&info).ok_or(libc::EIO)?;
            let close_on_exec = flags & libc::O_CLOEXEC.cast_unsigned() != 0;
            let added =
                self.listener.add_descriptor(call.id, file.as_fd(), Some(number), close_on_exec);
            added.map(drop).map_err(|error| error.errno)
        };
        let _ = match passed_proxies(call).into_iter().try_for_each(replace) {
            Ok(()) => self.listener.proceed(call.id),
            Err(errno) => self.listener.fail(call.id, errno),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{Rng, SeedableRng};

    fn message(kind: i32, data: &[i32]) -> Vec<u8> {
        let words = [16 + 4 * data.len() as i32, 0, libc::SOL_SOCKET, kind].into_iter();
        let mut bytes =
            Vec::from_iter(words.chain(data.iter().copied()).flat_map(i32::to_ne_bytes));
        bytes.resize(bytes.len().next_multiple_of(8), 0);
        bytes
    }

    #[test]
    fn descriptors_are_found_among_other_control_messages() {
        let rights = |numbers| message(libc::SCM_RIGHTS, numbers);
        let control =
            [rights(&[7]), message(libc::SCM_CREDENTIALS, &[1, 2, 3]), rights(&[8, 9])].concat();
        assert_eq!(descriptors(&control), [7, 8, 9]);
        assert_eq!(descriptors(&control[..20]), [7], "the last padding is optional");
        let mut random = rand::rngs::StdRng::seed_from_u64(1);
        for _ in 0..10_000 {
            let mut damaged = control[..random.random_range(1..=control.len())].to_vec();
            let at = random.random_range(0..damaged.len());
            damaged[at] = random.random();
            assert!(descriptors(&damaged).len() <= damaged.len() / 4);
        }
    }
}
