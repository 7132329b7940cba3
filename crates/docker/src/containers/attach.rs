//! Connects a client to the streams of a container's first program.

use super::logs::{self, Encoder, Range};
use super::program::{self, copy_input};
use crate::Api;
use crate::http::{Framing, Problem, Reply, Request, Result, Sink};
use dvs_api::manage::{ManageRequest, ManageResponse, OutputGap};
use dvs_api::protocol::{self, Response};
use dvs_engine::line::Line;
use std::os::fd::{AsFd, OwnedFd};

pub(crate) fn attach(api: &Api, request: &mut Request, name: &str) -> Result<Reply> {
    let (query, container) = (&request.query, api.container(name)?);
    let (mut encoder, framing) =
        (Encoder::new(&container, query), Framing::of(container.has_terminal()));
    let (with_past, with_input) =
        (query.flag("logs"), query.flag("stdin") && container.details.detached_options.open_input);
    let keys = program::detach_keys(query.get("detachKeys"), container.has_terminal())?;
    if !query.flag("stream") {
        let (sink, _) = request.attach(framing)?;
        if with_past {
            logs::send(api, &container, Range::default(), encoder, (&sink, &mut false))?;
        }
        return Ok(Reply::Streamed);
    }
    let client =
        if with_input { api.local_home(&container, "input")? } else { api.home(&container)? };
    let mut details = container.details.clone();
    if !container.is_running() {
        // The next run has no number yet.
        details.info.id = container.key();
    }
    let mut line = Line::found(&api.engine, container.name(), client, details)?;
    line.ask(
        protocol::Request::Manage(ManageRequest::AttachRun {
            name: container.key(),
            since: with_past.then_some(0),
            is_resumed: false,
            with_input,
        }),
        &[],
    )?;
    // The client may start the container as soon as it has the head of the response.
    while line.receive(&[]).map_err(Problem::conflict)?.is_none() {}
    let (sink, input) = request.attach(framing)?;
    let mut typing = input.filter(|_| with_input).map(|it| (it, keys));
    let followed = follow(&mut line, &sink, &mut encoder, &mut |descriptor| {
        typing
            .take()
            .map_or(Ok(()), |(input, keys)| copy_input(input, descriptor, keys, sink.clone()))
    });
    if let Err(problem) = followed {
        sink.output(framing, 2, format!("dvs: {}\n", problem.message).as_bytes())?;
    }
    Ok(Reply::Streamed)
}

/// Sends the output until the program exits. `connect` gets the descriptor of its input.
fn follow(
    line: &mut Line,
    sink: &Sink,
    encoder: &mut Encoder,
    connect: &mut dyn FnMut(OwnedFd) -> Result<()>,
) -> Result<()> {
    loop {
        if sink.poll([line.as_fd()])?.is_none() {
            continue;
        }
        match line.receive(&[])? {
            Some((Response::Manage(ManageResponse::Attached { .. }), descriptors)) => {
                descriptors.into_iter().try_for_each(&mut *connect)?;
            }
            Some((Response::Manage(ManageResponse::Output(pieces)), _)) => {
                sink.send(encoder.encode(&pieces))?;
            }
            Some((Response::Manage(ManageResponse::Gap(OutputGap::Missed)), _)) => {
                return Err(Problem::conflict(OutputGap::Missed.describe("the container")));
            }
            Some((Response::Manage(ManageResponse::Exit(_)), _)) => return Ok(()),
            _ => {}
        }
    }
}

pub(crate) fn resize(api: &Api, request: &Request, name: &str) -> Result<Reply> {
    let (size, container) = (program::requested_size(&request.query)?, api.container(name)?);
    container.check_running()?;
    let client = api.local_home(&container, "its terminal")?;
    client.send(
        &protocol::Request::Manage(ManageRequest::Attach { name: container.key(), since: None }),
        &[],
    )?;
    let (_, descriptors) = client.receive().map_err(Problem::conflict)?;
    descriptors
        .iter()
        .filter(|_| container.has_terminal())
        .try_for_each(|it| program::resize(it, size))?;
    Reply::OK
}
