//! Events, metrics, usage and output of running containers.

pub mod events;
pub mod lines;
pub mod metrics;
pub mod usage;
