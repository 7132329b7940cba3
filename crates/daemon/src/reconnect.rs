//! Links between the daemons of a host that is in no cluster of hosts, after the command that made them is gone.
//! On threads of their own: the others may be busy, or hang.

use crate::spawn;
use crate::state::Host;
use dvs_api::protocol::Peer;
use dvs_dvk::core::hello::HelloError;
use dvs_dvk::{ConnectError, NodeId};
use dvs_store::folders::Folders;
use std::sync::Arc;
use std::time::Duration;

/// Between two tries to reach a daemon that was given up, and how long each may take.
const PAUSE: Duration = Duration::from_secs(2);

fn aside(host: &Arc<Host>, work: impl FnOnce(&Host) + Send + 'static) {
    let host = Arc::clone(host);
    if let Err(error) =
        std::thread::Builder::new().name("link-again".into()).spawn(move || work(&host))
    {
        log::error!("no thread to link to other nodes: {error}");
    }
}

/// Links a new life of a daemon to all others.
pub(crate) fn with_all(host: &Arc<Host>) {
    aside(host, |host| {
        let mut others = Folders::of_node(host.config()).live_nodes();
        others.retain(|folder| *folder != host.config().folder);
        let (reached, failures) = spawn::connect_folders(&others);
        failures.iter().for_each(|failure| log::warn!("{failure}"));
        for (_, info) in reached {
            let peer = Peer { id: info.id, name: info.name, link: info.link };
            if let Err(failure) = host.link(&[peer]) {
                log::warn!("{failure}");
            }
        }
    });
}

/// The link to a daemon has ended. If that still runs, the link is renewed. With an older release, one of the two
/// has to restart as soon as it is idle.
pub(crate) fn with(host: &Arc<Host>, node: u16) {
    let name = host.name_of(node);
    aside(host, move |host| {
        loop {
            std::thread::sleep(PAUSE);
            if host.is_stopping() || host.linked().contains(&node) {
                return;
            }
            let folders = Folders::of_node(host.config()).live_nodes();
            let Some(folder) = folders.iter().find(|it| it.ends_with(&name)) else { return };
            match host.dvk().connect(node, dvs_store::folders::link_socket(folder), PAUSE) {
                Ok(()) => return drop(host.greet(node, &name)),
                Err(ConnectError::Handshake { error: HelloError::Ended { node }, .. })
                    if node == NodeId(host.node()) =>
                {
                    host.life_is_over();
                }
                Err(error) => log::debug!("node {name} is not reached: {error}"),
            }
        }
    });
}
