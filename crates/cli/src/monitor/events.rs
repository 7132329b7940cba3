//! `dvs events`: what happens to containers, told by all nodes.

use crate::arguments::containers::EventsArguments;
use crate::arguments::times;
use crate::cluster::members::{self, Daemon};
use crate::containers::AGAIN;
use crate::failure::{Failure, print_warning};
use crate::output;
use dvs_api::client::Client;
use dvs_api::manage::{Event, ManageRequest, ManageResponse};
use dvs_api::protocol::{Request, Response};
use dvs_store::folders::Folders;
use dvs_sys::clock;
use dvs_sys::descriptor::{self, Poll};
use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// Between two looks for daemons that have come, milliseconds.
const PAUSE: u32 = 250;
/// The delay before an unreachable member is tried again. An attempt can hold up the events of the others.
const REDIAL: Duration = Duration::from_secs(10);

/// `dvs events`.
///
/// # Errors
/// When no node runs, or none does any more.
pub(crate) fn events(arguments: &EventsArguments) -> Result<u8, Failure> {
    let now = clock::real();
    let moment = |option: &str, word: &Option<String>| {
        word.as_deref().map(|word| times::moment(option, word, now)).transpose()
    };
    let since = moment("--since", &arguments.since)?;
    let until = moment("--until", &arguments.until)?;
    let filters = Filters::parse(&arguments.filter)?;
    watch((since, until), arguments.cluster, &mut |events| {
        events
            .iter()
            .filter(|event| filters.fit(event))
            .try_fold(true, |is_open, event| Ok(is_open && print(event, arguments.list.json)?))
    })
    .map(|()| 0)
}

/// Passes the events between two times to `take`, until that returns false. Without events it gets empty batches.
pub(crate) fn watch(
    (since, until): (Option<i64>, Option<i64>),
    cluster: bool,
    take: &mut dyn FnMut(Vec<Event>) -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let now = clock::real();
    // The past needs no waiting; the future is waited for until it is over.
    let follow = until.is_none_or(|until| until > now);
    let mut daemons =
        Daemons { since: since.unwrap_or(now), follow, cluster, ..Daemons::default() };
    let mut events = Vec::new();
    daemons.join(&mut events)?;
    let mut reached = Instant::now();
    loop {
        events.sort_by_key(|event| event.time);
        events.retain(|event| until.is_none_or(|until| event.time <= until));
        if !take(std::mem::take(&mut events))? {
            return Ok(());
        }
        let rest = until.map_or(i64::MAX, |until| until.saturating_sub(clock::real()));
        if !follow || rest <= 0 {
            return Ok(());
        }
        let limit = u32::try_from(rest / 1_000_000 + 1).unwrap_or(PAUSE).min(PAUSE);
        daemons.hear(limit, &mut events)?;
        match daemons.join(&mut events) {
            Err(failure) if daemons.heard.is_empty() && reached.elapsed() > AGAIN => {
                return Err(failure);
            }
            _ if daemons.heard.is_empty() => {}
            _ => reached = Instant::now(),
        }
    }
}

/// The events that the reachable daemons of this host have recorded since a time.
pub(crate) fn past(since: i64) -> Vec<Event> {
    let mut events = Vec::new();
    if let Err(failure) = (Daemons { since, ..Daemons::default() }).join(&mut events) {
        log::debug!("not all events were read: {}", failure.message);
    }
    events
}

/// The daemons that are listened to, which come and go.
#[derive(Default)]
struct Daemons {
    since: i64,
    follow: bool,
    cluster: bool,
    /// When each unreachable member was last tried.
    unreachable: BTreeMap<Daemon, Instant>,
    heard: BTreeMap<Daemon, Client>,
    /// Time of a node's last event: its next daemon goes on behind it.
    told: BTreeMap<Daemon, i64>,
}

impl Daemons {
    /// Begins to listen to those that are new, and adds what they have to tell.
    ///
    /// # Errors
    /// When one does not answer, or there is none.
    fn join(&mut self, events: &mut Vec<Event>) -> Result<(), Failure> {
        let folders = Folders::of_process();
        let mut alive = members::in_scope(self.cluster);
        // The nodes of a single command do not come back.
        self.told.retain(|daemon, _| {
            alive.contains(daemon)
                || matches!(daemon, Daemon::Local(folder) if folder.starts_with(folders.nodes()))
        });
        let mut failure = (!matches!(alive.first(), Some(Daemon::Local(_))))
            .then(|| Failure::new("no node runs; start one: dvs node start"));
        let is_due = |daemon: &Daemon| {
            self.unreachable.get(daemon).is_none_or(|tried| tried.elapsed() > REDIAL)
        };
        alive.retain(|daemon| !self.heard.contains_key(daemon) && is_due(daemon));
        let answers = dvs_pool::each(&alive, |daemon| {
            let since =
                Some(self.told.get(daemon).map_or(self.since, |time| self.since.max(time + 1)));
            daemon.question(|client| {
                let request = ManageRequest::Events { since, follow: self.follow };
                client.send(&Request::Manage(request), &[])?;
                next(client)
            })
        });
        for (daemon, answer) in alive.into_iter().zip(answers) {
            match answer {
                Ok((client, past)) => {
                    self.unreachable.remove(&daemon);
                    self.note(daemon, client, past, events);
                }
                Err(error) if matches!(daemon, Daemon::Local(_)) => failure = Some(error),
                Err(error) => {
                    if self.unreachable.insert(daemon, Instant::now()).is_none() {
                        print_warning(&error.message);
                    }
                }
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// Adds what is told within so many milliseconds, and forgets those that have ended.
    fn hear(&mut self, limit: u32, events: &mut Vec<Event>) -> Result<(), Failure> {
        let mut waits: Vec<Poll<'_>> =
            self.heard.values().map(|client| Poll::readable(client.as_fd())).collect();
        descriptor::poll(&mut waits, Some(limit))
            .map_err(|error| Failure::new(format!("waiting for events: {error}")))?;
        let ready: Vec<bool> = waits.iter().map(|wait| wait.ready != 0).collect();
        for ((daemon, client), ready) in std::mem::take(&mut self.heard).into_iter().zip(ready) {
            match if ready { next(&client) } else { Ok(Vec::new()) } {
                Ok(more) => self.note(daemon, client, more, events),
                Err(_) if client.is_gone() => {}
                Err(failure) => return Err(failure),
            }
        }
        Ok(())
    }

    fn note(&mut self, daemon: Daemon, client: Client, more: Vec<Event>, events: &mut Vec<Event>) {
        self.told.extend(more.last().map(|last| (daemon.clone(), last.time)));
        self.heard.insert(daemon, client);
        events.extend(more);
    }
}

fn next(client: &Client) -> Result<Vec<Event>, Failure> {
    match client.receive()?.0 {
        Response::Manage(ManageResponse::Events(events)) => Ok(events),
        other => Err(client.unexpected(&other)),
    }
}

fn print(event: &Event, json: bool) -> Result<bool, Failure> {
    let line = if json { as_json(event).to_string() } else { as_text(event) };
    output::print_listened(&format!("{}\n", crate::failure::one_line(&line)))
}

fn as_text(event: &Event) -> String {
    let mut more = vec![format!("node={}", event.node)];
    more.extend(event.attributes.iter().map(|(name, value)| format!("{name}={value}")));
    format!(
        "{} {} {} ({})",
        times::shown(event.time),
        event.action,
        event.container,
        more.join(", ")
    )
}

fn as_json(event: &Event) -> serde_json::Value {
    let attributes: serde_json::Map<String, serde_json::Value> =
        event.attributes.iter().map(|(name, value)| (name.clone(), value.clone().into())).collect();
    serde_json::json!({
        "time": times::shown(event.time),
        "action": event.action,
        "container": event.container,
        "node": event.node,
        "attributes": attributes,
    })
}

/// Of one kind any, of different kinds all.
struct Filters(Vec<(String, String)>);

impl Filters {
    fn parse(words: &[String]) -> Result<Filters, Failure> {
        const KINDS: [&str; 4] = ["container", "event", "node", "type"];
        let parse = |word: &String| {
            let pair = word.split_once('=').filter(|(kind, _)| KINDS.contains(kind));
            pair.map(|(kind, value)| (kind.to_owned(), value.to_owned())).ok_or_else(|| {
                Failure::new(format!(
                    "--filter {word}: write KIND=VALUE; kinds are {}",
                    KINDS.join(", ")
                ))
            })
        };
        words.iter().map(parse).collect::<Result<_, _>>().map(Filters)
    }

    fn fit(&self, event: &Event) -> bool {
        let has = |kind: &str| match kind {
            "container" => event.container.as_str(),
            "event" => event.action.as_str(),
            "type" => "container",
            _ => event.node.as_str(),
        };
        self.0.iter().all(|(kind, _)| {
            let mut same = self.0.iter().filter(|(other, _)| other == kind);
            same.any(|(kind, value)| has(kind) == value)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_told_in_both_forms() {
        let event = Event {
            time: 0,
            action: "die".into(),
            container: "web".into(),
            node: "n1".into(),
            attributes: vec![("exitCode".into(), "3".into())],
        };
        assert_eq!(as_text(&event), "1970-01-01T00:00:00.000000000Z die web (node=n1, exitCode=3)");
        assert_eq!(as_json(&event)["attributes"]["exitCode"], "3");
        let fit = |words: &[&str]| {
            let words: Vec<String> = words.iter().map(ToString::to_string).collect();
            Filters::parse(&words).unwrap().fit(&event)
        };
        assert!(fit(&[]) && fit(&["event=die", "event=start", "container=web"]));
        assert!(!fit(&["event=die", "container=x"]) && fit(&["node=n1"]));
        assert!(fit(&["type=container"]) && !fit(&["type=network"]));
        assert!(Filters::parse(&["x=1".into()]).is_err());
    }
}
