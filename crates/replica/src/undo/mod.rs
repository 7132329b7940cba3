//! A backup's undo log, with which it returns to the instant of a periodic checkpoint.
//!
//! The home marks each such instant in the stream with a *savepoint*. From the first one on, the backup stores the
//! inverse of each change before it applies it, in one file for each savepoint. Nothing here is synced: the log is void
//! after a reboot or crash, and after any change that it has not recorded.

mod inverse;

use crate::apply::Applier;
use crate::change::{Change, encode};
use dvs_api::coordination::{read_frame, write_frame};
use dvs_store::folders::remove_tree;
use inverse::Inverter;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Result, Seek, SeekFrom};
use std::path::{Path, PathBuf};

/// In a copy's folder. It holds a file for each savepoint, and the files that are named below.
const FOLDER: &str = "undo-1";
/// The epoch of the savepoints.
const EPOCH: &str = "epoch";
/// Why the earlier savepoints have been dropped.
const VOID: &str = "void";
/// The extension of an empty file that marks a savepoint after which a sync has come.
const SYNCED: &str = "synced";
/// Most bytes of all savepoints' files.
const MAX_BYTES: u64 = 1 << 30;
/// The kind of a frame that begins the inverse of one change.
const FIRST: u64 = 1;

/// The savepoints of the copy in a folder, oldest first.
fn savepoints(copy: &Path) -> Vec<u64> {
    let entries = fs::read_dir(copy.join(FOLDER)).into_iter().flatten().flatten();
    let mut all = Vec::from_iter(entries.filter_map(|it| it.file_name().to_str()?.parse().ok()));
    all.sort_unstable();
    all
}

fn path_of(copy: &Path, savepoint: u64) -> PathBuf {
    copy.join(FOLDER).join(savepoint.to_string())
}

/// Drops all savepoints of the copy in a folder.
pub(crate) fn discard(copy: &Path) -> Result<()> {
    remove_tree(&copy.join(FOLDER))
}

/// Why the copy in a folder cannot return to a savepoint. With `undoes_syncs`, acknowledged data may be given up.
#[must_use]
pub fn obstacle(copy: &Path, savepoint: u64, undoes_syncs: bool) -> Option<String> {
    let all = savepoints(copy);
    if !all.contains(&savepoint) {
        let reason = fs::read_to_string(copy.join(FOLDER).join(VOID));
        return Some(reason.unwrap_or_else(|_| "the copy has not followed its changes".into()));
    }
    let is_synced =
        |it: &u64| *it >= savepoint && path_of(copy, *it).with_extension(SYNCED).exists();
    (!undoes_syncs && all.iter().any(is_synced))
        .then(|| "a program has synced files since, and --rollback is not set".into())
}

/// Passes the frames that undo everything since a savepoint to `visit`, in order.
pub(crate) fn replay(
    copy: &Path,
    savepoint: u64,
    mut visit: impl FnMut(&[u8]) -> Result<()>,
) -> Result<()> {
    for later in savepoints(copy).into_iter().rev().take_while(|it| *it >= savepoint) {
        let (mut log, mut starts) = (BufReader::new(File::open(path_of(copy, later))?), Vec::new());
        while !log.fill_buf()?.is_empty() {
            let start = log.stream_position()?;
            starts.extend((read_frame(&mut log)?.0 == FIRST).then_some(start));
        }
        let mut end = log.stream_position()?;
        for start in starts.into_iter().rev() {
            log.seek(SeekFrom::Start(start))?;
            while log.stream_position()? < end {
                visit(&read_frame(&mut log)?.1)?;
            }
            end = start;
        }
    }
    Ok(())
}

/// The end of the log.
struct Newest {
    savepoint: u64,
    file: File,
    inverter: Inverter,
    is_synced: bool,
    /// Of all savepoints' files.
    bytes: u64,
}

/// The writing end. A failure voids the log, and never fails the stream.
pub(crate) struct Undo {
    copy: PathBuf,
    /// The stream is of the savepoints' epoch.
    is_same_epoch: bool,
    newest: Option<Newest>,
}

impl Undo {
    /// Goes on with the log of a copy that is in `epoch`, if the copy `is_intact` since it was last written.
    pub(crate) fn open(copy: &Path, epoch: u64, is_intact: bool) -> Undo {
        let stored = fs::read_to_string(copy.join(FOLDER).join(EPOCH));
        let is_same_epoch = stored.is_ok_and(|it| it == epoch.to_string());
        let mut undo = Undo { copy: copy.into(), is_same_epoch, newest: None };
        if let Some(last) = savepoints(copy).pop() {
            undo.attempt(|undo| {
                if is_intact {
                    undo.append_to(last)
                } else {
                    Err(io::Error::other("its host or daemon has restarted"))
                }
            });
        }
        undo
    }

    fn append_to(&mut self, savepoint: u64) -> Result<()> {
        let file =
            File::options().create(true).append(true).open(path_of(&self.copy, savepoint))?;
        let size = |it| path_of(&self.copy, it).metadata().map(|it| it.len());
        let bytes = savepoints(&self.copy).into_iter().map(size).sum::<Result<_>>()?;
        self.newest = Some(Newest {
            savepoint,
            file,
            inverter: Inverter::default(),
            is_synced: false,
            bytes,
        });
        Ok(())
    }

    fn attempt(&mut self, step: impl FnOnce(&mut Undo) -> Result<()>) {
        let Err(error) = step(self) else { return };
        self.newest = None;
        let folder = self.copy.join(FOLDER);
        let note = || {
            fs::create_dir(&folder)
                .and_then(|()| fs::write(folder.join(VOID), dvs_api::error::reason(&error)))
        };
        if let Err(error) = discard(&self.copy).and_then(|()| note()) {
            log::warn!("{}: {error}", folder.display());
        }
    }

    /// Begins a savepoint in `epoch`, and drops those before `oldest`.
    pub(crate) fn save(&mut self, savepoint: u64, oldest: u64, epoch: u64) {
        self.attempt(|undo| {
            if !std::mem::replace(&mut undo.is_same_epoch, true) && undo.newest.is_some() {
                discard(&undo.copy)?;
            }
            for old in savepoints(&undo.copy).into_iter().filter(|it| *it < oldest) {
                fs::remove_file(path_of(&undo.copy, old))?;
                let _ = fs::remove_file(path_of(&undo.copy, old).with_extension(SYNCED));
            }
            fs::create_dir_all(undo.copy.join(FOLDER))?;
            fs::write(undo.copy.join(FOLDER).join(EPOCH), epoch.to_string())?;
            undo.append_to(savepoint)
        });
    }

    /// Records a change that is about to be applied. A patch only makes copies of the savepoints' epoch equal.
    pub(crate) fn before(&mut self, applier: &Applier, change: &Change<'_>, is_patch: bool) {
        self.attempt(|Undo { copy, is_same_epoch, newest }| {
            let Some(Newest { savepoint, file, inverter, is_synced, bytes }) = newest else {
                return Ok(());
            };
            match change {
                Change::BeginResync => return Err(io::Error::other("the copy was out of sync")),
                Change::Sync(..) | Change::SyncAll
                    if *is_same_epoch && !std::mem::replace(is_synced, true) =>
                {
                    return fs::write(path_of(copy, *savepoint).with_extension(SYNCED), []);
                }
                _ => {}
            }
            inverter.invert(applier, change, &mut |is_first, inverse| {
                if !*is_same_epoch && !is_patch {
                    return Err(io::Error::other("another run has changed its files"));
                }
                let frame = encode(inverse);
                *bytes += frame.len() as u64;
                if *bytes > MAX_BYTES {
                    return Err(io::Error::other(format!(
                        "more than {} GiB of its files were overwritten",
                        MAX_BYTES >> 30
                    )));
                }
                write_frame(&*file, if is_first { FIRST } else { 0 }, &frame)
            })
        });
    }

    /// Follows [`Undo::before`], once the change has been applied.
    pub(crate) fn after(&mut self, applier: &Applier, change: &Change<'_>) {
        self.attempt(|undo| {
            undo.newest.iter_mut().try_for_each(|it| it.inverter.applied(applier, change))
        });
    }
}
