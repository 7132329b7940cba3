//! Parks the socket at the far end of a stream; see [`crate::handover`].

use super::messages::{Open, Opened, Other, StreamId, Target};
use super::{EVENTS, End, Sharing, Streams};
use crate::handover::{self, Daemon, Outcome, SocketKey, Token};
use std::sync::Arc;

impl Streams {
    /// Names the daemon at which other nodes can have this node's sockets parked. Only the first call counts.
    pub fn set_daemon(&self, daemon: Arc<dyn Daemon>) {
        let _ = self.daemon.set(daemon);
    }

    fn ends(&self) -> Vec<Arc<End>> {
        self.table().by_id.values().cloned().collect()
    }

    /// If the peer of `socket` is carried to another node, has the socket there parked.
    pub fn divert(&self, token: Token, socket: SocketKey, in_any_namespace: bool) -> Outcome {
        let is_peer = |end: &Arc<End>| {
            let key = end.key.get_or_init(|| SocketKey::of(&end.socket));
            key.is_some_and(|key| key.faces(&socket, in_any_namespace))
        };
        let Some(end) = self.ends().into_iter().find(is_peer) else { return Outcome::Unknown };
        let open = Open { number: 0, target: Target::Divert(end.id, token) };
        let answer = self.transport.ask(end.peer, crate::messages::encode(&open));
        match answer.map(|it| crate::messages::decode(&it)) {
            Ok(Ok(Opened::Yes(_))) => Outcome::Parked(end.peer),
            _ => Outcome::Lost,
        }
    }

    /// Answers [`Target::Divert`].
    pub(super) fn park(self: &Arc<Self>, from: u16, id: StreamId, token: Token) -> Opened {
        let end = self.table().by_id.get(&id).filter(|end| end.peer == from).cloned();
        let Some((end, daemon)) = end.zip(self.daemon.get()) else {
            return Opened::No(libc::ENOENT);
        };
        let mut state = end.state();
        if state.over || state.reset || !matches!(state.sharing, Sharing::Exclusive) {
            return Opened::No(libc::ECONNRESET);
        }
        let _ = self.epoll.remove(&end.socket);
        let exchanged = handover::exchange(&end.socket);
        let watched = self.epoll.add(&end.socket, EVENTS as u32, end.slot);
        let (Ok((outer, rest)), Ok(())) = (exchanged, watched) else {
            self.fail(&end, state, libc::EMFILE);
            return Opened::No(libc::EMFILE);
        };
        (state.readable, state.hung, state.is_diverted, state.is_resumed) =
            (true, false, true, false);
        self.pump(&end, state);
        match daemon.park(token, outer, Some(rest)) {
            Outcome::Parked(_) => Opened::Yes(Other::default()),
            _ => Opened::No(libc::ENOBUFS),
        }
    }

    /// Whether a parked socket's daemon still waits for bytes from here.
    #[must_use]
    pub fn is_diverting(&self) -> bool {
        let is_diverting = |end: &Arc<End>| {
            let state = end.state();
            state.is_diverted && !state.flow.has_passed_end()
        };
        self.ends().iter().any(is_diverting)
    }

    /// How many formerly parked sockets this node carries to their containers.
    #[must_use]
    pub fn resumed(&self) -> usize {
        self.ends().iter().filter(|end| end.state().is_resumed).count()
    }
}
