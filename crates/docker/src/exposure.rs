//! Keeps the API's socket away from containers that have not mounted it.
//!
//! A container that starts later gets the socket's folder from the file server, through which no socket works. One that
//! runs already may have the folder as a bind mount, in which a new socket would work.

use dvs_api::Failure;
use dvs_api::manage::{ManageRequest, ManageResponse};
use dvs_engine::Engine;
use dvs_engine::containers::ask;
use std::path::Path;

/// Refuses a path whose folder a running container has as a bind mount.
pub(crate) fn check(engine: &Engine, socket: &Path) -> Result<(), Failure> {
    let Some(folder) = socket.parent().and_then(|it| it.canonicalize().ok()) else { return Ok(()) };
    let (nodes, failures) = engine.containers_by_node(false);
    failures.into_iter().next().map_or(Ok(()), Err)?;
    for (client, containers) in nodes {
        for container in containers {
            let shares = &container.options.shares;
            let Some(share) = shares.iter().find(|it| folder.starts_with(&it.host)) else {
                continue;
            };
            let ways = match ask(&client, ManageRequest::Mounts(container.info.name.clone()))? {
                Some(ManageResponse::Mounts(ways)) => ways,
                _ => Vec::new(),
            };
            // A link in the image may have changed a mount's path, so only a known way counts as safe.
            let is_served =
                |path: &Path| ways.iter().any(|it| it.path == path && it.obstacle.is_some());
            if shares.iter().any(|it| folder.starts_with(&it.host) && !is_served(&it.path)) {
                return Err(Failure::new(format!(
                    "container {} has mounted {}, and could use a socket there; choose another folder, or stop the container",
                    container.info.name,
                    share.host.display()
                )));
            }
        }
    }
    Ok(())
}
