//! Whether a file is written in many small pieces, one behind the other, as by `stdio`. Pure: time is given, in milliseconds.

use crate::gather::MAX_PIECE;
use std::ops::Range;

/// Its delegation is asked for after so many pieces, and again after each [`AGAIN`] more: it may be refused, or recalled.
const FIRST: u32 = 8;
const AGAIN: u32 = 64;
/// Longest time from one piece to the next. Who is slower gains nothing.
const PAUSE: u64 = 20;

/// Of one node of the kernel's.
#[derive(Debug, Clone, Default)]
pub(super) struct Pieces {
    count: u32,
    /// Where the last one ended, and when.
    last: (u64, u64),
}

impl Pieces {
    /// One was written. Whether to ask for the file now.
    pub(super) fn add(&mut self, now: u64, piece: &Range<u64>) -> bool {
        let (end, time) = std::mem::replace(&mut self.last, (piece.end, now));
        let follows = piece.start == end
            && now <= time + PAUSE
            && piece.end - piece.start <= MAX_PIECE as u64;
        self.count = if follows { (self.count + 1) % AGAIN } else { 0 };
        self.count == FIRST
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(pause: u64, stride: u64, length: u64) -> Vec<u64> {
        let mut pieces = Pieces::default();
        (1..100).filter(|it| pieces.add(it * pause, &(it * stride..it * stride + length))).collect()
    }

    #[test]
    fn only_small_and_quick_ones_in_a_row_count() {
        assert_eq!(asked(PAUSE, 10, 10), [9, 73]);
        assert_eq!(
            [asked(PAUSE + 1, 10, 10), asked(0, 11, 10), asked(0, 1 << 20, 1 << 20)],
            [[]; 3]
        );
    }
}
