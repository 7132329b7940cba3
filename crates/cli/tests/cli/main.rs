//! Integration tests of the `dvs` command.

#[macro_use]
mod world;

mod commands;
mod compat;
mod consensus;
mod datagrams;
mod detached;
mod elasticity;
mod endpoints;
mod error_kinds;
mod failover;
mod faults;
mod files;
mod forms;
mod guests;
mod hosts;
mod images;
mod inherited_sockets;
mod input;
mod lifecycle;
mod long_runs;
mod migration;
mod network;
mod network_limits;
mod outputs;
mod passing;
mod passthrough;
mod placement;
mod projects;
mod resources;
mod restart;
mod rights;
mod running;
mod services;
mod shims;
mod shortages;
mod slow_nodes;
mod snapshots;
mod ssh;
mod stalls;
mod terminals;
mod upgrade;
mod view;
mod volumes;
mod web;
