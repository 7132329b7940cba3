//! `/v1/volumes` and `/v1/images`: those of all hosts. Changes are made on this one.

use super::{Answer, Caller, Created, Engine, blocking, check_name, created, done, partial};
use crate::error::{Kind, Problem};
use crate::model::Copies;
use axum::extract::{Json, Path, Query};
use dvs_api::deploy::{ImageInfo, VolumeInfo};
use dvs_api::replication;
use dvs_engine::images::PullPolicy;
use dvs_engine::inventory::Inventories;
use dvs_engine::users::Unreachable;
use dvs_image::Name;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use utoipa::{IntoParams, ToSchema};

/// A named volume.
#[derive(Serialize, ToSchema)]
struct Volume {
    name: String,
    /// The host that has it, unless it is replicated.
    node: Option<String>,
    labels: BTreeMap<String, String>,
    /// If it is replicated.
    copies: Option<Copies>,
}

/// List the volumes of all hosts
#[utoipa::path(get, path = "/v1/volumes", responses((status = 200, body = [Volume])))]
pub(super) async fn list_volumes(engine: Engine) -> Answer {
    blocking(move || {
        let (Inventories { hosts, unreachable }, catalog) =
            (engine.inventories()?, engine.catalog());
        let mut rows = Vec::new();
        for (node, inventory) in hosts {
            let row = |it: VolumeInfo| Volume {
                name: it.name,
                node: Some(node.clone()),
                labels: it.labels,
                copies: None,
            };
            rows.extend(inventory.volumes.into_iter().map(row));
        }
        let described = engine.replicated_volume_descriptions(&catalog)?;
        for placement in catalog.existing().filter(|it| it.kind == replication::Kind::Volume) {
            let labels =
                described.iter().find(|it| it.name == placement.name).map(|it| it.labels.clone());
            let copies = Some(Copies::new(&catalog, placement));
            rows.push(Volume {
                name: placement.name.clone(),
                node: None,
                labels: labels.unwrap_or_default(),
                copies,
            });
        }
        partial(&unreachable, &rows)
    })
    .await
}

/// A new volume.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewVolume {
    name: String,
    /// Replicate it on this many hosts.
    #[schema(minimum = 1, maximum = 5)]
    copies: Option<u8>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

/// Create a volume
#[utoipa::path(post, path = "/v1/volumes", responses((status = 201, body = Created)))]
pub(super) async fn create_volume(engine: Engine, Json(body): Json<NewVolume>) -> Answer {
    blocking(move || {
        let NewVolume { name, copies, labels } = body;
        check_name("volume", &name)?;
        dvs_engine::syntax::copies(&copies.unwrap_or(1).to_string())
            .map_err(|why| Kind::InvalidInput.problem(format!("copies: {why}")))?;
        if engine.has_volume(&name) {
            return Err(Kind::Conflict
                .problem(format!("volume {name} exists already; choose another name")));
        }
        engine.create_labelled_volume(
            &VolumeInfo { name: name.clone(), labels, owner: None },
            copies,
        )?;
        created(name)
    })
    .await
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct Removal {
    /// Remove it although a host or the cluster's leader cannot be asked for its users.
    ignore_unreachable: Option<bool>,
}

impl Removal {
    fn unreachable(&self) -> Unreachable {
        Unreachable { ignore_unreachable: self.ignore_unreachable == Some(true) }
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct Place {
    /// The host of an unreplicated volume; by default this one. For an image it must be this one.
    node: Option<String>,
}

/// Remove an unused volume with its files
#[utoipa::path(delete, path = "/v1/volumes/{name}", params(("name" = String, Path), Removal, Place), responses((status = 204)))]
pub(super) async fn remove_volume(
    engine: Engine,
    Path(name): Path<String>,
    Query(query): Query<Removal>,
    Query(place): Query<Place>,
) -> Answer {
    blocking(move || {
        match place.node.filter(|node| *node != engine.host_name()) {
            Some(node) if engine.other_members().iter().all(|it| it.name() != node) => {
                return Err(Kind::NotFound
                    .problem(format!("no other host is called {node}; see /v1/nodes")));
            }
            Some(node) => engine.remove_volume_of(&node, &name)?,
            None => engine.remove_volume(&name, query.unreachable())?,
        }
        done()
    })
    .await
}

/// An OCI image.
#[derive(Serialize, ToSchema)]
struct Image {
    id: String,
    /// Its tags on any of those hosts.
    #[schema(value_type = Vec<String>)]
    names: BTreeSet<String>,
    /// The hosts that have it.
    nodes: Vec<String>,
    created: Option<String>,
    bytes: u64,
}

/// List the images of all hosts
#[utoipa::path(get, path = "/v1/images", responses((status = 200, body = [Image])))]
pub(super) async fn list_images(engine: Engine) -> Answer {
    blocking(move || {
        let (Inventories { hosts, unreachable }, mut rows) =
            (engine.inventories()?, BTreeMap::new());
        for (node, inventory) in hosts {
            for ImageInfo { id, names, created, bytes } in inventory.images {
                let new = || Image {
                    id: id.to_string(),
                    names: BTreeSet::new(),
                    nodes: Vec::new(),
                    created,
                    bytes,
                };
                let row = rows.entry(id.clone()).or_insert_with(new);
                let tags =
                    names.iter().flat_map(|it| Name::parse(&it.0)).filter(|it| it.digest.is_none());
                row.names.extend(tags.map(|it| it.short()));
                row.nodes.push(node.clone());
            }
        }
        partial(&unreachable, &Vec::from_iter(rows.values()))
    })
    .await
}

/// An image in a registry.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewImage {
    name: String,
}

/// Pull an image
#[utoipa::path(post, path = "/v1/images", responses((status = 201, body = Created)))]
pub(super) async fn pull_image(
    engine: Engine,
    caller: Caller,
    Json(body): Json<NewImage>,
) -> Answer {
    blocking(move || {
        check_image(&body.name)?;
        engine.obtain_image(&body.name, PullPolicy::Always, &caller.progress)?;
        created(body.name)
    })
    .await
}

/// Remove a name of an unused image, and the image with its last name
#[utoipa::path(delete, path = "/v1/images/{name}", params(("name" = String, Path, description = "A name, with / as %2F, or an id"), Removal, Place), responses((status = 204)))]
pub(super) async fn remove_image(
    engine: Engine,
    Path(name): Path<String>,
    Query(query): Query<Removal>,
    Query(place): Query<Place>,
) -> Answer {
    blocking(move || {
        if let Some(node) = place.node.filter(|node| *node != engine.host_name()) {
            return Err(Kind::InvalidInput.problem(format!(
                "only images of this host can be removed here; run dvs rmi on {node}"
            )));
        }
        let store = engine.images();
        store.get(&name).map_err(|failure| Kind::NotFound.problem(failure))?;
        store
            .remove_unused(&name, false, &engine.image_user(query.unreachable()))
            .map_err(|failure| Kind::Conflict.problem(failure))
            .and_then(|_| done())
    })
    .await
}

pub(super) fn check_image(name: &str) -> Result<(), Problem> {
    Name::parse(name).map(drop).map_err(|failure| Kind::InvalidInput.problem(failure))
}
