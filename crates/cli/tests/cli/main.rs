//! Integration tests of the `dvs` command.

#[macro_use]
mod world;

mod cluster;
mod commands;
mod compat;
mod content_cache;
mod datagrams;
mod deploys;
mod detached;
mod docker;
mod elasticity;
mod endpoints;
mod error_kinds;
mod faults;
mod files;
mod forms;
mod guests;
mod images;
mod inherited_sockets;
mod input;
mod lifecycle;
mod long_runs;
mod losses;
mod migration;
mod network;
mod network_limits;
mod outputs;
mod passing;
mod passthrough;
mod placement;
mod projects;
mod relayed_output;
mod resources;
mod restart;
mod retry;
mod rights;
mod running;
mod shims;
mod shortages;
mod slow_nodes;
mod snapshots;
mod stalls;
mod terminals;
mod view;
mod web;
