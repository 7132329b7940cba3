//! Lets only one running instance append to a file.
//!
//! A claim is a lock on one byte of the kernel's executable, which every instance can open. The byte is chosen by a hash
//! of the file's path or inode number, and the lock ends with the runner.

use dvs_sys::filelock;
use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::File;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::path::Path;

/// Most claims of one instance, which has two for each file. Further ones fail with `ENOLCK`.
const MAX_CLAIMS: usize = 8192;

/// The claims of one instance.
#[derive(Default)]
pub(crate) struct Claims {
    kernel: Option<File>,
    bytes: HashSet<i64>,
}

impl Claims {
    /// Fails with `EBUSY` if another instance has the claim, or is asking for it.
    pub(crate) fn take(&mut self, kernel: &Path, key: &OsStr) -> io::Result<()> {
        let byte = (BuildHasherDefault::<DefaultHasher>::new().hash_one(key) >> 2).cast_signed();
        if self.bytes.contains(&byte) {
            return Ok(());
        }
        if self.bytes.len() >= MAX_CLAIMS {
            return Err(io::Error::from_raw_os_error(libc::ENOLCK));
        }
        let kernel = match &self.kernel {
            Some(open) => open,
            None => self.kernel.insert(File::open(kernel)?),
        };
        if !filelock::try_own_byte(kernel, byte)? {
            return Err(io::Error::from_raw_os_error(libc::EBUSY));
        }
        self.bytes.insert(byte);
        Ok(())
    }
}
