//! `/v1/volumes` and `/v1/images`: those of this host, and the cluster's replicated volumes.

use super::{Answer, Caller, Created, Engine, blocking, check_name, created, done, ok};
use crate::error::{Kind, Problem};
use crate::model::Copies;
use axum::extract::{Json, Path, Query};
use dvs_api::replication;
use dvs_engine::images::{self, PullPolicy};
use dvs_engine::users::Unreachable;
use dvs_image::Name;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::{IntoParams, ToSchema};

/// A named volume.
#[derive(Serialize, ToSchema)]
struct Volume {
    name: String,
    /// If it is replicated.
    copies: Option<Copies>,
}

/// List the volumes
#[utoipa::path(get, path = "/v1/volumes", responses((status = 200, body = [Volume])))]
pub(super) async fn list_volumes(engine: Engine) -> Answer {
    blocking(move || {
        let (local, catalog) = (dvs_store::volumes::all(&engine.folders.state)?, engine.catalog());
        let replicated = catalog.existing().filter(|it| it.kind == replication::Kind::Volume);
        let replicated = replicated
            .map(|it| Volume { name: it.name.clone(), copies: Some(Copies::new(&catalog, it)) });
        ok(&Vec::from_iter(
            local.into_iter().map(|name| Volume { name, copies: None }).chain(replicated),
        ))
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
}

/// Create a volume
#[utoipa::path(post, path = "/v1/volumes", responses((status = 201, body = Created)))]
pub(super) async fn create_volume(engine: Engine, Json(body): Json<NewVolume>) -> Answer {
    blocking(move || {
        let NewVolume { name, copies } = body;
        check_name("volume", &name)?;
        dvs_engine::syntax::copies(&copies.unwrap_or(1).to_string())
            .map_err(|why| Kind::InvalidInput.problem(format!("copies: {why}")))?;
        if engine.has_volume(&name) {
            return Err(Kind::Conflict
                .problem(format!("volume {name} exists already; choose another name")));
        }
        engine.create_volume(&name, copies)?;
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

/// Remove an unused volume with its files
#[utoipa::path(delete, path = "/v1/volumes/{name}", params(("name" = String, Path), Removal), responses((status = 204)))]
pub(super) async fn remove_volume(
    engine: Engine,
    Path(name): Path<String>,
    Query(query): Query<Removal>,
) -> Answer {
    blocking(move || {
        engine.remove_volume(&name, query.unreachable())?;
        done()
    })
    .await
}

/// An OCI image.
#[derive(Serialize, ToSchema)]
struct Image {
    id: String,
    names: Vec<String>,
    created: Option<String>,
    bytes: u64,
}

/// List the images
#[utoipa::path(get, path = "/v1/images", responses((status = 200, body = [Image])))]
pub(super) async fn list_images(engine: Engine) -> Answer {
    blocking(move || {
        let (store, mut rows) = (engine.images(), Vec::new());
        let index = store.layout.index()?;
        for (id, manifest) in
            BTreeMap::from_iter(index.manifests.iter().map(|(manifest, id)| (id, manifest)))
        {
            let (image, names) = (
                store.image(manifest)?,
                images::names(&index, id).0.iter().map(Name::short).collect(),
            );
            rows.push(Image {
                id: id.to_string(),
                names,
                bytes: image.size(),
                created: image.configuration.created,
            });
        }
        ok(&rows)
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
#[utoipa::path(delete, path = "/v1/images/{name}", params(("name" = String, Path, description = "A name, with / as %2F, or an id"), Removal), responses((status = 204)))]
pub(super) async fn remove_image(
    engine: Engine,
    Path(name): Path<String>,
    Query(query): Query<Removal>,
) -> Answer {
    blocking(move || {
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
