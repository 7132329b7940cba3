//! Integration tests of carried descriptors. `../many.rs` needs a process of its own.

mod support;

mod files;
mod pipes;
mod programs;
mod readers;
mod sockets;
mod terminals;
