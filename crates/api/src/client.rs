//! The command line's end of a control socket.

use crate::error::{Error, ErrorKind, reason};
use crate::protocol::{
    ContainerInfo, EXIT_DVS, Failure, Hello, MAGIC, NodeInfo, PROTOCOL, Request, Response,
};
use crate::wire::{self, WireError};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long a daemon may take to answer a plain question.
const PATIENCE: Duration = Duration::from_secs(20);
/// So many daemons of one node are asked a question, each after the one before it has died.
const MAX_ASKED: usize = 3;

/// Socket of a daemon for the command line.
#[must_use]
pub fn control_socket(node: &Path) -> PathBuf {
    node.join("control")
}

/// Number and pid of a daemon, as text: what a command of any version can read.
#[must_use]
pub fn number_file(node: &Path) -> PathBuf {
    node.join("number")
}

/// Number and pid of a daemon of whatever version.
///
/// # Errors
/// When it does not say who it is, as old versions do not.
pub fn identify(node: &Path) -> Result<(u16, u32), Failure> {
    let path = number_file(node);
    let failed = |why: &str| {
        Failure::new(format!(
            "cannot tell which process {} is: {}: {why}; stop it with: kill",
            node.display(),
            path.display()
        ))
    };
    let text = std::fs::read_to_string(&path).map_err(|error| failed(&reason(&error)))?;
    let words = text.split_once(' ');
    let words = words.and_then(|(id, pid)| Some((id.parse().ok()?, pid.trim().parse().ok()?)));
    let (id, pid): (u16, u32) = words.ok_or_else(|| failed("not two numbers"))?;
    let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    if name.starts_with("dvs-") { Ok((id, pid)) } else { Err(failed("that process has ended")) }
}

/// A connection to one daemon.
#[derive(Debug)]
pub struct Client {
    stream: UnixStream,
    /// Whom it leads to, for messages.
    whom: String,
    /// It ended where something was to be sent or received.
    ended: AtomicBool,
    /// Its greeting has come.
    greeted: AtomicBool,
    /// The name of the member at the other end of a tunnel.
    remote: Option<String>,
}

impl Client {
    /// Connects to the daemon whose folder is given.
    ///
    /// # Errors
    /// When nobody listens, or another version.
    pub fn connect(node: &Path) -> Result<Self, Failure> {
        Client::question(node, Client::hear_greeting).map(|(client, ())| client)
    }

    /// Connects and asks what changes nothing. If the daemon dies before it has answered, the next one is
    /// asked: its guard keeps the socket, so a new connection waits there until that one serves.
    ///
    /// # Errors
    /// As [`Client::connect`], and those of `ask`.
    pub fn question<T>(
        node: &Path,
        ask: impl Fn(&Client) -> Result<T, Failure>,
    ) -> Result<(Self, T), Failure> {
        let mut client = Client::open(node)?;
        for _ in 1..MAX_ASKED {
            match client.greet().and_then(|()| ask(&client)) {
                Ok(answer) => return Ok((client, answer)),
                Err(failure) if !client.is_gone() => return Err(failure),
                // Without a guard nobody listens any more.
                Err(failure) => client = Client::open(node).map_err(|_| failure)?,
            }
        }
        client.greet()?;
        let answer = ask(&client)?;
        Ok((client, answer))
    }

    fn open(node: &Path) -> Result<Self, Failure> {
        let path = control_socket(node);
        let name = node.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let stream = UnixStream::connect(&path).map_err(|error| {
            Failure::new(format!(
                "node {name} does not answer at {}: {}; stop it with: dvs node stop --force {name}",
                path.display(),
                reason(&error)
            ))
        })?;
        Ok(Client::new(stream, format!("node {name}")))
    }

    fn new(stream: UnixStream, whom: String) -> Self {
        let (ended, greeted) = (AtomicBool::new(false), AtomicBool::new(false));
        Client { stream, whom, ended, greeted, remote: None }
    }

    /// Speaks over a socket that leads to a daemon already.
    ///
    /// # Errors
    /// When it is gone, or of another version.
    pub fn over(stream: UnixStream, whom: String) -> Result<Self, Failure> {
        let client = Client::new(stream, whom);
        client.greet()?;
        client.hear_greeting()?;
        Ok(client)
    }

    /// Says hello. The first question may follow at once: its answer comes after the daemon's own hello, which is
    /// looked at then.
    fn greet(&self) -> Result<(), Failure> {
        self.set_patience(Some(PATIENCE))?;
        self.send_any(&Hello::ours().with_error_kinds(), &[])
    }

    fn hear_greeting(&self) -> Result<(), Failure> {
        if self.greeted.load(Ordering::Relaxed) {
            return Ok(());
        }
        let (theirs, _): (Hello, _) =
            wire::receive(&self.stream).map_err(|error| self.lost(&error))?;
        check_hello(&theirs, &self.whom)?;
        self.greeted.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Asks and takes the answer; a [`Response::Failed`] is an error.
    ///
    /// # Errors
    /// The daemon's failure, or that it is gone.
    pub fn ask(&self, request: &Request) -> Result<Response, Failure> {
        Ok(self.call(request)?)
    }

    /// Like [`Client::ask`], but the error has a kind. Errors of older daemons are [`ErrorKind::Other`].
    ///
    /// # Errors
    /// The daemon's error, or [`ErrorKind::Unavailable`] if the connection fails.
    pub fn call(&self, request: &Request) -> Result<Response, Error> {
        self.send(request, &[]).map_err(|failure| ErrorKind::Unavailable.wrap(failure))?;
        Ok(self.next_response()?.0)
    }

    /// Sends a request with descriptors.
    ///
    /// # Errors
    /// When the daemon is gone.
    pub fn send(&self, request: &Request, descriptors: &[BorrowedFd<'_>]) -> Result<(), Failure> {
        self.send_any(request, descriptors).map_err(|failure| {
            // One of another version has said so before it went.
            let version = self.is_gone().then(|| self.hear_greeting().err()).flatten();
            version.unwrap_or(failure)
        })
    }

    /// Takes the next answer.
    ///
    /// # Errors
    /// The daemon's failure, or that it is gone.
    pub fn receive(&self) -> Result<(Response, Vec<OwnedFd>), Failure> {
        Ok(self.next_response()?)
    }

    fn next_response(&self) -> Result<(Response, Vec<OwnedFd>), Error> {
        self.hear_greeting().map_err(|failure| ErrorKind::Unavailable.wrap(failure))?;
        match wire::receive(&self.stream) {
            Ok((Response::Failed(failure), _)) => Err(failure.into()),
            Ok((Response::Error(error), _)) => Err(error),
            Ok(answer) => Ok(answer),
            Err(error) => Err(ErrorKind::Unavailable.wrap(self.lost(&error))),
        }
    }

    /// Whether something failed because the daemon has ended, or at least this connection.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.ended.load(Ordering::Relaxed)
    }

    /// From now on answers may take as long as they want: a program runs.
    ///
    /// # Errors
    /// Never in practice.
    pub fn be_patient(&self) -> Result<(), Failure> {
        self.set_patience(None)
    }

    /// A control connection to another member of the cluster, through this daemon. It cannot carry descriptors.
    ///
    /// # Errors
    /// The member is unknown or unreachable.
    pub fn tunnel(&self, node: &str) -> Result<Client, Failure> {
        self.send(&Request::Tunnel(node.into()), &[])?;
        let (response, mut descriptors) = self.receive()?;
        let stream = descriptors.pop().ok_or_else(|| self.unexpected(&response))?;
        Ok(Client {
            remote: Some(node.into()),
            ..Client::over(stream.into(), format!("node {node}"))?
        })
    }

    /// The member that [`Client::tunnel`] connected to; `None` for a daemon of this host.
    #[must_use]
    pub fn remote(&self) -> Option<&str> {
        self.remote.as_deref()
    }

    /// The socket, after a request that changes the connection's protocol.
    #[must_use]
    pub fn into_stream(self) -> UnixStream {
        self.stream
    }

    /// About the daemon.
    ///
    /// # Errors
    /// As [`Client::ask`].
    pub fn node(&self) -> Result<NodeInfo, Failure> {
        match self.ask(&Request::Node)? {
            Response::Node(info) => Ok(info),
            other => Err(self.unexpected(&other)),
        }
    }

    /// All nodes of its cluster, as it knows them.
    ///
    /// # Errors
    /// As [`Client::ask`].
    pub fn cluster(&self) -> Result<Vec<NodeInfo>, Failure> {
        match self.ask(&Request::Cluster)? {
            Response::Nodes(list) => Ok(list),
            other => Err(self.unexpected(&other)),
        }
    }

    /// The containers whose home it is.
    ///
    /// # Errors
    /// As [`Client::ask`].
    pub fn containers(&self) -> Result<Vec<ContainerInfo>, Failure> {
        match self.ask(&Request::Containers)? {
            Response::Containers(list) => Ok(list),
            other => Err(self.unexpected(&other)),
        }
    }

    /// A failure for an answer that does not fit the question.
    #[must_use]
    pub fn unexpected(&self, response: &Response) -> Failure {
        log::debug!("unexpected answer: {response:?}");
        Failure::new(format!(
            "{} gave an unexpected answer; check that it runs the same version of dvs as this command",
            self.whom
        ))
    }

    /// Sets how long an answer may take; `None` for no limit.
    ///
    /// # Errors
    /// Never in practice.
    pub fn set_patience(&self, patience: Option<Duration>) -> Result<(), Failure> {
        self.stream
            .set_read_timeout(patience)
            .map_err(|error| Failure::new(format!("{}: {}", self.whom, reason(&error))))
    }

    fn send_any<T: serde::Serialize>(
        &self,
        message: &T,
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<(), Failure> {
        wire::send(&self.stream, message, descriptors).map_err(|error| self.lost(&error))
    }

    fn lost(&self, error: &WireError) -> Failure {
        use std::io::ErrorKind;
        let kind = match error {
            WireError::Io(error) => Some(error.kind()),
            _ => None,
        };
        // A question that it had not read any more is told as a reset, or as a broken pipe.
        let gone = matches!(error, WireError::Closed)
            || matches!(kind, Some(ErrorKind::ConnectionReset | ErrorKind::BrokenPipe));
        if gone {
            self.ended.store(true, Ordering::Relaxed);
        }
        let timed_out = matches!(kind, Some(ErrorKind::WouldBlock | ErrorKind::TimedOut));
        let message = match error {
            _ if self.remote.is_some() && (gone || timed_out) => {
                format!("the connection to {} was lost; see: dvs node ls", self.whom)
            }
            _ if gone => format!(
                "{} ended unexpectedly; the container's processes on it are lost (see dvs node logs, or set DVS_LOG=debug)",
                self.whom
            ),
            _ if timed_out => format!(
                "{} has not answered for {} s; stop it with: dvs node stop --force",
                self.whom,
                PATIENCE.as_secs()
            ),
            other => format!("{}: {other}", self.whom),
        };
        Failure { exit: EXIT_DVS, message }
    }
}

impl AsFd for Client {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

/// Refuses another protocol with a sentence.
///
/// # Errors
/// When it is not ours.
pub fn check_hello(theirs: &Hello, whom: &str) -> Result<(), Failure> {
    if theirs.magic == MAGIC && theirs.protocol == PROTOCOL {
        return Ok(());
    }
    Err(Failure::new(format!(
        "{whom} runs dvs {} (protocol {}), and this command is dvs {} (protocol {PROTOCOL}); restart the nodes with one version: dvs node restart --all --force",
        theirs.version,
        theirs.protocol,
        env!("CARGO_PKG_VERSION")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A daemon that answers a script.
    fn daemon(hello: Hello, answers: Vec<Response>) -> Result<Client, Failure> {
        let (ours, theirs) = UnixStream::pair().unwrap();
        std::thread::spawn(move || {
            wire::send(&theirs, &hello, &[]).unwrap();
            let _: (Hello, _) = wire::receive(&theirs).unwrap();
            for answer in answers {
                let Ok((_, _)) = wire::receive::<Request>(&theirs) else { return };
                wire::send(&theirs, &answer, &[]).unwrap();
            }
        });
        Client::over(ours, "node n1".into())
    }

    #[test]
    fn questions_are_answered_and_failures_are_errors() {
        let failure = Failure { exit: 127, message: "no such thing".into() };
        let answers = vec![
            Response::Containers(Vec::new()),
            Response::Failed(failure.clone()),
            Response::Done,
        ];
        let client = daemon(Hello::ours(), answers).unwrap();
        assert_eq!(client.containers().unwrap(), Vec::new());
        assert_eq!(client.ask(&Request::Remove("x".into())).unwrap_err(), failure);
        assert!(client.node().unwrap_err().message.contains("an unexpected answer"));
        let gone = client.node().unwrap_err();
        assert!(gone.message.starts_with("node n1 ended unexpectedly"), "{gone}");
        assert_eq!(gone.exit, 125);
    }

    #[test]
    fn another_version_says_so_though_it_is_gone_when_it_is_asked() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let other = Hello { protocol: PROTOCOL + 1, version: "9.9".into(), ..Hello::ours() };
        wire::send(&theirs, &other, &[]).unwrap();
        let client = Client::new(ours, "node n1".into());
        client.greet().unwrap();
        let _: (Hello, _) = wire::receive(&theirs).unwrap();
        drop(theirs);
        let message = client.ask(&Request::Containers).unwrap_err().message;
        assert!(message.contains("9.9") && message.contains("dvs node restart"), "{message}");
    }

    #[test]
    fn other_versions_are_refused() {
        let other = Hello { protocol: PROTOCOL + 1, version: "9.9".into(), ..Hello::ours() };
        let message = daemon(other, Vec::new()).unwrap_err().message;
        assert!(message.contains("9.9") && message.contains("dvs node restart"), "{message}");
    }

    /// A node whose daemons die, each after so many messages, before one that answers all.
    fn mortal(folder: &Path, lives: &'static [usize]) {
        let listener = std::os::unix::net::UnixListener::bind(control_socket(folder)).unwrap();
        std::thread::spawn(move || {
            for messages in lives {
                let (stream, _) = listener.accept().unwrap();
                if *messages > 0 {
                    let _: (Hello, _) = wire::receive(&stream).unwrap();
                    wire::send(&stream, &Hello::ours(), &[]).unwrap();
                }
                if *messages > 1 {
                    let _: (Request, _) = wire::receive(&stream).unwrap();
                    wire::send(&stream, &Response::Containers(Vec::new()), &[]).unwrap();
                }
            }
        });
    }

    #[test]
    fn a_question_is_asked_again_when_a_daemon_dies_and_not_for_ever() {
        let folder = tempfile::tempdir().unwrap();
        mortal(folder.path(), &[0, 1, 2]);
        let (client, answer) = Client::question(folder.path(), Client::containers).unwrap();
        assert_eq!((answer, client.is_gone()), (Vec::new(), false));
        let folder = tempfile::tempdir().unwrap();
        mortal(folder.path(), &[1, 1, 0, 2]);
        let failure = Client::question(folder.path(), Client::containers).unwrap_err();
        assert!(failure.message.contains("ended unexpectedly"), "{failure}");
    }

    #[test]
    fn nobody_listening_is_a_clear_error() {
        let message = Client::connect(Path::new("/no/such/n7")).unwrap_err().message;
        assert!(message.contains("n7") && message.contains("No such file"), "{message}");
    }
}
