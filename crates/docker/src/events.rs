//! `GET /events`: what happens to the containers of this host.

use crate::Api;
use crate::containers::{self, Container};
use crate::filters::Filters;
use crate::http::{Problem, Reply, Request, Result, Sink};
use dvs_api::manage::Event;
use dvs_api::service::Labels;
use dvs_api::sync::lock;
use dvs_engine::monitor::events::watch_with_ids;
use serde_json::{Value, json};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

/// How many containers are remembered. A daemon keeps as many events.
const MAX_SUBJECTS: usize = 4096;

/// What an event says about its container.
#[derive(Default)]
struct Subject {
    image: String,
    labels: Labels,
}

/// The containers that the server has seen, by id. A container may be gone when its events are read.
#[derive(Default)]
pub(crate) struct Subjects(Mutex<Remembered>);

#[derive(Default)]
struct Remembered {
    known: BTreeMap<String, Arc<Subject>>,
    /// The ids, the oldest first.
    order: VecDeque<String>,
}

impl Subjects {
    pub(crate) fn remember(&self, container: &Container) {
        let Remembered { known, order } = &mut *lock(&self.0);
        if !known.contains_key(&container.id) {
            let subject =
                Subject { image: container.details.info.image.clone(), labels: container.labels() };
            known.insert(container.id.clone(), Arc::new(subject));
            order.push_back(container.id.clone());
        }
        if let Some(oldest) = order.pop_front_if(|_| known.len() > MAX_SUBJECTS) {
            known.remove(&oldest);
        }
    }

    fn get(&self, id: &str) -> Option<Arc<Subject>> {
        lock(&self.0).known.get(id).cloned()
    }
}

pub(crate) fn stream(api: &Api, request: &mut Request) -> Result<Reply> {
    let filters =
        Filters::of(&request.query, &["type", "event", "container", "image", "label", "scope"])?;
    if !filters.is("type", "container") {
        return Err(Problem::unsupported("events of other types than container"));
    }
    let since = request.query.time("since")?.unwrap_or_else(dvs_sys::clock::real);
    let times = (Some(since), request.query.time("until")?);
    let sink = request.stream(Sink::JSON);
    watch_with_ids(&api.engine, times, false, &mut |events| {
        sink.open();
        let mut has_listed = false;
        for event in &events {
            // The container of a foreground command has no stable id, and Docker has no such containers.
            let Some(id) = event.attribute(Event::ID_ATTRIBUTE).map(containers::long_id_of) else {
                continue;
            };
            if api.subjects.get(&id).is_none() && !std::mem::replace(&mut has_listed, true) {
                // Listing remembers them. Without it, the event only lacks its labels.
                let _ = api.containers();
            }
            let message =
                translate(event, &id, &api.subjects.get(&id).unwrap_or_default(), &filters);
            if message.is_some_and(|it| sink.json(&it).is_err()) {
                return Ok(false);
            }
        }
        Ok(!sink.is_closed())
    })?;
    Ok(Reply::Streamed)
}

/// The event in Docker's form, if it passes the filters.
fn translate(event: &Event, id: &str, subject: &Subject, filters: &Filters) -> Option<Value> {
    let action = match event.attribute("health").or(event.attribute("program")) {
        Some(detail) => format!("{}: {detail}", event.action),
        None => event.action.clone(),
    };
    let mut attributes = subject.labels.clone();
    attributes.extend(event.attributes.iter().filter(|it| it.0 != Event::ID_ATTRIBUTE).cloned());
    attributes.extend([
        ("name".into(), event.container.clone()),
        ("image".into(), subject.image.clone()),
    ]);
    let passes = filters.any("event", |it| it == action || it == event.action)
        && filters.any("container", |it| it == event.container || id.starts_with(it))
        && filters.any("image", |it| {
            subject
                .image
                .strip_prefix(it)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with(':'))
        })
        && filters.is("scope", "local")
        && filters.passes_labels(&attributes);
    passes.then(|| {
        json!({
            "Type": "container",
            "Action": action,
            "Actor": { "ID": id, "Attributes": attributes },
            "scope": "local",
            "time": event.time / 1_000_000_000,
            "timeNano": event.time,
            "status": action,
            "id": id,
            "from": subject.image,
        })
    })
}
