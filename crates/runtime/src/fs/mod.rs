//! A container's file server and its clients.

pub(crate) mod bind_mounts;
pub(crate) mod content;
pub mod server;
