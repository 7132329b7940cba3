//! An image's configuration. `oci_spec`'s type would drop Docker's health check, shell and triggers.

use crate::Digest;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// The `PATH` of an image that sets none.
pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The configuration blob.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Configuration {
    /// As in RFC 3339.
    #[serde(skip_serializing_if = "is_default")]
    pub created: Option<String>,
    /// The operating system, in Go's spelling.
    pub os: String,
    /// The CPU architecture, in Go's spelling.
    pub architecture: String,
    /// The defaults of its containers.
    #[serde(deserialize_with = "nullable")]
    pub config: Defaults,
    /// Its layers.
    pub rootfs: RootFs,
    /// How it was made.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_default")]
    pub history: Vec<Value>,
    /// Other keys, which derived images inherit.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

/// The layers of an image.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, tag = "type", rename = "layers")]
pub struct RootFs {
    /// The digests of the uncompressed layers, the lowest first.
    #[serde(deserialize_with = "nullable")]
    pub diff_ids: Vec<Digest>,
}

/// What an image says about its containers. An empty value is unset.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
#[expect(missing_docs, reason = "the fields are the Dockerfile instructions of the same names")]
pub struct Defaults {
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_default")]
    pub user: String,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_default")]
    pub exposed_ports: Map<String, Value>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_default")]
    pub env: Vec<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_default")]
    pub entrypoint: Vec<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_default")]
    pub cmd: Vec<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_default")]
    pub volumes: Map<String, Value>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_default")]
    pub working_dir: String,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_default")]
    pub labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_default")]
    pub stop_signal: String,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_default")]
    pub healthcheck: Healthcheck,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_default")]
    pub shell: Vec<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_default")]
    pub on_build: Vec<String>,
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

/// A health check. Times are nanoseconds, and zero selects the default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
#[expect(missing_docs, reason = "the fields are the options of HEALTHCHECK")]
pub struct Healthcheck {
    /// `["NONE"]`, `["CMD", PROGRAM, ...]` or `["CMD-SHELL", TEXT]`.
    #[serde(deserialize_with = "nullable")]
    pub test: Vec<String>,
    pub interval: u64,
    pub timeout: u64,
    pub start_period: u64,
    pub start_interval: u64,
    pub retries: u32,
}

impl Defaults {
    /// The value of an environment variable.
    #[must_use]
    pub fn variable(&self, name: &str) -> Option<&str> {
        self.env.iter().rev().find_map(|it| it.strip_prefix(name)?.strip_prefix('='))
    }

    /// Sets an environment variable. One that exists keeps its place in the list.
    pub fn set_variable(&mut self, name: &str, value: &str) {
        let is_named = |it: &String| it.split('=').next() == Some(name);
        let index = self.env.iter().position(is_named).unwrap_or(self.env.len());
        self.env.retain(|it| !is_named(it));
        self.env.insert(index, format!("{name}={value}"));
    }

    /// The arguments that run a command in the image's shell.
    #[must_use]
    pub fn in_shell(&self, command: &str) -> Vec<String> {
        let shell = if self.shell.is_empty() {
            vec!["/bin/sh".into(), "-c".into()]
        } else {
            self.shell.clone()
        };
        [shell, vec![command.to_owned()]].concat()
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Go writes an empty list or map as `null`.
pub(crate) fn nullable<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    from: D,
) -> Result<T, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}
