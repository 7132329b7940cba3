//! Which linked nodes take part in new containers: not those that are drained, nor those whose dvs speaks other
//! protocols inside containers (a cluster in the middle of an upgrade). Nodes say both when they greet each other.

use dvs_api::error::reason;
use dvs_api::level::Level;
use dvs_api::protocol::Failure;
use dvs_api::sync::lock;
use dvs_store::config::DaemonConfig;
use dvs_store::durable;
use dvs_store::folders::private_folder;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;

/// What a node says of itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Standing {
    /// Versions of all protocols between the parts of a container.
    protocols: Vec<u32>,
    /// The node takes no new work.
    pub drained: bool,
    /// How often `drained` was set in this life: greetings can overtake each other.
    changes: u64,
    /// The highest level that the node supports.
    pub level: Level,
    /// See [`dvs_sys::cpu_features::own`].
    pub cpu_features: Vec<String>,
}

/// This node's standing, and what others have said, with the life that said it.
pub struct Standings {
    own: Mutex<Standing>,
    /// The file that exists while the node is drained; by it the load meters know, also in shims.
    pub marker: Option<PathBuf>,
    others: Mutex<BTreeMap<u16, (u64, Standing)>>,
}

/// The file of the state folder by which a node stays drained over a reboot.
pub(crate) fn marker(node: &str) -> String {
    format!("drained-{node}")
}

/// The file of the state folder that ends a drain at the node's next start.
fn resume_marker(node: &str) -> String {
    format!("resume-{node}")
}

/// Makes a node's next drain last only until the node starts again.
///
/// # Errors
/// The state folder cannot be written.
pub fn resume_at_next_start(state: &std::path::Path, node: &str) -> std::io::Result<()> {
    durable::replace(state, &resume_marker(node), &[])
}

impl Standing {
    /// Whether two nodes use the same protocols and can share a container.
    pub fn is_compatible(&self, other: &Standing) -> bool {
        self.protocols == other.protocols
    }
}

impl Standings {
    /// Reads whether the node is drained. `protocols` are the versions that its containers use.
    pub fn load(config: &DaemonConfig, protocols: Vec<u32>) -> Standings {
        let (state, resume) = (&config.state, resume_marker(&config.name));
        if config.session.is_none() && state.join(&resume).exists() {
            let resumed = durable::remove(state, &marker(&config.name));
            if let Err(error) = resumed.and_then(|()| durable::remove(state, &resume)) {
                log::warn!("the node stays drained: {}", reason(&error));
            }
        }
        let marker = config.session.is_none().then(|| config.state.join(marker(&config.name)));
        let drained = marker.as_ref().is_some_and(|file| file.exists());
        Standings {
            own: Mutex::new(Standing {
                protocols,
                drained,
                changes: 0,
                level: Level::supported(),
                cpu_features: dvs_sys::cpu_features::own(),
            }),
            marker,
            others: Mutex::default(),
        }
    }

    /// This node's standing.
    pub fn own(&self) -> Standing {
        lock(&self.own).clone()
    }

    /// The last standing that a node reported, with the incarnation that reported it.
    pub fn reported(&self, node: u16) -> Option<(u64, Standing)> {
        lock(&self.others).get(&node).cloned()
    }

    /// Records the standing of another node, unless a newer one of the same incarnation is known.
    pub fn record(&self, node: u16, incarnation: u64, standing: Standing) {
        let mut others = lock(&self.others);
        if others
            .get(&node)
            .is_none_or(|(of, known)| *of != incarnation || known.changes <= standing.changes)
        {
            others.insert(node, (incarnation, standing));
        }
    }

    /// The link to a node has ended. Its standing may change before the same incarnation is linked again.
    pub fn expire(&self, node: u16) {
        if let Some((incarnation, _)) = lock(&self.others).get_mut(&node) {
            *incarnation = 0;
        }
    }

    /// Drains or resumes this node, persistently.
    ///
    /// # Errors
    /// The state folder cannot be written.
    pub fn set_drained(&self, config: &DaemonConfig, drained: bool) -> Result<(), Failure> {
        let (state, marker) = (&config.state, marker(&config.name));
        let mut own = lock(&self.own);
        private_folder(state)?;
        let stored = if drained {
            durable::replace(state, &marker, &[])
        } else {
            durable::remove(state, &marker)
        };
        stored.map_err(|error| {
            Failure::new(format!("cannot write in {}: {}", state.display(), reason(&error)))
        })?;
        (own.drained, own.changes) = (drained, own.changes + 1);
        Ok(())
    }
}
