//! The offset of an open file, held still while another node uses it (`fuse/borrowing.rs`).
//!
//! A kernel locks the offset during `read`, `write` and `lseek`; and `lseek(SEEK_DATA)` asks the file system, and sets it
//! to the answer. So the lender seeks to a secret place, and the mount answers when the offset is back. Programs that
//! share the open file wait meanwhile as for a slow write.

use crate::client::Client;
use std::collections::HashMap;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::Mutex;

/// Most files whose offset is lent; each takes two threads.
const MAX_LOANS: usize = 64;

/// Is given the offset and returns the new one; `None`: the borrower is lost.
pub type Lend = Box<dyn FnOnce(u64) -> Option<u64> + Send>;

/// A seek that is on its way through the kernel.
pub(crate) struct Seek {
    secret: u64,
    /// The lender's, which waits.
    descriptor: i32,
    pub(crate) lend: Lend,
}

/// By the numbers of their files. One for each: the kernel locks the file, too, and a second borrower had better go on
/// without a loan than wait.
#[derive(Default)]
pub(crate) struct Lending(Mutex<HashMap<u64, Option<Seek>>>);

impl Lending {
    /// The seek to this place of a file, if it is a lender's.
    pub(crate) fn take(&self, number: u64, place: u64) -> Option<Seek> {
        self.0.lock().unwrap().get_mut(&number)?.take_if(|seek| seek.secret == place)
    }
}

impl Seek {
    /// Offset and flags of the open file.
    pub(crate) fn state(&self) -> Option<(u64, u32)> {
        descriptor_state(self.descriptor)
    }
}

/// Offset and flags of a descriptor of this process. This asks no file system, and takes no lock.
pub(crate) fn descriptor_state(descriptor: i32) -> Option<(u64, u32)> {
    dvs_sys::task::parse_fdinfo(&std::fs::read(format!("/proc/self/fdinfo/{descriptor}")).ok()?)
}

impl Client {
    /// Keeps everybody from the offset of a file that is open in this client's mount, while `lend` runs on another
    /// thread. Where that cannot be, `lend` is dropped. `number`: of the file's inode.
    pub fn lend_offset(&self, file: &File, number: u64, lend: Lend) {
        let descriptor = file.as_raw_fd();
        // Behind the end of any file, so that no other file system moves the offset.
        let secret = 1 << 62 | rand::random::<u64>() >> 2;
        let mut loans = self.lending.0.lock().unwrap();
        if loans.len() >= MAX_LOANS || loans.contains_key(&number) {
            return;
        }
        loans.insert(number, Some(Seek { secret, descriptor, lend }));
        drop(loans);
        let _ = dvs_sys::pipe::seek(file, secret, libc::SEEK_DATA);
        let unused = self.lending.0.lock().unwrap().remove(&number);
        drop(unused);
    }
}
