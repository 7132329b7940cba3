//! Secrets and configs, as containers hold them.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Secrets and configs have separate names, and only a config's content can be printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// By default below `/run/secrets`.
    Secret,
    /// By default below `/`.
    Config,
}

impl Kind {
    /// The name in commands and messages.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Kind::Secret => "secret",
            Kind::Config => "config",
        }
    }
}

/// Where a secret or config appears in a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretMount {
    /// The named one that it comes from. `None` if its content was given directly.
    pub source: Option<(Kind, String)>,
    /// The absolute path inside.
    pub target: PathBuf,
    /// The file's user.
    pub uid: u32,
    /// The file's group.
    pub gid: u32,
    /// The file's permission bits.
    pub mode: u32,
}

/// A secret in a container's settings. The encrypted content travels with the record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretFile {
    /// Where it appears.
    pub mount: SecretMount,
    /// The encrypted content, in Base64.
    pub sealed: String,
}

/// The keys that encrypt secrets, by their ids.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keys(pub BTreeMap<u64, [u8; 32]>);

impl std::fmt::Debug for Keys {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_set().entries(self.0.keys()).finish()
    }
}
