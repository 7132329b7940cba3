//! Watching nodes and containers: `dvs stats`, `top`, `events` and `metrics`.

pub(crate) mod events;
pub(crate) mod metrics;
pub(crate) mod stats;
pub(crate) mod summary;
pub(crate) mod top;
