//! The checksums of all files of a tree, and the log in which they are kept. Pure.
//!
//! A record is its body's length and CRC-32, four bytes each, and the body. The log ends before the first that is not
//! whole. No storage engine, because losing all of it is harmless, and another process must read it during a check.

use super::sums::{CHUNK, FileId, Sums};
use std::collections::HashMap;
use std::sync::Arc;

/// The log takes no more checksums beyond this: some 500,000 files, or 400 GB.
pub(super) const MAX_LOG: usize = 32 << 20;
/// Most bytes of a record without its checksums, and of each of these.
const RECORD: usize = 80;
const SUM: usize = 5;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    files: HashMap<FileId, Arc<Sums>>,
    /// Bytes of the log.
    length: usize,
}

impl Ledger {
    /// What a log says.
    pub(super) fn replay(log: &[u8]) -> Ledger {
        let mut ledger = Ledger::default();
        while let Some((length, (file, sums))) = log.get(ledger.length..).and_then(decode) {
            ledger.apply(file, sums, length);
        }
        ledger
    }

    /// Where the next record belongs.
    pub(super) fn length(&self) -> u64 {
        self.length as u64
    }

    pub(super) fn get(&self, file: FileId) -> Option<&Arc<Sums>> {
        self.files.get(&file)
    }

    /// Whether the checksums of a file of this size fit in.
    pub(super) fn has_room(&self, size: u64) -> bool {
        self.length + RECORD + (size as usize).div_ceil(CHUNK) * SUM <= MAX_LOG
    }

    /// Gives a file checksums, or takes them; the record to append.
    pub(super) fn set(&mut self, file: FileId, sums: Option<Sums>) -> Vec<u8> {
        let record = encode(file, sums.as_ref());
        self.apply(file, sums, record.len());
        record
    }

    /// Forgets the files that are gone; a new log, if that saves a third of it.
    pub(super) fn compact(&mut self, exists: impl Fn(&FileId) -> bool) -> Option<Vec<u8>> {
        let live = self.files.iter().filter(|(file, _)| exists(file));
        let log: Vec<u8> = live.flat_map(|(file, sums)| encode(*file, Some(sums))).collect();
        (log.len() < self.length * 2 / 3).then(|| {
            // Only now: what the log still has must be revoked there before it changes.
            self.files.retain(|file, _| exists(file));
            self.length = log.len();
            log
        })
    }

    fn apply(&mut self, file: FileId, sums: Option<Sums>, length: usize) {
        self.length += length;
        match sums {
            Some(sums) => self.files.insert(file, Arc::new(sums)),
            None => self.files.remove(&file),
        };
    }
}

fn encode(file: FileId, sums: Option<&Sums>) -> Vec<u8> {
    let body = postcard::to_stdvec(&(file, sums)).expect("numbers can be encoded");
    [&(body.len() as u32).to_le_bytes()[..], &crc32fast::hash(&body).to_le_bytes(), &body].concat()
}

/// The first record, after its length.
fn decode(log: &[u8]) -> Option<(usize, (FileId, Option<Sums>))> {
    let (length, rest) = log.split_first_chunk()?;
    let (sum, rest) = rest.split_first_chunk()?;
    let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    let body = (crc32fast::hash(body) == u32::from_le_bytes(*sum)).then_some(body)?;
    Some((log.len() - rest.len(), postcard::from_bytes(body).ok()?))
}

/// A log whose whole records are of other files, or of none.
#[cfg(test)]
pub(crate) fn with_other_files(mut log: &[u8], others: &HashMap<FileId, FileId>) -> Vec<u8> {
    let mut new = Vec::new();
    while let Some((length, (file, sums))) = decode(log) {
        new.extend(encode(others.get(&file).copied().unwrap_or(FileId(0, (0, 0))), sums.as_ref()));
        log = &log[length..];
    }
    [&new, log].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: [FileId; 2] = [FileId(1, (0, 0)), FileId(2, (0, 0))];

    fn known(ledger: &Ledger) -> [bool; 2] {
        FILES.map(|file| ledger.get(file).is_some())
    }

    #[test]
    fn a_log_ends_before_its_first_cut_or_flipped_byte() {
        let (mut ledger, mut log) = (Ledger::default(), Vec::new());
        for (file, has_sums) in [(0, true), (1, true), (0, false), (0, true)] {
            let before = (known(&ledger), ledger.length);
            log.extend(ledger.set(FILES[file], has_sums.then(Sums::default)));
            for at in before.1..log.len() {
                let mut flipped = log.clone();
                flipped[at] ^= 0x40;
                for found in [&log[..at], &flipped].map(Ledger::replay) {
                    assert_eq!((known(&found), found.length), before);
                }
            }
            assert_eq!(known(&Ledger::replay(&[&log[..], &[0; 64]].concat())), known(&ledger));
        }
    }

    #[test]
    fn a_log_is_bounded_and_compacted() {
        let mut ledger = Ledger::default();
        assert!(
            ledger.has_room(100 << 30) && !ledger.has_room(1 << 40) && !ledger.has_room(u64::MAX)
        );
        for file in FILES {
            ledger.set(file, Some(Sums::default()));
        }
        assert_eq!(ledger.compact(|_| true), None);
        let log = ledger.compact(|file| *file == FILES[1]).unwrap();
        assert_eq!([known(&ledger), known(&Ledger::replay(&log))], [[false, true]; 2]);
        assert_eq!(ledger.length, log.len());
    }
}
