//! The place of one request while it is served: a successor finds it there, with its answer if that was
//! known.
//!
//! The kernel writes a request straight into the seat, so there is no moment at which a request has been
//! taken and is in nobody's memory but that of a dying process. The steps, each ended by one word:
//!
//! | what is there | what the process that had it did | what a successor does |
//! |---|---|---|
//! | nothing | waited | nothing |
//! | a request | maybe a part of it | serves it, with [`crate::Journal::begun`] |
//! | a request and its answer | all of it; the answer may be out | answers again: a second one is refused |

use crate::store::Memory;
use dvs_sys::shared::SharedMemory;
use std::os::fd::OwnedFd;

/// Where the request begins; before it are the answer and what is known of it.
const REQUEST: usize = 4096;
/// Where the answer's body begins.
const BODY: usize = 64;
/// Longest answer that is kept; what answers more than that changes nothing, and can be done again.
pub const MAX_ANSWER: usize = REQUEST - BODY;

/// What a predecessor has left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Left {
    /// No request.
    Nothing,
    /// One that may have been served in part.
    Request,
    /// One that was served, with its answer: errno and body.
    Answered(i32, Vec<u8>),
}

/// See the module. The first word of a request is not 0.
#[derive(Debug)]
pub struct Seat<M = SharedMemory>(M);

impl Seat {
    /// A seat for requests of up to so many bytes, all of which have memory already.
    ///
    /// # Errors
    /// When there is no memory.
    pub fn new(length: usize) -> std::io::Result<Seat> {
        Seat::over(SharedMemory::new(c"dvs-seat", REQUEST + length.next_multiple_of(4096))?)
    }

    /// A seat of a predecessor.
    ///
    /// # Errors
    /// When the descriptor is none of a seat.
    pub fn open(memory: OwnedFd) -> std::io::Result<Seat> {
        Seat::over(SharedMemory::map(memory)?)
    }

    /// Every page must be mapped in this process: where the kernel would have to do that for one that is being
    /// killed, it fails the request with `EIO`.
    fn over(mut memory: SharedMemory) -> std::io::Result<Seat> {
        memory.populate()?;
        Ok(Seat(memory))
    }

    /// The memory, for whoever keeps it.
    #[must_use]
    pub fn memory(&self) -> &SharedMemory {
        &self.0
    }
}

impl<M: Memory> Seat<M> {
    fn word(&self, at: usize) -> u64 {
        let word = self.0.bytes().get(at..at + 8).and_then(|word| word.try_into().ok());
        word.map_or(0, u64::from_le_bytes)
    }

    /// What a predecessor has left here.
    #[must_use]
    pub fn left(&self) -> Left {
        if self.word(REQUEST) == 0 {
            return Left::Nothing;
        }
        if self.word(0) != 1 {
            return Left::Request;
        }
        let length = usize::try_from(self.word(8)).unwrap_or(0).min(MAX_ANSWER);
        let body = self.0.bytes().get(BODY..BODY + length).unwrap_or_default();
        Left::Answered(self.word(16) as i32, body.to_vec())
    }

    /// The request.
    #[must_use]
    pub fn request(&self) -> &[u8] {
        self.0.bytes().get(REQUEST..).unwrap_or_default()
    }

    /// Keeps an answer before it goes out.
    pub fn keep_answer(&mut self, errno: i32, body: &[u8]) {
        if body.len() <= MAX_ANSWER {
            self.0.store(BODY, body);
            self.0.store(8, &(body.len() as u64).to_le_bytes());
            self.0.store(16, &(errno as u64).to_le_bytes());
            self.0.store(0, &1_u64.to_le_bytes());
        }
    }

    /// The answer is out, or none is wanted.
    pub fn leave(&mut self) {
        // The request first: an answer without one means nothing.
        self.0.store(REQUEST, &0_u64.to_le_bytes());
        self.0.store(0, &0_u64.to_le_bytes());
    }
}

impl Seat {
    /// The place for the next request, to be written by the kernel.
    #[must_use]
    pub fn buffer(&mut self) -> &mut [u8] {
        self.0.bytes_mut().get_mut(REQUEST..).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Memory whose process dies after so many words.
    #[derive(Clone)]
    struct Mortal(Vec<u8>, usize);

    impl Memory for Mortal {
        fn bytes(&self) -> &[u8] {
            &self.0
        }

        fn store(&mut self, at: usize, bytes: &[u8]) {
            for (index, word) in bytes.chunks(8).enumerate() {
                if self.1 == 0 {
                    return;
                }
                self.1 -= 1;
                self.0[at + 8 * index..][..word.len()].copy_from_slice(word);
            }
        }

        fn clear(&mut self, _: usize, _: usize) {}
    }

    /// What the outside world has seen of one request.
    #[derive(Default, Debug)]
    struct World {
        done: u32,
        answers: Vec<Vec<u8>>,
    }

    /// Serves what is in a seat; the request adds one, unless it was begun and has done so.
    fn serve(seat: &mut Seat<Mortal>, world: &mut World, begun_at: &mut Option<u32>) {
        let alive = |seat: &Seat<Mortal>| seat.0.1 > 0;
        let answer = match seat.left() {
            Left::Nothing => return,
            Left::Answered(_, answer) => answer,
            Left::Request => {
                if !alive(seat) {
                    return;
                }
                seat.0.1 -= 1;
                let before = *begun_at.get_or_insert(world.done);
                if !alive(seat) {
                    return;
                }
                seat.0.1 -= 1;
                if world.done == before {
                    world.done += 1;
                }
                let answer = format!("it is {} now", world.done).into_bytes();
                seat.keep_answer(0, &answer);
                answer
            }
        };
        if !alive(seat) {
            return;
        }
        seat.0.1 -= 1;
        // The kernel takes the first answer and refuses another one.
        if world.answers.is_empty() {
            world.answers.push(answer);
        }
        seat.leave();
    }

    #[test]
    fn whenever_servers_die_a_request_is_done_and_answered_once() {
        for first in 0..20 {
            for second in 0..20 {
                let mut memory = vec![0; REQUEST + 64];
                memory[REQUEST] = 9;
                let (mut world, mut begun) = (World::default(), None);
                for life in [first, second, usize::MAX] {
                    let mut seat = Seat(Mortal(memory, life));
                    serve(&mut seat, &mut world, &mut begun);
                    memory = seat.0.0;
                }
                assert_eq!(world.done, 1, "{first} {second}");
                assert_eq!(world.answers, [b"it is 1 now".to_vec()], "{first} {second}");
                assert_eq!(Seat(Mortal(memory, 0)).left(), Left::Nothing);
            }
        }
    }

    #[test]
    fn long_answers_are_not_kept() {
        let mut seat = Seat::new(10_000).unwrap();
        assert_eq!(seat.left(), Left::Nothing);
        seat.buffer()[..5].copy_from_slice(b"hello");
        seat.keep_answer(0, &[1; MAX_ANSWER + 1]);
        assert_eq!(seat.left(), Left::Request);
        seat.keep_answer(2, &[1; MAX_ANSWER]);
        assert_eq!(seat.left(), Left::Answered(2, vec![1; MAX_ANSWER]));
        seat.leave();
        assert_eq!(seat.left(), Left::Nothing);
        assert!(seat.request().len() >= 10_000);
    }
}
