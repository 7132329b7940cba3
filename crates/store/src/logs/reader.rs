//! Reads a log in constant memory, and reports the parts that are missing.

use super::segment::{Piece, Scanner, Segment, Segments};
use dvs_api::manage::{OutputGap, OutputPiece};
use memchr::memchr_iter;
use std::io::Result;
use std::sync::Arc;

/// The part of a log that is asked for.
#[derive(Debug, Clone, Copy, Default)]
pub struct Range {
    /// The earliest time, in nanoseconds since 1970.
    pub since: Option<i64>,
    /// The number of lines at the end. An unfinished last line counts.
    pub tail: Option<u64>,
}

/// The result of one read.
#[derive(Debug, PartialEq, Eq)]
pub enum Batch {
    /// The next pieces.
    Pieces(Vec<OutputPiece>),
    /// Output is missing before the next pieces.
    Gap(OutputGap),
}

/// A position in a log.
#[derive(Debug)]
pub struct Reader {
    segments: Arc<Segments>,
    /// `None` while the log is empty. An open segment stays readable after it is dropped.
    current: Option<(Segment, Scanner)>,
    since: i64,
    /// How many line ends are still to be skipped.
    skipped: u64,
    gap: Option<OutputGap>,
}

impl Reader {
    /// `end` is the time at which the tail ends.
    pub(super) fn new(segments: Arc<Segments>, range: Range, end: i64) -> Result<Reader> {
        let after_end = (range.tail == Some(0)).then(|| end.saturating_add(1));
        let since = range.since.max(after_end).unwrap_or(i64::MIN);
        let mut reader = Reader { segments, current: None, since, skipped: 0, gap: None };
        let mut all = reader.segments.list()?;
        all.drain(..all.iter().rposition(|it| it.time <= since).unwrap_or(0));
        if let Some(lines) = range.tail.filter(|it| *it > 0) {
            reader.seek_tail(&all, lines, end)?;
        }
        if reader.current.is_none() {
            let first = all.first().copied();
            reader.current = reader.open_first(|it| Some(it) >= first, i64::MAX)?.0;
        }
        let is_cut =
            reader.current.as_ref().is_some_and(|(it, _)| it.number > 0 && since < it.time);
        reader.gap = (is_cut && reader.skipped == 0).then_some(OutputGap::Rotated);
        Ok(reader)
    }

    /// Counts line ends from the newest segment backwards, until the tail is covered.
    fn seek_tail(&mut self, all: &[Segment], lines: u64, end: i64) -> Result<()> {
        let (mut count, mut ends_line) = (0, None);
        for segment in all.iter().rev().filter(|it| it.time <= end) {
            let Some(mut scanner) = self.segments.open(*segment)? else { break };
            let mut last = None;
            scanner.scan_all(end, |piece| {
                count += memchr_iter(b'\n', piece.bytes).count() as u64;
                last = piece.bytes.last().copied();
            })?;
            ends_line = ends_line.or(last.map(|byte| byte == b'\n'));
            scanner.offset = 0;
            self.current = Some((*segment, scanner));
            self.skipped = (count + u64::from(ends_line == Some(false))).saturating_sub(lines);
            if self.skipped > 0 {
                break;
            }
        }
        Ok(())
    }

    /// Opens the oldest segment that is wanted and has begun by a time. Also returns whether older ones exist.
    fn open_first(
        &self,
        is_wanted: impl Fn(Segment) -> bool,
        until: i64,
    ) -> Result<(Option<(Segment, Scanner)>, bool)> {
        loop {
            let all = self.segments.list()?;
            let Some(index) = all.iter().position(|it| is_wanted(*it) && it.time <= until) else {
                return Ok((None, false));
            };
            if let Some(scanner) = self.segments.open(all[index])? {
                return Ok((Some((all[index], scanner)), index > 0));
            }
        }
    }

    /// The next batch up to a time, or `None` at that end. Everything up to that time must have been written.
    ///
    /// # Errors
    /// A segment cannot be read.
    pub fn read(&mut self, until: i64) -> Result<Option<Batch>> {
        loop {
            if let Some(gap) = self.gap.take() {
                return Ok(Some(Batch::Gap(gap)));
            }
            let (mut pieces, Reader { current, since, skipped, .. }) = (Vec::new(), &mut *self);
            let select = |Piece { stream, time, bytes }: Piece<'_>| {
                let bytes = skip_lines(bytes, skipped);
                if time >= *since && !bytes.is_empty() {
                    pieces.push(OutputPiece { stream, time, bytes: bytes.into() });
                }
            };
            let has_advanced = current.as_mut().map_or(Ok(false), |it| it.1.scan(until, select))?;
            if !pieces.is_empty() {
                return Ok(Some(Batch::Pieces(pieces)));
            }
            if !has_advanced && !self.open_next(until)? {
                return Ok(None);
            }
        }
    }

    fn open_next(&mut self, until: i64) -> Result<bool> {
        let previous = self.current.as_ref().map(|it| it.0);
        let (next, has_previous) = self.open_first(|it| Some(it) > previous, until)?;
        let Some((segment, scanner)) = next else { return Ok(false) };
        // The oldest segments go first. If the previous one still exists, the gap was there before this reader.
        self.gap = match segment.number {
            number if number == previous.map_or(0, |it| it.number + 1) => None,
            _ if !has_previous => Some(OutputGap::Missed),
            0 => None,
            _ => Some(OutputGap::Rotated),
        };
        self.current = Some((segment, scanner));
        Ok(true)
    }
}

/// What follows `count` line ends. Lowers `count` by those that it has met.
fn skip_lines<'a>(bytes: &'a [u8], count: &mut u64) -> &'a [u8] {
    let (mut ends, mut start) = (memchr_iter(b'\n', bytes), 0);
    while *count > 0 {
        let Some(end) = ends.next() else { return &[] };
        (start, *count) = (end + 1, *count - 1);
    }
    &bytes[start..]
}
