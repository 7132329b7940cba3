//! What a copy records about its own changes, so that catching up costs what has changed.
//!
//! A *checkpoint* is a position that all copies in sync pass, after which each flushes its file system. Every change
//! is preceded by a durable mark of its region. Two copies therefore differ only in the regions that either has marked
//! since their last common checkpoint.

pub(crate) mod history;
pub(crate) mod log;
pub(crate) mod marker;
pub(crate) mod regions;
