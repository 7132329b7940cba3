//! The periodic checkpoint of a container, in the folder of a backup's copy. Nothing here outlives a reboot.
//!
//! `periodic-1` holds logs of pages, each named after its first checkpoint; checkpoints that are arriving, each under its
//! number; and the last complete one, in `current`. That has a link to its log.

use crate::checkpoints::{MOVING, PAGES};
use crate::folders::remove_tree;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

const CURRENT: &str = "current";
const STAMP: &str = "stamp.json";

/// Orders commits and claims.
static EXCLUSIVE: Mutex<()> = Mutex::new(());

/// Identifies a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// That of the container's files. Each run has its own.
    pub epoch: u64,
    /// Its time in nanoseconds since 1970, and the savepoint of its files.
    pub number: u64,
    /// The number of the first checkpoint in its log of pages.
    pub log: u64,
}

/// The checkpoints of one container.
#[derive(Debug, Clone)]
pub struct Periodic(PathBuf);

impl Periodic {
    /// Those of the container with this id.
    #[must_use]
    pub fn of(state: &Path, id: u64) -> Periodic {
        Periodic(crate::replicas::folder(state, id).join("periodic-1"))
    }

    fn log_path(&self, log: u64) -> PathBuf {
        self.0.join(format!("{PAGES}-{log}"))
    }

    /// How many bytes of a log are here.
    #[must_use]
    pub fn log_length(&self, log: u64) -> u64 {
        self.log_path(log).metadata().map_or(0, |it| it.len())
    }

    /// The state folder of a checkpoint that is being made or received. Its name there is [`MOVING`].
    #[must_use]
    pub fn draft(&self, number: u64) -> PathBuf {
        self.0.join(number.to_string())
    }

    /// The folder with the files of that checkpoint.
    #[must_use]
    pub fn draft_files(&self, number: u64) -> PathBuf {
        self.draft(number).join("checkpoints").join(MOVING)
    }

    /// Removes what failed attempts have left, and opens the log of a checkpoint that is arriving.
    ///
    /// # Errors
    /// The copy does not exist, or cannot be written.
    pub fn begin(&self, stamp: Stamp) -> io::Result<File> {
        if !self.0.exists() {
            std::os::unix::fs::DirBuilderExt::mode(&mut fs::DirBuilder::new(), 0o700)
                .create(&self.0)?;
        }
        self.keep_only(stamp.log)?;
        fs::create_dir_all(self.draft_files(stamp.number))?;
        File::options().write(true).create(true).truncate(false).open(self.log_path(stamp.log))
    }

    fn keep_only(&self, log: u64) -> io::Result<()> {
        let _exclusive = dvs_api::sync::lock(&EXCLUSIVE);
        for path in fs::read_dir(&self.0)?.flatten().map(|it| it.path()) {
            if !path.ends_with(CURRENT) && !path.ends_with("claimed") && path != self.log_path(log)
            {
                if path.is_dir() { remove_tree(&path) } else { fs::remove_file(&path) }?;
            }
        }
        Ok(())
    }

    /// Makes a checkpoint that has arrived whole the current one.
    ///
    /// # Errors
    /// The folder cannot be written. The previous checkpoint stays.
    pub fn commit(&self, stamp: Stamp) -> io::Result<()> {
        let (draft, current) = (self.draft(stamp.number), self.0.join(CURRENT));
        fs::hard_link(self.log_path(stamp.log), self.draft_files(stamp.number).join(PAGES))?;
        fs::write(draft.join(STAMP), serde_json::to_vec(&stamp)?)?;
        let _exclusive = dvs_api::sync::lock(&EXCLUSIVE);
        if !current.exists() {
            return fs::rename(draft, current);
        }
        let (top, name) = (File::open(&self.0)?, std::ffi::CString::new(stamp.number.to_string())?);
        let top = std::os::fd::AsFd::as_fd(&top);
        dvs_sys::hostfile::rename_at(top, &name, top, c"current", libc::RENAME_EXCHANGE)?;
        remove_tree(&draft)
    }

    /// The stamp of the current checkpoint.
    #[must_use]
    pub fn current(&self) -> Option<Stamp> {
        serde_json::from_slice(&fs::read(self.0.join(CURRENT).join(STAMP)).ok()?).ok()
    }

    /// Takes the current checkpoint out of the reach of a former home. Returns its stamp and its state folder.
    #[must_use]
    pub fn claim(&self) -> Option<(Stamp, PathBuf)> {
        let _exclusive = dvs_api::sync::lock(&EXCLUSIVE);
        let (stamp, claimed) = (self.current()?, self.0.join("claimed"));
        remove_tree(&claimed).and_then(|()| fs::rename(self.0.join(CURRENT), &claimed)).ok()?;
        Some((stamp, claimed))
    }

    /// Removes everything.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub fn clear(&self) -> io::Result<()> {
        remove_tree(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn an_incomplete_checkpoint_leaves_the_current_one_whole() {
        let state = tempfile::tempdir().unwrap();
        fs::create_dir_all(crate::replicas::folder(state.path(), 1)).unwrap();
        let periodic = Periodic::of(state.path(), 1);
        let [first, second, cut, again] =
            [(1, 1), (2, 1), (3, 3), (4, 4)].map(|(number, log)| Stamp { epoch: 7, number, log });
        for stamp in [first, second] {
            periodic.begin(stamp).unwrap().write_all(b"pages").unwrap();
            periodic.commit(stamp).unwrap();
        }
        for stamp in [cut, again] {
            periodic.begin(stamp).unwrap().write_all(b"half").unwrap();
        }
        assert_eq!(
            fs::read_dir(&periodic.0).unwrap().count(),
            3,
            "one draft with its log, and the current one"
        );
        let (stamp, folder) = periodic.claim().unwrap();
        let pages = fs::read(folder.join("checkpoints").join(MOVING).join(PAGES)).unwrap();
        assert_eq!((stamp, &pages[..], periodic.current()), (second, &b"pages"[..], None));
    }
}
