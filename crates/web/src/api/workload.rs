//! The body that creates a container or a service, as arguments of the matching command.

use crate::web::error::{Kind, Problem};
use serde::Deserialize;
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// A new container or service. The fields mean what the flags of `dvs run` and `dvs service create` do.
#[derive(Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[schema(examples(json!({ "name": "job", "command": ["sleep", "60"] })))]
pub(super) struct Workload {
    pub(super) name: Option<String>,
    /// An OCI image. Without one, the host's files are shown read-only.
    image: Option<String>,
    command: Vec<String>,
    env: BTreeMap<String, String>,
    labels: BTreeMap<String, String>,
    /// Each as `[[IP:]HOSTPORT:]PORT`.
    ports: Vec<String>,
    /// Named volumes, each as `NAME:/PATH[:ro]`.
    volumes: Vec<String>,
    networks: Vec<String>,
    /// `linux`, `wasi`, `uml` or `native`.
    vos: Option<String>,
    user: Option<String>,
    workdir: Option<String>,
    nodes: Option<u16>,
    cpus: Option<f64>,
    memory_bytes: Option<u64>,
    health_cmd: Option<String>,
    /// Containers only.
    restart: Option<String>,
    /// Containers only.
    copies: Option<u8>,
    /// With `copies`: syncs wait while fewer are in sync.
    min_copies: Option<u8>,
    /// Services only.
    replicas: Option<u32>,
    /// Services only: the number follows the CPU load, from `replicas` up to this.
    max_replicas: Option<u32>,
    /// Services only.
    constraints: Vec<String>,
}

impl Workload {
    /// Runs the command. Each value is joined to its flag, so that none can pass for another flag.
    pub(super) fn create(self, verb: &[&str]) -> Result<serde_json::Value, Problem> {
        fn flag(name: &str, values: impl IntoIterator<Item: std::fmt::Display>) -> Vec<String> {
            values.into_iter().map(|value| format!("--{name}={value}")).collect()
        }
        self.check()?;
        let pairs = |map: BTreeMap<_, _>| {
            map.into_iter().map(|(name, value): (String, String)| format!("{name}={value}"))
        };
        let range = self
            .max_replicas
            .or(self.replicas)
            .map(|max| format!("{}:{max}", self.replicas.unwrap_or(1)));
        let words = [
            verb.iter()
                .chain(&["--detach", "--quiet", "--json"])
                .map(ToString::to_string)
                .collect(),
            flag("name", self.name),
            flag("workdir", self.workdir.or(self.image.is_none().then(|| "/".into()))),
            flag("image", self.image.map(|it| format!("{}{it}", crate::run::image::OCI_PREFIX))),
            flag("env", pairs(self.env)),
            flag("label", pairs(self.labels)),
            flag("publish", self.ports),
            flag("volume", self.volumes),
            flag("network", self.networks),
            flag("vos", self.vos),
            flag("user", self.user),
            flag("nodes", self.nodes),
            flag("cpus", self.cpus),
            flag("memory", self.memory_bytes),
            flag("health-cmd", self.health_cmd),
            flag("restart", self.restart),
            flag("copies", self.copies),
            flag("min-copies", self.min_copies),
            flag("replicas", range),
            flag("constraint", self.constraints),
            vec!["--".into()],
            self.command,
        ];
        crate::web::command::run(&words.concat())
    }

    fn check(&self) -> Result<(), Problem> {
        let invalid = |why| Err(Kind::InvalidInput.problem(why));
        self.name.iter().try_for_each(|name| super::check_name("container", name))?;
        self.image.iter().try_for_each(|name| super::storage::check_image(name))?;
        if self.image.is_none() && self.command.is_empty() {
            return invalid("give an image, a command, or both");
        }
        if self
            .env
            .keys()
            .chain(self.labels.keys())
            .any(|name| name.is_empty() || name.contains('='))
        {
            return invalid("a name in env or labels is empty or contains =");
        }
        if !self.volumes.iter().all(|it| {
            it.split_once(":/").is_some_and(|it| super::check_name("volume", it.0).is_ok())
        }) {
            return invalid(
                "write each volume as NAME:/PATH; the API shares no folders of the host",
            );
        }
        Ok(())
    }
}
