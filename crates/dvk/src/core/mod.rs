//! The pure part: no I/O, clock, thread or randomness. Time is nanoseconds of the runtime's
//! monotonic clock and comes with the events, so that the simulator can run all of it.

pub(crate) mod ends;
pub mod exchange;
pub mod frame;
pub mod hello;
pub mod inbox;
pub mod lane;
pub mod life;
pub mod link;
#[cfg(test)]
mod link_tests;
pub mod mover;
pub mod mux;
pub mod packed;
pub mod passed;
mod recent;
pub mod registry;
pub mod relay;
pub mod rights;
mod seats;
pub mod strangers;
pub mod stream;

/// A map whose order of iteration is the same in every run (simulations are replayed by seed).
pub(crate) type Map<K, V> = rustc_hash::FxHashMap<K, V>;
