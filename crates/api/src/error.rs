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

/// The system's words for an error without the "(os error n)" that std appends.
#[must_use]
pub fn reason(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or(&text).to_owned()
}
