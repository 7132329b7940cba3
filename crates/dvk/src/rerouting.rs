//! Sends messages whose route may change between the exchange's decision and the link.
//!
//! A route change sends markers behind the messages on the old route (`core::exchange::routes`). A message that
//! reached the link after the markers would lose its order. So the link accepts it only if no route has changed since
//! the decision. Otherwise the exchange routes it again.

use crate::core::exchange::{Command, Exchange, Key};
use crate::core::frame::Frame;
use crate::core::life::is_process;
use crate::core::passed::destination;
use crate::deliver::Waiter;
use crate::ids::{Address, Lane, Place};
use crate::node::Shared;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};

type Locked<'a> = MutexGuard<'a, Exchange<Waiter>>;

impl Shared {
    /// Unlocks the exchange and sends the message for `to`, if `commands` has one. The caller runs the other commands.
    pub(crate) fn send_routed(
        self: &Arc<Self>,
        exchange: Locked<'_>,
        to: &Address,
        commands: &mut Vec<Command<Waiter>>,
    ) {
        let ways = self.ways.load(Ordering::Acquire);
        drop(exchange);
        self.send_decided(ways, to, commands);
    }

    /// Like [`Shared::send_routed`], for a received frame whose [`destination`] may have left this node.
    pub(crate) fn forward_routed(
        self: &Arc<Self>,
        exchange: Locked<'_>,
        destination: Option<Key>,
        commands: &mut Vec<Command<Waiter>>,
    ) {
        if let Some(to) = destination.and_then(|key| exchange.left(key)) {
            self.send_routed(exchange, &to, commands);
        }
    }

    /// `ways` is the number of route changes at the time of the decision.
    fn send_decided(
        self: &Arc<Self>,
        mut ways: u64,
        to: &Address,
        commands: &mut Vec<Command<Waiter>>,
    ) {
        while let Some((place, lane, frame)) = take_message(commands, to) {
            let Some(peer) = self.peer(place.node).filter(|_| !is_process(place.incarnation))
            else {
                return self.transmit(place.node, place.incarnation, lane, frame);
            };
            let is_current = || self.ways.load(Ordering::Acquire) == ways;
            let Some(frame) = peer.send_if(self, place.incarnation, lane, frame, is_current) else {
                return;
            };
            let mut exchange = self.exchange.lock().unwrap();
            ways = self.ways.load(Ordering::Acquire);
            exchange.reroute(to, lane, frame, commands);
        }
    }
}

fn take_message(commands: &mut Vec<Command<Waiter>>, to: &Address) -> Option<(Place, Lane, Frame)> {
    let key = Key { dc: to.dc, number: to.number };
    let at = commands.iter().position(|command| {
        matches!(command, Command::Transmit { frame, .. } if destination(frame) == Some(key))
    })?;
    let Command::Transmit { node, incarnation, lane, frame } = commands.remove(at) else {
        return None;
    };
    Some((Place { node, incarnation }, lane, frame))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::exchange::Submission;
    use crate::core::inbox::MessageKind;
    use crate::{DcId, Node, NodeConfig};
    use std::time::Duration;

    const LONG: Duration = Duration::from_secs(30);

    #[test]
    fn a_message_that_was_routed_before_a_move_takes_the_new_route() {
        let folder = tempfile::tempdir().unwrap();
        let path = |id: u16| folder.path().join(id.to_string());
        let nodes = [1, 2, 3].map(|id| Node::new(NodeConfig::new(id, [7; 16], 1)));
        let dcs = nodes.each_ref().map(|node| node.dc(DcId(4), 1));
        for (node, id) in nodes.iter().zip(1..) {
            node.listen(path(id)).unwrap();
            (1..id).for_each(|other| node.connect(other, path(other), LONG).unwrap());
        }
        let (arrival, arrived) = std::sync::mpsc::channel();
        let take = move |_| {
            let arrival = arrival.clone();
            Ok(move |endpoint| arrival.send(endpoint).unwrap())
        };
        dcs[2].welcome("server", take).unwrap();
        let (client, server) = (dcs[0].endpoint().unwrap(), dcs[1].endpoint().unwrap());
        let (shared, to) = (nodes[0].shared(), server.address());

        let source = Key { dc: to.dc, number: client.address().number };
        let (kind, lane) = (MessageKind::Post, Lane::Small);
        let post = Submission { source, to, kind, lane, body: vec![9], deadline: 0 };
        let (ways, mut commands) = (shared.ways.load(Ordering::Acquire), Vec::new());
        assert!(shared.exchange.lock().unwrap().submit(post, None, true, &mut commands).is_ok());

        server.move_to(3, "server", LONG, Vec::new).unwrap();
        let server = arrived.recv_timeout(LONG).unwrap();
        // The send completes only after the markers, so the old route is no longer needed.
        std::thread::scope(|scope| {
            scope.spawn(|| server.receive(LONG).unwrap());
            client.send(&to, Vec::new(), LONG).unwrap();
        });
        nodes[1].close();

        shared.send_decided(ways, &to, &mut commands);
        shared.run(commands);
        assert_eq!(server.receive(LONG).unwrap().body, [9]);
    }
}
