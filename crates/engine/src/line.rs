//! The way to the daemon that serves what a command follows: a program, or a container's output.
//!
//! A container on a node that stays outlives its daemon, and so do the commands that follow something in it: the next
//! daemon is asked to go on, and told the signals that the last one has not answered. A connection that a daemon has
//! given to a shim does not notice the daemon's end.

use crate::Engine;
use dvs_api::Failure;
use dvs_api::client::Client;
use dvs_api::manage::{ContainerDetails, ManageRequest, ManageResponse};
use dvs_api::protocol::{EXIT_KILLED, Request, Response, Ticket};
use dvs_store::folders::fresh_number;
use std::collections::VecDeque;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How long the next daemon may take, and the pause between two looks. Mostly it is there in milliseconds.
const PATIENCE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(20);

/// See the module.
pub struct Line {
    client: Client,
    /// What may outlive the daemon.
    container: Option<Container>,
    /// What the next daemon is to be asked.
    request: Option<Request>,
    /// Signals that were sent and not answered.
    unheard: VecDeque<Request>,
    /// The name of the container in which the program has started.
    started_in: Option<String>,
    /// The container's home has moved since [`Line::take_moved`] was called.
    has_moved: bool,
}

struct Container {
    engine: Engine,
    name: String,
    /// That of its run.
    number: String,
    /// There as long as another daemon can take it over.
    door: PathBuf,
}

impl Line {
    /// To a daemon with which everything ends that is asked of it.
    ///
    /// # Errors
    /// Never in practice.
    pub fn plain(client: Client) -> Result<Line, Failure> {
        client.be_patient()?;
        Ok(Line {
            client,
            container: None,
            request: None,
            unheard: VecDeque::new(),
            started_in: None,
            has_moved: false,
        })
    }

    /// The name of the container in which the program has started.
    pub fn started_in(&self) -> Option<&str> {
        self.started_in.as_deref()
    }

    /// Whether the container's home has moved since the last call. Its input then has another descriptor.
    pub fn take_moved(&mut self) -> bool {
        std::mem::take(&mut self.has_moved)
    }

    /// To the home of a container.
    ///
    /// # Errors
    /// When there is no such container.
    pub fn to(engine: &Engine, container: &str) -> Result<Line, Failure> {
        let (client, details) = engine.find(container)?;
        Line::found(engine, container, client, details)
    }

    /// The same for one that was found already.
    ///
    /// # Errors
    /// Never in practice.
    pub fn found(
        engine: &Engine,
        container: &str,
        client: Client,
        details: ContainerDetails,
    ) -> Result<Line, Failure> {
        let number = details.info.id;
        let door = engine.folders.takeover_socket(&number);
        let container =
            Container { engine: engine.clone(), name: container.to_owned(), number, door };
        Ok(Line { container: Some(container), ..Line::plain(client)? })
    }

    /// Asks for what is to be followed.
    ///
    /// # Errors
    /// When the daemon is gone.
    pub fn ask(&mut self, request: Request, descriptors: &[BorrowedFd<'_>]) -> Result<(), Failure> {
        let sent = self.send(&request, descriptors);
        self.request = Some(request);
        sent
    }

    /// Sends a signal, or the order to end or to go on alone.
    ///
    /// # Errors
    /// When it cannot be sent; that the daemon is gone is told by the next answer.
    pub fn signal(&mut self, request: Request) -> Result<(), Failure> {
        let sent = self.send(&request, &[]);
        self.unheard.push_back(request);
        // The program's end may still wait to be read, if this command was stopped.
        if sent.is_err() && self.client.is_gone() { Ok(()) } else { sent }
    }

    /// Whether all of those were answered.
    pub fn is_heard(&self) -> bool {
        self.unheard.is_empty()
    }

    /// That the daemon has died is told by the next answer, if another one may come.
    fn send(&self, request: &Request, descriptors: &[BorrowedFd<'_>]) -> Result<(), Failure> {
        match self.client.send(request, descriptors) {
            Err(_) if self.container.is_some() && self.client.is_gone() => Ok(()),
            sent => sent,
        }
    }

    /// The next answer; none: nothing that concerns the caller. The next daemon begins with the same answer as the
    /// last. `descriptors`: those of [`Line::ask`], until the first answer.
    ///
    /// # Errors
    /// The daemon's failure, or that it is gone and nobody can go on.
    pub fn receive(
        &mut self,
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<Option<(Response, Vec<OwnedFd>)>, Failure> {
        match self.client.receive() {
            Ok((Response::Heard, _)) => {
                self.unheard.pop_front();
                Ok(None)
            }
            Ok((response, descriptors)) => {
                self.note(&response);
                Ok(Some((response, descriptors)))
            }
            Err(failure) => self.go_on(failure, descriptors).map(|()| None),
        }
    }

    /// Notes where the next daemon has to go on.
    fn note(&mut self, response: &Response) {
        if let Response::Started { container, .. } = response {
            self.started_in = Some(container.clone());
        }
        if let Some(Request::Manage(ManageRequest::AttachRun { is_resumed, .. })) =
            &mut self.request
        {
            *is_resumed |= matches!(response, Response::Manage(ManageResponse::Attached { .. }));
        }
        match &mut self.request {
            Some(Request::Exec(_, _, ticket)) => {
                ticket.started |= matches!(response, Response::Started { .. });
            }
            Some(Request::Manage(
                ManageRequest::Attach { since, .. } | ManageRequest::AttachRun { since, .. },
            )) => match response {
                Response::Manage(ManageResponse::Attached { last, .. }) => {
                    since.get_or_insert(last.saturating_add(1));
                }
                Response::Manage(ManageResponse::Output(pieces)) => {
                    *since = pieces.last().map(|piece| piece.time + 1).or(*since);
                }
                _ => {}
            },
            _ => {}
        }
    }

    /// If the daemon has died, and the container has not, the next one is asked.
    fn go_on(&mut self, failure: Failure, descriptors: &[BorrowedFd<'_>]) -> Result<(), Failure> {
        let container = self
            .container
            .as_mut()
            .filter(|_| self.client.is_gone() || failure.moved_to().is_some());
        let Some((container, request)) = container.zip(self.request.as_mut()) else {
            return Err(failure);
        };
        let since = Instant::now();
        let (client, details) = loop {
            if let Some(place) = failure.moved_to() {
                let (client, details) = container.engine.find_moved(&self.client, place)?;
                container.number.clone_from(&details.info.id);
                container.door = container.engine.folders.takeover_socket(&container.number);
                self.has_moved = true;
                break (client, details);
            }
            // Looked at first: one that has ended since is known to its next daemon.
            let waits = container.door.exists() || container.engine.folders.is_in_shim(&container.number)
                // A run that was awaited has no known number, so its container's record decides.
                || matches!(request, Request::Manage(ManageRequest::AttachRun { .. })) && !container.engine.is_absent(&container.name);
            let unreached = match container.engine.find_run(&container.number) {
                Ok(found) => break found,
                Err(unreached) => unreached,
            };
            if !waits {
                return Err(Failure {
                    exit: EXIT_KILLED,
                    message: format!(
                        "container {} ended with the daemon or shim that served it",
                        container.name
                    ),
                });
            }
            if since.elapsed() > PATIENCE {
                return Err(unreached.unwrap_or(failure));
            }
            std::thread::sleep(PAUSE);
        };
        client.be_patient()?;
        self.client = client;
        // It may have been renamed.
        if let Request::Exec(name, ..) | Request::Manage(ManageRequest::Attach { name, .. }) =
            request
        {
            name.clone_from(&details.info.name);
        }
        container.name = details.info.name;
        self.request.iter().try_for_each(|request| self.send(request, descriptors))?;
        self.unheard.iter().try_for_each(|signal| self.send(signal, &[]))
    }

    /// A failure for an answer that does not fit the question.
    pub fn unexpected(&self, response: &Response) -> Failure {
        self.client.unexpected(response)
    }
}

impl AsFd for Line {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.client.as_fd()
    }
}

/// For a new program.
pub fn ticket() -> Ticket {
    Ticket { number: fresh_number(0), started: false }
}
