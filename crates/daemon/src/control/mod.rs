//! The daemon's end of a control connection: who may speak, what is asked, what is answered.

pub(crate) mod handlers;
mod output;
pub(crate) mod pending;
pub(crate) mod subscriptions;

use crate::state::{Host, Served};
use crate::{coordination, peers, tunnel};
use dvs_api::Error;
use dvs_api::client::check_hello;
use dvs_api::manage::ManageRequest;
use dvs_api::protocol::{Ended, Failure, Hello, ProgramOptions, Request, Response, Ticket};
use dvs_api::wire::{self, WireError};
use dvs_runtime::handle::{Program, Started};
use dvs_runtime::home::{Follower, Notify};
use dvs_sys::descriptor;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Most connections served at a time; more are closed at once. Each replicated container or volume holds up to two.
pub(crate) const MAX_CONNECTIONS: usize = 2560;
/// How long the other side may take to say hello.
const HELLO_PATIENCE: Duration = Duration::from_secs(5);

static CONNECTIONS: AtomicUsize = AtomicUsize::new(0);

/// Serves a connection on a thread of its own.
pub(crate) fn start(host: &Arc<Host>, stream: UnixStream) {
    if CONNECTIONS.fetch_add(1, Ordering::Relaxed) >= MAX_CONNECTIONS {
        CONNECTIONS.fetch_sub(1, Ordering::Relaxed);
        log::warn!("more than {MAX_CONNECTIONS} connections: one is refused");
        return;
    }
    let host = Arc::clone(host);
    let spawned = std::thread::Builder::new().name("control".into()).spawn(move || {
        if let Err(error) = serve(&host, &stream) {
            log::debug!("control connection: {error}");
        }
        CONNECTIONS.fetch_sub(1, Ordering::Relaxed);
    });
    if let Err(error) = spawned {
        CONNECTIONS.fetch_sub(1, Ordering::Relaxed);
        log::error!("no thread for a connection: {error}");
    }
}

/// Whether a user may command a daemon: its own user, and root; a root daemon obeys root alone.
#[must_use]
pub(crate) fn may_command(daemon: u32, peer: u32) -> bool {
    peer == daemon || peer == 0
}

/// The way back to the command; programs that end use it from their own threads.
#[derive(Clone)]
pub(crate) struct Answers {
    stream: Arc<Mutex<UnixStream>>,
    /// The client understands `Response::Error`.
    error_kinds: bool,
}

impl Answers {
    fn new(stream: &UnixStream, error_kinds: bool) -> std::io::Result<Answers> {
        Ok(Answers { stream: Arc::new(Mutex::new(stream.try_clone()?)), error_kinds })
    }

    /// Sends the response to a request, or its error in the form that the client understands.
    pub(crate) fn reply(&self, result: Result<Response, Error>) -> Result<(), WireError> {
        let response = match result {
            Ok(response) => response,
            Err(error) if self.error_kinds => Response::Error(error),
            Err(error) => Response::Failed(error.failure),
        };
        self.send(&response, &[])
    }

    /// Tells the user.
    fn notify(&self) -> Notify {
        let notices = self.clone();
        Box::new(move |text| {
            if let Err(error) = notices.send(&Response::Notice(text), &[]) {
                log::debug!("a notice was not delivered: {error}");
            }
        })
    }

    pub(crate) fn send(
        &self,
        response: &Response,
        fds: &[BorrowedFd<'_>],
    ) -> Result<(), WireError> {
        wire::send(&self.stream.lock().unwrap_or_else(PoisonError::into_inner), response, fds)
    }
}

fn serve(host: &Arc<Host>, stream: &UnixStream) -> Result<(), WireError> {
    let peer = descriptor::peer_credentials(stream.as_fd()).map_err(std::io::Error::from)?;
    if !may_command(dvs_store::folders::own_uid(), peer.uid) {
        log::warn!("user {} (process {}) was refused", peer.uid, peer.pid);
        return Ok(());
    }
    stream.set_read_timeout(Some(HELLO_PATIENCE))?;
    let (hello, _): (Hello, _) = wire::receive(stream)?;
    wire::send(stream, &Hello::ours(), &[])?;
    if let Err(failure) = check_hello(&hello, "the command") {
        log::warn!("{failure}");
        return Ok(());
    }
    stream.set_read_timeout(None)?;
    let answers = Answers::new(stream, hello.wants_error_kinds())?;
    let mut running: Option<Arc<dyn Program>> = None;
    let result = converse(host, stream, &answers, &mut running);
    // However the conversation ends, what runs on it ends with it.
    if let Some(program) = running {
        program.abandon();
    }
    result
}

fn converse(
    host: &Arc<Host>,
    stream: &UnixStream,
    answers: &Answers,
    running: &mut Option<Arc<dyn Program>>,
) -> Result<(), WireError> {
    loop {
        let (mut request, descriptors) = match wire::receive::<Request>(stream) {
            Err(WireError::Closed) => return Ok(()),
            // A newer command would take silence for this daemon's death.
            Err(error @ WireError::Malformed(_)) => {
                let failure = Failure::new(format!("{error} If not: dvs node restart --all"));
                return answers.send(&Response::Failed(failure), &[]);
            }
            other => other?,
        };
        log::debug!("asked: {}", brief(&request));
        if let Some(container) = request.container_mut() {
            let own =
                container.strip_prefix(&format!("{}/", host.config().name)).unwrap_or(container);
            *container = host.name_by_id(own).unwrap_or_else(|| own.to_owned());
        }
        let _pending = pending::PendingReply::of(&request);
        match request {
            Request::Signal { .. } | Request::EndNow | Request::Detach => {
                steer(&request, running.as_deref(), answers)?;
            }
            Request::Run(..) | Request::Exec(..) | Request::Visit(..) if running.is_some() => {
                let failure = Failure::new("one connection runs one program at a time");
                answers.send(&Response::Failed(failure), &[])?;
            }
            Request::Run(options, program) => {
                let started = match host.nodes_for_shims(&options, None) {
                    Some(nodes) => host
                        .run_for_command(&nodes, (*options, *program), &descriptors, stream.as_fd())
                        .map(|()| None),
                    None => {
                        host.run(*options, *program, descriptors, answers.notify(), None).map(Some)
                    }
                };
                // None: the connection is a shim's now.
                let Some(started) = started.transpose() else { return Ok(()) };
                *running = follow(answers, started)?;
            }
            Request::Exec(container, program, ticket) => {
                let started = exec(host, stream, (&container, ticket), *program, descriptors);
                let Some(started) = started.transpose() else { return Ok(()) };
                *running = follow(answers, started)?;
            }
            Request::Visit(container, program) => {
                let entry = host.detached_files(&container);
                *running = follow(
                    answers,
                    entry.and_then(|it| Ok(it.visit(host, *program, descriptors)?)),
                )?;
            }
            Request::Manage(manage) => {
                let followed = subscriptions::manage(host, manage, answers)?;
                // The earlier one is over, or nobody looks at it any more.
                if let Some(before) = followed.and_then(|followed| running.replace(followed)) {
                    before.abandon();
                }
            }
            Request::Stop { force } => {
                let stopped = host.may_stop(force);
                answers.send(&stopped.map_or_else(Response::Failed, |()| Response::Done), &[])?;
                if host.may_stop(force).is_ok() {
                    host.stop();
                }
            }
            Request::TakeIn(nodes, credentials) => {
                let taken = tunnel::take_in_all(host, &nodes, &credentials, descriptors);
                answers.send(&taken.map_or_else(Response::Failed, |()| Response::Done), &[])?;
            }
            Request::Consensus(request) => {
                let status = coordination::manage(host, &request, descriptors.into_iter().next());
                answers.send(&status.map_or_else(Response::Failed, Response::Consensus), &[])?;
            }
            Request::Tunnel(node) => match coordination::tunnel(host, &node) {
                Ok(tunnel) => answers.send(&Response::Done, &[tunnel.as_fd()])?,
                Err(failure) => answers.reply(Err(failure.into()))?,
            },
            Request::KeySpace(space) => match host.coordinator() {
                Ok(coordinator) => {
                    answers.send(&Response::Done, &[])?;
                    let is_replicated = space.is_some_and(|id| {
                        dvs_store::replicas::folder(&host.config().state, id).exists()
                    });
                    coordinator.serve_keys(stream.try_clone()?, space, is_replicated);
                    return Ok(());
                }
                Err(failure) => answers.reply(Err(failure.into()))?,
            },
            Request::ServeCommand => match coordination::serve_command(host, stream) {
                Ok(mut server) => {
                    let sent = answers.send(&Response::Done, &[]);
                    server.wait()?;
                    return sent;
                }
                Err(failure) => answers.reply(Err(failure.into()))?,
            },
            Request::Replication(request) => {
                crate::replication::requests::serve(host, request, stream, answers)?;
            }
            Request::Volume(request) => crate::volumes::serve(host, request, stream, answers)?,
            plain => answers.reply(answer(host, plain))?,
        }
    }
}

/// Does what a command may ask while its program runs.
fn steer(
    request: &Request,
    program: Option<&dyn Program>,
    answers: &Answers,
) -> Result<(), WireError> {
    match request {
        Request::Signal { signal, group } => program.inspect(|it| it.signal(*signal, *group)),
        Request::EndNow => program.inspect(|it| it.end_now()),
        Request::Detach => program.inspect(|it| it.detach()),
        _ => {
            let failure = Failure::new("this connection follows a program, and does nothing else");
            return answers.send(&Response::Failed(failure), &[]);
        }
    };
    answers.send(&Response::Heard, &[])
}

/// In a shim: serves a connection whose `Run` or `Exec` the daemon has read. `held` is dropped when that is answered.
pub(crate) fn take_over<H>(
    stream: &UnixStream,
    held: H,
    start: impl FnOnce(Notify) -> Result<Started, Failure>,
) {
    let serve = || {
        let answers = Answers::new(stream, false)?;
        let Some(program) = follow(&answers, start(answers.notify()))? else { return Ok(()) };
        drop(held);
        let next = || steer(&wire::receive(stream)?.0, Some(&*program), &answers);
        while next().is_ok() {}
        program.abandon();
        Ok::<(), WireError>(())
    };
    if let Err(error) = serve() {
        log::debug!("control connection: {error}");
    }
}

/// Runs a program for a command, or goes on with it. None: the connection is a shim's now.
fn exec(
    host: &Arc<Host>,
    stream: &UnixStream,
    (container, ticket): (&str, Ticket),
    program: ProgramOptions,
    descriptors: Vec<OwnedFd>,
) -> Result<Option<Started>, Error> {
    if let Some(started) = host.exec_again(container, ticket)? {
        return Ok(Some(started));
    }
    let word = program.arguments.first().map(|word| String::from_utf8_lossy(&word.0).into_owned());
    let (started, runs) = match host.home(container)? {
        Served::Here(home) => {
            (Some(home.exec(&program, descriptors, follower(stream, ticket))?), true)
        }
        Served::Shim(remote) => (None, remote.exec(program, &descriptors, stream.as_fd())?),
    };
    if runs {
        let more = word.map(|word| ("program".to_owned(), word));
        host.record_event("exec_start", container, more.into_iter().collect());
    }
    Ok(started)
}

/// The command at the other end, for a program that may outlive this daemon.
fn follower(stream: &UnixStream, ticket: Ticket) -> Follower {
    let peer = descriptor::peer_credentials(stream.as_fd()).ok();
    // Where its process cannot be seen from here, it counts as one that has ended.
    let pid = peer.and_then(|peer| u32::try_from(peer.pid).ok()).unwrap_or(0);
    Follower::Command { ticket: ticket.number, pid }
}

/// Tells that a program runs, and, later and from another thread, how it ended.
fn follow(
    answers: &Answers,
    started: Result<Started, impl Into<Error>>,
) -> Result<Option<Arc<dyn Program>>, WireError> {
    let started = match started {
        Ok(started) => started,
        Err(error) => {
            answers.reply(Err(error.into()))?;
            return Ok(None);
        }
    };
    let Started { container, pid, warnings, terminal, program } = started;
    let terminal: Vec<BorrowedFd<'_>> = terminal.iter().map(AsFd::as_fd).collect();
    let sent = answers.send(&Response::Started { container, pid, warnings }, &terminal);
    let (waited, answers) = (Arc::clone(&program), answers.clone());
    let spawned = std::thread::Builder::new().name("program".into()).spawn(move || {
        let ended: Ended = waited.seen_to_end();
        if let Err(error) = answers.send(&Response::Ended(ended), &[]) {
            log::debug!("nobody heard how the program ended: {error}");
        }
        // What the user need not wait for.
        waited.wait();
    });
    if let Err(error) = spawned {
        log::error!("no thread to follow a program: {error}");
        program.end_now();
    }
    if sent.is_err() {
        program.abandon();
    }
    sent.map(|()| Some(program))
}

fn answer(host: &Arc<Host>, request: Request) -> Result<Response, Error> {
    let answer = match request {
        Request::Node => Ok(Response::Node(host.info())),
        Request::CheckSettings(options) => {
            dvs_api::settings::Settings::of(&options).map(|_| Response::Done)
        }
        Request::Image(request) => crate::images::forward(host, &request).map(Response::Image),
        Request::Service(request) => return crate::services::answer(host, request),
        Request::Deploy(request) => return crate::deploy::answer(host, request),
        Request::Levels => host.coordinator().map(|it| Response::Levels(it.levels())),
        Request::BrokenLinks => {
            host.coordinator().and_then(|it| it.broken_links()).map(Response::BrokenLinks)
        }
        Request::CpuFeatures => Ok(Response::CpuFeatures(host.cpu_features())),
        Request::MayRestart => host.may_restart().map(|()| Response::Done),
        Request::Link(peers) => host.link(&peers).map(|()| Response::Done),
        Request::Processes(of) => return host.processes(of.as_deref()).map(Response::Processes),
        Request::Containers => Ok(Response::Containers(host.containers())),
        Request::Cluster => Ok(Response::Nodes(peers::nodes(host))),
        Request::Token { life, uses } => peers::token(host, life, uses).map(Response::Token),
        Request::RemoveNode(name) => peers::remove(host, &name).map(|()| Response::Done),
        Request::Drain { node, drained } => host.drain(node, drained).map(|()| Response::Done),
        Request::Introduce(nodes) => tunnel::introduce(host, &nodes).map(|()| Response::Done),
        Request::Rotate => peers::rotate(host).map(|()| Response::Done),
        Request::Remove(name) => return host.remove(&name, true).map(|()| Response::Done),
        other => Err(Failure::new(format!("{} is no question", brief(&other)))),
    };
    Ok(answer?)
}

/// For the log: without arguments and environment, which may hold secrets.
fn brief(request: &Request) -> String {
    match request {
        Request::Run(options, program) => format!(
            "run {:?} on {:?} nodes: {} arguments",
            options.name,
            options.nodes,
            program.arguments.len()
        ),
        Request::Exec(name, program, _) | Request::Visit(name, program) => {
            format!("exec in {name}: {} arguments", program.arguments.len())
        }
        Request::Manage(
            ManageRequest::Run(options, program, _) | ManageRequest::Create(options, program, _),
        ) => {
            format!("run {:?} detached: {} arguments", options.name, program.arguments.len())
        }
        Request::Replication(request) => {
            format!("replication: {:?}", std::mem::discriminant(request))
        }
        Request::Service(request) => format!("service: {:?}", std::mem::discriminant(request)),
        Request::Deploy(request) => format!("deploy: {:?}", std::mem::discriminant(request)),
        other => format!("{other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dvs_api::protocol::Text;

    #[test]
    fn a_root_daemon_obeys_root_alone() {
        assert!(may_command(0, 0) && !may_command(0, 1000));
        assert!(may_command(1000, 1000) && may_command(1000, 0) && !may_command(1000, 1001));
    }

    #[test]
    fn the_log_has_no_secrets() {
        let mut program = dvs_api::protocol::ProgramOptions::default();
        program.environment.push(Text::from("TOKEN=hidden"));
        program.arguments.push(Text::from("--password=hidden"));
        let ticket = Ticket { number: 1, started: false };
        let request = Request::Exec("web".into(), Box::new(program), ticket);
        assert!(!brief(&request).contains("hidden"));
    }
}
