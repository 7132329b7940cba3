//! The uml guest: a command on a User-Mode Linux kernel whose root is the container's tree.
//!
//! The *runner* ([`run`]) is an ordinary process of the sandbox. It boots the kernel, relays the command's streams and
//! signals, and translates the guest's packets to the container's sockets. [`init`] is pid 1 of the guest. The two talk
//! over a serial line, which the guest's firewall rules cannot block.

#![forbid(unsafe_code)]

mod claims;
mod init;
mod kernel;
mod line;
mod net;
mod protocol;
mod runner;

pub use init::init;
pub use kernel::{Disk, Machine};
pub use runner::run;

/// How a guest ended.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub struct Outcome {
    /// The command's exit code, 128 plus its fatal signal, or 125 if the guest itself failed.
    pub exit: u8,
    /// One line for the user, if the exit code needs an explanation.
    pub message: Option<String>,
}

impl Outcome {
    fn failed(message: impl Into<String>) -> Outcome {
        Outcome { exit: 125, message: Some(message.into()) }
    }
}
