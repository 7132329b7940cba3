//! `GET /containers/ID/logs`.

use super::Container;
use crate::Api;
use crate::http::{Framing, Problem, Query, Reply, Request, Result, Sink};
use dvs_api::client::Client;
use dvs_api::manage::{ManageRequest, ManageResponse, OutputGap, OutputPiece, RestartPolicy};
use dvs_api::protocol::{self, Response};
use dvs_engine::syntax::times;
use std::os::fd::AsFd;

/// The stream whose frame makes Docker's clients fail with its text.
const SYSTEM_ERROR: u8 = 3;

/// Encodes the streams that a client has selected.
pub(super) struct Encoder {
    framing: Framing,
    /// Standard output and standard error.
    selected: [bool; 2],
    has_timestamps: bool,
    is_in_line: [bool; 2],
}

impl Encoder {
    pub(super) fn new(container: &Container, query: &Query) -> Encoder {
        Encoder {
            framing: Framing::of(container.has_terminal()),
            selected: ["stdout", "stderr"].map(|it| query.flag(it)),
            has_timestamps: query.flag("timestamps"),
            is_in_line: [false; 2],
        }
    }

    /// Each line gets a frame of its own, because clients print a prefix for each frame.
    pub(super) fn encode(&mut self, pieces: &[OutputPiece]) -> Vec<u8> {
        let mut buffer = Vec::new();
        for piece in pieces {
            let index = usize::from(piece.stream == 2);
            for line in
                piece.bytes.split_inclusive(|it| *it == b'\n').filter(|_| self.selected[index])
            {
                let begins_line =
                    !std::mem::replace(&mut self.is_in_line[index], !line.ends_with(b"\n"));
                if self.has_timestamps && begins_line {
                    self.framing.encode(
                        piece.stream,
                        &[times::shown(piece.time).as_bytes(), b" ", line].concat(),
                        &mut buffer,
                    );
                } else {
                    self.framing.encode(piece.stream, line, &mut buffer);
                }
            }
        }
        buffer
    }
}

/// Which part of the output is sent.
#[derive(Default)]
pub(super) struct Range {
    since: Option<i64>,
    until: Option<i64>,
    tail: Option<u64>,
    follow: bool,
}

pub(crate) fn logs(api: &Api, request: &mut Request, name: &str) -> Result<Reply> {
    let (query, container) = (&request.query, api.container(name)?);
    let encoder = Encoder::new(&container, query);
    if encoder.selected == [false; 2] {
        return Err(Problem::invalid("choose at least one of stdout and stderr"));
    }
    let tail = if query.get("tail") == Some("all") { None } else { query.parsed::<i64>("tail")? };
    let (since, until) = (query.time("since")?, query.time("until")?.filter(|it| *it != 0));
    let range = Range {
        since,
        until,
        tail: tail.and_then(|it| it.try_into().ok()),
        follow: query.flag("follow"),
    };
    let sink = request.stream(encoder.framing.content_type());
    let (framing, mut has_missed) = (encoder.framing, false);
    send(api, &container, range, encoder, (&sink, &mut has_missed))?;
    if has_missed {
        let message = OutputGap::Missed.describe(container.name());
        // A terminal's stream has no frames, so only its abrupt end can tell.
        if container.has_terminal() {
            return Err(Problem::conflict(message));
        }
        sink.output(framing, SYSTEM_ERROR, message.as_bytes())?;
    }
    Ok(Reply::Streamed)
}

/// A connection that becomes readable at the end of the current run. A daemon's output goes on through restarts.
fn watch_exit(api: &Api, container: &Container) -> Result<Client> {
    let client = api.home(container)?;
    client.send(&protocol::Request::Manage(ManageRequest::Wait(container.key())), &[])?;
    Ok(client)
}

/// Sets `has_missed` if output was dropped before the client could read it.
pub(super) fn send(
    api: &Api,
    container: &Container,
    mut range: Range,
    mut encoder: Encoder,
    (sink, has_missed): (&Sink, &mut bool),
) -> Result<()> {
    let mut is_resumed = false;
    let is_over = |until: Option<i64>| until.is_some_and(|it| it < dvs_sys::clock::real());
    let (mut details, mut client) = (container.details.clone(), api.home(container)?);
    let (mut follow, started) =
        (range.follow && container.is_running() && !is_over(range.until), dvs_sys::clock::real());
    if follow && details.detached {
        sink.open();
    }
    loop {
        let restarts = follow && details.detached_options.restart != RestartPolicy::No;
        let mut exit = restarts.then(|| watch_exit(api, container)).transpose()?;
        let request = ManageRequest::Output {
            name: container.key(),
            follow,
            since: range.since,
            tail: range.tail,
        };
        client.send(&protocol::Request::Manage(request), &[])?;
        let failure = loop {
            match (sink.poll(exit.iter().chain([&client]).map(AsFd::as_fd))?, &exit) {
                (None, _) if follow && is_over(range.until) => return Ok(()),
                (None, _) => continue,
                (Some(0), Some(watched)) if watched.receive().is_ok() => break None,
                (Some(0), Some(_)) => {
                    exit = None;
                    continue;
                }
                _ => {}
            }
            match client.receive() {
                Ok((Response::Manage(ManageResponse::Output(mut pieces)), _)) => {
                    range.since = pieces.last().map(|it| it.time + 1).or(range.since);
                    range.tail = None;
                    let is_last = pieces
                        .extract_if(.., |piece| range.until.is_some_and(|it| piece.time > it))
                        .count()
                        > 0;
                    sink.send(encoder.encode(&pieces))?;
                    if is_last {
                        return Ok(());
                    }
                }
                Ok((Response::Manage(ManageResponse::Gap(gap)), _)) => {
                    *has_missed |= is_resumed || gap == OutputGap::Missed;
                }
                Ok(_) => return Ok(()),
                Err(failure) => break Some(failure),
            }
        };
        // The next request continues after the last piece: up to the exit, or at the next daemon.
        follow &= failure.is_some();
        is_resumed = range.since.is_some();
        client = match failure {
            None => api.home(container)?,
            Some(failure) => api.engine.home_again(&client, &mut details, failure)?,
        };
        client.be_patient()?;
        if range.tail.take_if(|it| *it == 0).is_some() {
            range.since = range.since.max(Some(started));
        }
    }
}
