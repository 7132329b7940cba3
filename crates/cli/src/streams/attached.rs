//! `dvs attach`: the terminal or streams of a detached container's first program, until it ends or the
//! detach keys are typed.

use crate::arguments::containers::AttachArguments;
use crate::caller::engine;
use crate::containers::logs::Form;
use crate::failure::Failure;
use crate::streams::attach::Signals;
use crate::streams::detach::Typing;
use crate::streams::terminal::{self, Raw};
use dvs_api::manage::ContainerState;
use dvs_api::manage::{ManageRequest, ManageResponse, OutputGap};
use dvs_api::protocol::{Request, Response};
use dvs_engine::line::Line;
use dvs_engine::syntax::detach_keys::DetachKeys;
use dvs_sys::descriptor::{self, Poll};
use std::io::IsTerminal;
use std::os::fd::AsFd;

/// `dvs attach`.
///
/// # Errors
/// When there is no such container, it does not run, or it has ended with its daemon.
pub(crate) fn attach(arguments: &AttachArguments) -> Result<u8, Failure> {
    let keys = DetachKeys::parse(&arguments.detach_keys)?;
    let (home, container) = engine().find(&arguments.container)?;
    let is_created = container.state == ContainerState::Created && container.stable_id().is_some();
    if is_created {
        home.be_patient()?;
        crate::containers::ask(&home, ManageRequest::WaitStart(container.info.name))?;
    }
    follow(&arguments.container, is_created.then_some(0), (!arguments.no_stdin).then_some(keys))
}

/// Shows a container's output since a time (of `dvs logs`; none: from now on). With `keys`, our input goes to it.
///
/// # Errors
/// As [`attach`].
pub(crate) fn follow(
    container: &str,
    since: Option<i64>,
    keys: Option<DetachKeys>,
) -> Result<u8, Failure> {
    let signals = Signals::take()?;
    let is_terminal = std::io::stdout().is_terminal();
    let mut line = Line::to(engine(), container)?;
    let request = ManageRequest::Attach { name: container.to_owned(), since };
    line.ask(Request::Manage(request), &[])?;
    let (response, descriptors) = loop {
        if let Some(answer) = line.receive(&[])? {
            break answer;
        }
    };
    let Response::Manage(ManageResponse::Attached { terminal, .. }) = response else {
        return Err(line.unexpected(&response));
    };
    let input = descriptors.into_iter().next();
    let failed = |error: &dyn std::fmt::Display| Failure::new(format!("attaching: {error}"));
    let mut raw = None;
    let size = input.as_ref().filter(|_| terminal);
    if let Some(master) = size {
        terminal::follow_size(master);
        if std::io::stdin().is_terminal() && keys.is_some() {
            raw = Some(Raw::enter()?);
        }
    }
    let typing = input.as_ref().zip(keys).map(|(to, keys)| Typing::start(to.as_fd(), keys));
    let typing = typing.transpose()?;
    let (mut form, mut has_missed) = (Form::new(false, false), false);
    let code = loop {
        let ours = std::io::stdin();
        let mut waits = vec![Poll::readable(line.as_fd()), Poll::readable(signals.as_fd())];
        // Either ends the command.
        waits.extend(typing.as_ref().map(|typing| Poll::readable(typing.as_fd())));
        waits.extend(raw.as_ref().map(|_| terminal::hang_up(&ours)));
        descriptor::poll(&mut waits, None).map_err(|error| failed(&error))?;
        let [answer, signal] = [0, 1].map(|index| waits.get(index).is_some_and(|it| it.ready != 0));
        if waits.iter().skip(2).any(|wait| wait.ready != 0) {
            break 0;
        }
        if signal {
            for taken in signals.taken()? {
                match taken.signal {
                    libc::SIGWINCH => {
                        if let Some(master) = size {
                            terminal::follow_size(master);
                        }
                    }
                    libc::SIGTSTP | libc::SIGCONT => {}
                    signal => line.signal(Request::Signal { signal, group: false })?,
                }
            }
        }
        if answer && let Some((response, descriptors)) = line.receive(&[])? {
            match response {
                Response::Manage(ManageResponse::Output(pieces)) => {
                    for piece in &pieces {
                        match form.write(piece) {
                            Ok(true) => {}
                            // A terminal that hung up after the poll fails with EIO, and is no terminal any more.
                            Err(_) if is_terminal && !std::io::stdout().is_terminal() => {
                                return Ok(0);
                            }
                            other => return other.map(|_| 0),
                        }
                    }
                }
                Response::Manage(ManageResponse::Gap(_)) => {
                    crate::failure::print_warning(&OutputGap::Missed.describe("the container"));
                    has_missed = true;
                }
                Response::Manage(ManageResponse::Exit(code)) => break code,
                Response::Manage(ManageResponse::Attached { .. }) if line.take_moved() => {
                    let input = descriptors.into_iter().next();
                    typing.as_ref().map_or(Ok(()), |typing| typing.redirect(input))?;
                }
                // By another daemon; the way to the input is the same.
                Response::Manage(ManageResponse::Attached { .. }) => {}
                other => return Err(line.unexpected(&other)),
            }
        }
    };
    drop(raw);
    let code = code.max(has_missed.into());
    typing.iter().try_for_each(|typing| typing.check(code)).map(|()| code)
}
