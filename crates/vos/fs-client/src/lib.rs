//! The client of the file-system server, on every node of a DC, and the FUSE mount on top of it.
//!
//! [`Client`] knows the protocol and nothing of FUSE: credentials, offsets and handles are explicit,
//! so that other guest systems can use it. It numbers requests, repeats them after a cut link,
//! caches names and attributes under leases, and obeys recalls. [`fuse`] turns the kernel's requests
//! into calls of the client.
//!
//! # Where coherence comes from
//! A recall must be obeyed without waiting for anything that itself waits for the server, or two
//! nodes that change the same thing wait for each other. The kernel's way to drop a *name* takes the
//! directory's lock, which every change in the directory holds until it is answered; so names are
//! cached here, and by the kernel only where the server says that at most one node changes names in the
//! directory. Its way to drop *pages*
//! waits for locked pages, and a buffered write locks its last page until it is answered; so files
//! open for writing bypass the page cache. Attributes are dropped without waiting. Each recall that may
//! have to wait has a thread of its own, so that no other one waits behind it.

#![forbid(unsafe_code)]

mod absent;
mod ahead;
pub mod attach;
pub mod cache;
pub mod client;
mod content;
mod deferred;
pub mod fifo;
mod folder_locks;
pub mod fuse;
mod gather;
mod growth;
mod held;
pub mod hooks;
mod known_digests;
mod leasing;
mod lending;
mod listings;
mod losses;
mod mapped;
pub mod notices;
pub mod numbering;
mod parked;
mod predict;
mod seeking;
mod settle;
pub mod sockets;
pub mod transport;
pub mod watching;
mod write_call;

pub use attach::{AttachToken, Attached, CallId, Moved, Position, RemoteDescription, Wake};
pub use client::{Client, ClientError, ClientOptions};
pub use content::ContentSource;
pub use folder_locks::OpenFolder;
pub use fuse::{Estate, KeepSeats, Lasting, Mount, MountHandle, MountOptions, ServeError};
pub use hooks::{Hooks, NoHooks, Opening};
pub use lending::Lend;
pub use notices::Invalidator;
pub use seeking::is_attached_link;
pub use sockets::SocketFile;
pub use transport::{FsTransport, TransportError};
pub use watching::{Folder, Step, Watchers};
pub use write_call::{Transfer, WriteCall};

/// Threads for what may wait without bound: locks, attached descriptions, and names and pages that the
/// kernel gives up only when it is done with them. They are apart from those that read the device and obey
/// other recalls, so that whatever waits never stops what does not.
const WAITERS: dvs_pool::Limits = dvs_pool::Limits::waiters("fs-waiter", MAX_WAITING + 256);
/// So many of them may wait for programs; the rest is for what ends these waits.
const MAX_WAITING: usize = 1024;
/// Most requests for locks that wait at the server; further ones ask again and again. A transport must take more
/// unanswered requests than this, or the unlock does not get through.
pub const MAX_WAITING_LOCKS: usize = 512;
