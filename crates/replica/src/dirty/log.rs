//! The file that stores a [`History`].
//!
//! It starts with [`MAGIC`]. Each record is followed by a CRC-32 of all records so far, so reading stops at a torn one.
//! A log that cannot be written is deleted, which only makes the next comparison a full one.

use super::history::{History, Record, Run};
use super::regions::Region;
use crate::change::encode;
use dvs_api::sync::lock;
use dvs_store::durable;
use dvs_store::replicas::{DIRTY_LOG, LocalCopy, Position};
use std::fs::File;
use std::io::{ErrorKind, Result};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

const MAGIC: &[u8] = b"DVS dirty log 1\n";
/// The file grows by so many zeros at once, so that most syncs change no metadata.
const GROWTH: usize = 64 << 10;

/// Must not outlive the lock on its copy.
#[derive(Debug)]
pub(crate) struct DirtyLog(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    root: File,
    state: Mutex<State>,
    flushed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    folder: PathBuf,
    history: History,
    /// `None` until the next checkpoint if there is no usable log.
    file: Option<File>,
    length: usize,
    allocated: usize,
    checksum: u32,
    /// The length at the last sync.
    synced: usize,
    /// The first of the consecutive checkpoints that were passed.
    first: Option<Position>,
    /// What the next flush of the file system establishes, and whether older history may then go.
    unflushed: Option<(Run, bool)>,
    is_flushing: bool,
    is_closed: bool,
}

fn chain(checksum: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(checksum);
    hasher.update(bytes);
    hasher.finalize()
}

impl DirtyLog {
    pub(crate) fn open(copy: &LocalCopy) -> Result<DirtyLog> {
        let mut state = State { folder: copy.folder.clone(), ..State::default() };
        match std::fs::read(copy.folder.join(DIRTY_LOG)) {
            Ok(bytes) if bytes.starts_with(MAGIC) => {
                state.load(&bytes).or_else(|_| state.delete())?;
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            _ => state.delete()?,
        }
        let intents = state.history.intents.clone();
        intents
            .iter()
            .try_for_each(|(path, region)| state.append(Record::Mark(path.into(), region)))?;
        state.complete()?;
        let root = File::open(copy.root())?;
        Ok(DirtyLog(Arc::new(Shared { root, state: Mutex::new(state), flushed: Condvar::new() })))
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&History) -> T) -> T {
        read(&lock(&self.0.state).history)
    }

    /// Appends a mark. It survives the end of this process, and a power cut after [`DirtyLog::sync`].
    pub(crate) fn mark(&self, path: &[u8], region: Region) -> Result<()> {
        let mut state = lock(&self.0.state);
        if state.history.has_mark(path, region) {
            return Ok(());
        }
        state.append(Record::Mark(path.into(), region))
    }

    pub(crate) fn intend(&self, path: &[u8], region: Region) -> Result<()> {
        lock(&self.0.state).append(Record::Intent(path.into(), region))
    }

    pub(crate) fn sync(&self) -> Result<()> {
        lock(&self.0.state).sync()
    }

    /// Passes a checkpoint, and flushes the file system in the background. The folder must be in the checkpoint's state.
    pub(crate) fn checkpoint(&self, position: Position, may_prune: bool) -> Result<()> {
        let mut state = lock(&self.0.state);
        state.append(Record::Passed(position))?;
        if state.file.is_none() || state.length > 2 * state.history.bytes() + 4 * GROWTH {
            state.rewrite().or_else(|_| state.delete())?;
        }
        let first = *state.first.get_or_insert(position);
        state.unflushed = Some((Run { first, last: position }, may_prune));
        if !state.is_flushing {
            let shared = Arc::clone(&self.0);
            std::thread::Builder::new().name("checkpoint".into()).spawn(move || shared.flush())?;
            state.is_flushing = true;
        }
        Ok(())
    }

    /// Waits until the checkpoints so far are durable.
    pub(crate) fn await_checkpoints(&self) {
        let waited = self.0.flushed.wait_while(lock(&self.0.state), |it| it.is_flushing);
        drop(waited.unwrap_or_else(PoisonError::into_inner));
    }

    /// The copy may skip checkpoints from now on.
    pub(crate) fn end_run(&self) {
        lock(&self.0.state).first = None;
    }

    /// Writes nothing more. The folder must not change afterwards.
    pub(crate) fn close(&self) {
        let mut state = lock(&self.0.state);
        if !std::mem::replace(&mut state.is_closed, true) {
            // Intents that stay only widen the next comparison.
            let _ = state.complete();
        }
    }
}

#[cfg(test)]
impl DirtyLog {
    /// Loses what was not synced.
    pub(crate) fn cut_power(&self) {
        let mut state = lock(&self.0.state);
        state.is_closed = true;
        state.file.as_ref().unwrap().set_len(state.synced as u64).unwrap();
    }
}

impl Drop for DirtyLog {
    fn drop(&mut self) {
        self.close();
    }
}

impl Shared {
    fn flush(&self) {
        let mut state = lock(&self.state);
        while let Some((run, may_prune)) = state.unflushed.take() {
            drop(state);
            let flushed = dvs_sys::hostfile::sync_file_system(self.root.as_fd());
            state = lock(&self.state);
            if let Err(error) = flushed {
                crate::write_errors::record(&state.folder, &error.into());
            }
            if state.is_closed {
                break;
            }
            // After an error of write-back, any file may lack data.
            let record = flushed.map_or(Record::Mark(b"".as_slice().into(), Region::Tree), |()| {
                Record::Flushed(run)
            });
            if let Err(error) = state.append(record).and_then(|()| state.sync()) {
                log::warn!("the dirty log in {}: {error}", state.folder.display());
            }
            if may_prune {
                state.history.prune();
            }
        }
        state.is_flushing = false;
        self.flushed.notify_all();
    }
}

impl State {
    fn load(&mut self, bytes: &[u8]) -> Result<()> {
        let mut rest = &bytes[MAGIC.len()..];
        self.checksum = chain(0, MAGIC);
        while let Ok((record, after)) = postcard::take_from_bytes::<Record<'_>>(rest)
            && let checksum = chain(self.checksum, &rest[..rest.len() - after.len()])
            && let Some(next) = after.strip_prefix(&checksum.to_le_bytes())
        {
            self.history.apply(record);
            (self.checksum, rest) = (checksum, next);
        }
        self.reopen(bytes.len() - rest.len())
    }

    fn reopen(&mut self, length: usize) -> Result<()> {
        let file = File::options().write(true).open(self.folder.join(DIRTY_LOG))?;
        file.set_len(length as u64)?;
        (self.file, self.length, self.allocated) = (Some(file), length, length);
        Ok(())
    }

    fn rewrite(&mut self) -> Result<()> {
        let (mut bytes, mut checksum) = (MAGIC.to_vec(), chain(0, MAGIC));
        for record in self.history.records().iter().map(encode) {
            checksum = chain(checksum, &record);
            bytes.extend(record.into_iter().chain(checksum.to_le_bytes()));
        }
        durable::replace(&self.folder, DIRTY_LOG, &bytes)?;
        (self.checksum, self.synced) = (checksum, bytes.len());
        self.reopen(bytes.len())
    }

    fn delete(&mut self) -> Result<()> {
        self.history.invalidate();
        durable::remove(&self.folder, DIRTY_LOG).map(|()| self.file = None)
    }

    fn complete(&mut self) -> Result<()> {
        if self.history.intents.is_empty() { Ok(()) } else { self.append(Record::Complete) }
    }

    fn append(&mut self, record: Record<'_>) -> Result<()> {
        if let Some(file) = &self.file {
            let mut bytes = encode(&record);
            let (checksum, end) = (chain(self.checksum, &bytes), self.length + bytes.len() + 4);
            bytes.extend(checksum.to_le_bytes());
            if end > self.allocated {
                bytes.resize(bytes.len() + GROWTH, 0);
            }
            match file.write_all_at(&bytes, self.length as u64) {
                Ok(()) => {
                    self.allocated = self.allocated.max(self.length + bytes.len());
                    (self.length, self.checksum) = (end, checksum);
                }
                Err(_) => self.delete()?,
            }
        }
        self.history.apply(record);
        Ok(())
    }

    fn sync(&mut self) -> Result<()> {
        if self.synced != self.length
            && self.file.as_ref().is_some_and(|it| it.sync_data().is_err())
        {
            self.delete()?;
        }
        self.synced = self.length;
        Ok(())
    }
}
