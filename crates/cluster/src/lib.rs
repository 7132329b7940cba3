//! A cluster of hosts: its replicated state, membership, certificates, which nodes take new work, and the calls that maintain these.

#![forbid(unsafe_code)]

pub mod clock_skew;
pub mod coordinator;
pub mod eligibility;
pub mod membership;
pub mod messages;
mod state;
