//! Shims: processes that serve one container each, so that it does not depend on its node's daemon.
//!
//! A container that spans nodes or that a command follows has live state which no journal holds: ghosts, carried
//! descriptors, leases, the sequence numbers of links. So on a node that stays, its part is served by a process of its
//! own, with its own links to the container's other shims. (The word and the idea are containerd's.) The daemon
//! keeps names, records and the cluster's membership, and gives connections to the shim that they are for.
//!
//! | in the daemon | between them | in the shim |
//! |---|---|---|
//! | `child`, `pool`: starts, finds and hears shims | `line`: calls in both directions | `process`: its life |
//! | `remote`: a container in a shim | `messages` | `job`: its container |
//! | `starting`: gives a new container to shims | | `duty`: links and neighbours |
//! | `peers`, `traffic`: the links of shims | | |
//! | `growth`: finds and assigns shims for a running container | | `growth`: asks for that, and links |
//! | `programs`: programs that the daemon follows | | |

mod assignment;
mod channel;
mod child;
mod growth;
mod job;
mod messages;
mod parking;
mod peers;
mod pool;
mod process;
mod programs;
mod remote;
pub(crate) mod replicas;
mod starting;
mod traffic;

pub(crate) use assignment::Duty;
pub(crate) use messages::PeriodicOrder;
pub(crate) use pool::Pool;
pub use process::main;
pub(crate) use remote::Remote;

/// Runs something on a thread of its own; false, and a line in the log, if there is none.
pub(crate) fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> bool {
    let spawned = std::thread::Builder::new().name(name.into()).spawn(body);
    spawned.inspect_err(|error| log::error!("no thread ({name}): {error}")).is_ok()
}
