//! `/v1/services`. Changes return when they are recorded; `converged` tells when the replicas have followed.

use super::workload::Workload;
use super::{Answer, Created, blocking, created, daemon, done, ok};
use crate::web::error::{Kind, Problem};
use crate::web::model::Service;
use axum::extract::{Json, Path};
use dvs_api::service::{Edit, Overview};
use serde::Deserialize;
use utoipa::ToSchema;

fn overview() -> Result<Overview, Problem> {
    crate::services::overview().map_err(|failure| Kind::Unavailable.problem(failure))
}

/// List the services with their replicas
#[utoipa::path(get, path = "/v1/services", responses((status = 200, body = [Service])))]
pub(super) async fn list_services() -> Answer {
    blocking(|| ok(&Vec::from_iter(overview()?.services.values().map(Service::new)))).await
}

/// Create a service
#[utoipa::path(post, path = "/v1/services", responses((status = 201, body = Created)))]
pub(super) async fn create_service(Json(workload): Json<Workload>) -> Answer {
    blocking(|| {
        let known = daemon()?.services()?;
        if known.revision == 0 {
            return Err(Kind::Unavailable
                .problem("the cluster has no leader in reach; see: dvs cluster status"));
        }
        if let Some(name) = workload.name.as_ref().filter(|name| known.get(name).is_ok()) {
            return Err(Kind::Conflict
                .problem(format!("service {name} exists already; choose another name")));
        }
        created(
            workload.create(&["service", "create"])?["services"][0]
                .as_str()
                .unwrap_or_default()
                .into(),
        )
    })
    .await
}

/// Describe a service
#[utoipa::path(get, path = "/v1/services/{name}", params(("name" = String, Path, example = "job")), responses((status = 200, body = Service)))]
pub(super) async fn get_service(Path(name): Path<String>) -> Answer {
    blocking(move || ok(&Service::new(overview()?.get(&name)?))).await
}

/// Remove a service; it stays listed until its replicas have stopped
#[utoipa::path(delete, path = "/v1/services/{name}", params(("name" = String, Path, example = "job")), responses((status = 204)))]
pub(super) async fn remove_service(Path(name): Path<String>) -> Answer {
    blocking(move || daemon()?.edit_service(&name, Edit::Remove).map(|_| done())?).await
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
pub(super) async fn scale_service(Path(name): Path<String>, Json(scale): Json<Scale>) -> Answer {
    let edit = Edit::Scale(scale.replicas, scale.max_replicas.unwrap_or(scale.replicas));
    blocking(move || ok(&Service::new(daemon()?.edit_service(&name, edit)?.get(&name)?))).await
}
