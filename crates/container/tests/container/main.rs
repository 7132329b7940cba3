//! Integration tests of containers.

mod support;

mod confinement;
mod fuse_root;
mod launching;
mod prepared;
mod two_nodes;
mod without_root;
