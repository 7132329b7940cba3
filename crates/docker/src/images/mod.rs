//! Lists, describes, names and removes the images of this host.

mod auth;
pub(crate) mod build;
mod context;
pub(crate) mod transfer;

use crate::containers::{Container, inspect};
use crate::filters::Filters;
use crate::http::{Problem, Query, Reply, Request, Result};
use crate::{Api, fields};
use dvs_api::ErrorKind;
use dvs_engine::commit::CommitOptions;
use dvs_engine::images::{PullPolicy, names};
use dvs_engine::users::Unreachable;
use dvs_image::store::{Image, Removed};
use dvs_image::{Name, Progress};
use dvs_store::usage::disk_usage;
use hyper::StatusCode;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// An image with its names.
pub(crate) struct Listed {
    pub(crate) image: Image,
    tags: Vec<Name>,
    digests: Vec<Name>,
}

fn short(names: &[Name]) -> Vec<String> {
    names.iter().map(Name::short).collect()
}

fn seconds(time: Option<&str>) -> i64 {
    time.and_then(|it| it.parse::<jiff::Timestamp>().ok()).map_or(0, |it| it.as_second())
}

impl Listed {
    fn created(&self) -> i64 {
        seconds(self.image.configuration.created.as_deref())
    }

    pub(crate) fn summary(&self, all: &[Listed], containers: &[Container]) -> Value {
        let (image, id) = (&self.image, self.image.id().to_string());
        let others = || {
            all.iter()
                .filter(|it| it.image.id() != image.id())
                .flat_map(|it| &it.image.manifest.layers)
        };
        let shared = image
            .manifest
            .layers
            .iter()
            .filter(|layer| others().any(|it| it.digest == layer.digest));
        json!({
            "Id": id,
            "ParentId": "",
            "RepoTags": short(&self.tags),
            "RepoDigests": short(&self.digests),
            "Created": self.created(),
            "Size": image.size(),
            "SharedSize": shared.map(|it| it.size).sum::<u64>(),
            "Labels": image.configuration.config.labels,
            "Containers": containers.iter().filter(|it| it.image_id() == id).count(),
        })
    }
}

/// The newest come first.
pub(crate) fn all(api: &Api) -> Result<Vec<Listed>> {
    let store = api.engine.images();
    let index = store.layout.index()?;
    let manifests =
        BTreeMap::from_iter(index.manifests.iter().map(|(manifest, id)| (id, manifest)));
    let read = |manifest| store.image(manifest).inspect_err(|it| api.engine.warn(&it.message));
    let mut images = Vec::from_iter(manifests.into_values().flat_map(read).map(|image| {
        let (tags, digests) = names(&index, image.id());
        Listed { image, tags, digests }
    }));
    images.sort_by_cached_key(|it| std::cmp::Reverse(it.created()));
    Ok(images)
}

fn find(api: &Api, word: &str) -> Result<Image> {
    api.engine
        .images()
        .find(word)
        .map_err(Problem::invalid)?
        .ok_or_else(|| Problem::no_such("image", word))
}

/// An image of this host or another member. No registry is asked: that is up to the client.
pub(crate) fn obtain(api: &Api, word: &str) -> Result<Image> {
    Name::parse(word).map_err(Problem::invalid)?;
    api.engine.obtain_image(word, PullPolicy::Never, &Progress::new(true)).map_err(|error| {
        match error.kind {
            ErrorKind::NotFound => Problem::no_such("image", word),
            _ => error.into(),
        }
    })
}

/// Joins the parameters for a repository and a tag. The repository may have a tag of its own.
fn new_name(query: &Query) -> Result<Option<Name>> {
    let with_tag = |repository: &str| {
        let name = Name::parse_tag(repository)?;
        query.get("tag").map_or(Ok(name.clone()), |tag| {
            Name::parse_tag(&format!("{}:{tag}", name.short_repository()))
        })
    };
    query.get("repo").map(with_tag).transpose().map_err(Problem::invalid)
}

pub(crate) fn list(api: &Api, request: &Request) -> Result<Reply> {
    let filters = Filters::of(
        &request.query,
        &["reference", "dangling", "label", "before", "since", "until"],
    )?;
    let words =
        filters.values("reference").iter().map(String::as_str).chain(request.query.get("filter"));
    let patterns = words
        .map(glob::Pattern::new)
        .collect::<std::result::Result<Vec<_>, _>>()
        .map_err(Problem::of_field("reference"))?;
    let options =
        glob::MatchOptions { require_literal_separator: true, ..glob::MatchOptions::new() };
    let is_selected = |name: &Name| {
        let spellings = [name.short(), name.short_repository(), name.to_string()];
        patterns.is_empty()
            || patterns
                .iter()
                .any(|pattern| spellings.iter().any(|it| pattern.matches_with(it, options)))
    };
    let times = |filter| -> Result<Vec<i64>> {
        filters
            .values(filter)
            .iter()
            .map(|word| Ok(seconds(find(api, word)?.configuration.created.as_deref())))
            .collect()
    };
    let (before, since) = (
        times("before")?.into_iter().fold(filters.until()?, i64::min),
        times("since")?.into_iter().max(),
    );
    let (dangling, containers, mut images) =
        (filters.flag("dangling")?, api.containers()?, all(api)?);
    let mut passing = Vec::new();
    for (index, it) in images.iter_mut().enumerate() {
        let passes = dangling.is_none_or(|wanted| wanted == it.tags.is_empty())
            && filters.passes_labels(&it.image.configuration.config.labels)
            && it.created() < before
            && Some(it.created()) > since
            && (patterns.is_empty() || it.tags.iter().chain(&it.digests).any(is_selected));
        it.tags.retain(is_selected);
        it.digests.retain(is_selected);
        passing.extend(passes.then_some(index));
    }
    Reply::json(Value::from_iter(
        passing.into_iter().map(|index| images[index].summary(&images, &containers)),
    ))
}

pub(crate) fn inspect(api: &Api, word: &str) -> Result<Reply> {
    let image = find(api, word)?;
    let ((tags, digests), configuration) =
        (names(&api.engine.images().layout.index()?, image.id()), &image.configuration);
    let text = |value: Option<&Value>| value.and_then(Value::as_str).unwrap_or_default().to_owned();
    let mut config = json!({ "User": "", "Env": null, "Cmd": null, "Entrypoint": null, "WorkingDir": "", "Volumes": null, "Labels": null });
    json!(configuration.config)
        .as_object()
        .into_iter()
        .flatten()
        .for_each(|(key, value)| config[key] = value.clone());
    Reply::json(json!({
        "Id": image.id(),
        "RepoTags": short(&tags),
        "RepoDigests": short(&digests),
        "Parent": "",
        "Created": configuration.created.as_deref().unwrap_or_default(),
        "Author": text(configuration.other.get("author")),
        "Os": configuration.os,
        "Architecture": configuration.architecture,
        "Variant": text(configuration.other.get("variant")),
        "Size": image.size(),
        "Config": config,
        "RootFS": { "Type": "layers", "Layers": configuration.rootfs.diff_ids },
    }))
}

pub(crate) fn history(api: &Api, word: &str) -> Result<Reply> {
    let image = find(api, word)?;
    let mut sizes = image.manifest.layers.iter().map(|it| it.size);
    let mut steps = Vec::from_iter(image.configuration.history.iter().map(|step| {
        json!({
            "Id": "<missing>",
            "Created": seconds(step["created"].as_str()),
            "CreatedBy": step["created_by"].as_str().unwrap_or_default(),
            "Comment": step["comment"].as_str().unwrap_or_default(),
            "Size": if step["empty_layer"] == true { 0 } else { sizes.next().unwrap_or(0) },
            "Tags": null,
        })
    }));
    steps.reverse();
    steps.iter_mut().take(1).for_each(|newest| newest["Id"] = json!(image.id()));
    Reply::json(steps)
}

pub(crate) fn tag(api: &Api, request: &Request, word: &str) -> Result<Reply> {
    request.query.required("repo")?;
    api.engine.images().tag(&find(api, word)?, new_name(&request.query)?.as_slice())?;
    Ok(Reply::Status(StatusCode::CREATED))
}

pub(crate) fn commit(api: &Api, request: &mut Request) -> Result<Reply> {
    fields::parse::<Value>(&request.json()?, "")?;
    let query = &request.query;
    if !query.flag_or("pause", true) {
        return Err(Problem::unsupported("a commit without a pause"));
    }
    let container = api.container(query.required("container")?)?;
    api.local_home(&container, "a commit")?;
    let options = CommitOptions {
        changes: query.all("changes").map(Into::into).collect(),
        message: query.get("comment").unwrap_or("docker commit").into(),
        author: query.get("author").map(Into::into),
        settings: inspect::image_settings(api, &container),
        names: Vec::from_iter(new_name(query)?),
    };
    Reply::created(json!({ "Id": api.engine.commit(container.name(), &options)?.id() }))
}

fn describe_removal(removed: &Removed) -> impl Iterator<Item = Value> {
    let untagged = removed
        .untagged
        .iter()
        .flat_map(|it| Name::parse(it))
        .map(|it| json!({ "Untagged": it.short() }));
    untagged.chain(removed.deleted.iter().map(|id| json!({ "Deleted": id })))
}

pub(crate) fn remove(api: &Api, request: &Request, word: &str) -> Result<Reply> {
    find(api, word)?;
    let user = api.engine.image_user(Unreachable::default());
    let removed = api
        .engine
        .images()
        .remove_unused(word, request.query.flag("force"), &user)
        .map_err(Problem::conflict)?;
    Reply::json(Value::from_iter(describe_removal(&removed)))
}

pub(crate) fn prune(api: &Api, request: &Request) -> Result<Reply> {
    let filters = Filters::of(&request.query, &["dangling", "label", "label!", "until"])?;
    let (store, user) = (api.engine.images(), api.engine.image_user(Unreachable::default()));
    let (includes_tagged, until, local_users) =
        (filters.flag("dangling")? == Some(false), filters.until()?, store.layout.users()?);
    let (before, mut removed) =
        (std::cell::LazyCell::new(|| disk_usage(&store.layout.folder)), Vec::new());
    for it in all(api)? {
        if (includes_tagged || it.tags.is_empty())
            && it.created() < until
            && filters.passes_labels(&it.image.configuration.config.labels)
            && !local_users.contains_key(it.image.id())
            && user(it.image.id())?.is_none()
        {
            std::cell::LazyCell::force(&before);
            removed.extend(describe_removal(&store.remove_unused(
                &it.image.id().to_string(),
                true,
                &user,
            )?));
        }
    }
    let bytes = if removed.is_empty() {
        0
    } else {
        before.saturating_sub(disk_usage(&store.layout.folder))
    };
    Reply::json(json!({ "ImagesDeleted": removed, "SpaceReclaimed": bytes }))
}

pub(crate) fn prune_build_cache(api: &Api, request: &Request) -> Result<Reply> {
    request.query.refuse(&[
        "keep-storage",
        "reserved-space",
        "max-used-space",
        "min-free-space",
    ])?;
    // The cache has no labels.
    if !Filters::of(&request.query, &["label", "label!"])?.passes_labels(&Default::default()) {
        return Reply::json(json!({ "CachesDeleted": [], "SpaceReclaimed": 0 }));
    }
    let store = api.engine.images();
    let size = || {
        store.build_cache_paths().map(|paths| paths.iter().map(|it| disk_usage(it)).sum::<u64>())
    };
    let before = size()?;
    if !store.prune_build_cache()? {
        return Err(Problem::conflict(
            "the build cache is in use by a pull or build; try again when that has ended",
        ));
    }
    let bytes = before.saturating_sub(size()?);
    Reply::json(
        json!({ "CachesDeleted": Vec::from_iter((bytes > 0).then_some(BUILD_CACHE)), "SpaceReclaimed": bytes }),
    )
}

/// The build cache is reported as one record with this id.
pub(crate) const BUILD_CACHE: &str = "build-cache";
