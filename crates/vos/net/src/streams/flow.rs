//! Flow control of one end of a carried connection, as a pure state machine.
//!
//! Bytes that a program writes are sent only as far as the other node has granted room for them, so a
//! program that does not read holds up the one that writes, as natively, and what waits is bounded.
//! Each end begins without room; the other grants it when it is ready.

use std::collections::VecDeque;

/// Bytes that may be on their way in one direction.
pub const WINDOW: usize = 1 << 20;
/// Most bytes of one message of a stream.
pub const PIECE: usize = 128 << 10;
/// Longest record. One is sent as a whole as soon as there is any room.
pub const MAX_RECORD: usize = 1 << 20;
/// Room that a piece takes beside its bytes, as in the kernel: or a million short ones could wait.
pub const OVERHEAD: usize = 512;
/// Room that a descriptor takes which is passed with the bytes: so those that wait are bounded, too.
pub const DESCRIPTOR: usize = 4 << 10;
/// Most descriptors of one message (`SCM_MAX_FD` of the kernel).
pub const MAX_DESCRIPTORS: usize = 253;

/// The other node sent more than it was allowed to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("more than was granted")]
pub struct Overrun;

/// What was sent at once.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Piece {
    bytes: Vec<u8>,
    /// So many the socket has taken already.
    from: usize,
    /// So many descriptors go with its first byte.
    descriptors: usize,
}

/// Room that a part of a piece takes; the overhead goes with the last.
fn room_of(bytes: usize, descriptors: usize, is_last: bool) -> usize {
    bytes + descriptors * DESCRIPTOR + if is_last { OVERHEAD } else { 0 }
}

/// One end.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Flow {
    /// Bytes that the other end still takes; below zero after a record that was longer.
    room: isize,
    /// The other end has granted some, so it is there.
    begun: bool,
    /// The program here has ended its direction, and the other end has been told.
    ended: bool,
    /// What the other end sent and the socket here has not taken.
    waiting: VecDeque<Piece>,
    /// Room that this takes.
    waiting_bytes: usize,
    /// Room given back since the other end was told of room.
    taken: usize,
    /// Nothing follows what waits.
    heard_end: bool,
    /// The socket here has been told so.
    passed_end: bool,
    /// Bytes sent in all.
    total_sent: u64,
    /// Bytes that the socket has taken in all.
    total_taken: u64,
}

impl Flow {
    /// Bytes that may be read from the socket now; 0 also after its end.
    #[must_use]
    pub fn room(&self) -> usize {
        if self.ended { 0 } else { usize::try_from(self.room).unwrap_or(0) }
    }

    /// So many were read and sent; a record may be longer than the room.
    pub fn sent(&mut self, bytes: usize, descriptors: usize) {
        self.room = self.room.saturating_sub_unsigned(room_of(bytes, descriptors, true));
        self.total_sent += bytes as u64;
    }

    pub(super) fn total_sent(&self) -> u64 {
        self.total_sent
    }

    pub(super) fn total_taken(&self) -> u64 {
        self.total_taken
    }

    /// The socket has no more, and the other end has been told.
    pub fn end(&mut self) {
        self.ended = true;
    }

    /// The other end takes so many more.
    ///
    /// # Errors
    /// Nobody grants more than the window.
    pub fn granted(&mut self, bytes: usize) -> Result<(), Overrun> {
        self.begun = true;
        self.room = self.room.saturating_add_unsigned(bytes);
        if self.room() > WINDOW { Err(Overrun) } else { Ok(()) }
    }

    /// Whether the other end has ever granted room: then somebody has taken the connection.
    #[must_use]
    pub fn has_begun(&self) -> bool {
        self.begun
    }

    /// The other end sent a piece, of which the socket has taken `from` bytes already.
    ///
    /// # Errors
    /// Then it does not keep to what it was granted.
    pub fn heard(&mut self, piece: Vec<u8>, from: usize) -> Result<(), Overrun> {
        self.enter(Piece { bytes: piece, from, descriptors: 0 })
    }

    /// The same for a piece that descriptors were passed with.
    ///
    /// # Errors
    /// As [`Flow::heard`]; also for more than one message may pass.
    pub fn heard_with(&mut self, bytes: Vec<u8>, descriptors: usize) -> Result<(), Overrun> {
        if descriptors > MAX_DESCRIPTORS {
            return Err(Overrun);
        }
        self.enter(Piece { bytes, from: 0, descriptors })
    }

    fn enter(&mut self, piece: Piece) -> Result<(), Overrun> {
        self.waiting_bytes +=
            room_of(piece.bytes.len().saturating_sub(piece.from), piece.descriptors, true);
        let most = WINDOW + room_of(MAX_RECORD, MAX_DESCRIPTORS, true);
        if self.heard_end || self.waiting_bytes > most {
            return Err(Overrun);
        }
        self.waiting.push_back(piece);
        Ok(())
    }

    /// The other end has no more.
    pub fn heard_end(&mut self) {
        self.heard_end = true;
    }

    /// What the socket should take next.
    #[must_use]
    pub fn next(&self) -> Option<&[u8]> {
        let piece = self.waiting.front()?;
        piece.bytes.get(piece.from..)
    }

    /// So many descriptors have to go with [`Flow::next`].
    #[must_use]
    pub fn next_passes(&self) -> usize {
        self.waiting.front().map_or(0, |piece| piece.descriptors)
    }

    /// The socket has taken so many bytes of [`Flow::next`] (of a record: all), and its descriptors. The
    /// answer: how much room the other end is to be told of, if it is worth a message.
    pub fn took(&mut self, bytes: usize) -> Option<usize> {
        let mut room = bytes;
        self.total_taken += bytes as u64;
        if let Some(piece) = self.waiting.front_mut() {
            piece.from += bytes;
            let is_last = piece.from >= piece.bytes.len();
            room = room_of(bytes, std::mem::take(&mut piece.descriptors), is_last);
            if is_last {
                self.waiting.pop_front();
            }
        }
        self.waiting_bytes = self.waiting_bytes.saturating_sub(room);
        self.give_back(room)
    }

    /// The same for so many bytes of a piece of `length` that has not waited.
    pub fn took_at_once(&mut self, bytes: usize, length: usize) -> Option<usize> {
        self.total_taken += bytes as u64;
        self.give_back(room_of(bytes, 0, bytes >= length))
    }

    fn give_back(&mut self, room: usize) -> Option<usize> {
        self.taken += room;
        (self.taken >= WINDOW / 4).then(|| std::mem::take(&mut self.taken))
    }

    /// Whether the socket is to be told now that nothing follows; true once.
    pub fn pass_end(&mut self) -> bool {
        let now = self.heard_end && self.waiting.is_empty() && !self.passed_end;
        self.passed_end |= now;
        now
    }

    /// Whether the socket has all of the other end.
    #[must_use]
    pub fn has_passed_end(&self) -> bool {
        self.passed_end
    }

    /// Whether all of the other end has come, and the socket has yet to take some of it.
    #[must_use]
    pub fn has_rest(&self) -> bool {
        self.heard_end && !self.passed_end
    }

    /// Whether the other end has been told that the socket has no more.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.ended
    }

    /// Whether both directions have ended.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.ended && self.passed_end
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    enum Message {
        Data(Vec<u8>, usize),
        Room(usize),
        End,
    }

    /// Two ends, a channel in order between them, and sockets that take and give by chance: all bytes
    /// arrive in order, each descriptor with the byte that it was passed with, nothing waits beyond the
    /// window, and both ends end.
    fn carried(seed: u64) {
        const TOTAL: usize = 3 * WINDOW + 17;
        let mut random = StdRng::seed_from_u64(seed);
        let (mut from, mut to) = (Flow::default(), Flow::default());
        let (mut there, mut back) = (VecDeque::new(), VecDeque::new());
        let (mut sent, mut received) = (0, 0);
        let (mut passed, mut got) = (Vec::new(), Vec::new());
        back.push_back(Message::Room(WINDOW));
        let mut steps = 0;
        while !to.passed_end {
            steps += 1;
            assert!(steps < 200_000, "seed {seed}: nothing goes on");
            match random.random_range(0..4) {
                0 if from.room() > 0 => {
                    let length = random.random_range(1..=PIECE).min(from.room()).min(TOTAL - sent);
                    if length == 0 {
                        from.end();
                        there.push_back(Message::End);
                        continue;
                    }
                    let piece = (sent..sent + length).map(|at| (at % 251) as u8).collect();
                    let descriptors = match random.random_range(0..4) {
                        0 => random.random_range(1..=MAX_DESCRIPTORS),
                        _ => 0,
                    };
                    from.sent(length, descriptors);
                    passed.extend((descriptors > 0).then_some((sent, descriptors)));
                    there.push_back(Message::Data(piece, descriptors));
                    sent += length;
                }
                1 => match there.pop_front() {
                    Some(Message::Data(piece, 0)) => to.heard(piece, 0).unwrap(),
                    Some(Message::Data(piece, with)) => to.heard_with(piece, with).unwrap(),
                    Some(Message::End) => to.heard_end(),
                    _ => {}
                },
                2 => {
                    if let Some(next) = to.next() {
                        let descriptors = to.next_passes();
                        got.extend((descriptors > 0).then_some((received, descriptors)));
                        let length = random.random_range(1..=next.len());
                        let right = |at: usize| ((received + at) % 251) as u8;
                        assert!((0..length).all(|at| next[at] == right(at)), "seed {seed}");
                        received += length;
                        if let Some(room) = to.took(length) {
                            back.push_back(Message::Room(room));
                        }
                    }
                    to.pass_end();
                }
                _ => {
                    if let Some(Message::Room(room)) = back.pop_front() {
                        from.granted(room).unwrap();
                    }
                }
            }
            assert!(to.waiting_bytes <= WINDOW + room_of(0, MAX_DESCRIPTORS, true), "seed {seed}");
        }
        assert_eq!((sent, received, from.room()), (TOTAL, TOTAL, 0), "seed {seed}");
        assert!(!passed.is_empty() && got == passed, "seed {seed}");
        assert!(!to.is_over(), "its own direction goes on");
        to.end();
        assert!(to.is_over());
    }

    #[test]
    fn everything_arrives_in_order_within_the_window() {
        let seeds = match std::env::var("DVS_SEED").ok().and_then(|seed| seed.parse().ok()) {
            Some(seed) => seed..seed + 1,
            None => 1..20,
        };
        seeds.for_each(carried);
    }

    #[test]
    fn who_sends_more_than_was_granted_is_found_out() {
        let mut flow = Flow::default();
        assert_eq!(flow.room(), 0);
        flow.heard(vec![0; MAX_RECORD], 0).unwrap();
        flow.heard(vec![0; WINDOW - 2 * OVERHEAD], 0).unwrap();
        assert_eq!(flow.heard_with(vec![0], MAX_DESCRIPTORS + 1), Err(Overrun));
        assert_eq!(flow.heard_with(vec![0], MAX_DESCRIPTORS), Err(Overrun), "no room for the byte");
        assert_eq!(Flow::default().granted(WINDOW + 1), Err(Overrun));
        let mut over = Flow::default();
        over.heard_end();
        assert_eq!(over.heard(vec![0], 0), Err(Overrun), "after the end");
    }

    #[test]
    fn empty_records_take_room_and_give_it_back() {
        let (mut from, mut to) = (Flow::default(), Flow::default());
        from.granted(WINDOW / 4).unwrap();
        for _ in 0..WINDOW / 4 / OVERHEAD {
            from.sent(0, 0);
            to.heard(Vec::new(), 0).unwrap();
        }
        assert_eq!((from.room(), to.waiting_bytes), (0, WINDOW / 4));
        assert_eq!((0..WINDOW / 4).find_map(|_| to.took(0)), Some(WINDOW / 4));
    }

    #[test]
    fn a_record_needs_any_room_and_an_empty_one_none_is_lost() {
        let mut flow = Flow::default();
        flow.granted(10).unwrap();
        flow.sent(1000, 0);
        assert_eq!(flow.room(), 0);
        flow.heard(Vec::new(), 0).unwrap();
        assert_eq!(flow.next(), Some(&[][..]));
        flow.took(0);
        assert_eq!(flow.next(), None);
    }

    #[test]
    fn a_piece_that_is_taken_in_parts_gives_back_the_room_that_it_took() {
        let (mut from, mut to) = (Flow::default(), Flow::default());
        from.sent(WINDOW / 4, 0);
        assert_eq!(to.took_at_once(1, WINDOW / 4), None);
        to.heard(vec![0; WINDOW / 4], 1).unwrap();
        assert_eq!(to.took(1), None);
        from.granted(to.took(WINDOW / 4 - 2).unwrap()).unwrap();
        assert_eq!((from.room, to.waiting_bytes), (0, 0));
    }
}
