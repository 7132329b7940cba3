//! Errors as C has them: a negative number, and a text that stays until the thread's next error.

use dvs_dvk::{AttachError, CallError, MoveError, NameError, ReceiveError, coordination};
use std::cell::RefCell;
use std::ffi::{CString, c_char};
use std::io::ErrorKind;

/// An argument is wrong.
pub(crate) const INVALID: i32 = -1;
const ATTACH: i32 = -2;
pub(crate) const TIMED_OUT: i32 = -3;
const GONE: i32 = -4;
const BUSY: i32 = -5;
const DENIED: i32 = -6;
const DROPPED: i32 = -7;
pub(crate) const TOO_LARGE: i32 = -8;
const CLOSED: i32 = -9;
const TAKEN: i32 = -10;
const UNBOUND: i32 = -11;
const BROKEN_PIPE: i32 = -12;
const OTHER: i32 = -13;
/// A bug of the library.
pub(crate) const PANICKED: i32 = -14;
pub(crate) const CANCELLED: i32 = -15;
pub(crate) const NOT_FOUND: i32 = -16;
const CONFLICT: i32 = -17;
const QUOTA: i32 = -18;
const EXPIRED: i32 = -19;
const COMPACTED: i32 = -20;
const UNAVAILABLE: i32 = -21;

/// What goes wrong.
#[derive(Debug)]
pub(crate) struct Failure {
    code: i32,
    text: String,
}

impl Failure {
    pub(crate) fn new(code: i32, text: impl Into<String>) -> Self {
        Failure { code, text: text.into() }
    }
}

impl From<AttachError> for Failure {
    fn from(error: AttachError) -> Self {
        Failure::new(ATTACH, error.to_string())
    }
}

fn call_code(error: &CallError) -> i32 {
    match error {
        CallError::NodeGone { .. }
        | CallError::ProcessGone { .. }
        | CallError::NotConnected { .. }
        | CallError::NoEndpoint { .. }
        | CallError::NoRegion { .. }
        | CallError::NoDc { .. } => GONE,
        CallError::Busy { .. } => BUSY,
        CallError::Denied { .. } | CallError::OtherDc { .. } | CallError::Mapped { .. } => DENIED,
        CallError::Dropped { .. } => DROPPED,
        CallError::TimedOut { .. } => TIMED_OUT,
        CallError::TooLarge { .. } => TOO_LARGE,
        CallError::Closed => CLOSED,
        CallError::Cancelled { .. } => CANCELLED,
        CallError::InHandler | CallError::NotForMovable { .. } | CallError::Malformed => OTHER,
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        Failure::new(call_code(&error), error.to_string())
    }
}

impl From<ReceiveError> for Failure {
    fn from(error: ReceiveError) -> Self {
        let code = match error {
            ReceiveError::TimedOut => TIMED_OUT,
            ReceiveError::Closed => CLOSED,
            ReceiveError::Gone { .. } | ReceiveError::NodeGone { .. } => GONE,
            ReceiveError::TooMany => BUSY,
            ReceiveError::Cancelled => CANCELLED,
            ReceiveError::InHandler => OTHER,
        };
        Failure::new(code, error.to_string())
    }
}

impl From<NameError> for Failure {
    fn from(error: NameError) -> Self {
        let code = match &error {
            NameError::Taken { .. } => TAKEN,
            NameError::NotBound { .. } => UNBOUND,
            NameError::BadName => INVALID,
            NameError::Full => BUSY,
            NameError::Registry(error) => call_code(error),
            NameError::Cancelled => CANCELLED,
            NameError::NotYours => OTHER,
        };
        Failure::new(code, error.to_string())
    }
}

impl From<MoveError> for Failure {
    fn from(error: MoveError) -> Self {
        let code = match &error {
            MoveError::Closed => CLOSED,
            MoveError::Gone => GONE,
            MoveError::NotStill => TIMED_OUT,
            MoveError::TooLarge { .. } => TOO_LARGE,
            MoveError::Refused { .. } => DENIED,
            MoveError::Unreachable { error, .. } => call_code(error),
            MoveError::NotMovable | MoveError::InHandler => OTHER,
        };
        Failure::new(code, error.to_string())
    }
}

impl From<coordination::Error> for Failure {
    fn from(error: coordination::Error) -> Self {
        use coordination::Error;
        let code = match &error {
            Error::Invalid(_) => INVALID,
            Error::Conflict(_) => CONFLICT,
            Error::Quota(_) => QUOTA,
            Error::Expired => EXPIRED,
            Error::Compacted(_) => COMPACTED,
            Error::Unavailable(_) | Error::Disconnected(_) => UNAVAILABLE,
            Error::TimedOut => TIMED_OUT,
            Error::Call(error) => call_code(error),
            _ => OTHER,
        };
        Failure::new(code, error.to_string())
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        let code = match error.kind() {
            ErrorKind::TimedOut => TIMED_OUT,
            ErrorKind::BrokenPipe => BROKEN_PIPE,
            ErrorKind::ConnectionReset | ErrorKind::ConnectionRefused => GONE,
            ErrorKind::NotConnected => CLOSED,
            _ => error.get_ref().and_then(|inner| inner.downcast_ref()).map_or(OTHER, call_code),
        };
        Failure::new(code, error.to_string())
    }
}

thread_local! {
    static LAST: RefCell<CString> = RefCell::default();
}

/// Keeps the text for `dvk_error`; gives the code.
pub(crate) fn remember(failure: Failure) -> i64 {
    let text = CString::new(failure.text.replace('\0', " ")).unwrap_or_default();
    // A thread that is ending has nobody left who could ask.
    let _ = LAST.try_with(|last| *last.borrow_mut() = text);
    i64::from(failure.code)
}

/// The text of the calling thread's last error; valid until its next one.
#[unsafe(no_mangle)]
pub extern "C" fn dvk_error() -> *const c_char {
    LAST.try_with(|last| last.borrow().as_ptr()).unwrap_or(c"".as_ptr())
}
