//! `POST /containers/ID/wait`.
//!
//! Clients start a container once they have the head of this response, so nothing after that may be missed. The
//! daemon's events since the request are read for that reason. They do not outlast the daemon, so the container's
//! state is checked from time to time too.

use super::Container;
use crate::Api;
use crate::http::{Problem, Reply, Request, Result, Sink};
use dvs_api::manage::Event;
use dvs_engine::copies::is_replicated;
use dvs_engine::monitor::events::watch_with_ids;
use hyper::StatusCode;
use serde_json::json;
use std::time::{Duration, Instant};

const STATE_CHECK_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition {
    NotRunning,
    NextExit,
    Removed,
}

struct Waiter {
    condition: Condition,
    /// As it was at the request.
    container: Container,
    /// The exit code of the last run that is known to have ended.
    code: Option<u8>,
    is_done: bool,
    /// A check has not found it. Its last events get one more round to arrive.
    is_gone: bool,
}

impl Waiter {
    fn observe_event(&mut self, event: &Event) {
        if self.is_done || event.attribute(Event::ID_ATTRIBUTE) != Some(&self.container.key()) {
            return;
        }
        match event.action.as_str() {
            "die" => {
                self.code = event.attribute("exitCode").and_then(|it| it.parse().ok());
                // A move cuts the output of `docker run --rm`, which must not report the final exit code then.
                self.is_done = self.condition != Condition::Removed
                    || event.attribute(Event::MOVING_ATTRIBUTE).is_some();
            }
            "destroy" => {
                self.code = self.code.or((!self.container.is_running())
                    .then(|| self.container.details.exit.unwrap_or(0)));
                self.is_done = true;
            }
            _ => {}
        }
    }

    fn observe_state(&mut self, api: &Api) {
        let before = &self.container;
        match api.container(&before.id) {
            Ok(now)
                if !now.is_running()
                    && (before.is_running() || now.details.finished != before.details.finished) =>
            {
                (self.code, self.is_done) =
                    (now.details.exit, self.condition != Condition::Removed);
            }
            Err(problem) if problem.status == StatusCode::NOT_FOUND => self.is_gone = true,
            _ => {}
        }
    }
}

pub(crate) fn wait(api: &Api, request: &mut Request, name: &str) -> Result<Reply> {
    let condition = match request.query.get("condition") {
        None | Some("not-running") => Condition::NotRunning,
        Some("next-exit") => Condition::NextExit,
        Some("removed") => Condition::Removed,
        Some(_) => {
            return Err(Problem::invalid("condition must be not-running, next-exit or removed"));
        }
    };
    let (since, container) = (dvs_sys::clock::real(), api.container(name)?);
    if condition == Condition::NotRunning && !container.is_running() {
        return Reply::json(json!({ "StatusCode": container.details.exit.unwrap_or(0) }));
    }
    if !container.details.detached {
        return Err(Problem::conflict(format!(
            "container {name} belongs to a foreground command; use dvs wait"
        )));
    }
    let (sink, cluster) = (request.stream(Sink::JSON), is_replicated(&container.details));
    sink.open();
    let (mut waiter, mut checked) = (
        Waiter { condition, container, code: None, is_done: false, is_gone: false },
        Instant::now(),
    );
    let watched = watch_with_ids(&api.engine, (Some(since), None), cluster, &mut |events| {
        events.iter().for_each(|event| waiter.observe_event(event));
        if waiter.is_done || waiter.is_gone || sink.is_closed() {
            return Ok(false);
        }
        if checked.elapsed() > STATE_CHECK_INTERVAL {
            waiter.observe_state(api);
            checked = Instant::now();
        }
        Ok(true)
    });
    let lost = || format!("container {name} is gone, and its exit code is unknown");
    sink.json(&match watched.map_err(|it| it.message).and_then(|()| waiter.code.ok_or_else(lost)) {
        Ok(code) => json!({ "StatusCode": code }),
        Err(message) => json!({ "StatusCode": dvs_api::protocol::EXIT_DVS, "Error": { "Message": message } }),
    })?;
    Ok(Reply::Streamed)
}
