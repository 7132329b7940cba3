//! The body that creates a container or a service.

use crate::error::{Kind, Problem};
use dvs_api::service::Spec;
use dvs_engine::RunSpec;
use dvs_engine::images::OCI_PREFIX;
use dvs_engine::services::deployment;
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
    pub(super) fn container(self) -> Result<RunSpec, Problem> {
        if self.replicas.or(self.max_replicas).is_some() || !self.constraints.is_empty() {
            return Err(Kind::InvalidInput
                .problem("replicas, max_replicas and constraints are for services; remove them"));
        }
        Ok(RunSpec { name: self.name.clone(), ..self.spec()? })
    }

    pub(super) fn service(self) -> Result<(RunSpec, Spec), Problem> {
        if self.restart.is_some() || self.copies.or(self.min_copies).is_some() {
            return Err(Kind::InvalidInput
                .problem("restart, copies and min_copies are for containers; remove them"));
        }
        let mut spec = Spec::default();
        let range = self
            .max_replicas
            .or(self.replicas)
            .map(|max| format!("{}:{max}", self.replicas.unwrap_or(1)));
        for (name, value) in range
            .iter()
            .map(|it| ("replicas", it))
            .chain(self.constraints.iter().map(|it| ("constraint", it)))
        {
            deployment::set(&mut spec, name, value)
                .map_err(|why| Kind::InvalidInput.problem(format!("{name} {value}: {why}")))?;
        }
        Ok((self.spec()?, spec))
    }

    fn spec(self) -> Result<RunSpec, Problem> {
        fn text(value: Option<impl ToString>) -> Vec<String> {
            Vec::from_iter(value.map(|it| it.to_string()))
        }
        self.check()?;
        let mut spec = RunSpec {
            command: self.command.into_iter().map(Into::into).collect(),
            labels: self.labels.into_iter().collect(),
            ..RunSpec::default()
        };
        spec.program.env =
            self.env.iter().map(|(name, value)| format!("{name}={value}").into()).collect();
        spec.program.workdir =
            self.workdir.or(self.image.is_none().then(|| "/".into())).map(Into::into);
        (spec.image, spec.program.user) =
            (self.image.map(|it| format!("{OCI_PREFIX}{it}").into()), self.user);
        for (name, values) in [
            ("publish", self.ports),
            ("volume", self.volumes),
            ("network", self.networks),
            ("vos", text(self.vos)),
            ("nodes", text(self.nodes)),
            ("cpus", text(self.cpus)),
            ("memory", text(self.memory_bytes)),
            ("health-cmd", text(self.health_cmd)),
            ("restart", text(self.restart)),
            ("copies", text(self.copies)),
            ("min-copies", text(self.min_copies)),
        ] {
            let set = values.iter().try_for_each(|value| spec.set((name, Some(value))));
            set.map_err(|failure| Kind::InvalidInput.problem(failure))?;
        }
        Ok(spec)
    }

    fn check(&self) -> Result<(), Problem> {
        let invalid = |why| Err(Kind::InvalidInput.problem(why));
        self.name.iter().try_for_each(|name| super::check_name("container", name))?;
        self.image.iter().try_for_each(|name| super::storage::check_image(name))?;
        let pairs = self.env.iter().chain(&self.labels).flat_map(|(name, value)| [name, value]);
        let lists = [&self.command, &self.volumes, &self.constraints].into_iter().flatten();
        let single = [&self.user, &self.workdir, &self.health_cmd].into_iter().flatten();
        if pairs.chain(lists).chain(single).any(|text| text.contains('\0')) {
            return invalid("a string contains a NUL character; remove it");
        }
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
