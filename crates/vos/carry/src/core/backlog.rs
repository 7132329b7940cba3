//! What has arrived for a socket and is not in it yet.
//!
//! Pieces stay as they came, so that one call writes each: small writes of a program are not torn, and what was
//! passed with a piece goes with its first byte.

use std::collections::VecDeque;

use super::Violation;

#[derive(Debug)]
struct Piece<T> {
    bytes: Vec<u8>,
    /// So many are written already.
    from: usize,
    passed: Vec<T>,
}

/// Pieces in their order; `T` is what can be passed with one. Totals count bytes since the beginning.
#[derive(Debug)]
pub struct Backlog<T> {
    pieces: VecDeque<Piece<T>>,
    received: u64,
    written: u64,
}

impl<T> Default for Backlog<T> {
    fn default() -> Self {
        Backlog { pieces: VecDeque::new(), received: 0, written: 0 }
    }
}

impl<T> Backlog<T> {
    /// A piece has arrived; `limit` is the total that its sender may reach.
    pub fn push(&mut self, bytes: Vec<u8>, passed: Vec<T>, limit: u64) -> Result<(), Violation> {
        if self.received + bytes.len() as u64 > limit {
            return Err(Violation("data over the window"));
        }
        self.received += bytes.len() as u64;
        self.pieces.push_back(Piece { bytes, from: 0, passed });
        Ok(())
    }

    /// What to write next, with one call.
    #[must_use]
    pub fn front(&self) -> Option<(&[u8], &[T])> {
        let piece = self.pieces.front()?;
        Some((piece.bytes.get(piece.from..)?, &piece.passed))
    }

    /// So many bytes of [`Backlog::front`] were written, and all that was passed with them.
    pub fn wrote(&mut self, length: usize) {
        let Some(piece) = self.pieces.front_mut() else { return };
        self.written += length as u64;
        piece.from += length;
        piece.passed.clear();
        if piece.from >= piece.bytes.len() {
            self.pieces.pop_front();
        }
    }

    /// Drops all that waits, and goes on as if exactly `total` bytes had come and were written.
    pub fn restart_at(&mut self, total: u64) {
        self.pieces.clear();
        (self.received, self.written) = (total, total);
    }

    /// Whether nothing waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    /// Bytes that have arrived.
    #[must_use]
    pub fn received(&self) -> u64 {
        self.received
    }

    /// Bytes that were written.
    #[must_use]
    pub fn written(&self) -> u64 {
        self.written
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_passed_goes_with_the_first_byte_alone() {
        let mut backlog = Backlog::default();
        backlog.push(b"abc".into(), vec![7], 9).unwrap();
        backlog.push(b"d".into(), Vec::new(), 9).unwrap();
        assert_eq!(backlog.front(), Some((&b"abc"[..], &[7][..])));
        backlog.wrote(1);
        assert_eq!(backlog.front(), Some((&b"bc"[..], &[][..])));
        backlog.wrote(2);
        assert_eq!(backlog.front(), Some((&b"d"[..], &[][..])));
        assert_eq!((backlog.received(), backlog.written()), (4, 3));
    }

    #[test]
    fn the_limit_counts_from_where_it_was_restarted() {
        let mut backlog = Backlog::<()>::default();
        backlog.push(vec![0; 4], Vec::new(), 4).unwrap();
        assert!(backlog.push(vec![0], Vec::new(), 4).is_err());
        backlog.restart_at(1);
        assert!(backlog.is_empty());
        backlog.push(vec![0; 3], Vec::new(), 4).unwrap();
    }
}
