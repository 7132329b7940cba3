//! `dvs images` and `dvs image inspect`.

use crate::arguments::ListArguments;
use crate::caller::engine;
use crate::failure::{Failure, print_warning};
use crate::output::{self, Table};
use dvs_engine::images::names;
use dvs_engine::syntax::times;
use dvs_image::Name;
use dvs_image::store::Image;
use serde_json::json;
use std::collections::BTreeMap;

/// Arguments of `dvs images`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  dvs images\n  dvs images --digests nginx\n  dvs images -q --filter dangling=true"
)]
pub(crate) struct ImagesArguments {
    /// Only this repository, or this tag of it.
    #[arg(value_name = "NAME[:TAG]")]
    name: Option<String>,
    /// Only images without, or with, a tag.
    #[arg(short, long, value_parser = ["dangling=true", "dangling=false"])]
    filter: Option<String>,
    /// Print only the ids.
    #[arg(short, long)]
    quiet: bool,
    /// Show the digests that the images have in their registries.
    #[arg(long)]
    digests: bool,
    /// Show whole ids.
    #[arg(long)]
    no_trunc: bool,
    /// Accepted for compatibility with Docker; there are no intermediate images.
    #[arg(short, long)]
    all: bool,
    #[command(flatten)]
    list: ListArguments,
}

/// Whether a word selects a name. Without a tag, it selects the whole repository.
pub(super) fn selects(word: &str, name: &Name) -> bool {
    let has_tag = word.rsplit('/').next().is_some_and(|last| last.contains(':'));
    Name::parse(word).is_ok_and(|it| {
        if has_tag {
            it.to_string() == name.to_string()
        } else {
            it.short_repository() == name.short_repository()
        }
    })
}

fn created(image: &Image) -> Option<jiff::Timestamp> {
    image.configuration.created.as_ref()?.parse().ok()
}

pub(crate) fn list(arguments: &ImagesArguments) -> Result<u8, Failure> {
    arguments.name.as_deref().map(Name::parse).transpose()?;
    let store = engine().images();
    let index = store.layout.index()?;
    let manifests =
        BTreeMap::from_iter(index.manifests.iter().map(|(manifest, id)| (id, manifest)));
    let read = |manifest| store.image(manifest).inspect_err(|it| print_warning(&it.message));
    let mut images = Vec::from_iter(manifests.into_values().flat_map(read));
    images.sort_by_key(|image| std::cmp::Reverse(created(image)));
    let columns = ["REPOSITORY", "TAG", "IMAGE ID", "CREATED", "SIZE", "DIGEST"];
    let width = columns.len() - usize::from(!arguments.digests);
    let (mut table, mut rows, mut ids) = (Table::new(&columns[..width]), Vec::new(), Vec::new());
    for image in &images {
        let (tags, digests) = names(&index, image.id());
        if arguments.filter.as_ref().is_some_and(|it| it.ends_with("true") != tags.is_empty()) {
            continue;
        }
        for name in tags.iter().map(Some).chain(tags.is_empty().then_some(digests.first())) {
            if arguments.name.as_ref().is_some_and(|word| !name.is_some_and(|it| selects(word, it)))
            {
                continue;
            }
            let repository = name.map(Name::short_repository);
            let tag = name.filter(|it| it.digest.is_none()).map(|it| it.tag.clone());
            let digest = digests.iter().find(|it| Some(it.short_repository()) == repository);
            let digest = digest.and_then(|it| Some(it.digest.as_ref()?.to_string()));
            let (time, bytes) = (&image.configuration.created, image.size());
            rows.push(json!({ "repository": repository, "tag": tag, "id": image.id(), "digest": digest, "created": time, "bytes": bytes }));
            let id = if arguments.no_trunc {
                image.id().to_string()
            } else {
                image.id().short().to_owned()
            };
            let age =
                created(image).map(|it| jiff::Timestamp::now().duration_since(it).as_secs().max(0));
            let age = age.map(|seconds| format!("{} ago", times::age(seconds.cast_unsigned())));
            let cells =
                [repository, tag, Some(id.clone()), age, Some(output::bytes(bytes)), digest];
            table.row(
                cells
                    .into_iter()
                    .take(width)
                    .map(|it| it.unwrap_or_else(|| "<none>".into()))
                    .collect(),
            );
            ids.push(id + "\n");
        }
    }
    ids.dedup();
    match (arguments.list.json, arguments.quiet) {
        (true, _) => output::print_json(&rows.into())?,
        (_, true) => output::print(&ids.concat())?,
        _ => table.print()?,
    }
    Ok(0)
}

pub(super) fn inspect(words: &[String]) -> Result<u8, Failure> {
    let store = engine().images();
    let all = words.iter().map(|word| {
        let image = store.get(word)?;
        let ((tags, digests), configuration) =
            (names(&store.layout.index()?, image.id()), &image.configuration);
        Ok(json!({
            "Id": image.id(),
            "RepoTags": Vec::from_iter(tags.iter().map(Name::short)),
            "RepoDigests": Vec::from_iter(digests.iter().map(Name::short)),
            "Created": configuration.created,
            "Author": configuration.other.get("author"),
            "Os": configuration.os,
            "Architecture": configuration.architecture,
            "Size": image.size(),
            "Config": configuration.config,
            "RootFS": { "Type": "layers", "Layers": configuration.rootfs.diff_ids },
            "Descriptor": image.manifest.blob,
            "History": configuration.history,
        }))
    });
    output::print_json(&all.collect::<Result<_, Failure>>()?).map(|()| 0)
}
