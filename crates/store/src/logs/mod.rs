//! The output of a detached container's first program, stored in [segments](segment) in the container's folder.
//!
//! Each piece has a time that is later than that of the piece before it. A time is therefore a position, which is also
//! valid at the next daemon and on another host.
//!
//! Followers see a piece only after [`Output::show`], because the next daemon may have to write an unconfirmed one
//! again. A slow follower delays nobody unless it [throttles](Output::follow).

mod budget;
pub mod former;
mod reader;
mod segment;
#[cfg(test)]
mod tests;

pub use budget::Budget;
pub use reader::{Batch, Range, Reader};

use dvs_api::sync::lock;
use segment::{HEADER, MAX_PIECE, Piece, Scanner, Segment, Segments, unless_missing};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Result;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

/// The bytes that a log holds unless its container has another limit.
pub const DEFAULT_LIMIT: u64 = 100 << 20;
/// The folders of the state folder that hold logs, each as `NODE/NAME`.
const FOLDERS: [&str; 3] = [crate::record::FOLDER, former::REPLICAS, former::STRANDED];
/// A segment has a tenth of its log's limit, within these bounds.
const MIN_SEGMENT: u64 = 32 << 10;
const MAX_SEGMENT: u64 = 10 << 20;
/// A full segment takes so many more bytes to end with a whole line.
const MAX_OVERFLOW: u64 = 64 << 10;
/// How far the output may be ahead of a throttling follower.
const MAX_LAG: u64 = 1 << 20;
/// The least limit while such a follower exists. It covers that lag, and what pipes hold at the exit.
const THROTTLED_LIMIT: u64 = 8 << 20;

/// The log of one container.
#[derive(Debug)]
pub struct Output {
    segments: Arc<Segments>,
    limit: u64,
    budget: Arc<Budget>,
    state: Mutex<State>,
    grown: Condvar,
    /// Signalled when a throttling follower has advanced or gone.
    consumed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// `None` while the log is empty.
    newest: Option<Newest>,
    /// The time of the last piece, and of the last that followers may read.
    last: i64,
    shown: i64,
    /// The bytes that this daemon has written, and those that it could not write since the last piece.
    written: u64,
    lost: u64,
    /// How often followers were woken without new output.
    woken: u64,
    /// For each throttling follower, how much of `written` it has read. `None` once it delays the program no more.
    throttles: BTreeMap<u64, Option<u64>>,
    /// How many followers were created.
    followers: u64,
}

#[derive(Debug)]
struct Newest {
    segment: Segment,
    file: Arc<File>,
    length: u64,
    ends_line: bool,
}

impl Output {
    /// Opens the log in a folder. It holds `limit` bytes, unless the host's budget is used up.
    ///
    /// # Errors
    /// Its newest segment cannot be opened.
    pub fn open(folder: &Path, limit: u64, budget: Arc<Budget>) -> Result<Arc<Output>> {
        segment::migrate(folder)?;
        let mut state = State::default();
        state.load(folder, i64::MAX)?;
        Ok(Arc::new(Output {
            segments: Segments::new(folder),
            limit,
            budget,
            state: Mutex::new(state),
            grown: Condvar::new(),
            consumed: Condvar::new(),
        }))
    }

    /// Stores output. A full disk loses it, and never stops the program.
    pub fn append(&self, stream: u8, time: i64, bytes: &[u8]) {
        self.append_unseen(stream, time, bytes);
        self.show();
    }

    /// The same, but followers wait for [`Output::show`]. Returns the time of the last piece.
    pub fn append_unseen(&self, stream: u8, time: i64, bytes: &[u8]) -> i64 {
        let mut state = lock(&self.state);
        for bytes in bytes.chunks(MAX_PIECE) {
            let reported = self.report_loss(&mut state, time);
            if let Err(error) =
                reported.and_then(|()| self.add(&mut state, Piece { stream, time, bytes }))
            {
                if state.lost == 0 {
                    log::warn!("output is lost: {}: {error}", self.segments.folder.display());
                }
                state.lost += bytes.len() as u64;
            }
        }
        let last = state.last;
        drop(state);
        self.budget.charge(HEADER + bytes.len());
        last
    }

    /// Lets followers read all that was appended.
    pub fn show(&self) {
        let mut state = lock(&self.state);
        state.shown = state.last;
        drop(state);
        self.grown.notify_all();
    }

    /// A position for [`Output::go_back`], which is no earlier than `now`.
    pub fn mark(&self, now: i64) -> i64 {
        let mut state = lock(&self.state);
        state.last = state.last.max(now);
        state.last
    }

    /// Deletes what the previous daemon has appended after a position.
    ///
    /// # Errors
    /// The disk refuses.
    pub fn go_back(&self, mark: i64) -> Result<()> {
        let mut state = lock(&self.state);
        state.last = mark;
        state.load(&self.segments.folder, mark)
    }

    /// Wakes the followers, because the container has changed.
    pub fn wake(&self) {
        lock(&self.state).woken += 1;
        self.grown.notify_all();
    }

    /// The time of the last piece that followers may read.
    pub fn end(&self) -> i64 {
        lock(&self.state).shown
    }

    /// Opens a part of the log. Its tail ends at the time `end`.
    ///
    /// # Errors
    /// A segment cannot be read.
    pub fn reader(&self, range: Range, end: i64) -> Result<Reader> {
        Reader::new(Arc::clone(&self.segments), range, end)
    }

    /// Follows the log. With `throttles`, [`Output::await_followers`] waits for the follower.
    ///
    /// # Errors
    /// A segment cannot be read.
    pub fn follow(self: &Arc<Self>, range: Range, throttles: bool) -> Result<Follower> {
        let mut state = lock(&self.state);
        state.followers += 1;
        let (number, start, written) = (state.followers, state.shown, state.written);
        state.throttles.extend(throttles.then_some((number, Some(written))));
        drop(state);
        let registration = Registration { output: Arc::clone(self), number };
        Ok(Follower { reader: self.reader(range, start)?, registration, start })
    }

    /// Blocks while a throttling follower is far behind.
    pub fn await_followers(&self) {
        let is_behind = |state: &mut State| {
            state.throttles.values().flatten().any(|read| state.written > read + MAX_LAG)
        };
        drop(self.consumed.wait_while(lock(&self.state), is_behind));
    }

    /// The program has ended, so the rest of its output need not wait for the current followers.
    pub fn stop_throttling(&self) {
        lock(&self.state).throttles.values_mut().for_each(|read| *read = None);
        self.consumed.notify_all();
    }

    /// Lets the current readers finish although the folder is about to be removed.
    pub fn retain_for_readers(&self) {
        self.segments.retain();
    }

    /// Links segments into a folder: the complete ones, or with `is_last` all that `earlier` lacks.
    ///
    /// # Errors
    /// The disk refuses.
    pub fn link(&self, to: &Path, earlier: &Path, is_last: bool) -> Result<()> {
        let mut all = segment::list(&self.segments.folder)?;
        all.truncate(all.len().saturating_sub(usize::from(!is_last)));
        all.iter().filter(|it| !it.path(earlier).exists()).try_for_each(|it| {
            unless_missing(fs::hard_link(it.path(&self.segments.folder), it.path(to))).map(drop)
        })
    }

    /// Takes over the log in another folder: that of a predecessor, or of an earlier home.
    ///
    /// # Errors
    /// The disk refuses.
    pub fn adopt(&self, from: &Path) -> Result<()> {
        let (mut state, folder) = (lock(&self.state), &self.segments.folder);
        move_segments(from, folder)?;
        if segment::list(folder)?.last() != state.newest.as_ref().map(|it| &it.segment) {
            state.load(folder, i64::MAX)?;
        }
        self.trim(&state);
        Ok(())
    }

    /// Takes over the log of a container that has ended and is about to be removed.
    ///
    /// # Errors
    /// The disk refuses.
    pub fn inherit(&self, predecessor: &Output) -> Result<()> {
        predecessor.retain_for_readers();
        self.adopt(&predecessor.segments.folder)
    }

    fn segment_size(&self) -> u64 {
        (self.limit / 10).min(self.budget.segment_size()).clamp(MIN_SEGMENT, MAX_SEGMENT)
    }

    /// Marks the place where the disk has lost output, by a line on standard error.
    fn report_loss(&self, state: &mut State, time: i64) -> Result<()> {
        if state.lost > 0 {
            let line =
                format!("dvs: {} bytes of output could not be written to disk\n", state.lost);
            self.add(state, Piece { stream: 2, time, bytes: line.as_bytes() })?;
            state.lost = 0;
        }
        Ok(())
    }

    /// Writes a piece. A segment ends with a whole line if it can, so that no reader gets half of one.
    fn add(&self, state: &mut State, mut piece: Piece<'_>) -> Result<()> {
        let size = self.segment_size();
        let has_room = |it: &Newest| it.length < size + if it.ends_line { 0 } else { MAX_OVERFLOW };
        while !piece.bytes.is_empty() {
            let time = piece.time.max(state.last.saturating_add(1));
            if !state.newest.as_ref().is_some_and(has_room) {
                let number = state.newest.as_ref().map_or(0, |it| it.segment.number + 1);
                state.newest = Some(Newest::open(&self.segments.folder, Segment { time, number })?);
                self.trim(state);
            }
            let Some(newest) = &mut state.newest else { break };
            let line =
                (newest.length >= size).then(|| memchr::memchr(b'\n', piece.bytes)).flatten();
            let (bytes, rest) = piece.bytes.split_at(line.map_or(piece.bytes.len(), |end| end + 1));
            newest.write(Piece { time, bytes, ..piece })?;
            (state.last, piece.bytes) = (time, rest);
            state.written += (HEADER + bytes.len()) as u64;
        }
        Ok(())
    }

    /// Drops the oldest segments, so that the newest one can fill up within the limit.
    fn trim(&self, state: &State) {
        let least = if state.throttles.is_empty() { 0 } else { THROTTLED_LIMIT };
        let room = self.limit.max(least).saturating_sub(self.segment_size() / 2);
        let all = segment::sizes(&self.segments.folder);
        let mut total: u64 = all.iter().rev().skip(1).map(|it| it.1).sum();
        for (path, size) in all.iter().take(all.len().saturating_sub(2)) {
            if total <= room {
                break;
            }
            total -= size;
            if let Err(error) = unless_missing(fs::remove_file(path)) {
                log::warn!("cannot remove {}: {error}", path.display());
            }
        }
    }
}

/// Moves the segments in one folder to another.
///
/// # Errors
/// The disk refuses.
pub fn move_segments(from: &Path, to: &Path) -> Result<()> {
    let rename = |it: &Segment| unless_missing(fs::rename(it.path(from), it.path(to))).map(drop);
    segment::list(from)?.iter().try_for_each(rename)
}

impl State {
    /// Opens the newest segment. Deletes what is later than `until`, and what a crash has left half written.
    fn load(&mut self, folder: &Path, until: i64) -> Result<()> {
        let mut all = segment::list(folder)?;
        while let Some(segment) = all.pop_if(|it| it.time > until) {
            fs::remove_file(segment.path(folder))?;
        }
        self.newest = all.pop().map(|it| Newest::open(folder, it)).transpose()?;
        if let Some(newest) = &mut self.newest {
            let (mut scanner, mut last) =
                (Scanner::new(Arc::clone(&newest.file)), newest.segment.time);
            scanner.scan_all(until, |piece| {
                (last, newest.ends_line) = (piece.time, piece.bytes.ends_with(b"\n"));
            })?;
            newest.length = scanner.offset;
            newest.file.set_len(newest.length)?;
            self.last = self.last.max(last);
        }
        self.shown = self.last;
        Ok(())
    }
}

impl Newest {
    fn open(folder: &Path, segment: Segment) -> Result<Newest> {
        let path = segment.path(folder);
        let file =
            File::options().create(true).truncate(false).read(true).write(true).open(path)?;
        Ok(Newest { segment, file: Arc::new(file), length: 0, ends_line: true })
    }

    fn write(&mut self, piece: Piece<'_>) -> Result<()> {
        let record = piece.encode();
        // The rest of a failed piece behind a shorter one would be read as a further piece.
        let written = self.file.write_all_at(&record, self.length);
        written.inspect_err(|_| drop(self.file.set_len(self.length)))?;
        self.length += record.len() as u64;
        self.ends_line = piece.bytes.ends_with(b"\n");
        Ok(())
    }
}

/// A reader that waits for new output.
#[derive(Debug)]
pub struct Follower {
    reader: Reader,
    registration: Registration,
    start: i64,
}

#[derive(Debug)]
struct Registration {
    output: Arc<Output>,
    number: u64,
}

impl Drop for Registration {
    fn drop(&mut self) {
        lock(&self.output.state).throttles.remove(&self.number);
        self.output.consumed.notify_all();
    }
}

impl Follower {
    /// The time of the last piece that was stored before it began.
    #[must_use]
    pub fn start(&self) -> i64 {
        self.start
    }

    /// The next batch. `None` after the timeout, or after [`Output::wake`].
    ///
    /// # Errors
    /// A segment cannot be read.
    pub fn read(&mut self, timeout: Duration) -> Result<Option<Batch>> {
        let Registration { output, number } = &self.registration;
        let state = lock(&output.state);
        let (before, mut written) = ((state.shown, state.woken), state.written);
        drop(state);
        let mut batch = self.reader.read(before.0)?;
        if batch.is_none() {
            output.note_progress(*number, |read| read.max(written));
            let is_idle = |state: &mut State| (state.shown, state.woken) == before;
            let waited = output.grown.wait_timeout_while(lock(&output.state), timeout, is_idle);
            let state = waited.unwrap_or_else(PoisonError::into_inner).0;
            let shown = state.shown;
            written = state.written;
            drop(state);
            batch = self.reader.read(shown)?;
        }
        if let Some(Batch::Pieces(pieces)) = &batch {
            let new = pieces.iter().filter(|it| it.time > self.start);
            let bytes: u64 = new.map(|it| (HEADER + it.bytes.len()) as u64).sum();
            output.note_progress(*number, |read| written.min(read + bytes));
        }
        Ok(batch)
    }
}

impl Output {
    fn note_progress(&self, follower: u64, advance: impl FnOnce(u64) -> u64) {
        if let Some(Some(read)) = lock(&self.state).throttles.get_mut(&follower) {
            *read = advance(*read);
            self.consumed.notify_all();
        }
    }
}
