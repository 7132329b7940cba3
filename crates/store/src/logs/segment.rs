//! The files of a log.
//!
//! A segment is a sequence of pieces: stream (1 byte), time (8), length (4) and bytes. Its name is `log.TIME.NUMBER`,
//! with the time of its first piece. Times order the segments, also those of different hosts. Numbers count from 0 on
//! each host, so a missing number shows that a segment was dropped.

use std::fs::{self, File};
use std::io::{ErrorKind, Result};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// Most bytes of one piece.
pub(super) const MAX_PIECE: usize = 16 << 10;
/// Stream, time and length.
pub(super) const HEADER: usize = 13;
/// Most bytes that are read at a time.
const MAX_READ: usize = 256 << 10;
/// Most segments that stay open for the readers of a removed log.
const MAX_RETAINED: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Segment {
    pub(super) time: i64,
    pub(super) number: u64,
}

impl Segment {
    pub(super) fn path(self, folder: &Path) -> PathBuf {
        folder.join(format!("log.{}.{}", self.time, self.number))
    }

    fn parse(name: &str) -> Option<Segment> {
        let (time, number) = name.strip_prefix("log.")?.split_once('.')?;
        Some(Segment { time: time.parse().ok()?, number: number.parse().ok()? })
    }
}

/// The segments in a folder, oldest first.
pub(super) fn list(folder: &Path) -> Result<Vec<Segment>> {
    let mut segments = Vec::new();
    for entry in unless_missing(fs::read_dir(folder))?.into_iter().flatten() {
        segments.extend(entry?.file_name().to_str().and_then(Segment::parse));
    }
    segments.sort_unstable();
    Ok(segments)
}

/// The path and size of each segment in a folder, oldest first.
pub(super) fn sizes(folder: &Path) -> Vec<(PathBuf, u64)> {
    let paths = list(folder).unwrap_or_default().into_iter().map(|it| it.path(folder));
    paths.filter_map(|path| path.metadata().ok().map(|it| (path, it.len()))).collect()
}

/// Any daemon of the host may drop an old segment at any time.
pub(super) fn unless_missing<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Renames the two files in which releases up to 926cee9b stored a log. They hold the same pieces.
pub(super) fn migrate(folder: &Path) -> Result<()> {
    for path in ["output.1", "output"].map(|name| folder.join(name)) {
        let Some(file) = unless_missing(File::open(&path))? else { continue };
        let mut first = None;
        Scanner::new(Arc::new(file)).scan(i64::MAX, |piece| _ = first.get_or_insert(piece.time))?;
        let number = list(folder)?.len() as u64;
        match first {
            Some(time) => fs::rename(path, Segment { time, number }.path(folder))?,
            None => fs::remove_file(path)?,
        }
    }
    Ok(())
}

/// The segments of one log, as its readers find them.
#[derive(Debug)]
pub(super) struct Segments {
    pub(super) folder: PathBuf,
    retained: OnceLock<Vec<(Segment, Arc<File>)>>,
}

impl Segments {
    pub(super) fn new(folder: &Path) -> Arc<Segments> {
        Arc::new(Segments { folder: folder.into(), retained: OnceLock::new() })
    }

    pub(super) fn list(&self) -> Result<Vec<Segment>> {
        // The folder is read first, because its removal begins only after the segments are retained.
        let listed = list(&self.folder);
        self.retained.get().map_or(listed, |all| Ok(all.iter().map(|it| it.0).collect()))
    }

    pub(super) fn open(&self, segment: Segment) -> Result<Option<Scanner>> {
        let opened = unless_missing(File::open(segment.path(&self.folder)))?.map(Arc::new);
        let retained = || Some(self.retained.get()?.iter().find(|it| it.0 == segment)?.1.clone());
        Ok(opened.or_else(retained).map(Scanner::new))
    }

    /// Opens the newest segments, so that readers can finish after the folder is removed.
    pub(super) fn retain(&self) {
        let all = list(&self.folder).unwrap_or_default();
        let newest = all.iter().skip(all.len().saturating_sub(MAX_RETAINED));
        let open = |it: &Segment| Some((*it, Arc::new(File::open(it.path(&self.folder)).ok()?)));
        self.retained.get_or_init(|| newest.filter_map(open).collect());
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Piece<'a> {
    pub(super) stream: u8,
    pub(super) time: i64,
    pub(super) bytes: &'a [u8],
}

impl<'a> Piece<'a> {
    pub(super) fn encode(self) -> Vec<u8> {
        let length = self.bytes.len() as u32;
        [&[self.stream], &self.time.to_le_bytes()[..], &length.to_le_bytes(), self.bytes].concat()
    }

    fn decode(bytes: &'a [u8]) -> Option<Piece<'a>> {
        let (&stream, rest) = bytes.split_first()?;
        let (time, rest) = rest.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let bytes = rest.get(..u32::from_le_bytes(*length) as usize)?;
        let is_valid = bytes.len() <= MAX_PIECE && matches!(stream, 1 | 2);
        is_valid.then(|| Piece { stream, time: i64::from_le_bytes(*time), bytes })
    }
}

/// Reads the pieces of one segment in order. It stops before a piece that is incomplete.
#[derive(Debug)]
pub(super) struct Scanner {
    file: Arc<File>,
    pub(super) offset: u64,
    buffer: Vec<u8>,
}

impl Scanner {
    pub(super) fn new(file: Arc<File>) -> Scanner {
        Scanner { file, offset: 0, buffer: vec![0; MAX_READ] }
    }

    /// Visits the next pieces up to a time, as many as one read returns. Returns whether there were any.
    pub(super) fn scan(&mut self, until: i64, mut visit: impl FnMut(Piece<'_>)) -> Result<bool> {
        let length = self.file.read_at(&mut self.buffer, self.offset)?;
        let mut rest = &self.buffer[..length];
        while let Some(piece) = Piece::decode(rest).filter(|it| it.time <= until) {
            visit(piece);
            rest = &rest[HEADER + piece.bytes.len()..];
        }
        self.offset += (length - rest.len()) as u64;
        Ok(rest.len() < length)
    }

    /// Visits all further pieces up to a time.
    pub(super) fn scan_all(&mut self, until: i64, mut visit: impl FnMut(Piece<'_>)) -> Result<()> {
        while self.scan(until, &mut visit)? {}
        Ok(())
    }
}
