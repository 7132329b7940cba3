//! Stores the pages of pre-copy rounds for a restore that cannot begin until the last round.
//!
//! The log starts with [`MAGIC`] and a version byte. Each frame has a pid, the number of runs, a CRC-32 of the content
//! and one of the other fields and the runs, as little-endian `u32`s; then the runs as pairs of `u64`, and the content.
//! A page's last frame counts. The image names the log's length and the pages that its processes still have.

use crate::error::{Error, Result, failed};
use crate::image::{Image, MAX_PAGE_BYTES, Record};
use crate::ranges::Ranges;
use crate::supplement::Supplement;
use crate::{Pages, Sink};
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::Write;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Mutex;

const MAGIC: &[u8; 9] = b"DVSPAGE\n\x01";
const PAGE: u64 = 0x1000;
/// Threads that copy pages into the restored processes.
const FILLERS: usize = 4;

/// The pages of an image that are in a log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LoggedPages {
    pub(crate) log_length: u64,
    /// By pid.
    pub(crate) present: Vec<(u32, Vec<Range<u64>>)>,
}

/// The writing end. As a [`Sink`] it takes the pages of a pre-copy round, and drops the other records.
pub struct PageLog(Mutex<(Box<dyn Write + Send>, u64)>);

impl PageLog {
    /// Goes on with a log that has `length` bytes already.
    ///
    /// # Errors
    /// The stream cannot be written.
    pub fn new(to: impl Write + Send + 'static, length: u64) -> Result<PageLog> {
        let log = PageLog(Mutex::new((Box::new(to), length)));
        log.write(&[if length == 0 { MAGIC } else { &[] }]).map(|()| log)
    }

    fn write(&self, pieces: &[&[u8]]) -> Result<()> {
        let (to, length) = &mut *self.0.lock().unwrap();
        for piece in pieces {
            to.write_all(piece)
                .map_err(|error| failed(format!("cannot send its memory: {error}")))?;
            *length += piece.len() as u64;
        }
        Ok(())
    }

    /// Its bytes so far.
    pub fn length(&self) -> u64 {
        self.0.lock().unwrap().1
    }
}

impl Sink for PageLog {
    fn send(&self, record: Record) -> Result<()> {
        let Record::Pages { pid, runs, bytes } = record else { return Ok(()) };
        let fields = [pid, runs.len() as u32, crc32fast::hash(&bytes)].map(u32::to_le_bytes);
        let runs = Vec::from_iter(
            runs.iter().flat_map(|it| [it.start, it.end]).flat_map(u64::to_le_bytes),
        );
        let checksum = crc32fast::hash(&[fields.as_flattened(), &runs].concat()).to_le_bytes();
        self.write(&[&[fields.as_flattened(), &checksum, &runs].concat(), &bytes])
    }
}

/// Divides the last round between the log and the process image.
pub(crate) struct LastRound<'a> {
    pub(crate) log: &'a PageLog,
    pub(crate) image: &'a dyn Sink,
}

impl Sink for LastRound<'_> {
    fn send(&self, record: Record) -> Result<()> {
        match record {
            Record::Pages { .. } | Record::Discard { .. } => self.log.send(record),
            record => self.image.send(record),
        }
    }
}

struct Frame {
    pid: u32,
    runs: Vec<Range<u64>>,
    /// Where its content is in the log.
    content: Range<u64>,
    checksum: u32,
}

fn damaged() -> Error {
    failed("the log of its memory is truncated or has been altered")
}

fn read_at(log: &File, range: Range<u64>, buffer: &mut Vec<u8>) -> Result<()> {
    buffer.resize((range.end - range.start) as usize, 0);
    log.read_exact_at(buffer, range.start).map_err(|_| damaged())
}

fn frames(log: &File, length: u64) -> Result<Vec<Frame>> {
    let (mut at, mut frames) = (MAGIC.len() as u64, Vec::new());
    let (mut head, mut list) = (Vec::new(), Vec::new());
    read_at(log, 0..at, &mut head)?;
    if head != MAGIC {
        return Err(failed("the log of its memory has a format that this dvs does not know"));
    }
    while at < length {
        read_at(log, at..at + 16, &mut head)?;
        let fields = Vec::from_iter(head.as_chunks().0.iter().copied().map(u32::from_le_bytes));
        let [pid, count, checksum, of_head] = fields[..] else { return Err(damaged()) };
        let start = at + 16 + 16 * u64::from(count).min(MAX_PAGE_BYTES as u64 / PAGE);
        read_at(log, at + 16..start, &mut list)?;
        let addresses = Vec::from_iter(list.as_chunks().0.iter().copied().map(u64::from_le_bytes));
        let runs = Vec::from_iter(addresses.as_chunks().0.iter().map(|[start, end]| *start..*end));
        let bytes =
            runs.iter().try_fold(0_u64, |sum, it| sum.checked_add(it.end.checked_sub(it.start)?));
        let bytes = bytes.filter(|it| *it <= MAX_PAGE_BYTES as u64).ok_or_else(damaged)?;
        if crc32fast::hash(&[&head[..12], &list].concat()) != of_head
            || addresses.iter().any(|it| it % PAGE != 0)
        {
            return Err(damaged());
        }
        at = start + bytes;
        frames.push(Frame { pid, runs, content: start..at, checksum });
    }
    if at == length { Ok(frames) } else { Err(damaged()) }
}

/// Pages that follow each other, and their offset in a frame's content.
type Run = (Range<u64>, usize);

/// The frames that hold a current page, each with those pages.
fn current(frames: Vec<Frame>, logged: &LoggedPages) -> Result<Vec<(Frame, Vec<Run>)>> {
    let present: HashMap<u32, Ranges> =
        logged.present.iter().map(|(pid, runs)| (*pid, runs.iter().cloned().collect())).collect();
    let (mut seen, mut wanted) = (HashSet::new(), Vec::new());
    for frame in frames.into_iter().rev() {
        let Some(present) = present.get(&frame.pid) else { continue };
        let mut runs: Vec<Run> = Vec::new();
        let pages = frame.runs.iter().flat_map(|run| run.clone().step_by(PAGE as usize));
        for (page, offset) in pages.zip((0..).step_by(PAGE as usize)) {
            if !present.contains(page) || !seen.insert((frame.pid, page)) {
                continue;
            }
            match runs.last_mut().filter(|(run, _)| run.end == page) {
                Some((run, _)) => run.end += PAGE,
                None => runs.push((page..page + PAGE, offset)),
            }
        }
        wanted.extend((!runs.is_empty()).then_some((frame, runs)));
    }
    let bytes: u64 = present.values().flat_map(Ranges::iter).map(|it| it.end - it.start).sum();
    if seen.len() as u64 * PAGE == bytes { Ok(wanted) } else { Err(damaged()) }
}

/// Passes each current page to `write`, with its pid and address, from several threads.
fn read(
    log: &File,
    logged: &LoggedPages,
    write: impl Fn(u32, Range<u64>, &[u8]) -> Result<()> + Sync,
) -> Result<()> {
    let wanted = current(frames(log, logged.log_length)?, logged)?;
    let fill = |part: &&[(Frame, Vec<Run>)]| {
        let mut content = Vec::new();
        for (frame, runs) in part.iter().rev() {
            read_at(log, frame.content.clone(), &mut content)?;
            if crc32fast::hash(&content) != frame.checksum {
                return Err(damaged());
            }
            for (run, offset) in runs {
                write(
                    frame.pid,
                    run.clone(),
                    &content[*offset..][..(run.end - run.start) as usize],
                )?;
            }
        }
        Ok(())
    };
    let parts = Vec::from_iter(wanted.chunks(wanted.len().div_ceil(FILLERS).max(1)));
    dvs_pool::each(&parts, fill).into_iter().collect()
}

impl Pages {
    /// Copies the pages that an image has in the log at `path` into its processes, which have their mappings.
    ///
    /// # Errors
    /// The log is missing or damaged, or the node is out of memory.
    pub fn fill(&self, image: &Image, path: &std::path::Path) -> Result<()> {
        image.supplements.iter().try_for_each(|supplement| {
            let Supplement::LoggedPages(logged) = supplement else { return Ok(()) };
            let log = File::open(path)
                .map_err(|error| failed(format!("cannot read the log of its memory: {error}")))?;
            read(&log, logged, |pid, run, bytes| self.write(pid, &[run], bytes))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{Rng, SeedableRng, rngs::StdRng};
    use std::collections::BTreeMap;

    /// The byte that fills each page, by pid and address.
    type Memory = BTreeMap<(u32, u64), u8>;

    fn random_log(random: &mut StdRng) -> (File, LoggedPages, Memory) {
        let (file, mut memory) = (tempfile::tempfile().unwrap(), Memory::new());
        let log = PageLog::new(file.try_clone().unwrap(), 0).unwrap();
        for round in 0..random.random_range(1..20) {
            let pid = random.random_range(2..4);
            let pages = (0..16).filter(|_| random.random_bool(0.3)).map(|it| it * PAGE);
            let pages = Vec::from_iter(pages.map(|it| (it, round * 12 + (it / PAGE) as u8)));
            memory.extend(pages.iter().map(|(page, byte)| ((pid, *page), *byte)));
            let runs = Ranges::from_iter(pages.iter().map(|it| it.0..it.0 + PAGE)).iter().collect();
            let bytes = Vec::from_iter(pages.iter().flat_map(|it| [it.1; PAGE as usize])).into();
            log.send(Record::Pages { pid, runs, bytes }).unwrap();
        }
        memory.retain(|_, _| random.random_bool(0.8));
        let of = |pid| memory.keys().filter(|it| it.0 == pid).map(|it| it.1..it.1 + PAGE).collect();
        (
            file,
            LoggedPages { log_length: log.length(), present: vec![(2, of(2)), (3, of(3))] },
            memory,
        )
    }

    fn restored(log: &File, logged: &LoggedPages) -> Result<Memory> {
        let memory = Mutex::new(Memory::new());
        read(log, logged, |pid, run, bytes| {
            for (page, content) in run.step_by(PAGE as usize).zip(bytes.chunks(PAGE as usize)) {
                assert!(content.iter().all(|it| *it == content[0]));
                assert_eq!(memory.lock().unwrap().insert((pid, page), content[0]), None);
            }
            Ok(())
        })?;
        Ok(memory.into_inner().unwrap())
    }

    #[test]
    fn each_present_page_gets_its_last_content_or_damage_is_reported() {
        for seed in 0..200 {
            let mut random = StdRng::seed_from_u64(seed);
            let (file, logged, memory) = random_log(&mut random);
            assert_eq!(restored(&file, &logged).as_ref(), Ok(&memory), "seed {seed}");
            let end = if seed % 2 == 0 { logged.log_length } else { logged.log_length.min(80) };
            let at = random.random_range(0..end);
            if seed % 3 == 0 {
                file.set_len(at).unwrap();
            } else {
                file.write_all_at(&[random.random()], at).unwrap();
            }
            assert!(restored(&file, &logged).ok().is_none_or(|it| it == memory), "seed {seed}");
        }
    }
}
