//! Errors, by what the caller can do about them.

use dvs_sys::error::SysError;
use serde::{Deserialize, Serialize};

/// Why a process was not dumped or restored. Each text is a clause for the user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Error {
    /// The process has state that cannot move.
    #[error("{0}")]
    Unsupported(String),
    /// The process has state that cannot move but usually passes. Try again shortly.
    #[error("{0}")]
    Busy(String),
    /// An operation failed.
    #[error("{0}")]
    Failed(String),
}

/// The result of a dump or restore step.
pub type Result<T> = std::result::Result<T, Error>;

impl From<SysError> for Error {
    fn from(error: SysError) -> Self {
        match error.errno {
            libc::ESRCH => Error::Busy("the process has ended".into()),
            _ => Error::Failed(error.to_string()),
        }
    }
}

pub(crate) fn unsupported<T>(text: impl Into<String>) -> Result<T> {
    Err(Error::Unsupported(text.into()))
}

pub(crate) fn busy<T>(text: impl Into<String>) -> Result<T> {
    Err(Error::Busy(text.into()))
}

pub(crate) fn failed(text: impl Into<String>) -> Error {
    Error::Failed(text.into())
}

/// Formats a guest's path for a message, without control characters.
pub(crate) fn shown(path: &[u8]) -> String {
    String::from_utf8_lossy(path).escape_debug().to_string()
}
