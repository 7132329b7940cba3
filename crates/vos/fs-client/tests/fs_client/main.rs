//! Integration tests of the file system client.

mod common;

mod acls;
mod ahead;
mod attached;
mod client;
mod leases;
mod locks;
mod losses;
mod mount;
mod nodes;
mod watching;
