//! Logs, events and statistics, as one JSON object on each line. A stream that fails ends with a [`Problem`].
//!
//! Each stream of logs or events has its own thread and connections, so a slow client stalls only those.

use super::{Answer, Engine, blocking, containers};
use crate::error::{Kind, Problem};
use crate::model::Snapshot;
use crate::sampler::Sampler;
use crate::tokens::{MAX_STREAMS, Token};
use axum::body::Body;
use axum::extract::{Extension, Path, Query, State};
use axum::response::IntoResponse;
use dvs_api::Failure;
use dvs_api::manage::{ManageRequest, ManageResponse, OutputGap, OutputPiece};
use dvs_api::protocol::{Request, Response};
use dvs_engine::monitor::lines::Lines;
use dvs_engine::syntax::times;
use dvs_sys::clock;
use futures_util::stream::{self, BoxStream, StreamExt};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use utoipa::{IntoParams, ToSchema};

/// Lines that wait for one client.
const QUEUE: usize = 16;
/// Milliseconds between looks at whether the client of a silent log is still there.
const LIVENESS_INTERVAL: u32 = 500;

fn reserve(token: &Token) -> Result<OwnedSemaphorePermit, Problem> {
    Arc::clone(&token.streams).try_acquire_owned().map_err(|_| {
        Kind::RateLimited.problem(format!("a token may have {MAX_STREAMS} streams; close one"))
    })
}

/// Sends lines until they end, or for so many seconds.
fn respond(lines: BoxStream<'static, String>, seconds: Option<u32>) -> Answer {
    let end =
        tokio::time::sleep(seconds.map_or(Duration::MAX, |it| Duration::from_secs(it.into())));
    let body = Body::from_stream(
        lines.take_until(end).map(|line| Ok::<_, std::convert::Infallible>(line + "\n")),
    );
    Ok(([("content-type", "application/x-ndjson"), ("x-accel-buffering", "no")], body)
        .into_response())
}

struct Sink(mpsc::Sender<String>);

impl Sink {
    /// Returns whether the client is still there.
    fn send(&self, mut items: impl Iterator<Item: Serialize>) -> bool {
        items.all(|item| {
            self.0.blocking_send(serde_json::to_string(&item).unwrap_or_default()).is_ok()
        }) && !self.0.is_closed()
    }
}

fn produce(
    permit: OwnedSemaphorePermit,
    work: impl FnOnce(&Sink) -> Result<(), Failure> + Send + 'static,
) -> BoxStream<'static, String> {
    let (sender, mut lines) = mpsc::channel(QUEUE);
    std::thread::spawn(move || {
        let (sink, _permit) = (Sink(sender), permit);
        sink.send(work(&sink).err().into_iter().map(|failure| Kind::Unavailable.problem(failure)));
    });
    stream::poll_fn(move |context| lines.poll_recv(context)).boxed()
}

fn moment(since: Option<&str>) -> Result<Option<i64>, Problem> {
    since
        .map(|it| times::moment("since", it, clock::real()))
        .transpose()
        .map_err(|failure| Kind::InvalidInput.problem(failure))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct LogQuery {
    /// The container's home.
    home: Option<String>,
    /// Begin with only so many lines.
    tail: Option<u32>,
    /// A time, or an age such as `10m`.
    since: Option<String>,
    /// Go on until the container ends.
    follow: Option<bool>,
    /// End after so many seconds at the latest.
    seconds: Option<u32>,
}

/// A line of output.
#[derive(Serialize, ToSchema)]
struct LogLine {
    time: String,
    /// `stdout` or `stderr`.
    stream: &'static str,
    text: String,
}

/// Stream a detached container's output
#[utoipa::path(get, path = "/v1/containers/{name}/logs", params(("name" = String, Path, example = "job"), LogQuery), responses((status = 200, body = LogLine, content_type = "application/x-ndjson")))]
pub(super) async fn logs(
    engine: Engine,
    Extension(token): Extension<Arc<Token>>,
    Path(name): Path<String>,
    Query(query): Query<LogQuery>,
) -> Answer {
    let line = |it: OutputPiece| LogLine {
        time: times::shown(it.time),
        stream: if it.stream == 2 { "stderr" } else { "stdout" },
        text: String::from_utf8_lossy(&it.bytes).into(),
    };
    blocking(move || {
        let (permit, since, (client, _)) = (
            reserve(&token)?,
            moment(query.since.as_deref())?,
            containers::find(&engine, &name, query.home)?,
        );
        let request = |follow, since, tail| {
            Request::Manage(ManageRequest::Output { name: name.clone(), follow, since, tail })
        };
        // A request for nothing finds the errors that need a status.
        client.call(&request(false, Some(i64::MAX), Some(0)))?;
        client
            .send(&request(query.follow == Some(true), since, query.tail.map(Into::into)), &[])?;
        let read = move |sink: &Sink| {
            let (mut lines, mut has_missed) = (Lines::default(), false);
            while !sink.0.is_closed() {
                if dvs_sys::descriptor::wait_readable(client.as_fd(), Some(LIVENESS_INTERVAL))
                    .unwrap_or(true)
                {
                    match client.receive()?.0 {
                        Response::Manage(ManageResponse::Output(pieces)) => {
                            sink.send(pieces.iter().flat_map(|piece| lines.push(piece)).map(line));
                        }
                        Response::Manage(ManageResponse::Gap(gap)) => {
                            has_missed |= gap == OutputGap::Missed;
                        }
                        _ => break,
                    }
                }
            }
            sink.send(lines.rest().map(line));
            if has_missed { Err(Failure::new(OutputGap::Missed.describe(&name))) } else { Ok(()) }
        };
        respond(produce(permit, read), query.seconds)
    })
    .await
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct EventQuery {
    /// A time, or an age such as `10m`. By default all recorded events, or with `follow` only new ones.
    since: Option<String>,
    /// Go on with new events.
    follow: Option<bool>,
    /// End after so many seconds at the latest.
    seconds: Option<u32>,
}

/// Something that happened to a container or service.
#[derive(Serialize, ToSchema)]
struct Event {
    time: String,
    /// As in `dvs events`.
    action: String,
    container: String,
    node: String,
    attributes: BTreeMap<String, String>,
}

/// Stream the events of all hosts
#[utoipa::path(get, path = "/v1/events", params(EventQuery), responses((status = 200, body = Event, content_type = "application/x-ndjson")))]
pub(super) async fn events(
    engine: Engine,
    Extension(token): Extension<Arc<Token>>,
    Query(query): Query<EventQuery>,
) -> Answer {
    let event = |it: dvs_api::manage::Event| Event {
        time: times::shown(it.time),
        action: it.action,
        container: it.container,
        node: it.node,
        attributes: it.attributes.into_iter().collect(),
    };
    blocking(move || {
        let (permit, since, now) =
            (reserve(&token)?, moment(query.since.as_deref())?, Some(clock::real()));
        engine.first_daemon()?;
        let range = if query.follow == Some(true) {
            (since.or(now), None)
        } else {
            (since.or(Some(0)), now)
        };
        let read = move |sink: &Sink| {
            dvs_engine::monitor::events::watch(&engine, range, true, &mut |events| {
                Ok(sink.send(events.into_iter().map(event)))
            })
        };
        respond(produce(permit, read), query.seconds)
    })
    .await
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct StatsQuery {
    /// Go on with two snapshots a second.
    follow: Option<bool>,
    /// End after so many seconds at the latest.
    seconds: Option<u32>,
}

/// Stream snapshots of the cluster, with the load of each container on each node
#[utoipa::path(get, path = "/v1/stats", params(StatsQuery), responses((status = 200, body = Snapshot, content_type = "application/x-ndjson")))]
pub(super) async fn stats(
    engine: Engine,
    State(sampler): State<Sampler>,
    Extension(token): Extension<Arc<Token>>,
    Query(query): Query<StatsQuery>,
) -> Answer {
    let snapshots = stream::unfold(
        (reserve(&token)?, sampler.subscribe(engine.0)),
        |(permit, mut receiver)| async {
            receiver.changed().await.ok()?;
            let line = receiver.borrow_and_update().clone();
            Some((line, (permit, receiver)))
        },
    );
    // The CPU load needs two samples.
    respond(
        if query.follow == Some(true) {
            snapshots.boxed()
        } else {
            snapshots.skip(1).take(1).boxed()
        },
        query.seconds,
    )
}
