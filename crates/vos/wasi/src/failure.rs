//! Errors as the user sees them: one line and an exit code.

use std::fmt::Display;
use std::io::Write;
use std::path::Path;

pub(crate) const EXIT_DVS: u8 = 125;
pub(crate) const EXIT_CANNOT_EXECUTE: u8 = 126;
pub(crate) const EXIT_NOT_FOUND: u8 = 127;
/// A trap ends a module as `SIGABRT` ends a process.
pub(crate) const EXIT_TRAP: u8 = 134;
/// Most characters of a message. A module chooses the names that appear in it.
const MAX_MESSAGE: usize = 600;

#[derive(Debug)]
pub(crate) struct Failure {
    exit: u8,
    message: String,
}

impl Failure {
    pub(crate) fn new(exit: u8, message: impl Into<String>) -> Failure {
        Failure { exit, message: message.into() }
    }

    pub(crate) fn of_module(exit: u8, module: &Path, what: impl Display) -> Failure {
        Failure::new(exit, format!("{}: {what}", module.display()))
    }

    /// Prints the line and returns the exit code.
    pub(crate) fn report(self) -> u8 {
        let printable = |it: char| if it.is_control() { ' ' } else { it };
        let line: String = self.message.chars().take(MAX_MESSAGE).map(printable).collect();
        // One write, so that the lines of instances do not mix.
        let _ = std::io::stderr().write_all(format!("dvs: {line}\n").as_bytes());
        self.exit
    }
}

/// The first line of an error's root cause.
pub(crate) fn cause(error: &wasmtime::Error) -> String {
    let text = error.root_cause().to_string();
    text.lines().next().unwrap_or_default().to_owned()
}
