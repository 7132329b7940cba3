//! Nodes and hosts: `dvs node`, `dvs run --hosts` and `dvs --host`.

pub(crate) mod add;
pub(crate) mod bootstrap;
pub(crate) mod drain;
pub(crate) mod forward;
pub(crate) mod hosts;
mod login_shell;
pub(crate) mod logs;
pub(crate) mod nodes;
mod obstacles;
pub(crate) mod remote;
pub(crate) mod routing;
pub(crate) mod ssh;
