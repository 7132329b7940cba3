//! Describes containers and services, and has the daemons carry them out.
//!
//! [`Engine::resolve`] turns a [`RunSpec`] and a [`Caller`] into a [`Plan`], and [`Engine::start`] starts that. The
//! command line, compose and the HTTP API are front ends of this crate. It parses no command line, prints nothing and
//! has no process-wide state, so a server can call it from many threads.

#![forbid(unsafe_code)]

pub mod build;
mod caller;
pub mod commit;
pub mod containers;
pub mod copies;
pub mod daemons;
pub mod files;
pub mod images;
pub mod inventory;
mod launch;
pub mod line;
pub mod monitor;
pub mod resolve;
pub mod secrets;
pub mod services;
pub mod spec;
pub mod syntax;
pub mod text_file;
pub mod users;
pub mod volumes;

pub use caller::Caller;
pub use resolve::Plan;
pub use spec::RunSpec;

use dvs_store::folders::Folders;
use std::sync::Arc;

/// One user's nodes and stores on this host, and through them the cluster.
#[derive(Clone)]
pub struct Engine {
    /// The run and state folders.
    pub folders: Folders,
    warn: Arc<dyn Fn(&str) + Send + Sync>,
}

impl Engine {
    /// `warn` gets the problems that do not end an operation, such as a host that does not answer.
    pub fn new(folders: Folders, warn: impl Fn(&str) + Send + Sync + 'static) -> Engine {
        Engine { folders, warn: Arc::new(warn) }
    }

    /// Passes a warning to the front end.
    pub fn warn(&self, message: &str) {
        (self.warn)(message);
    }

    fn warn_of_all(&self, failures: &[dvs_api::Failure]) {
        failures.iter().for_each(|failure| self.warn(&failure.message));
    }
}
