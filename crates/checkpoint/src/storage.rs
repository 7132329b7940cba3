//! The extra steps for a dump that is stored, because files and clocks change until it is restored.

use crate::error::{Result, failed, shown};
use crate::image::{Backing, FileKind, Image};
use crate::tracee::{DATA, Tracee, syscall};
use crate::{Frozen, Restorer};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::collections::BTreeSet;

/// The size and modification time of a file that is mapped privately, as a library is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint {
    path: ByteBuf,
    size: u64,
    modified: [u64; 2],
}

fn fingerprint(tracee: &Tracee, path: &[u8]) -> Result<Fingerprint> {
    syscall!(tracee, SYS_stat, tracee.put_string(path)?, DATA)
        .map_err(|error| failed(format!("{}: {error}", shown(path))))?;
    let stat: [u64; 13] = tracee.words(DATA)?;
    Ok(Fingerprint { path: path.to_vec().into(), size: stat[6], modified: [stat[11], stat[12]] })
}

impl Frozen {
    /// Writes shared file mappings back, and describes the files that are mapped privately.
    ///
    /// # Errors
    /// A file cannot be written or examined.
    pub fn sync_files(&self) -> Result<Vec<Fingerprint>> {
        let mut private = BTreeSet::new();
        for (tracee, mappings) in self.mappings() {
            for mapping in mappings {
                match &mapping.backing {
                    Backing::File { may_write: true, .. } => {
                        syscall!(
                            tracee,
                            SYS_msync,
                            mapping.range.start,
                            mapping.range.end - mapping.range.start,
                            libc::MS_SYNC
                        )?;
                    }
                    Backing::File { file, shared: false, .. } => drop(private.insert(&file.path)),
                    _ => {}
                }
            }
        }
        private.into_iter().map(|path| fingerprint(self.root(), path)).collect()
    }

    /// The paths of the files on which the image of this tree has locks, if `is_wanted` accepts them. Syncs the
    /// files that the tree can write there, because buffered writes would change their times later.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn locked_files(
        &self,
        image: &Image,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<Vec<Vec<u8>>> {
        let (mut locked, mut writable) = (Vec::new(), Vec::new());
        for ((tracee, _), process) in self.mappings().zip(&image.processes) {
            for descriptor in &process.descriptors {
                let open = &image.files[descriptor.file];
                let FileKind::Named(file) = &open.kind else { continue };
                if !is_wanted(&file.path) {
                    continue;
                }
                if process.locks.iter().any(|lock| lock.number == descriptor.number) {
                    locked.push(file.path.to_vec());
                }
                if open.flags & libc::O_ACCMODE != libc::O_RDONLY {
                    writable.push((tracee, descriptor.number));
                }
            }
        }
        for (tracee, number) in writable.into_iter().filter(|_| !locked.is_empty()) {
            syscall!(tracee, SYS_fdatasync, number)?;
        }
        Ok(locked)
    }

    /// `CLOCK_MONOTONIC` and `CLOCK_BOOTTIME` as the processes see them, in nanoseconds.
    ///
    /// # Errors
    /// The root was killed.
    pub fn clocks(&self) -> Result<(i64, i64)> {
        let read = |clock: i32| -> Result<i64> {
            syscall!(self.root(), SYS_clock_gettime, clock, DATA)?;
            let [seconds, nanoseconds] = self.root().words(DATA)?;
            Ok((seconds * 1_000_000_000 + nanoseconds).cast_signed())
        };
        Ok((read(libc::CLOCK_MONOTONIC)?, read(libc::CLOCK_BOOTTIME)?))
    }
}

impl Restorer<'_> {
    /// Checks that the files from [`Frozen::sync_files`] are unchanged.
    ///
    /// # Errors
    /// One is missing or has changed.
    pub fn check_files(&self, files: &[Fingerprint]) -> Result<()> {
        match files.iter().find(|file| fingerprint(self.root(), &file.path).as_ref() != Ok(file)) {
            Some(file) => Err(failed(format!(
                "{} has changed since the checkpoint was created",
                shown(&file.path)
            ))),
            None => Ok(()),
        }
    }
}
