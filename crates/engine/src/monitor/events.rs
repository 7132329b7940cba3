//! Merges the events of daemons that come and go.

use crate::Engine;
use crate::containers::AGAIN;
use crate::daemons::Daemon;
use dvs_api::Failure;
use dvs_api::client::Client;
use dvs_api::manage::{Event, ManageRequest, ManageResponse};
use dvs_api::protocol::{Request, Response};
use dvs_sys::clock;
use dvs_sys::descriptor::{self, Poll};
use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// Between two looks for daemons that have come, milliseconds.
const PAUSE: u32 = 250;

/// The delay before an unreachable member is tried again. An attempt can hold up the events of the others.
const REDIAL: Duration = Duration::from_secs(10);

/// Passes the events between two times to `take`, until that returns false. Without events it gets empty batches.
pub fn watch(
    engine: &Engine,
    times: (Option<i64>, Option<i64>),
    cluster: bool,
    take: &mut dyn FnMut(Vec<Event>) -> Result<bool, Failure>,
) -> Result<(), Failure> {
    watch_with_ids(engine, times, cluster, &mut |events| take(without_ids(events)))
}

fn without_ids(mut events: Vec<Event>) -> Vec<Event> {
    events.iter_mut().for_each(|it| it.attributes.retain(|(name, _)| name != Event::ID_ATTRIBUTE));
    events
}

/// Like [`watch`], and the events of detached containers have [`Event::ID_ATTRIBUTE`].
pub fn watch_with_ids(
    engine: &Engine,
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
    daemons.join(engine, &mut events)?;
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
        match daemons.join(engine, &mut events) {
            Err(failure) if daemons.heard.is_empty() && reached.elapsed() > AGAIN => {
                return Err(failure);
            }
            _ if daemons.heard.is_empty() => {}
            _ => reached = Instant::now(),
        }
    }
}

/// The events that the reachable daemons of this host have recorded since a time.
pub fn past(engine: &Engine, since: i64) -> Vec<Event> {
    let mut events = Vec::new();
    if let Err(failure) = (Daemons { since, ..Daemons::default() }).join(engine, &mut events) {
        log::debug!("not all events were read: {}", failure.message);
    }
    without_ids(events)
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
    fn join(&mut self, engine: &Engine, events: &mut Vec<Event>) -> Result<(), Failure> {
        let folders = &engine.folders;
        let mut alive = engine.daemons(self.cluster);
        // The nodes of a single command do not come back.
        self.told.retain(|daemon, _| {
            alive.contains(daemon)
                || matches!(daemon, Daemon::Local(folder) if folder.starts_with(folders.nodes()))
        });
        let mut failure = (!matches!(alive.first(), Some(Daemon::Local(_))))
            .then(|| Failure::new("no node is running; start one: dvs node start"));
        let is_due = |daemon: &Daemon| {
            self.unreachable.get(daemon).is_none_or(|tried| tried.elapsed() > REDIAL)
        };
        alive.retain(|daemon| !self.heard.contains_key(daemon) && is_due(daemon));
        let answers = dvs_pool::each(&alive, |daemon| {
            let since =
                Some(self.told.get(daemon).map_or(self.since, |time| self.since.max(time + 1)));
            engine.ask_daemon(daemon, |client| {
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
                        engine.warn(&error.message);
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
