//! The body that creates a container or a service, or updates a service.

use crate::error::{Kind, Problem};
use dvs_api::service::Spec;
use dvs_engine::RunSpec;
use dvs_engine::images::OCI_PREFIX;
use dvs_engine::services::{ServiceUpdate, deployment};
use dvs_engine::syntax::mounts::Mount;
use serde::Deserialize;
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// A new container or service, or the change of a service. The fields mean what the flags of `dvs run` and `dvs service create` do.
#[derive(Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[schema(examples(json!({ "name": "job", "command": ["sleep", "60"] })))]
pub(super) struct Workload {
    pub(super) name: Option<String>,
    /// An OCI image. Without one, the host's files are shown read-only.
    image: Option<String>,
    command: Option<Vec<String>>,
    env: Option<BTreeMap<String, String>>,
    labels: Option<BTreeMap<String, String>>,
    /// Each as `[[IP:]HOSTPORT:]PORT`.
    ports: Option<Vec<String>>,
    /// Named volumes, each as `NAME:/PATH[:ro]`.
    volumes: Option<Vec<String>>,
    networks: Option<Vec<String>>,
    /// Each as `NAME` or `source=NAME,target=PATH`.
    secrets: Option<Vec<String>>,
    /// In the same forms.
    configs: Option<Vec<String>>,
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
    /// Services only: `replicated` or `global`.
    mode: Option<String>,
    /// Services only.
    replicas: Option<u32>,
    /// Services only: the number follows the CPU load, from `replicas` up to this.
    max_replicas: Option<u32>,
    /// Services only.
    constraints: Option<Vec<String>>,
}

fn invalid<T>(why: impl ToString) -> Result<T, Problem> {
    Err(Kind::InvalidInput.problem(why))
}

impl Workload {
    pub(super) fn container(self) -> Result<RunSpec, Problem> {
        if self.replicas.or(self.max_replicas).is_some()
            || self.constraints.iter().any(|it| !it.is_empty())
            || self.mode.is_some()
        {
            return invalid(
                "mode, replicas, max_replicas and constraints are for services; remove them",
            );
        }
        Ok(RunSpec { name: self.name.clone(), ..self.new_container()? })
    }

    pub(super) fn service(self) -> Result<(RunSpec, Spec), Problem> {
        let mut spec = Spec::default();
        self.apply_to_service(&mut spec)?;
        Ok((self.new_container()?, spec))
    }

    pub(super) fn update(self, update: &mut ServiceUpdate) -> Result<(), Problem> {
        update.resolves_image = self.image.is_some();
        self.apply_to_service(&mut update.spec)?;
        self.apply(&mut update.container)
    }

    fn new_container(self) -> Result<RunSpec, Problem> {
        if self.image.is_none() && self.command.as_ref().is_none_or(Vec::is_empty) {
            return invalid("give an image, a command, or both");
        }
        let mut spec = RunSpec::default();
        spec.program.workdir = self.image.is_none().then(|| "/".into());
        self.apply(&mut spec).map(|()| spec)
    }

    fn apply_to_service(&self, spec: &mut Spec) -> Result<(), Problem> {
        if self.restart.is_some() || self.copies.or(self.min_copies).is_some() {
            return invalid("restart, copies and min_copies are for containers; remove them");
        }
        let range = self
            .max_replicas
            .or(self.replicas)
            .map(|max| format!("{}:{max}", self.replicas.unwrap_or(spec.scaling.min)));
        self.constraints.iter().for_each(|_| spec.constraints.clear());
        let constraints = self.constraints.as_deref().unwrap_or_default();
        for (name, values) in [
            ("mode", self.mode.as_slice()),
            ("replicas", range.as_slice()),
            ("constraint", constraints),
        ] {
            for value in values {
                deployment::set(spec, name, value)
                    .or_else(|why| invalid(format!("{name} {value:.200}: {why}")))?;
            }
        }
        Ok(())
    }

    /// Each field that is given replaces its whole setting.
    fn apply(self, spec: &mut RunSpec) -> Result<(), Problem> {
        fn text(value: Option<impl ToString>) -> Option<Vec<String>> {
            value.map(|it| vec![it.to_string()])
        }
        fn replace<T>(list: &mut Vec<T>, values: Option<Vec<String>>) -> Option<Vec<String>> {
            values.inspect(|_| list.clear())
        }
        self.check()?;
        let pairs = |map: BTreeMap<String, String>| {
            map.iter().map(|(name, value)| format!("{name}={value}")).collect()
        };
        if let Some(command) = self.command {
            spec.command = command.into_iter().map(Into::into).collect();
        }
        // Compose and `--mount` put volumes there.
        spec.mounts.retain(|it| self.volumes.is_none() || !matches!(it, Mount::Share(_)));
        let options = [
            ("image", text(self.image.map(|it| format!("{OCI_PREFIX}{it}")))),
            ("env", replace(&mut spec.program.env, self.env.map(pairs))),
            ("label", replace(&mut spec.labels, self.labels.map(pairs))),
            ("publish", replace(&mut spec.ports, self.ports)),
            ("volume", replace(&mut spec.volumes, self.volumes)),
            ("network", replace(&mut spec.networks, self.networks)),
            ("secret", replace(&mut spec.secrets, self.secrets)),
            ("config", replace(&mut spec.configs, self.configs)),
            ("vos", text(self.vos)),
            ("user", text(self.user)),
            ("workdir", text(self.workdir)),
            ("nodes", text(self.nodes)),
            ("cpus", text(self.cpus)),
            ("memory", text(self.memory_bytes)),
            ("health-cmd", text(self.health_cmd)),
            ("restart", text(self.restart)),
            ("copies", text(self.copies)),
            ("min-copies", text(self.min_copies)),
        ];
        for (name, values) in options {
            for value in values.iter().flatten() {
                check_text(value)?;
                spec.set((name, Some(value))).or_else(invalid)?;
            }
        }
        Ok(())
    }

    fn check(&self) -> Result<(), Problem> {
        self.name.iter().try_for_each(|name| super::check_name("container", name))?;
        self.image.iter().try_for_each(|name| super::storage::check_image(name))?;
        self.command.iter().flatten().try_for_each(|word| check_text(word))?;
        let mut names = self.env.iter().chain(&self.labels).flat_map(BTreeMap::keys);
        if names.any(|name| name.is_empty() || name.contains('=')) {
            return invalid("a name in env or labels is empty or contains =");
        }
        let is_named = |it: &String| {
            it.split_once(":/").is_some_and(|it| super::check_name("volume", it.0).is_ok())
        };
        if !self.volumes.iter().flatten().all(is_named) {
            return invalid(
                "write each volume as NAME:/PATH; the API shares no folders of the host",
            );
        }
        Ok(())
    }
}

fn check_text(text: &str) -> Result<(), Problem> {
    if text.contains('\0') {
        invalid("a string contains a NUL character; remove it")
    } else {
        Ok(())
    }
}
