//! What a detached container's first program has written, kept in its folder: two files, the older one
//! dropped when the newer one is full, so that at most [`MAX_FILE`] twice is kept of the latest.
//!
//! A file is a row of pieces as they were read: stream (1 byte), time (8), length (4), bytes. Followers
//! read from it with a place of their own, so that a slow one holds up nobody; one that is more than a
//! file behind misses what was dropped, unless it is a [`Reader`] that throttles the program. They read nothing before it is sure that it stays ([`Output::show`]):
//! a successor of this daemon may have to append once more what was not yet noted as kept.
//!
//! Each piece has a time of its own, later than that of the one before it. So the time of the last piece that
//! a follower has says where it goes on, also at another daemon.

use dvs_api::manage::OutputPiece;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Most bytes of one file.
pub(crate) const MAX_FILE: u64 = 4 << 20;
/// Most bytes of one piece.
pub(crate) const MAX_PIECE: usize = 16 << 10;
/// Most bytes read for a follower at a time.
const MAX_READ: u64 = 256 << 10;
/// How far the output may be ahead of a throttling reader. The rest of a file is for what pipes hold at the exit.
const MAX_LAG: u64 = 1 << 20;
/// Stream, time, length.
const HEADER: usize = 13;

/// See the module.
#[derive(Debug)]
pub struct Output {
    folder: PathBuf,
    state: Mutex<Files>,
    grown: Condvar,
    /// Signalled when a throttling reader has advanced or gone.
    consumed: Condvar,
}

#[derive(Debug)]
struct Files {
    current: File,
    length: u64,
    /// Time of the last piece.
    last: i64,
    /// Followers may read so much of the current file, and all of the one before; and the last time in that.
    shown: (u64, i64),
    previous: Option<(File, u64)>,
    /// How many files were begun.
    generation: u64,
    /// Bytes that could not be written since the last piece.
    lost: u64,
    /// How often followers were woken without new output.
    woken: u64,
    /// The places of the throttling readers, by their numbers.
    throttles: BTreeMap<u64, Place>,
    /// How many readers were created.
    readers: u64,
}

/// A place in the files that is the same for the next daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Mark {
    /// Inode number of the file.
    file: u64,
    length: u64,
}

fn file_number(file: &File) -> u64 {
    file.metadata().map_or(0, |metadata| metadata.ino())
}

/// A follower's place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    generation: u64,
    at: u64,
}

/// A follower that misses nothing unnoticed.
#[derive(Debug)]
pub struct Reader {
    output: Arc<Output>,
    number: u64,
    place: Place,
}

impl Reader {
    /// Like [`Output::read`]. Returns `None` if the next piece has been dropped.
    pub fn read(&mut self, timeout: Duration) -> Option<Vec<OutputPiece>> {
        let mut files = self.output.await_output(self.place, timeout);
        if self.place.generation + 1 < files.generation {
            return None;
        }
        let pieces = files.read(&mut self.place);
        files.throttles.entry(self.number).and_modify(|place| *place = self.place);
        self.output.consumed.notify_all();
        Some(pieces)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.output.lock().throttles.remove(&self.number);
        self.output.consumed.notify_all();
    }
}

impl Output {
    /// Opens what is in a folder, or begins.
    ///
    /// # Errors
    /// What the system says.
    pub fn open(folder: &Path) -> io::Result<Arc<Output>> {
        let current = open(&folder.join("output"))?;
        let (length, mut last) = whole(&current)?;
        // What a crash left half written.
        current.set_len(length)?;
        let previous = match File::open(folder.join("output.1")) {
            Ok(file) => {
                let (length, older) = whole(&file)?;
                last = last.max(older);
                Some((file, length))
            }
            Err(_) => None,
        };
        let shown = (length, last);
        let state = Files {
            current,
            length,
            last,
            shown,
            previous,
            generation: 1,
            lost: 0,
            woken: 0,
            throttles: BTreeMap::new(),
            readers: 0,
        };
        Ok(Arc::new(Output {
            folder: folder.to_owned(),
            state: Mutex::new(state),
            grown: Condvar::new(),
            consumed: Condvar::new(),
        }))
    }

    fn lock(&self) -> MutexGuard<'_, Files> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps what was read. A full disk loses output; it never stops the program.
    pub fn append(&self, stream: u8, time: i64, bytes: &[u8]) {
        self.append_unseen(stream, time, bytes);
        self.show();
    }

    /// The same, but followers hear of it by [`Output::show`].
    pub fn append_unseen(&self, stream: u8, time: i64, bytes: &[u8]) -> Mark {
        let mut files = self.lock();
        for bytes in bytes.chunks(MAX_PIECE) {
            let told = files.tell_loss(&self.folder, time);
            if let Err(error) = told.and_then(|()| files.add(&self.folder, stream, time, bytes)) {
                if files.lost == 0 {
                    log::warn!("output is lost: {}: {error}", self.folder.display());
                }
                files.lost += bytes.len() as u64;
            }
        }
        files.mark()
    }

    /// Followers may read all that was appended.
    pub fn show(&self) {
        let mut files = self.lock();
        files.shown = (files.length, files.last);
        drop(files);
        self.grown.notify_all();
    }

    /// Where the next piece will be written.
    pub fn mark(&self) -> Mark {
        self.lock().mark()
    }

    /// Forgets what was appended after a mark, which the last daemon has made.
    ///
    /// # Errors
    /// What the system says.
    pub fn go_back(&self, mark: Mark) -> io::Result<()> {
        let mut files = self.lock();
        if file_number(&files.current) == mark.file {
            files.length = files.length.min(mark.length);
        } else if let Some((previous, length)) = &mut files.previous
            && file_number(previous) == mark.file
        {
            *length = (*length).min(mark.length);
            files.length = 0;
        } else {
            return Ok(());
        }
        files.shown.0 = files.length;
        files.current.set_len(files.length)
    }

    /// Wakes the followers: something about the container has changed.
    pub fn wake(&self) {
        self.lock().woken += 1;
        self.grown.notify_all();
    }

    /// Where the oldest piece is.
    pub(crate) fn beginning(&self) -> Place {
        let files = self.lock();
        let older = u64::from(files.previous.is_some());
        Place { generation: files.generation - older, at: 0 }
    }

    /// Where the next piece will be, and the time of the last one before it.
    pub fn end(&self) -> (Place, i64) {
        let files = self.lock();
        (Place { generation: files.generation, at: files.shown.0 }, files.shown.1)
    }

    /// Pieces from a place on, as many as are read at a time; moves the place behind them. Waits up to
    /// `patience` for the first; none: none came.
    pub fn read(&self, place: &mut Place, patience: Duration) -> Vec<OutputPiece> {
        self.await_output(*place, patience).read(place)
    }

    /// A reader from a place on. With `throttles`, [`Output::await_readers`] waits for it.
    pub fn reader(self: &Arc<Self>, place: Place, throttles: bool) -> Reader {
        let mut files = self.lock();
        files.readers += 1;
        let number = files.readers;
        files.throttles.extend(throttles.then_some((number, place)));
        Reader { output: Arc::clone(self), number, place }
    }

    /// Blocks while a throttling reader is far behind.
    pub fn await_readers(&self) {
        let is_behind =
            |files: &mut Files| files.throttles.values().any(|it| files.lag(*it) > MAX_LAG);
        drop(self.consumed.wait_while(self.lock(), is_behind));
    }

    /// The program has ended, so the rest of its output need not wait for the current readers.
    pub fn stop_throttling(&self) {
        self.lock().throttles.clear();
        self.consumed.notify_all();
    }

    fn await_output(&self, place: Place, timeout: Duration) -> MutexGuard<'_, Files> {
        let files = self.lock();
        let before = files.woken;
        let waited = self.grown.wait_timeout_while(files, timeout, |files| {
            let nothing = place.generation == files.generation && place.at >= files.shown.0;
            nothing && files.woken == before
        });
        waited.unwrap_or_else(PoisonError::into_inner).0
    }

    /// Everything that is kept, nothing older than `since`, of that the last `tail` lines; and the place
    /// behind it.
    pub fn all(&self, since: Option<i64>, tail: Option<u64>) -> (Vec<OutputPiece>, Place) {
        let mut place = self.beginning();
        let mut pieces: Vec<OutputPiece> = Vec::new();
        loop {
            let before = place;
            pieces.extend(self.lock().read(&mut place));
            // A program that writes faster than this reads must not hold it for ever.
            if place == before || pieces.len() as u64 > 2 * MAX_FILE / HEADER as u64 {
                break;
            }
        }
        pieces.retain(|piece| since.is_none_or(|since| piece.time >= since));
        if let Some(tail) = tail {
            keep_last(&mut pieces, tail);
        }
        (pieces, place)
    }
}

impl Files {
    /// The stored bytes after a place.
    fn lag(&self, place: Place) -> u64 {
        let older = self.previous.as_ref().filter(|_| place.generation < self.generation);
        (older.map_or(0, |(_, length)| *length) + self.length).saturating_sub(place.at)
    }

    fn add(&mut self, folder: &Path, stream: u8, time: i64, bytes: &[u8]) -> io::Result<()> {
        let time = time.max(self.last.saturating_add(1));
        let mut record = Vec::with_capacity(HEADER + bytes.len());
        record.push(stream);
        record.extend_from_slice(&time.to_le_bytes());
        record.extend_from_slice(&u32::try_from(bytes.len()).unwrap_or(0).to_le_bytes());
        record.extend_from_slice(bytes);
        self.make_room(folder, record.len() as u64)?;
        // What is left of half a piece behind a shorter one would be read as a further piece.
        self.current
            .write_all_at(&record, self.length)
            .inspect_err(|_| drop(self.current.set_len(self.length)))?;
        (self.length, self.last) = (self.length + record.len() as u64, time);
        Ok(())
    }

    /// Marks the gap, if there is one, by a line on standard error.
    fn tell_loss(&mut self, folder: &Path, time: i64) -> io::Result<()> {
        if self.lost > 0 {
            let line = format!("dvs: {} bytes of output could not be written to disk\n", self.lost);
            self.add(folder, 2, time, line.as_bytes())?;
            self.lost = 0;
        }
        Ok(())
    }

    fn mark(&self) -> Mark {
        Mark { file: file_number(&self.current), length: self.length }
    }

    /// Begins a new file where the current one is full.
    fn make_room(&mut self, folder: &Path, wanted: u64) -> io::Result<()> {
        if self.length + wanted <= MAX_FILE {
            return Ok(());
        }
        let (name, older) = (folder.join("output"), folder.join("output.1"));
        std::fs::rename(&name, &older)?;
        let full = std::mem::replace(&mut self.current, open(&name)?);
        self.previous = Some((full, self.length));
        self.length = 0;
        self.shown.0 = 0;
        self.generation += 1;
        Ok(())
    }

    fn read(&self, place: &mut Place) -> Vec<OutputPiece> {
        loop {
            let older = self.previous.as_ref().filter(|_| place.generation + 1 == self.generation);
            if place.generation != self.generation && older.is_none() {
                // Too far behind.
                let back = u64::from(self.previous.is_some());
                *place = Place { generation: self.generation - back, at: 0 };
                continue;
            }
            let (file, length) =
                older.map_or((&self.current, self.shown.0), |(file, length)| (file, *length));
            let (pieces, end) = pieces(file, place.at, length).unwrap_or_else(|error| {
                log::warn!("reading output: {error}");
                (Vec::new(), length)
            });
            place.at = end;
            if pieces.is_empty() && older.is_some() {
                *place = Place { generation: self.generation, at: 0 };
                continue;
            }
            return pieces;
        }
    }
}

fn open(path: &Path) -> io::Result<File> {
    File::options().create(true).truncate(false).read(true).write(true).open(path)
}

/// How much of a file is whole pieces, and the latest time of them.
fn whole(file: &File) -> io::Result<(u64, i64)> {
    let length = file.metadata()?.len().min(MAX_FILE);
    let (mut at, mut last) = (0, i64::MIN);
    loop {
        let (found, end) = pieces(file, at, length)?;
        if found.is_empty() {
            return Ok((at, last));
        }
        at = end;
        last = found.iter().fold(last, |last, piece| last.max(piece.time));
    }
}

/// Whole pieces of a file from a place on, and the place behind them.
fn pieces(file: &File, at: u64, length: u64) -> io::Result<(Vec<OutputPiece>, u64)> {
    let size = length.saturating_sub(at).min(MAX_READ);
    let mut buffer = vec![0; usize::try_from(size).unwrap_or(0)];
    file.read_exact_at(&mut buffer, at)?;
    let mut rest = buffer.as_slice();
    let mut found = Vec::new();
    while let Some((piece, behind)) = first_piece(rest) {
        found.push(piece);
        rest = behind;
    }
    Ok((found, at + size - rest.len() as u64))
}

fn first_piece(bytes: &[u8]) -> Option<(OutputPiece, &[u8])> {
    let (stream, rest) = bytes.split_first()?;
    let (time, rest) = rest.split_first_chunk()?;
    let (length, rest) = rest.split_first_chunk()?;
    let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
    let body = rest.get(..length).filter(|_| length <= MAX_PIECE && matches!(stream, 1 | 2))?;
    let piece =
        OutputPiece { stream: *stream, time: i64::from_le_bytes(*time), bytes: body.to_vec() };
    Some((piece, rest.get(length..)?))
}

/// Cuts all but the last lines. An unfinished last line is one, too.
fn keep_last(pieces: &mut Vec<OutputPiece>, lines: u64) {
    let ends_open = pieces.last().is_some_and(|piece| piece.bytes.last() != Some(&b'\n'));
    // So many line ends may be kept; the one before them is where the kept part begins.
    let mut left = lines + u64::from(!ends_open && lines > 0);
    for index in (0..pieces.len()).rev() {
        let Some(piece) = pieces.get_mut(index) else { return };
        for at in (0..piece.bytes.len()).rev() {
            if piece.bytes.get(at) != Some(&b'\n') {
                continue;
            }
            left = left.saturating_sub(1);
            if left == 0 {
                piece.bytes.drain(..=at);
                pieces.drain(..index);
                return;
            }
        }
    }
    if lines == 0 {
        pieces.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_throttling_reader_gets_everything_and_another_notices_its_gap() {
        let folder = tempfile::tempdir().unwrap();
        let output = Output::open(folder.path()).unwrap();
        let [mut throttling, mut other] = [true, false].map(|it| output.reader(output.end().0, it));
        let count = 3 * MAX_FILE as usize / MAX_PIECE;
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for number in 0..count {
                    output.await_readers();
                    output.append(1, 0, &[number as u8; MAX_PIECE]);
                }
            });
            let mut next = 0;
            while next < count {
                assert!(
                    output.lock().lag(throttling.place) <= MAX_LAG + (HEADER + MAX_PIECE) as u64
                );
                for piece in throttling.read(Duration::from_secs(1)).unwrap() {
                    assert_eq!(piece.bytes[0], next as u8);
                    next += 1;
                }
            }
        });
        assert_eq!(other.read(Duration::ZERO), None);
    }

    fn scratch() -> tempfile::TempDir {
        tempfile::tempdir().unwrap()
    }

    fn text(pieces: &[OutputPiece]) -> String {
        pieces.iter().map(|piece| String::from_utf8_lossy(&piece.bytes).into_owned()).collect()
    }

    #[test]
    fn output_is_kept_over_a_restart() {
        let folder = scratch();
        let output = Output::open(folder.path()).unwrap();
        output.append(1, 5, b"one\n");
        output.append(2, 6, b"two\n");
        drop(output);
        // Half a piece, as a crash leaves it.
        let path = folder.path().join("output");
        let mut bytes = std::fs::read(&path).unwrap();
        bytes.extend_from_slice(&[1, 0, 0]);
        std::fs::write(&path, &bytes).unwrap();
        let output = Output::open(folder.path()).unwrap();
        output.append(1, 7, b"three\n");
        let (all, _) = output.all(None, None);
        assert_eq!(text(&all), "one\ntwo\nthree\n");
        assert_eq!((all[1].stream, all[1].time), (2, 6));
        assert_eq!(text(&output.all(Some(6), None).0), "two\nthree\n");
    }

    #[test]
    fn the_last_lines_are_found() {
        let folder = scratch();
        let output = Output::open(folder.path()).unwrap();
        output.append(1, 1, b"a\nb\nc");
        output.append(1, 2, b"c\nd\n");
        let tail = |lines| text(&output.all(None, Some(lines)).0);
        assert_eq!((tail(0), tail(1), tail(2)), (String::new(), "d\n".into(), "cc\nd\n".into()));
        assert_eq!((tail(4), tail(99)), ("a\nb\ncc\nd\n".into(), "a\nb\ncc\nd\n".into()));
        output.append(1, 3, b"open");
        assert_eq!(text(&output.all(None, Some(2)).0), "d\nopen");
        assert_eq!(text(&output.all(None, Some(1)).0), "open");
    }

    #[test]
    fn what_is_kept_is_bounded_and_followers_are_not_lost() {
        let folder = scratch();
        let output = Output::open(folder.path()).unwrap();
        let mut slow = output.beginning();
        let mut quick = output.beginning();
        let mut followed = 0;
        let line = [b'x'; 1000];
        let count = 3 * MAX_FILE / 1000;
        for number in 0..count {
            output.append(1, i64::try_from(number).unwrap(), &line);
            followed += output.read(&mut quick, Duration::ZERO).len() as u64;
        }
        assert_eq!(followed, count, "one that keeps up misses nothing");
        let size = |name: &str| std::fs::metadata(folder.path().join(name)).unwrap().len();
        assert!(size("output") <= MAX_FILE && size("output.1") <= MAX_FILE);
        let first = output.read(&mut slow, Duration::ZERO);
        assert!(first[0].time > 0, "the oldest are dropped");
        let mut last = first.last().unwrap().time;
        loop {
            let more = output.read(&mut slow, Duration::ZERO);
            let Some(piece) = more.last() else { break };
            assert_eq!(more[0].time, last + 1, "no gap");
            last = piece.time;
        }
        assert_eq!(last, i64::try_from(count).unwrap() - 1);
        assert_eq!(slow, output.end().0);
    }

    #[test]
    fn followers_see_what_stays_and_every_piece_has_its_time() {
        let folder = scratch();
        let output = Output::open(folder.path()).unwrap();
        output.append(1, 5, b"one");
        let (mut place, last) = output.end();
        assert_eq!(last, 5);
        let mark = output.append_unseen(1, 5, b"two");
        output.append_unseen(1, 6, b"unsure");
        assert!(output.read(&mut place, Duration::ZERO).is_empty());
        assert_eq!(output.end(), (place, 5));
        drop(output);
        let output = Output::open(folder.path()).unwrap();
        output.go_back(mark).unwrap();
        output.append(2, 3, b"three");
        let after = output.all(Some(last + 1), None).0;
        assert_eq!(text(&after), "twothree");
        assert!(last < after[0].time && after[0].time < after[1].time, "a clock that went back");
        assert_eq!(output.end().1, after[1].time);
    }

    #[test]
    fn a_follower_waits() {
        let folder = scratch();
        let output = Output::open(folder.path()).unwrap();
        let mut place = output.end().0;
        assert!(output.read(&mut place, Duration::from_millis(1)).is_empty());
        std::thread::scope(|scope| {
            let reader = scope.spawn(|| text(&output.read(&mut place, Duration::from_secs(60))));
            output.append(1, 1, b"late");
            assert_eq!(reader.join().unwrap(), "late");
        });
    }

    #[test]
    fn long_pieces_are_cut() {
        let folder = scratch();
        let output = Output::open(folder.path()).unwrap();
        output.append(1, 1, &vec![b'y'; 3 * MAX_PIECE + 1]);
        let (all, _) = output.all(None, None);
        assert_eq!(all.len(), 4);
        assert_eq!(text(&all).len(), 3 * MAX_PIECE + 1);
    }

    #[test]
    fn a_gap_is_marked() {
        let folder = scratch();
        let output = Output::open(folder.path()).unwrap();
        let full = File::options().write(true).open("/dev/full").unwrap();
        let disk = std::mem::replace(&mut output.lock().current, full);
        output.append(1, 5, b"one\n");
        output.append(1, 5, b"two\n");
        output.lock().current = disk;
        output.append(1, 5, b"three\n");
        assert_eq!(
            text(&output.all(None, None).0),
            "dvs: 8 bytes of output could not be written to disk\nthree\n"
        );
    }
}
