//! The log's redb tables, and the thread that writes them with group commit.

use super::{APPLIED, MARKS, WRITES};
use crate::encode;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, TableError};
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::Receiver;

const ENTRIES: TableDefinition<u64, &[u8]> = TableDefinition::new("entries");
const RECORDS: TableDefinition<&str, &[u8]> = TableDefinition::new("records");

pub(super) enum Change {
    Append(u64, Vec<u8>),
    Remove(Range<u64>),
    Set(&'static str, Vec<u8>),
    Unset(&'static str),
}

/// Changes that become durable together.
pub(super) struct Write {
    pub(super) changes: Vec<Change>,
    pub(super) done: Box<dyn FnOnce(io::Result<()>) + Send>,
}

/// Commits all waiting writes in one transaction. After a failure every write fails, so the log gets no hole.
///
/// `writes` counts the durable transactions. Those of marks alone do not count, or two hosts would record each other's
/// records for ever.
pub(super) fn write_all(database: &Database, queue: &Receiver<Write>, writes: &AtomicU64) {
    let mut outcome = Ok(());
    while let Ok(first) = queue.recv() {
        let group: Vec<Write> = std::iter::once(first).chain(queue.try_iter()).collect();
        let mut changes = group.iter().flat_map(|write| &write.changes);
        let counts = changes.any(|change| !matches!(change, Change::Set(MARKS | APPLIED, _)));
        let count = writes.load(Ordering::Acquire) + u64::from(counts);
        outcome = outcome
            .and_then(|()| commit(database, &group, count).map_err(|error| error.to_string()));
        if outcome.is_ok() {
            writes.store(count, Ordering::Release);
        }
        for write in group {
            (write.done)(outcome.clone().map_err(io::Error::other));
        }
    }
}

fn commit(database: &Database, group: &[Write], count: u64) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    let mut entries = transaction.open_table(ENTRIES)?;
    for change in group.iter().flat_map(|write| &write.changes) {
        match change {
            Change::Append(index, entry) => drop(entries.insert(index, &entry[..])?),
            Change::Remove(range) => entries.retain_in(range.clone(), |_, _| false)?,
            Change::Set(name, record) => {
                drop(transaction.open_table(RECORDS)?.insert(name, &record[..])?);
            }
            Change::Unset(name) => drop(transaction.open_table(RECORDS)?.remove(name)?),
        }
    }
    drop(entries);
    transaction.open_table(RECORDS)?.insert(WRITES, &encode(&count)[..])?;
    Ok(transaction.commit()?)
}

pub(super) fn record(database: &Database, name: &str) -> io::Result<Option<Vec<u8>>> {
    let read = || match database.begin_read()?.open_table(RECORDS) {
        Err(TableError::TableDoesNotExist(_)) => Ok(None),
        table => Ok(table?.get(name)?.map(|record| record.value().to_vec())),
    };
    read().map_err(io_error)
}

pub(super) fn entries(database: &Database) -> io::Result<Vec<Vec<u8>>> {
    let read = || {
        let table = database.begin_read()?.open_table(ENTRIES)?;
        table.iter()?.map(|row| Ok(row?.1.value().to_vec())).collect::<Result<_, _>>()
    };
    read().map_err(io_error)
}

/// Reports every kind of damage as [`io::ErrorKind::InvalidData`].
pub(super) fn io_error(error: redb::Error) -> io::Error {
    match error {
        redb::Error::Io(error) if error.kind() != io::ErrorKind::UnexpectedEof => error,
        redb::Error::Io(_) | redb::Error::Corrupted(_) => {
            io::Error::new(io::ErrorKind::InvalidData, error.to_string())
        }
        other => io::Error::other(other.to_string()),
    }
}
