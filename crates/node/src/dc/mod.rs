//! Distributed containers: the parts of one on every node, and its home.

pub(crate) mod adapters;
pub(crate) mod ahead;
mod askers;
pub(crate) mod datagrams;
mod everywhere;
pub(crate) mod files;
pub(crate) mod followed;
pub(crate) mod home;
pub(crate) mod lasting;
pub(crate) mod limits;
pub(crate) mod links;
pub(crate) mod load;
pub(crate) mod manager;
pub(crate) mod member;
pub(crate) mod messages;
pub(crate) mod movable_files;
pub(crate) mod neighbours;
pub(crate) mod network;
pub(crate) mod one_time;
pub(crate) mod part;
pub(crate) mod passing;
pub(crate) mod post;
pub(crate) mod program;
pub(crate) mod programs;
pub(crate) mod streams;
pub(crate) mod usage;
pub(crate) mod users;
