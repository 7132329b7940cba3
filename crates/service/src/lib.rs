//! Services: the replicated [`registry`], the leader's [`reconciler`], and each host's [`proxy`].
//!
//! Everything except the proxy is pure. docs/design/services.md explains how the parts work together.

#![forbid(unsafe_code)]

mod autoscaler;
pub mod proxy;
pub mod reconciler;
pub mod registry;
pub mod report;
mod scheduler;
#[cfg(test)]
mod simulation;
mod slots;
mod storage;
