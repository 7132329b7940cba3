//! Integration tests of the network server.

mod rig;

mod members;
mod moved_connections;
