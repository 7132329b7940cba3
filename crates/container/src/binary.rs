//! The binary that keepers run from.
//!
//! Programs of a container can see processes of ours that run from it, and through `/proc/PID/exe` such a program
//! has overwritten a host's runtime before (CVE-2019-5736). Ours cannot be looked at like that; but one protection
//! is not enough here. So keepers run from a file that nobody in a container can write, whatever he gets hold of:
//! - the program's own file, where it belongs to root and nobody else may write it. The host's root is nobody in
//!   any container ([`crate::ContainerSpec::validate`]), so the kernel itself refuses;
//! - else, as with a program that its user has built, a sealed copy in memory. That takes a third of a start from
//!   nothing.

use dvs_sys::{descriptor, hostfile};
use std::fs::{File, Metadata};
use std::io::{Read, Result};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt};

/// File systems on which this machine's kernel decides who may write, by the owner and mode that it shows
/// (`*_SUPER_MAGIC`): ext2 to ext4, XFS, Btrfs, F2FS, tmpfs, overlayfs, SquashFS, EROFS, ZFS. On others a server may
/// decide, by rules of its own.
const KERNELS_OWN: [u64; 9] = [
    0xef53,
    0x5846_5342,
    0x9123_683e,
    0xf2f5_2010,
    0x0102_1994,
    0x794c_7630,
    0x7371_7368,
    0xe0f5_e1e2,
    0x2fc1_2fc1,
];

/// The running program, out of the guests' reach.
///
/// # Errors
/// What reading the own binary and writing memory give.
pub fn own() -> Result<OwnedFd> {
    let file = File::open("/proc/self/exe")?;
    let system = hostfile::file_system(file.as_fd())?.magic;
    if KERNELS_OWN.contains(&system) && is_roots_alone(&file.metadata()?) {
        return Ok(file.into());
    }
    // Debug information, which is not loaded, is many times as long as the rest.
    let length = loaded_length(&file)?;
    Ok(descriptor::sealed_copy(c"dvs-keeper", file.take(length))?)
}

/// Whether only root may write a file. (Where it has a list of rights, the group's bits are what that grants at
/// most, see acl(5).)
fn is_roots_alone(file: &Metadata) -> bool {
    file.uid() == 0 && file.mode() & 0o022 == 0
}

/// How much of an executable its program headers tell to load (elf(5)); all of it where that cannot
/// be told.
///
/// # Errors
/// What reading it gives.
pub fn loaded_length(file: &File) -> Result<u64> {
    let all = file.metadata()?.len();
    let mut head = [0; 64];
    file.read_exact_at(&mut head, 0)?;
    let word = |bytes: &[u8], at: usize| {
        let word = bytes.get(at..at + 8).and_then(|word| word.try_into().ok());
        word.map_or(0, u64::from_le_bytes)
    };
    let half = |at: usize| word(&head, at) & 0xffff;
    let (offset, size, count) = (word(&head, 32), half(54), half(56));
    if !head.starts_with(b"\x7fELF\x02\x01") || size != 56 || count > 64 {
        return Ok(all);
    }
    let mut headers = vec![0; usize::try_from(size * count).unwrap_or(0)];
    file.read_exact_at(&mut headers, offset)?;
    let ends =
        headers.chunks_exact(56).map(|header| word(header, 8).saturating_add(word(header, 32)));
    Ok(ends.max().filter(|end| *end > 0).map_or(all, |end| end.min(all)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn only_files_that_root_alone_may_write_are_out_of_reach() {
        let file = tempfile::tempfile().unwrap();
        let mut answers = Vec::new();
        for mode in [0o755, 0o775, 0o757] {
            file.set_permissions(std::fs::Permissions::from_mode(mode)).unwrap();
            answers.push(is_roots_alone(&file.metadata().unwrap()));
        }
        assert_eq!(answers, [file.metadata().unwrap().uid() == 0, false, false]);
    }

    #[test]
    fn the_own_binary_cannot_be_written_by_others() {
        let binary = File::from(own().unwrap());
        let sealed =
            descriptor::seals(binary.as_fd()).is_ok_and(|seals| seals & libc::F_SEAL_WRITE != 0);
        assert!(sealed || is_roots_alone(&binary.metadata().unwrap()));
        let mut head = [0; 4];
        binary.read_exact_at(&mut head, 0).unwrap();
        assert_eq!(&head, b"\x7fELF");
    }
}
