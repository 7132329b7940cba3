//! Tests on several hosts. Each has two CPUs to itself, as do those in every other module named `cluster`.

mod consensus;
mod failover;
pub(crate) mod hosts;
mod services;
mod ssh;
mod volumes;
