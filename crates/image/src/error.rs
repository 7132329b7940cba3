//! Turns the errors of libraries and of the system into one-line messages.

use dvs_api::Failure;
use std::error::Error;
use std::fmt::Display;

pub(crate) type Result<T> = std::result::Result<T, Failure>;

pub(crate) fn fail<T>(message: impl Into<String>) -> Result<T> {
    Err(Failure::new(message))
}

/// The innermost cause. Those around it repeat URLs, which can hold signatures.
pub(crate) fn cause(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    let text = error.to_string();
    match text.split_once(" (os error ") {
        Some((reason, number)) if number.starts_with(&format!("{})", libc::ENOSPC)) => {
            format!("{reason}; free some space, for example with: dvs image prune")
        }
        Some((reason, _)) => reason.to_owned(),
        None => text,
    }
}

pub(crate) trait Context<T> {
    /// Says what an error is about.
    fn context(self, subject: impl Display) -> Result<T>;
}

impl<T, E: Error> Context<T> for std::result::Result<T, E> {
    fn context(self, subject: impl Display) -> Result<T> {
        self.map_err(|error| Failure::new(format!("{subject}: {}", cause(&error))))
    }
}
