//! Errors of requests, and the exit codes that they lead to.

use serde::{Deserialize, Serialize};
use std::io;

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// Exit code for the command line: [`EXIT_DVS`], [`EXIT_CANNOT_EXECUTE`], [`EXIT_NOT_FOUND`].
    pub exit: u8,
    /// One line: what, where, what to do.
    pub message: String,
}

impl Failure {
    /// The answer to those who follow a container's run when a move has ended it. `place` finds the next run.
    #[must_use]
    pub fn moved(place: &str) -> Failure {
        Failure { exit: EXIT_KILLED, message: format!("{MOVED}{place}") }
    }

    /// The argument of [`Failure::moved`].
    #[must_use]
    pub fn moved_to(&self) -> Option<&str> {
        self.message.strip_prefix(MOVED).filter(|_| self.exit == EXIT_KILLED)
    }
}

const MOVED: &str = "the container's home has moved; it goes on as ";

/// DVS itself failed.
pub const EXIT_DVS: u8 = 125;
/// The program was found and cannot be executed.
pub const EXIT_CANNOT_EXECUTE: u8 = 126;
/// The program was not found.
pub const EXIT_NOT_FOUND: u8 = 127;
/// Exit code of a program that was killed, as shells have it.
pub const EXIT_KILLED: u8 = 137;

impl Failure {
    /// A failure of DVS itself.
    pub fn new(message: impl Into<String>) -> Self {
        Failure { exit: EXIT_DVS, message: message.into() }
    }
}

/// The class of an error, for callers that act on it, as an HTTP server does to choose a status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ErrorKind {
    /// Any error without a more specific kind.
    Other,
    /// The request is invalid whatever the state is.
    InvalidInput,
    /// The named object does not exist.
    NotFound,
    /// The name is taken, or the object's state does not allow the request.
    Conflict,
    /// The node does not answer or is stopping.
    Unavailable,
}

impl ErrorKind {
    /// An error of this kind.
    pub fn error(self, message: impl Into<String>) -> Error {
        self.wrap(Failure::new(message))
    }

    /// Gives a failure this kind.
    #[must_use]
    pub fn wrap(self, failure: Failure) -> Error {
        Error { kind: self, failure }
    }
}

/// A [`Failure`] with its kind. They are separate types because the fields and the encoding of `Failure` are
/// released. `?` converts in both directions; converting to `Failure` drops the kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{failure}")]
#[non_exhaustive]
pub struct Error {
    /// What went wrong, for programs.
    pub kind: ErrorKind,
    /// The exit code and the message, for people.
    pub failure: Failure,
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        ErrorKind::Other.wrap(failure)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        error.failure
    }
}

/// The system's words for an error without the "(os error n)" that std appends.
#[must_use]
pub fn reason(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or(&text).to_owned()
}
