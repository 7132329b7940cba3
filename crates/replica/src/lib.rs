//! Primary-backup replication of a folder. `docs/design/replication.md` explains the protocol.
//!
//! | Part | Modules |
//! |---|---|
//! | Pure cores | [`placement`], `queue`, `worklist`, `dirty::history`, `recovery::election`, and the deadline in [`fence`] |
//! | The home | `recovery` precedes a [`session`]; `capture`, `tracking`, `stream`, `resync` and `check` fill and drain the queues |
//! | A backup | [`backup`], `apply`, `aside`, [`undo`] |
//! | Both | `change`, `folder`, and a copy's own records: `tracker`, `dirty`, `generation` |

#![forbid(unsafe_code)]

mod apply;
mod aside;
pub mod backup;
mod capture;
mod change;
mod check;
pub mod conflict;
pub mod connection;
mod dirty;
pub mod fence;
mod folder;
mod frames;
mod generation;
pub mod placement;
mod precheck;
mod queue;
mod recovery;
mod resync;
pub mod session;
pub mod snapshot;
mod stream;
#[cfg(test)]
mod tests;
mod tracker;
mod tracking;
pub mod undo;
mod worklist;
pub mod write_errors;

pub use generation::{generation_of, is_blank};
pub use resync::send_folder;
pub use tracker::Proof;
