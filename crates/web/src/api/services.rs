//! `/v1/services`. Changes return when they are recorded; `converged` tells when the replicas have followed.

use super::workload::Workload;
use super::{Answer, Caller, Created, Engine, blocking, created, done, ok};
use crate::error::{Kind, Problem};
use crate::model::Service;
use axum::extract::{Json, Path};
use dvs_api::service::{Edit, Overview};
use serde::Deserialize;
use utoipa::ToSchema;

fn overview(engine: &Engine) -> Result<Overview, Problem> {
    engine.services().map_err(|failure| Kind::Unavailable.problem(failure))
}

/// List the services with their replicas
#[utoipa::path(get, path = "/v1/services", responses((status = 200, body = [Service])))]
pub(super) async fn list_services(engine: Engine) -> Answer {
    blocking(move || {
        let overview = overview(&engine)?;
        let missing = Vec::from_iter((overview.revision == 0).then(|| "leader".to_owned()));
        super::partial(&missing, &Vec::from_iter(overview.services.values().map(Service::new)))
    })
    .await
}

/// Create a service
#[utoipa::path(post, path = "/v1/services", responses((status = 201, body = Created)))]
pub(super) async fn create_service(
    engine: Engine,
    caller: Caller,
    Json(workload): Json<Workload>,
) -> Answer {
    blocking(move || {
        let known = engine.first_daemon()?.services()?;
        if known.revision == 0 {
            return Err(Kind::Unavailable
                .problem("the cluster has no reachable leader; see: dvs cluster status"));
        }
        if let Some(name) = workload.name.as_ref().filter(|name| known.get(name).is_ok()) {
            return Err(Kind::Conflict
                .problem(format!("service {name} exists already; choose another name")));
        }
        let name = workload.name.clone();
        let name =
            name.unwrap_or_else(|| dvs_api::names::made_up(dvs_store::folders::fresh_number(0)));
        let (container, spec) = workload.service()?;
        created(engine.create_service(&name, &container, spec, &caller)?.name)
    })
    .await
}

/// Describe a service
#[utoipa::path(get, path = "/v1/services/{name}", params(("name" = String, Path, example = "job")), responses((status = 200, body = Service)))]
pub(super) async fn get_service(engine: Engine, Path(name): Path<String>) -> Answer {
    blocking(move || ok(&Service::new(overview(&engine)?.get(&name)?))).await
}

/// Remove a service; it stays listed until its replicas have stopped
#[utoipa::path(delete, path = "/v1/services/{name}", params(("name" = String, Path, example = "job")), responses((status = 204)))]
pub(super) async fn remove_service(engine: Engine, Path(name): Path<String>) -> Answer {
    blocking(move || engine.first_daemon()?.edit_service(&name, Edit::Remove).map(|_| done())?)
        .await
}

/// A number or range of replicas.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Scale {
    replicas: u32,
    /// The number follows the load, from `replicas` up to this.
    max_replicas: Option<u32>,
}

/// Set a service's number of replicas
#[utoipa::path(post, path = "/v1/services/{name}/scale", params(("name" = String, Path, example = "job")), responses((status = 200, body = Service)))]
pub(super) async fn scale_service(
    engine: Engine,
    Path(name): Path<String>,
    Json(scale): Json<Scale>,
) -> Answer {
    let edit = Edit::Scale(scale.replicas, scale.max_replicas.unwrap_or(scale.replicas));
    blocking(move || {
        ok(&Service::new(engine.first_daemon()?.edit_service(&name, edit)?.get(&name)?))
    })
    .await
}

/// Change a service, and replace its replicas step by step; each field that is given replaces that whole setting
#[utoipa::path(patch, path = "/v1/services/{name}", params(("name" = String, Path, example = "job")), responses((status = 200, body = Service)))]
pub(super) async fn update_service(
    engine: Engine,
    caller: Caller,
    Path(name): Path<String>,
    Json(workload): Json<Workload>,
) -> Answer {
    blocking(move || {
        let mut update = engine.begin_service_update(&name)?;
        if workload.name.as_ref().is_some_and(|it| *it != name) {
            return Err(Kind::InvalidInput.problem("a service cannot be renamed; remove the name"));
        }
        workload.update(&mut update)?;
        ok(&Service::new(&engine.update_service(update, &caller)?))
    })
    .await
}

/// Return a service to what it was before its last update
#[utoipa::path(post, path = "/v1/services/{name}/rollback", params(("name" = String, Path, example = "job")), responses((status = 200, body = Service)))]
pub(super) async fn roll_back_service(engine: Engine, Path(name): Path<String>) -> Answer {
    blocking(move || ok(&Service::new(&engine.edit_service(&name, Edit::Rollback)?))).await
}
