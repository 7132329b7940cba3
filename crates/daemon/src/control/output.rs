//! Streams the output of detached containers.

use super::Answers;
use super::subscriptions::{LOOK, Watch, stream};
use crate::detached::attach::FollowedRun;
use crate::state::Host;
use dvs_api::error::reason;
use dvs_api::manage::ManageResponse;
use dvs_api::protocol::{Failure, Response};
use dvs_api::wire::WireError;
use dvs_api::{Error, ErrorKind};
use dvs_runtime::handle::Program;
use dvs_store::logs::{Batch, Follower, Range, Reader};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

type Streamed = Result<Option<Arc<dyn Program>>, WireError>;

fn unreadable(error: &std::io::Error) -> Failure {
    Failure::new(format!("the container's log cannot be read: {}", reason(error)))
}

/// Opens a log, or answers with the error.
fn opened<T>(result: std::io::Result<T>, answers: &Answers) -> Result<Option<T>, WireError> {
    result
        .map(Some)
        .or_else(|error| answers.send(&Response::Failed(unreadable(&error)), &[]).map(|()| None))
}

fn refuse(error: Error, answers: &Answers) -> Streamed {
    answers.reply(Err(error)).map(|()| None)
}

fn response(batch: Batch) -> Response {
    Response::Manage(match batch {
        Batch::Pieces(pieces) => ManageResponse::Output(pieces),
        Batch::Gap(gap) => ManageResponse::Gap(gap),
    })
}

fn exit_response(exit: Result<u8, Failure>) -> Response {
    exit.map_or_else(Response::Failed, |code| Response::Manage(ManageResponse::Exit(code)))
}

/// From a time on, or else from now on.
fn starting_at(since: Option<i64>) -> Range {
    Range { since, tail: since.is_none().then_some(0) }
}

/// Sends what is stored up to a time.
fn send_stored(mut reader: Reader, end: i64, answers: &Answers) -> Streamed {
    stream(answers, None, move |_, answers| {
        loop {
            match reader.read(end) {
                Ok(Some(batch)) => answers.send(&response(batch), &[])?,
                Ok(None) => return answers.send(&Response::Done, &[]),
                Err(error) => return answers.send(&Response::Failed(unreadable(&error)), &[]),
            }
        }
    })
}

/// Sends output until `last` returns the last response.
fn send_until(
    mut follower: Follower,
    (watch, answers): (&Watch, &Answers),
    last: impl Fn() -> Option<Response>,
) -> Result<(), WireError> {
    while !watch.is_gone() {
        // The end is read first, so that all output before it is sent.
        let end = last();
        match (follower.read(if end.is_some() { Duration::ZERO } else { LOOK }), end) {
            (Ok(Some(batch)), _) => answers.send(&response(batch), &[])?,
            (Ok(None), Some(end)) => return answers.send(&end, &[]),
            (Ok(None), None) => {}
            (Err(error), _) => return answers.send(&Response::Failed(unreadable(&error)), &[]),
        }
    }
    Ok(())
}

pub(super) fn logs(
    host: &Host,
    name: &str,
    range: Range,
    follow: bool,
    answers: &Answers,
) -> Streamed {
    let entry = match host.detached_output(name) {
        Ok(entry) => entry,
        Err(error) => {
            let Some(reader) = host.replica_log(name, range) else { return refuse(error, answers) };
            return opened(reader, answers)?
                .map_or(Ok(None), |it| send_stored(it, i64::MAX, answers));
        }
    };
    if !follow {
        let end = entry.output().end();
        let reader = opened(entry.output().reader(range, end), answers)?;
        return reader.map_or(Ok(None), |it| send_stored(it, end, answers));
    }
    let Some(follower) = opened(entry.output().follow(range, false), answers)? else {
        return Ok(None);
    };
    stream(answers, None, move |watch, answers| {
        let _following = entry.count_follower();
        let last =
            || entry.output_end().map(|end| end.map_or_else(Response::Failed, |()| Response::Done));
        send_until(follower, (watch, answers), last)
    })
}

pub(super) fn attach(host: &Host, name: &str, since: Option<i64>, answers: &Answers) -> Streamed {
    let found = host.detached_output(name).and_then(|entry| match entry.program() {
        // It may have ended while there was no daemon.
        program if program.is_some() || since.is_some() => Ok((entry, program)),
        _ => Err(ErrorKind::Conflict
            .error(format!("container {name} is not running; start it: dvs start {name}"))),
    });
    let (entry, program) = match found {
        Ok(found) => found,
        Err(error) => return refuse(error, answers),
    };
    let (input, terminal) = entry.input();
    let follower = entry.output().follow(starting_at(since), false);
    let Some(follower) = opened(follower, answers)? else { return Ok(None) };
    let (life, last) = (entry.life(), follower.start());
    let descriptors = Vec::from_iter(input.iter().map(AsFd::as_fd));
    answers.send(&Response::Manage(ManageResponse::Attached { terminal, last }), &descriptors)?;
    stream(answers, program, move |watch, answers| {
        let _following = entry.count_follower();
        let last = || entry.wait_exit(life, Duration::ZERO).map(exit_response);
        send_until(follower, (watch, answers), last)
    })
}

pub(super) fn attach_run(
    host: &Host,
    name: &str,
    (since, is_resumed, with_input): (Option<i64>, bool, bool),
    answers: &Answers,
) -> Streamed {
    let entry = match host.detached_output(name) {
        Ok(entry) => entry,
        Err(error) => return refuse(error, answers),
    };
    let end = entry.output().end();
    let (run, is_pending) = FollowedRun::of(&entry);
    if is_resumed && is_pending {
        // The run has ended meanwhile.
        return attach(host, name, since, answers);
    }
    let range = starting_at(since.or(Some(end + 1)));
    let follower = entry.output().follow(range, is_pending || is_resumed);
    let Some(follower) = opened(follower, answers)? else { return Ok(None) };
    answers.send(&Response::Done, &[])?;
    stream(answers, None, move |watch, answers| {
        while !run.await_start(LOOK) {
            if watch.is_gone() {
                return Ok(());
            }
        }
        let (terminal, input) = (entry.input().1, with_input.then(|| run.input()).flatten());
        let attached = Response::Manage(ManageResponse::Attached { terminal, last: end });
        answers.send(&attached, input.as_ref().map(AsFd::as_fd).as_slice())?;
        drop(input);
        send_until(follower, (watch, answers), || run.exit().map(exit_response))
    })
}
