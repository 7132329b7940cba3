//! The volumes of this host, and the replicated ones of its cluster.

use crate::containers::Container;
use crate::containers::labels::Features;
use crate::filters::Filters;
use crate::http::{Problem, Reply, Request, Result};
use crate::{Api, fields};
use bollard_stubs::models::VolumeCreateRequest;
use dvs_api::deploy::VolumeInfo;
use dvs_api::replication::Kind;
use dvs_api::service::Labels;
use dvs_api::{ErrorKind, names};
use dvs_engine::syntax::times;
use dvs_engine::users::Unreachable;
use dvs_engine::volumes::ANONYMOUS_PREFIX;
use dvs_store::folders::fresh_number;
use dvs_store::usage::disk_usage;
use dvs_store::volumes;
use serde_json::{Value, json};
use std::path::PathBuf;

pub(crate) struct Volume {
    info: VolumeInfo,
    /// It does not exist for a replicated volume.
    folder: PathBuf,
    is_replicated: bool,
}

impl Volume {
    fn users(&self, api: &Api, containers: &[Container]) -> usize {
        containers.iter().filter(|it| it.has_volume(api, &self.info.name)).count()
    }

    /// Whether DVS has made its name up.
    fn is_anonymous(&self) -> bool {
        let parts =
            self.info.name.strip_prefix(ANONYMOUS_PREFIX).and_then(|rest| rest.split_once('-'));
        parts.is_some_and(|(number, index)| {
            number.len() == 16
                && u64::from_str_radix(number, 16).is_ok()
                && index.parse::<u32>().is_ok()
        })
    }

    fn describe(&self) -> Value {
        let mut described = json!({
            "Name": self.info.name,
            "Driver": "local",
            "Mountpoint": if self.is_replicated { "".into() } else { self.folder.to_string_lossy() },
            "Labels": self.info.labels,
            "Options": {},
            "Scope": if self.is_replicated { "global" } else { "local" },
        });
        if let Some(age) = self
            .folder
            .metadata()
            .and_then(|it| it.created())
            .ok()
            .and_then(|it| it.duration_since(std::time::UNIX_EPOCH).ok())
        {
            described["CreatedAt"] = times::shown_seconds(age.as_secs()).into();
        }
        described
    }

    pub(crate) fn with_usage(&self, api: &Api, containers: &[Container]) -> Value {
        let size = if self.is_replicated { json!(-1) } else { json!(disk_usage(&self.folder)) };
        let mut described = self.describe();
        described["UsageData"] = json!({ "Size": size, "RefCount": self.users(api, containers) });
        described
    }
}

pub(crate) fn all(api: &Api) -> Result<Vec<Volume>> {
    let (state, catalog) = (&api.engine.folders.state, api.engine.catalog());
    let local =
        volumes::all(state)?.into_iter().map(|name| (volumes::describe(state, &name), false));
    let described = api.engine.replicated_volume_descriptions(&catalog)?;
    let replicated = catalog.existing().filter(|it| it.kind == Kind::Volume).map(|placement| {
        let found = described.iter().find(|it| it.name == placement.name).cloned();
        (found.unwrap_or_else(|| volumes::describe(state, &placement.name)), true)
    });
    let volume = |(info, is_replicated): (VolumeInfo, bool)| Volume {
        folder: volumes::folder(state, &info.name),
        info,
        is_replicated,
    };
    Ok(local.chain(replicated).map(volume).collect())
}

fn find(api: &Api, name: &str) -> Result<Volume> {
    all(api)?
        .into_iter()
        .find(|it| it.info.name == name)
        .ok_or_else(|| Problem::no_such("volume", name))
}

pub(crate) fn list(api: &Api, request: &Request) -> Result<Reply> {
    let filters = Filters::of(&request.query, &["name", "label", "driver", "dangling"])?;
    let (containers, has_name, dangling) =
        (api.containers()?, filters.pattern("name")?, filters.flag("dangling")?);
    let passing = all(api)?.into_iter().filter(|it| {
        has_name(&it.info.name)
            && filters.passes_labels(&it.info.labels)
            && filters.is("driver", "local")
            && dangling.is_none_or(|wanted| wanted == (it.users(api, &containers) == 0))
    });
    Reply::json(
        json!({ "Volumes": Value::from_iter(passing.map(|it| it.describe())), "Warnings": [] }),
    )
}

pub(crate) fn inspect(api: &Api, name: &str) -> Result<Reply> {
    Reply::json(find(api, name)?.describe())
}

/// Creates a volume unless it exists. Its label `dvs.copies` overrides `default_copies`.
pub(crate) fn ensure(
    api: &Api,
    name: &str,
    labels: Labels,
    default_copies: Option<u8>,
) -> Result<()> {
    names::check("volume", name).map_err(Problem::invalid)?;
    let copies = Features::of_volume(&labels)?.or(default_copies);
    Ok(api
        .engine
        .create_labelled_volume(&VolumeInfo { name: name.into(), labels, owner: None }, copies)?)
}

pub(crate) fn create(api: &Api, request: &mut Request) -> Result<Reply> {
    let VolumeCreateRequest { name, labels, .. } =
        fields::parse(&request.json()?, "Name Labels Driver=local")?;
    let name = name.filter(|it| !it.is_empty());
    let name = name.unwrap_or_else(|| format!("{ANONYMOUS_PREFIX}{:016x}-0", fresh_number(0)));
    ensure(api, &name, Labels::from_iter(labels.unwrap_or_default()), None)?;
    Reply::created(find(api, &name)?.describe())
}

pub(crate) fn remove(api: &Api, request: &Request, name: &str) -> Result<Reply> {
    match api.engine.remove_volume(name, Unreachable::default()) {
        Err(error) if error.kind != ErrorKind::NotFound => Err(error.into()),
        Err(_) if !request.query.flag("force") => Err(Problem::no_such("volume", name)),
        _ => Reply::DONE,
    }
}

/// Removes a volume. Returns false if it is gone already, or something uses it or may do so.
pub(crate) fn remove_unused(api: &Api, name: &str) -> Result<bool> {
    match api.engine.remove_volume(name, Unreachable::default()) {
        Err(error) if matches!(error.kind, ErrorKind::Conflict | ErrorKind::NotFound) => Ok(false),
        result => Ok(result.map(|()| true)?),
    }
}

pub(crate) fn prune(api: &Api, request: &Request) -> Result<Reply> {
    let filters = Filters::of(&request.query, &["label", "label!", "all"])?;
    let (includes_named, mut removed, mut bytes) =
        (filters.flag("all")? == Some(true), Vec::new(), 0);
    // As in a swarm, a clean-up leaves what belongs to the cluster.
    for volume in all(api)?.into_iter().filter(|it| !it.is_replicated) {
        // The anonymous volume of a dvs project waits for its service's next container.
        let is_selected = includes_named || volume.is_anonymous() && volume.info.owner.is_none();
        if is_selected && filters.passes_labels(&volume.info.labels) {
            let size = disk_usage(&volume.folder);
            if remove_unused(api, &volume.info.name)? {
                bytes += size;
                removed.push(volume.info.name);
            }
        }
    }
    Reply::json(json!({ "VolumesDeleted": removed, "SpaceReclaimed": bytes }))
}
