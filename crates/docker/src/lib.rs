//! The Docker Engine API on a Unix socket, translated into calls of the engine.
//!
//! One tokio thread speaks HTTP. Each request is handled on a thread of its own, which may block. Containers, images,
//! networks and volumes are those of the `dvs` command; the server itself stores only exec sessions.

#![forbid(unsafe_code)]

mod containers;
mod events;
mod exposure;
mod fields;
mod filters;
mod http;
mod images;
mod networks;
mod routes;
mod system;
mod volumes;

use containers::exec::Sessions;
use dvs_api::Failure;
use dvs_api::error::reason;
use dvs_api::sync::lock;
use dvs_engine::Engine;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::{Arc, Mutex};

/// What all requests share.
struct Api {
    engine: Engine,
    sessions: Sessions,
    subjects: events::Subjects,
}

impl Api {
    /// Runs `work` with an engine whose warnings are returned instead of printed.
    fn collect_warnings<T>(&self, work: impl FnOnce(&Engine) -> T) -> (T, Vec<String>) {
        let warnings = Arc::new(Mutex::new(Vec::new()));
        let collected = Arc::clone(&warnings);
        let collect = move |text: &str| lock(&collected).push(text.to_owned());
        let result = work(&Engine::new(self.engine.folders.clone(), collect));
        (result, std::mem::take(&mut lock(&warnings)))
    }
}

/// A server that has its socket.
pub struct Server {
    listener: UnixListener,
    api: Arc<Api>,
}

impl Server {
    /// Creates a socket that only this user can reach. It changes the umask briefly, so call it before any thread starts.
    pub fn bind(path: &Path, engine: Engine) -> Result<Server, Failure> {
        exposure::check(&engine, path)?;
        let listener = http::listen(path).map_err(|error| {
            Failure::new(format!(
                "cannot listen at {}: {}; choose another path",
                path.display(),
                reason(&error)
            ))
        })?;
        let api =
            Api { engine, sessions: Sessions::default(), subjects: events::Subjects::default() };
        Ok(Server { listener, api: Arc::new(api) })
    }

    /// Serves requests until the process ends.
    pub fn run(self) -> Result<(), Failure> {
        let api = self.api;
        http::serve(self.listener, Arc::new(move |request| routes::dispatch(&api, request)))
            .map_err(|error| Failure::new(format!("the server has failed: {}", reason(&error))))
    }
}

/// The 64 hexadecimal digits that Docker's clients expect of an id, derived from a text.
fn long_id(text: &str) -> String {
    dvs_image::digest_of(text.as_bytes()).hex().to_owned()
}
