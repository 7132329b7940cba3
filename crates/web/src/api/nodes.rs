//! `/v1/nodes`.

use super::{Answer, Engine, blocking, done, manage, ok};
use crate::collector::Collector;
use crate::error::{Kind, Problem};
use crate::model::Node;
use axum::extract::{Path, Query};
use dvs_api::client::Client;
use dvs_api::manage::{ManageRequest, ManageResponse};
use dvs_api::protocol::Request;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// List the nodes
#[utoipa::path(get, path = "/v1/nodes", responses((status = 200, body = [Node])))]
pub(super) async fn list_nodes(engine: Engine) -> Answer {
    blocking(move || ok(&Collector::new(&engine, false).snapshot().nodes)).await
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Drain {
    /// Also move its running processes and containers away, and wait for that.
    migrate: Option<bool>,
}

/// The node is drained.
#[derive(Serialize, ToSchema)]
struct Drained {
    /// A sentence for each thing that could not be moved.
    obstacles: Vec<String>,
}

/// Give a node no new work
#[utoipa::path(post, path = "/v1/nodes/{name}/drain", params(("name" = String, Path, example = "n2"), Drain), responses((status = 200, body = Drained)))]
pub(super) async fn drain_node(
    engine: Engine,
    Path(name): Path<String>,
    Query(query): Query<Drain>,
) -> Answer {
    blocking(move || {
        let (client, node) = set_drained(&engine, &name, true)?;
        let obstacles = match (query.migrate == Some(true))
            .then(|| manage(&client, ManageRequest::Evacuate(node)))
            .transpose()?
        {
            Some(Some(ManageResponse::Warnings(obstacles))) => obstacles,
            _ => Vec::new(),
        };
        ok(&Drained { obstacles })
    })
    .await
}

/// Give a drained node work again
#[utoipa::path(post, path = "/v1/nodes/{name}/resume", params(("name" = String, Path, example = "n2")), responses((status = 204)))]
pub(super) async fn resume_node(engine: Engine, Path(name): Path<String>) -> Answer {
    blocking(move || set_drained(&engine, &name, false).and_then(|_| done())).await
}

fn set_drained(engine: &Engine, name: &str, drained: bool) -> Result<(Client, u16), Problem> {
    let daemon = engine.daemons(true).into_iter().find(|it| it.name() == name);
    let daemon = daemon.ok_or_else(|| {
        Kind::NotFound.problem(format!("no node is called {name}; see /v1/nodes"))
    })?;
    let (client, info) = engine
        .ask_daemon(&daemon, Client::node)
        .map_err(|failure| Kind::Unavailable.problem(failure))?;
    client.call(&Request::Drain { node: info.id, drained })?;
    Ok((client, info.id))
}
