//! `RWF_APPEND` and `RWF_NOAPPEND`, which FUSE does not pass on.
//!
//! A trap announces the caller to the file client and lets the call proceed. When the write arrives there, the client has
//! the call read from the waiting thread.

use super::Personality;
use super::openings::call_of_waiting;
use dvs_fs_client::{Transfer, WriteCall};
use dvs_sys::seccomp::Notification;
use dvs_sys::task::TaskMemory;

/// `UIO_MAXIOV`: the kernel refuses more buffers.
const MAX_BUFFERS: u64 = 1024;
/// The default of `fs.aio-max-nr`, which bounds a batch.
const MAX_BATCH: u64 = 65_536;
/// `IOCB_CMD_PWRITE` and `IOCB_CMD_PWRITEV`.
const PWRITE: u16 = 1;
const PWRITEV: u16 = 8;

impl Personality {
    /// Answers `pwritev2`, and `io_setup`, after which the flags are in memory where no filter sees them.
    pub(super) fn announce_writer(&self, call: &Notification) {
        let thread = (i64::from(call.number) == libc::SYS_pwritev2).then_some(call.pid);
        self.files.expect_append_flags(thread);
        let _ = self.listener.proceed(call.id);
    }
}

/// The call of a thread (its pid outside) that is about to wait for a write. `None`: it cannot be read.
#[must_use]
pub fn write_call(thread: u32) -> Option<WriteCall> {
    let (number, arguments) = call_of_waiting(thread)?;
    let argument = |index: usize| arguments.get(index).copied().unwrap_or(0);
    let memory = &mut TaskMemory::new(thread);
    let (address, count) = (argument(1), argument(2));
    Some(match number {
        libc::SYS_write | libc::SYS_pwrite64 => {
            WriteCall::Write(transfer(0, vec![(address, count)]), number != libc::SYS_write)
        }
        libc::SYS_writev | libc::SYS_pwritev => WriteCall::Write(
            transfer(0, buffers(memory, address, count)?),
            number != libc::SYS_writev,
        ),
        libc::SYS_pwritev2 => WriteCall::Write(
            transfer(argument(5), buffers(memory, address, count)?),
            argument(3) != u64::MAX,
        ),
        libc::SYS_io_submit => WriteCall::Batch(batch(memory, argument(2), argument(1))),
        libc::SYS_sendfile => WriteCall::Splice,
        libc::SYS_splice | libc::SYS_copy_file_range if argument(3) == 0 => WriteCall::Splice,
        _ => WriteCall::Other,
    })
}

fn transfer(flags: u64, buffers: Vec<(u64, u64)>) -> Transfer {
    let has = |flag: i32| flags as i32 & flag != 0;
    let appends = has(libc::RWF_APPEND | libc::RWF_NOAPPEND).then(|| has(libc::RWF_APPEND));
    Transfer { appends, buffers }
}

fn words(memory: &mut TaskMemory, address: u64, count: u64) -> Option<Vec<u64>> {
    let bytes = memory.bytes(address, usize::try_from(count).ok()? * 8).ok()?;
    Some(bytes.as_chunks().0.iter().map(|word| u64::from_ne_bytes(*word)).collect())
}

/// An array of `struct iovec`.
fn buffers(memory: &mut TaskMemory, address: u64, count: u64) -> Option<Vec<(u64, u64)>> {
    let words = words(memory, address, 2 * count.min(MAX_BUFFERS))?;
    Some(words.as_chunks().0.iter().map(|&[address, length]| (address, length)).collect())
}

/// The writes in an array of pointers to `struct iocb`. Like the kernel, this stops at the first unreadable one.
fn batch(memory: &mut TaskMemory, address: u64, count: u64) -> Vec<Transfer> {
    let read = |index: u64| {
        let block = *words(memory, address.wrapping_add(index * 8), 1)?.first()?;
        let [_, flags, command, address, count] = words(memory, block, 5)?[..] else { return None };
        Some(match command as u16 {
            PWRITE => Some(transfer(flags >> 32, vec![(address, count)])),
            PWRITEV => Some(transfer(flags >> 32, buffers(memory, address, count)?)),
            _ => None,
        })
    };
    (0..count.min(MAX_BATCH)).map_while(read).flatten().collect()
}
