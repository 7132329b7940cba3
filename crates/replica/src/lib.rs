//! Primary-backup replication of a folder. `docs/design/replication.md` explains the protocol.
//!
//! | Part | Modules |
//! |---|---|
//! | Pure cores | [`placement`], `queue`, `worklist`, and the deadline in [`fence`] |
//! | The home | [`session`] supervises; `capture`, `stream`, `resync` and `check` fill and drain the queues |
//! | A backup | [`backup`], `apply` |
//! | Both | `change`, `folder` |

#![forbid(unsafe_code)]

mod apply;
pub mod backup;
mod capture;
mod change;
mod check;
pub mod connection;
pub mod fence;
mod folder;
pub mod placement;
mod queue;
mod resync;
pub mod session;
mod stream;
#[cfg(test)]
mod tests;
mod worklist;

pub use resync::send_folder;
