//! A program's terminal, standard streams and signals, between the caller and a daemon.

pub(crate) mod attach;
pub(crate) mod attached;
pub(crate) mod copier;
pub(crate) mod detach;
mod redirects;
pub(crate) mod relay;
pub(crate) mod stdio;
pub(crate) mod terminal;
