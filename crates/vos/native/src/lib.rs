//! The SDK of the native guest (`dvs run --vos native`).
//!
//! A native guest is one static program. It has threads, memory, clocks and its standard streams, but no system call
//! that names a file, opens a socket or starts a process. It reaches everything else through the DVK: files and TCP
//! by calls to its gateway, and the other instances by messages.
//!
//! ```no_run
//! use std::io::Write;
//!
//! let system = dvs_native::System::attach()?;
//! let greeting = std::io::read_to_string(system.open("greeting.txt")?)?;
//! let listener = system.listen(8080)?;
//! listener.accept()?.write_all(greeting.as_bytes())?;
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! Link the program with `-C target-feature=+crt-static`.

#![forbid(unsafe_code)]

mod protocol;
#[cfg(feature = "runner")]
pub mod runner;
mod sdk;

pub use dvs_dvk as dvk;
pub use protocol::{Metadata, OpenMode};
pub use sdk::{File, Listener, Stream, System};
