//! A shim's requests to its daemon for the connections of a moving container; see [`dvs_net::handover`].

use super::channel::{Pending, Reply};
use super::messages::Report;
use super::process::Shim;
use dvs_net::handover::{Daemon, Outcome, SocketKey, Token};
use serde::{Deserialize, Serialize};
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

/// How long a request may take. The container is frozen meanwhile.
const PARK_TIMEOUT: Duration = Duration::from_secs(10);
/// The other daemon may still be collecting the connection's last bytes.
const RESUME_TIMEOUT: Duration = Duration::from_secs(45);

/// The methods of [`Daemon`]. Their descriptors come with the message.
#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    Park(Token),
    Divert(Token, SocketKey),
    Resume(u16, Token),
}

pub(super) fn answer(
    daemon: &dyn Daemon,
    request: &Request,
    descriptors: Vec<OwnedFd>,
    reply: Reply,
) {
    let mut descriptors = descriptors.into_iter();
    match (request, descriptors.next()) {
        (Request::Park(token), Some(outer)) => {
            reply.send(&daemon.park(*token, outer, descriptors.next()), None);
        }
        (Request::Park(_), None) => reply.send(&Outcome::Lost, None),
        (Request::Divert(token, socket), _) => reply.send(&daemon.divert(*token, *socket), None),
        (Request::Resume(node, token), _) => reply.connection(&daemon.resume(*node, *token)),
    }
}

pub(super) struct RemoteParking(pub(super) Arc<Shim>);

impl RemoteParking {
    fn ask(&self, request: Request, descriptors: &[BorrowedFd<'_>]) -> Outcome {
        let answer =
            self.0.ask_with(&Report::Parking(request), descriptors, PARK_TIMEOUT, Pending::wait);
        answer.map_or(Outcome::Lost, |(outcome, _)| outcome)
    }
}

impl Daemon for RemoteParking {
    fn park(&self, token: Token, outer: OwnedFd, rest: Option<OwnedFd>) -> Outcome {
        let descriptors = Vec::from_iter([&outer].into_iter().chain(&rest).map(AsFd::as_fd));
        self.ask(Request::Park(token), &descriptors)
    }

    fn divert(&self, token: Token, socket: SocketKey) -> Outcome {
        self.ask(Request::Divert(token, socket), &[])
    }

    fn resume(&self, node: u16, token: Token) -> std::io::Result<TcpStream> {
        let request = Report::Parking(Request::Resume(node, token));
        let made = self.0.ask(&request, RESUME_TIMEOUT, Pending::connection);
        made.ok_or(std::io::ErrorKind::TimedOut)?.map(TcpStream::from)
    }
}
