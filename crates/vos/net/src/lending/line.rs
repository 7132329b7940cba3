//! The carried connection of records between a real socket's node and a stand-in's. One thread reads either end.

use crate::messages::{decode, encode};
use crate::streams::messages::StreamId;
use dvs_sys::descriptor::{SocketKind, socket_pair};
use dvs_sys::socket;
use serde::{Deserialize, Serialize};
use std::io::IoSlice;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Most bytes of a note.
const MAX_NOTE: usize = 128;
/// Most answers that wait: all but one came too late.
const MAX_ANSWERS: usize = 16;
/// How long the real socket may take to listen: the net server is asked for it.
pub(super) const LISTEN_LIMIT: Duration = Duration::from_secs(30);
/// How long a stand-in's node may take to say that it is open; then it is taken to be.
pub(super) const LOOK_LIMIT: Duration = Duration::from_secs(2);

/// Who has connected a unix socket, in the container's numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    /// Process; 0 if that is gone.
    pub pid: u32,
    /// Effective user.
    pub uid: u32,
    /// Effective group.
    pub gid: u32,
}

/// What a program sees of a connection that it accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Client {
    Tcp { own: SocketAddr, client: SocketAddr },
    Unix(Caller),
}

/// One record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Note {
    /// The stand-in exists.
    Ready,
    /// A connection waits. One at a time; the next three answer it.
    Offer(Client),
    /// A program has accepted it; its end there is lent as this stream.
    Accepted(StreamId),
    /// None has.
    Declined,
    /// One has, and it cannot be carried.
    Failed,
    /// A question and its number.
    Ask(u64, Question),
    /// Its answer: errno, or 0.
    Answer(u64, i32),
}

/// What other threads ask.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Question {
    /// The real socket is to listen, with this backlog.
    Listen(i32),
    /// Does anybody have the stand-in? If not, the line ends before the answer.
    IsOpen,
}

/// The other end has ended it, or has said what cannot be understood.
#[derive(Debug)]
pub(super) struct Ended;

/// Where the thread that reads puts answers. Once it is dropped nobody waits for one.
pub(super) type Answers = SyncSender<(u64, i32)>;

/// One end.
pub(super) struct Line {
    pub(super) socket: OwnedFd,
    /// The number of the last question.
    asked: Mutex<(u64, Receiver<(u64, i32)>)>,
}

impl Line {
    /// A new one, with the socket that is to be carried.
    pub(super) fn new() -> Result<(Arc<Line>, Answers, OwnedFd), i32> {
        let (socket, other) = socket_pair(SocketKind::Sequenced).map_err(super::errno)?;
        let (answers, heard) = sync_channel(MAX_ANSWERS);
        Ok((Arc::new(Line { socket, asked: Mutex::new((0, heard)) }), answers, other))
    }

    pub(super) fn say(&self, note: Note) -> Result<(), Ended> {
        socket::send_now(&self.socket, &[IoSlice::new(&encode(&note))]).map(drop).map_err(|_| Ended)
    }

    /// The next note, if one has come.
    pub(super) fn hear(&self) -> Result<Option<Note>, Ended> {
        let mut bytes = [0; MAX_NOTE];
        match socket::receive_now(&self.socket, &mut bytes) {
            Ok(heard) => {
                decode(bytes.get(..heard.length).unwrap_or_default()).map(Some).map_err(|_| Ended)
            }
            Err(error) if error.errno == libc::EAGAIN => Ok(None),
            Err(_) => Err(Ended),
        }
    }

    /// Returns with the answer, or when the thread that reads has done all that follows the line's end.
    pub(super) fn ask(&self, question: Question, limit: Duration) -> Result<(), i32> {
        let end = Instant::now() + limit;
        let mut asked = self.asked.lock().unwrap_or_else(PoisonError::into_inner);
        asked.0 += 1;
        let _ = self.say(Note::Ask(asked.0, question));
        loop {
            match asked.1.recv_timeout(end.saturating_duration_since(Instant::now())) {
                Ok((number, _)) if number != asked.0 => {}
                Ok((_, 0)) => return Ok(()),
                Ok((_, errno)) if errno > 0 => return Err(errno),
                _ => return Err(libc::EHOSTUNREACH),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_note_fits_and_nonsense_ends_the_line() {
        let (line, _answers, other) = Line::new().unwrap();
        let address = SocketAddr::from(([u16::MAX; 8], u16::MAX));
        let offer = Note::Offer(Client::Tcp { own: address, client: address });
        assert_eq!(line.hear().unwrap(), None);
        for bytes in [encode(&offer), b"nonsense".to_vec()] {
            socket::send_now(&other, &[IoSlice::new(&bytes)]).unwrap();
        }
        assert_eq!(line.hear().unwrap(), Some(offer));
        assert!(line.hear().is_err());
    }

    #[test]
    fn an_answer_that_came_too_late_is_not_taken_for_the_next() {
        let (line, answers, _other) = Line::new().unwrap();
        assert_eq!(line.ask(Question::IsOpen, Duration::ZERO), Err(libc::EHOSTUNREACH));
        [(1, 0), (2, libc::EADDRINUSE)].into_iter().for_each(|it| answers.send(it).unwrap());
        assert_eq!(line.ask(Question::Listen(1), LISTEN_LIMIT), Err(libc::EADDRINUSE));
        drop(answers);
        assert_eq!(line.ask(Question::IsOpen, LISTEN_LIMIT), Err(libc::EHOSTUNREACH));
    }
}
