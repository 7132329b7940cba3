//! Blocks that are smaller on the wire.
//!
//! Zeros at the end of a block are never sent: whoever reads a sparse file or fresh memory pays for
//! what is in it. Beyond that a block is compressed only while the network is what everybody waits
//! for, and only if a part of it shows that it is worth it. On a fast network compression costs more
//! than it saves.

use super::frame::{Frame, Header, Kind, MAX_MESSAGE};
use super::passed::TRAILER as PASSED;

/// Shorter messages go as they are.
pub const LEAST: usize = 4 << 10;
/// Bytes behind the body of a packed frame: the kind of the frame, its length, how it was packed.
pub const TRAILER: usize = 6;
/// So many bytes of a block are compressed to see whether the rest is worth it,
const SAMPLE: usize = 4 << 10;
/// which it is if they become shorter than this part of a hundred.
const WORTH: usize = 80;

const ZEROS: u8 = 0;
const LZ4: u8 = 1;

/// Makes a frame shorter if it can be done cheaply. `slow`: the network is the bottleneck.
#[must_use]
pub fn pack(frame: Frame, slow: bool) -> Frame {
    let Frame { header, mut body } = frame;
    let length = body.len();
    if length < LEAST || header.kind.is_control() || header.kind == Kind::Packed {
        return Frame { header, body };
    }
    let mut how = ZEROS;
    let used = length - trailing_zeros(&body);
    if slow && let Some(shorter) = compress(body.get(..used).unwrap_or_default()) {
        (body, how) = (shorter, LZ4);
    } else if used < length / 2 {
        // It is kept until it is acknowledged, and counts by its length.
        let mut short = Vec::with_capacity(used + TRAILER);
        short.extend_from_slice(&body[..used]);
        body = short;
    } else if length - used > TRAILER {
        body.truncate(used);
    } else {
        return Frame { header, body };
    }
    body.push(header.kind as u8);
    body.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_le_bytes());
    body.push(how);
    Frame { header: Header { kind: Kind::Packed, ..header }, body }
}

fn trailing_zeros(body: &[u8]) -> usize {
    let mut zeros = 0;
    // In pieces that the compiler compares many bytes at a time of.
    for piece in body.rchunks(256) {
        if piece.iter().fold(0, |all, byte| all | byte) != 0 {
            let last = piece.iter().rev().take_while(|byte| **byte == 0).count();
            return zeros + last;
        }
        zeros += piece.len();
    }
    zeros
}

fn compress(body: &[u8]) -> Option<Vec<u8>> {
    // From the middle: the beginning often describes the rest.
    let at = body.len() / 2;
    let sample = body.get(at..(at + SAMPLE).min(body.len()))?;
    let worth = |packed: usize, of: usize| packed * 100 < of * WORTH;
    if sample.is_empty() || !worth(lz4_flex::block::compress(sample).len(), sample.len()) {
        return None;
    }
    let packed = lz4_flex::block::compress(body);
    worth(packed.len(), body.len()).then_some(packed)
}

/// Makes a frame whole again; `None`: no node makes such a frame.
#[must_use]
#[inline]
pub fn unpack(frame: Frame) -> Option<Frame> {
    if frame.header.kind == Kind::Packed { expand(frame) } else { Some(frame) }
}

fn expand(Frame { header, mut body }: Frame) -> Option<Frame> {
    let at = body.len().checked_sub(TRAILER)?;
    let trailer: [u8; TRAILER] = body.get(at..)?.try_into().ok()?;
    body.truncate(at);
    let kind =
        Kind::parse(trailer[0]).filter(|kind| !kind.is_control() && *kind != Kind::Packed)?;
    let length = u32::from_le_bytes([trailer[1], trailer[2], trailer[3], trailer[4]]) as usize;
    if length > MAX_MESSAGE + PASSED || body.len() > length {
        return None;
    }
    match trailer[5] {
        ZEROS => {}
        LZ4 => body = lz4_flex::block::decompress(&body, length).ok()?,
        _ => return None,
    }
    body.resize(length, 0);
    Some(Frame { header: Header { kind, ..header }, body })
}

/// A network that takes less than this many bytes in a millisecond is slower than compression.
const SLOW: u64 = 200 << 10;
/// It is looked at again after so many bytes,
const LOOK: u64 = 1 << 20;
/// and what was found counts for so many nanoseconds.
const COUNTS: u64 = 1_000_000_000;

/// How fast a socket takes what is written while it is full.
#[derive(Debug, Default)]
pub struct Pace {
    full_since: Option<u64>,
    bytes: u64,
}

impl Pace {
    /// Bytes were taken.
    pub fn wrote(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
    }

    /// After a write, which left the socket full or did not. Until when the network counts as slow,
    /// if that has changed.
    pub fn look(&mut self, now: u64, full: bool) -> Option<u64> {
        let since = match self.full_since {
            Some(since) => since,
            None if full => {
                (self.full_since, self.bytes) = (Some(now), 0);
                return None;
            }
            None => return None,
        };
        if !full {
            self.full_since = None;
        }
        if self.bytes < LOOK {
            return None;
        }
        let milliseconds = now.saturating_sub(since) / 1_000_000;
        let slow = self.bytes < SLOW * milliseconds;
        if self.full_since.is_some() {
            (self.full_since, self.bytes) = (Some(now), 0);
        }
        slow.then_some(now + COUNTS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::DcId;
    use rand::{Rng, SeedableRng, rngs::StdRng};

    fn frame(body: Vec<u8>) -> Frame {
        let header = Header {
            kind: Kind::Reply,
            status: 0,
            sequence: 3,
            dc: DcId(7),
            source: 1,
            destination: 2,
            request: 99,
        };
        Frame { header, body }
    }

    #[test]
    fn blocks_are_the_same_again_and_shorter_where_it_pays() {
        let random: Vec<u8> = {
            let mut random = StdRng::seed_from_u64(1);
            (0..65536).map(|_| random.random()).collect()
        };
        let text = b"int main(void) { return 0; }\n".repeat(2000);
        let mut sparse = text[..5000].to_vec();
        sparse.resize(65536, 0);
        let short = vec![0; LEAST - 1];
        for (body, slow, most) in [
            (vec![0; 65536], false, TRAILER),
            (sparse.clone(), false, 5000 + TRAILER),
            (sparse, true, 500),
            (text.clone(), false, text.len()),
            (text, true, 1000),
            (random.clone(), true, random.len()),
            (short.clone(), true, short.len()),
        ] {
            let packed = pack(frame(body.clone()), slow);
            assert!(packed.body.len() <= most, "{} bytes became {}", body.len(), packed.body.len());
            assert!(slow || packed.body.capacity() <= 2 * most, "it holds more than it counts as");
            assert_eq!(unpack(packed), Some(frame(body)));
        }
    }

    #[test]
    fn a_network_is_slow_when_it_takes_little_while_it_is_full() {
        let mut pace = Pace::default();
        let mut step = |milliseconds: u64, bytes: usize, full: bool| {
            pace.wrote(bytes);
            pace.look(milliseconds * 1_000_000, full)
        };
        assert_eq!(step(1, 9 << 20, false), None, "never full");
        assert_eq!(step(2, 1 << 20, true), None);
        assert_eq!(step(3, 2 << 20, true), None, "2 GB/s");
        assert_eq!(step(23, 2 << 20, true), Some(23_000_000 + COUNTS), "100 MB/s");
        assert_eq!(step(24, 100, false), None);
    }

    #[test]
    fn hostile_blocks_are_bounded_and_refused() {
        let good = pack(frame(b"abcdefgh".repeat(1000)), true);
        assert_eq!(good.header.kind, Kind::Packed);
        let mut random = StdRng::seed_from_u64(2);
        for _ in 0..3000 {
            let mut bad = good.clone();
            for _ in 0..random.random_range(1..4) {
                let at = random.random_range(0..bad.body.len());
                bad.body[at] = random.random();
            }
            bad.body.truncate(random.random_range(0..=bad.body.len()));
            if let Some(frame) = unpack(bad) {
                assert!(frame.body.len() <= MAX_MESSAGE + PASSED);
            }
        }
        let mut huge = good;
        let at = huge.body.len() - 5;
        huge.body[at..at + 4].copy_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(unpack(huge), None, "checked before memory is taken");
    }
}
