//! A container's network: endpoints, published ports, named networks, and sockets between nodes.

pub(crate) mod datagrams;
pub(crate) mod endpoints;
pub(crate) mod fd_passing;
pub mod handover;
pub(crate) mod inherited;
pub mod neighbours;
pub(crate) mod publish;
pub(crate) mod socket_proxy;
