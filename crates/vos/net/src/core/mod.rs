//! The server and the members' routes as pure state machines: no I/O, clock, thread or randomness.

pub mod claims;
pub mod ephemeral;
pub mod holdings;
pub mod listeners;
pub mod routes;
pub mod server;
#[cfg(test)]
mod simulation;

pub use holdings::Holdings;
pub use listeners::Listeners;
pub use routes::{Change, Routes};
pub use server::{Command, Event, MAX_PENDING, MAX_ROUTES, MAX_SOCKETS, Server};
