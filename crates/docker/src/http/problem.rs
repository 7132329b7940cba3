//! Errors as HTTP statuses.

use dvs_api::error::reason;
use dvs_api::{ErrorKind, Failure};
use hyper::StatusCode;

pub(crate) type Result<T> = std::result::Result<T, Problem>;

/// Why a request has failed.
#[derive(Debug)]
pub(crate) struct Problem {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
    /// The exit code of a build step.
    pub(crate) code: Option<u8>,
}

impl Problem {
    pub(crate) fn new(status: StatusCode, message: impl ToString) -> Problem {
        Problem { status, message: message.to_string(), code: None }
    }

    pub(crate) fn invalid(message: impl ToString) -> Problem {
        Problem::new(StatusCode::BAD_REQUEST, message)
    }

    pub(crate) fn conflict(message: impl ToString) -> Problem {
        Problem::new(StatusCode::CONFLICT, message)
    }

    pub(crate) fn unavailable(message: impl ToString) -> Problem {
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    /// Clients match on the beginning of this message.
    pub(crate) fn no_such(kind: &str, name: &str) -> Problem {
        Problem::new(StatusCode::NOT_FOUND, format!("No such {kind}: {name:.300}"))
    }

    /// Refuses a field or parameter by its name.
    pub(crate) fn unsupported(name: impl ToString) -> Problem {
        Problem::invalid(format!("DVS does not support {:.300}; leave it out", name.to_string()))
    }

    /// Turns a parser's error into one that names the field.
    pub(crate) fn of_field<E: ToString>(name: &str) -> impl Fn(E) -> Problem {
        move |error| Problem::invalid(format!("{name}: {}", error.to_string()))
    }
}

impl From<dvs_api::Error> for Problem {
    fn from(error: dvs_api::Error) -> Problem {
        let status = match error.kind {
            ErrorKind::InvalidInput => StatusCode::BAD_REQUEST,
            ErrorKind::NotFound => StatusCode::NOT_FOUND,
            ErrorKind::Conflict => StatusCode::CONFLICT,
            ErrorKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Problem::new(status, error)
    }
}

impl From<Failure> for Problem {
    fn from(failure: Failure) -> Problem {
        Problem::new(StatusCode::INTERNAL_SERVER_ERROR, failure)
    }
}

impl From<std::io::Error> for Problem {
    fn from(error: std::io::Error) -> Problem {
        let status = match error.kind() {
            std::io::ErrorKind::FileTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            std::io::ErrorKind::TimedOut => StatusCode::REQUEST_TIMEOUT,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Problem::new(status, reason(&error))
    }
}
