//! The folder of a kept upper layer: whether it is new or left by an earlier server, and whether its file
//! system can keep one.

use super::marks::Mark;
use super::recover;
use crate::config::{ConfigError, Image, ShareMode, TreeConfig};
use dvs_sys::hostfile;
use std::fmt::Write as _;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

/// The link that says that the layout is complete, and for which configuration. A link, because its text
/// comes into being with its name: nothing is synced for it, and the journal of the host's file system
/// keeps it behind all that was made before.
pub(super) const READY: &str = "ready";
/// How its text begins.
const HEAD: &str = "dvs tree 1 ";

fn reason(config: &TreeConfig, reason: &'static str) -> ConfigError {
    ConfigError::Kept { path: config.upper.clone(), reason }
}

pub(super) fn failed(path: &Path, error: std::io::Error) -> ConfigError {
    ConfigError::Folder { what: "state folder", path: path.to_owned(), error }
}

/// What must be the same for the marks to mean the same: the lower layers, as a number (FNV-1a, 64 bits).
fn description(config: &TreeConfig) -> String {
    let mut text = String::new();
    let _ = match &config.image {
        Image::Host => writeln!(text, "image of the host"),
        Image::Directory(path) => writeln!(text, "image {path:?}"),
    };
    for layer in &config.layers {
        let _ = writeln!(text, "layer {layer:?}");
    }
    for share in config.shares.iter().filter(|share| share.mode == ShareMode::CopyOnWrite) {
        let _ = writeln!(text, "share {:?} {:?}", share.host, share.path);
    }
    let sum = text.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    format!("{HEAD}{sum:016x}")
}

/// Whether the folder is one that an earlier server has left. What one left that did not come to the end
/// of its layout is removed: nothing in it was ever acknowledged.
///
/// # Errors
/// A folder of another configuration or version.
pub(super) fn begin(
    config: &TreeConfig,
    folder: BorrowedFd<'_>,
    only_look: bool,
) -> Result<bool, ConfigError> {
    let path = config.upper.join(READY);
    let text = std::fs::read_link(&path).map(|text| text.to_string_lossy().into_owned());
    match text {
        Ok(text) if text == description(config) => Ok(true),
        Ok(text) if text.starts_with(HEAD) => Err(reason(
            config,
            "it was made for another image or other shared folders; give the same ones, or remove it",
        )),
        Ok(_) => Err(reason(
            config,
            "another version of dvs has made it; use that one, or remove the folder",
        )),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && !only_look => {
            recover::empty(folder)
                .map_err(|errno| failed(&config.upper, std::io::Error::from_raw_os_error(errno)))?;
            Ok(false)
        }
        Err(error) => Err(failed(&path, error)),
    }
}

/// Checks in an empty folder that its file system has what marks need.
///
/// # Errors
/// It has not, or the disk refuses.
pub fn check_support(folder: &Path) -> Result<(), ConfigError> {
    let work = std::fs::File::open(folder).map_err(|error| failed(folder, error))?;
    let work = work.as_fd();
    let try_all = || -> Result<(), dvs_sys::error::SysError> {
        let (file, moved) = (c"try-file", c"try-moved");
        let made = hostfile::create_at(work, file, libc::O_RDWR, 0o600)?;
        let mark = Mark { number: Some(1), ..Mark::default() };
        mark.write(made.as_fd())
            .map_err(|errno| dvs_sys::error::SysError::new("setxattr", errno))?;
        hostfile::rename_at(work, file, work, moved, libc::RENAME_WHITEOUT)?;
        hostfile::unlink_at(work, file, false)?;
        hostfile::unlink_at(work, moved, false)
    };
    let tried = try_all();
    if tried.is_err() {
        let _ = recover::empty(work);
    }
    tried.map_err(|error| match error.errno {
        libc::EOPNOTSUPP | libc::EINVAL | libc::EPERM => ConfigError::CannotKeep(folder.into()),
        _ => failed(folder, error.into()),
    })
}

/// The layout is complete.
///
/// # Errors
/// As `symlink(2)`.
pub(super) fn finish(config: &TreeConfig) -> Result<(), ConfigError> {
    let path = config.upper.join(READY);
    std::os::unix::fs::symlink(description(config), &path).map_err(|error| failed(&path, error))
}
