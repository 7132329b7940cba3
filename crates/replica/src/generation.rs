//! A copy's *generation*: the position of the last sync that it holds. It reveals a copy that was restored.
//!
//! A guest's `fsync` does not wait for this file. It is flushed within [`INTERVAL`], and at each checkpoint.

use crate::change::encode;
use dvs_api::sync::lock;
use dvs_store::replicas::{LocalCopy, Position};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::Result;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const NAME: &str = "generation";
const VERSION: u8 = 1;
const INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stamp {
    /// The generation.
    pub(crate) synced: Position,
    /// An earlier generation, which a copy in sync has had the time to store too.
    pub(crate) settled: Position,
}

/// Must not outlive the lock on its copy.
#[derive(Debug)]
pub(crate) struct Generation(Arc<(File, Mutex<State>)>);

#[derive(Debug, Default)]
struct State {
    stamp: Stamp,
    durable: Position,
    is_flushing: bool,
    is_closed: bool,
}

/// The generation of the copy in a folder. Without a readable one, it is older than any other.
#[must_use]
pub fn generation_of(folder: &Path) -> Position {
    read(folder).synced
}

/// Whether a copy is new or was wiped. One that has become empty through removals is not.
#[must_use]
pub fn is_blank(copy: &LocalCopy) -> bool {
    copy.is_empty() && generation_of(&copy.folder) == Position::default()
}

fn read(folder: &Path) -> Stamp {
    let stored: Option<(u8, Stamp, u32)> =
        std::fs::read(folder.join(NAME)).ok().and_then(|it| postcard::from_bytes(&it).ok());
    match stored {
        Some((VERSION, stamp, checksum)) if crc32fast::hash(&encode(&stamp)) == checksum => stamp,
        _ => Stamp::default(),
    }
}

fn write(file: &File, stamp: Stamp) -> Result<()> {
    file.write_all_at(&encode(&(VERSION, stamp, crc32fast::hash(&encode(&stamp)))), 0)
}

impl Generation {
    pub(crate) fn open(folder: &Path) -> Result<Generation> {
        let file =
            File::options().write(true).create(true).truncate(false).open(folder.join(NAME))?;
        let state = State { stamp: read(folder), ..State::default() };
        if file.metadata()?.len() == 0 {
            write(&file, state.stamp).and_then(|()| File::open(folder)?.sync_all())?;
        }
        Ok(Generation(Arc::new((file, Mutex::new(state)))))
    }

    pub(crate) fn stamp(&self) -> Stamp {
        lock(&self.0.1).stamp
    }

    /// The generation that is known to be on the disk.
    pub(crate) fn durable(&self) -> Position {
        lock(&self.0.1).durable
    }

    pub(crate) fn raise(&self, position: Position) -> Result<()> {
        let mut state = lock(&self.0.1);
        if position <= state.stamp.synced {
            return Ok(());
        }
        state.stamp.synced = position;
        write(&self.0.0, state.stamp)?;
        if !state.is_flushing {
            let shared = Arc::clone(&self.0);
            std::thread::Builder::new()
                .name("generation".into())
                .spawn(move || flush_until_settled(&shared))?;
            state.is_flushing = true;
        }
        Ok(())
    }

    /// Sets the generation durably. It may be lower than before.
    pub(crate) fn reset(&self, position: Position) -> Result<()> {
        let mut state = lock(&self.0.1);
        state.stamp = Stamp { synced: position, settled: state.stamp.settled.min(position) };
        write(&self.0.0, state.stamp).and_then(|()| self.0.0.sync_data())
    }

    pub(crate) fn flush(&self) -> Result<()> {
        self.0.0.sync_data()
    }

    /// Writes nothing more.
    pub(crate) fn close(&self) {
        let mut state = lock(&self.0.1);
        let Stamp { synced, settled } = state.stamp;
        if !std::mem::replace(&mut state.is_closed, true) && settled != synced {
            // The previous stamp stays valid.
            let _ = write(&self.0.0, Stamp { synced, settled: synced });
        }
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        self.close();
    }
}

fn flush_until_settled((file, state): &(File, Mutex<State>)) {
    let mut previous = lock(state).stamp.settled;
    loop {
        let Stamp { synced, settled } = lock(state).stamp;
        if file.sync_data().is_ok() {
            lock(state).durable = synced;
        }
        std::thread::sleep(INTERVAL);
        let mut state = lock(state);
        if state.is_closed || settled == state.stamp.synced {
            state.is_flushing = false;
            drop(state);
            return drop(file.sync_data());
        }
        state.stamp.settled = std::mem::replace(&mut previous, synced).min(state.stamp.synced);
        // The next `raise` reports a disk that fails.
        let _ = write(file, state.stamp);
    }
}
