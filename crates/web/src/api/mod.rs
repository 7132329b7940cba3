//! The routes. Each handler's attribute gives both its route and its part of the OpenAPI document.

mod containers;
mod metrics;
mod nodes;
mod services;
mod storage;
mod streams;
mod workload;

use super::collector::Collector;
use super::error::{Kind, Problem};
use super::sampler::Sampler;
use super::tokens::Token;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json, Router};
use dvs_api::client::Client;
use dvs_api::manage::{ManageRequest, ManageResponse};
use dvs_api::protocol::{self, Request};
use serde::Serialize;
use serde_json::{Value, json};
use std::sync::Arc;
use utoipa::{OpenApi, ToSchema};
use utoipa_axum::{router::OpenApiRouter, routes};

/// Names the nodes whose rows a list lacks.
const UNREACHABLE: &str = "dvs-unreachable";

type Answer = Result<Response, Problem>;
type Engine = Extension<dvs_engine::Engine>;
type Caller = Extension<Arc<dvs_engine::Caller>>;

#[derive(OpenApi)]
#[openapi(
    info(title = "DVS", description = "Lists and changes the containers, services and nodes of a DVS cluster."),
    components(schemas(Problem)),
    security(("token" = []))
)]
struct Document;

/// The API and its OpenAPI document.
pub(super) fn router() -> (Router, Value) {
    let (router, document) = OpenApiRouter::with_openapi(Document::openapi())
        .routes(routes!(containers::list_containers, containers::create_container))
        .routes(routes!(containers::get_container, containers::remove_container))
        .routes(routes!(containers::stop_container))
        .routes(routes!(containers::start_container))
        .routes(routes!(containers::migrate))
        .routes(routes!(containers::list_processes))
        .routes(routes!(nodes::list_nodes))
        .routes(routes!(nodes::drain_node))
        .routes(routes!(nodes::resume_node))
        .routes(routes!(services::list_services, services::create_service))
        .routes(routes!(services::get_service, services::update_service, services::remove_service))
        .routes(routes!(services::roll_back_service))
        .routes(routes!(services::scale_service))
        .routes(routes!(storage::list_volumes, storage::create_volume))
        .routes(routes!(storage::remove_volume))
        .routes(routes!(storage::list_images, storage::pull_image))
        .routes(routes!(storage::remove_image))
        .routes(routes!(streams::logs))
        .routes(routes!(streams::events))
        .routes(routes!(streams::stats))
        .routes(routes!(metrics::metrics))
        .routes(routes!(get_token))
        .split_for_parts();
    let mut document = json!(document);
    document["components"]["securitySchemes"] =
        json!({ "token": { "type": "http", "scheme": "bearer" } });
    for path in document["paths"].as_object_mut().into_iter().flat_map(|it| it.values_mut()) {
        for operation in path.as_object_mut().into_iter().flat_map(|it| it.values_mut()) {
            let content = json!({ "application/json": { "schema": { "$ref": "#/components/schemas/Problem" } } });
            operation["responses"]["default"] =
                json!({ "description": "An error", "content": content });
        }
    }
    (
        router
            .route("/v1/openapi.json", axum::routing::get(Json(document.clone())))
            .with_state(Sampler::default()),
        document,
    )
}

/// The caller's token.
#[derive(Serialize, ToSchema)]
struct Identity {
    name: String,
    /// It may make changes.
    admin: bool,
}

/// Describe the caller's token
#[utoipa::path(get, path = "/v1/token", responses((status = 200, body = Identity)))]
async fn get_token(Extension(token): Extension<Arc<Token>>) -> Answer {
    ok(&Identity { name: token.name.clone(), admin: token.is_admin })
}

/// Runs a handler's work off the server's thread. It is boxed, so that tokio's task code is compiled once.
async fn blocking(work: impl FnOnce() -> Answer + Send + 'static) -> Answer {
    let work: Box<dyn FnOnce() -> Answer + Send> = Box::new(work);
    tokio::task::spawn_blocking(work).await.map_err(|error| Kind::Internal.problem(error))?
}

fn ok(value: &impl Serialize) -> Answer {
    Ok(Json(value).into_response())
}

/// The name of what was created.
#[derive(Serialize, ToSchema)]
struct Created {
    name: String,
}

fn created(name: String) -> Answer {
    Ok((StatusCode::CREATED, Json(Created { name })).into_response())
}

fn done() -> Answer {
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// A list from all hosts that answer.
fn listed(collector: &Collector, rows: &impl Serialize) -> Answer {
    partial(&collector.missing(), rows)
}

/// A list that lacks the rows of these hosts.
fn partial(unreachable: &[String], rows: &impl Serialize) -> Answer {
    let missing = Some(unreachable.join(",")).filter(|it| !it.is_empty());
    Ok((missing.map(|names| [(UNREACHABLE, names)]), ok(rows)).into_response())
}

fn check_name(what: &str, name: &str) -> Result<(), Problem> {
    dvs_api::names::check(what, name).map_err(|failure| Kind::InvalidInput.problem(failure))
}

fn manage(client: &Client, request: ManageRequest) -> Result<Option<ManageResponse>, Problem> {
    client.be_patient()?;
    Ok(match client.call(&Request::Manage(request))? {
        protocol::Response::Manage(response) => Some(response),
        _ => None,
    })
}
