//! Tests of the exchange's state machine.

use super::{Command, Exchange, Key, Submission};
use crate::core::frame::{Frame, Header, Kind, Status};
use crate::core::inbox::{
    From, MAX_NOTIFIERS, MAX_RECEIVERS, MessageKind, WINDOW_BYTES, WINDOW_MESSAGES,
};
use crate::core::passed::{self, Notice, Passed};
use crate::core::rights::Permissions;
use crate::error::{CallError, ReceiveError};
use crate::ids::{Address, DcId, Lane, NodeId, Place};
use std::collections::BTreeSet;

const DC: DcId = DcId(1);
const SOURCE: u64 = 2 << 48 | 7;

type Node = Exchange<&'static str>;
type Commands = Vec<Command<&'static str>>;

/// Node 1 with an endpoint, and sessions with nodes 2 and 3.
fn node() -> (Node, Key) {
    let mut node = Exchange::new(NodeId(1), 1);
    node.open_dc(DC);
    node.peer_up(NodeId(2), 1);
    node.peer_up(NodeId(3), 1);
    let key = node.bind(DC).unwrap();
    (node, key)
}

fn remote(node: u16) -> Address {
    Address { dc: DC, node: NodeId(node), incarnation: 1, number: SOURCE }
}

fn submission(source: Key, to: Address, kind: MessageKind) -> Submission {
    Submission { source, to, kind, lane: Lane::Small, body: vec![1], deadline: 100 }
}

fn frame(kind: Kind, key: Key, request: u64) -> Frame {
    let header = Header {
        kind,
        status: 0,
        sequence: 1,
        dc: DC,
        source: SOURCE,
        destination: key.number,
        request,
    };
    Frame { header, body: vec![5] }
}

fn come(node: &mut Node, from: u16, frame: Frame) -> Commands {
    let mut out = Vec::new();
    node.remote(NodeId(from), 1, Lane::Small, frame, &mut out);
    out
}

fn call(node: &mut Node, source: Key, to: Address) -> u64 {
    let waiter = Some("call");
    node.submit(submission(source, to, MessageKind::Call), waiter, true, &mut Vec::new()).unwrap()
}

fn finished(commands: &Commands) -> Vec<&Result<Vec<u8>, CallError>> {
    let mut results = Vec::new();
    for command in commands {
        if let Command::Finish { result, .. } = command {
            results.push(result);
        }
    }
    results
}

#[test]
fn only_the_endpoint_that_was_asked_may_answer() {
    let (mut node, key) = node();
    let request = call(&mut node, key, remote(2));
    let mut other_endpoint = frame(Kind::Reply, key, request);
    other_endpoint.header.source += 1;
    assert!(come(&mut node, 2, other_endpoint).is_empty());
    assert!(come(&mut node, 3, frame(Kind::Reply, key, request)).is_empty(), "another node");
    assert_eq!(node.statistics().stray_replies, 2);
    let commands = come(&mut node, 2, frame(Kind::Reply, key, request));
    assert_eq!(finished(&commands), [&Ok(vec![5])]);
    assert!(come(&mut node, 2, frame(Kind::Reply, key, request)).is_empty(), "answered once");
}

#[test]
fn the_end_of_a_node_ends_what_waits_for_it_and_nothing_else() {
    let (mut node, key) = node();
    call(&mut node, key, remote(2));
    let other = call(&mut node, key, remote(3));
    let from = From::One(remote(2));
    assert!(node.receive(key, from, 100, "receive", &mut Vec::new()).is_some());
    let mut out = Vec::new();
    node.peer_down(NodeId(2), 1, &mut out);
    assert_eq!(finished(&out), [&Err(CallError::NodeGone { node: NodeId(2) })]);
    assert!(out.iter().any(|command| matches!(
        command,
        Command::Received { waiter: "receive", result: Err(ReceiveError::NodeGone { .. }) }
    )));
    assert_eq!(node.statistics().calls, 1);
    assert!(node.cancel(other, &mut Vec::new()));
    let gone = node
        .submit(submission(key, remote(2), MessageKind::Post), None, true, &mut Vec::new())
        .unwrap_err();
    assert_eq!(gone.error, CallError::NotConnected { node: NodeId(2) });
}

#[test]
fn calls_of_a_dead_client_are_dropped_and_its_posts_are_not() {
    let (mut node, key) = node();
    come(&mut node, 2, frame(Kind::Call, key, 1));
    come(&mut node, 2, frame(Kind::Post, key, 0));
    node.peer_down(NodeId(2), 1, &mut Vec::new());
    node.peer_up(NodeId(2), 2);
    // A frame of the old life that was still on its way says nothing.
    assert!(come(&mut node, 2, frame(Kind::Post, key, 0)).is_empty());
    assert_eq!(node.endpoint_statistics(key).unwrap().waiting, 1);
    let mut out = Vec::new();
    node.receive(key, From::Any, 100, "receive", &mut out);
    let [Command::Received { result: Ok(taken), .. }] = &out[..] else { panic!("{out:?}") };
    assert_eq!(taken.kind, MessageKind::Post);
    assert_eq!(taken.source.incarnation, 1);
}

#[test]
fn an_answer_never_reaches_another_life_of_its_caller() {
    let (mut node, key) = node();
    come(&mut node, 2, frame(Kind::Call, key, 1));
    let mut out = Vec::new();
    node.receive(key, From::Any, 100, "receive", &mut out);
    let [Command::Received { result: Ok(taken), .. }] = &out[..] else { panic!("{out:?}") };
    let token = taken.reply.unwrap();
    let mut out = Vec::new();
    node.reply(token, Ok(vec![]), &mut out);
    let [Command::Transmit { node: to, incarnation, .. }] = &out[..] else { panic!("{out:?}") };
    assert_eq!((*to, *incarnation), (NodeId(2), 1), "the runtime drops it without that session");
}

#[test]
fn deadlines_end_calls_and_receives_and_take_requests_back() {
    let (mut node, key) = node();
    let request = call(&mut node, key, remote(2));
    node.receive(key, From::Any, 50, "receive", &mut Vec::new()).unwrap();
    assert_eq!(node.next_deadline(), Some(50));
    let mut out = Vec::new();
    node.tick(49, &mut out);
    assert!(out.is_empty());
    node.tick(100, &mut out);
    assert_eq!(finished(&out), [&Err(CallError::TimedOut { address: remote(2) })]);
    assert!(out.iter().any(|command| matches!(
        command,
        Command::Received { result: Err(ReceiveError::TimedOut), .. }
    )));
    assert!(out.iter().any(|command| matches!(
        command,
        Command::Transmit { frame: Frame { header, .. }, .. }
            if header.kind == Kind::Cancel && header.request == request
    )));
    assert_eq!(node.next_deadline(), None);
    // The other side: a request that was taken back is not received.
    come(&mut node, 2, frame(Kind::Call, key, 9));
    come(&mut node, 2, frame(Kind::Cancel, key, 9));
    assert_eq!(node.endpoint_statistics(key).unwrap().waiting, 0);
}

#[test]
fn a_wait_without_a_deadline_can_get_one_later() {
    let (mut node, key) = node();
    let unlimited =
        Submission { deadline: u64::MAX, ..submission(key, remote(2), MessageKind::Call) };
    let mut out = Vec::new();
    let call = node.submit(unlimited, Some("call"), true, &mut out).unwrap();
    let receive = node.receive(key, From::Any, u64::MAX, "receive", &mut out).unwrap();
    assert_eq!(node.next_deadline(), None);
    node.limit(call, 60);
    node.limit(receive, 50);
    assert_eq!(node.next_deadline(), Some(50));
    // The message comes in time, the answer does not.
    let commands = come(&mut node, 2, frame(Kind::Post, key, 0));
    assert!(matches!(&commands[..], [Command::Received { waiter: "receive", result: Ok(_) }]));
    node.limit(receive, 40);
    assert_eq!(node.next_deadline(), Some(60), "nothing waits any more");
    let mut out = Vec::new();
    node.tick(60, &mut out);
    assert_eq!(finished(&out), [&Err(CallError::TimedOut { address: remote(2) })]);
}

#[test]
fn a_message_overtakes_nothing_on_its_way_to_a_receiver() {
    let (mut node, key) = node();
    let receive = |node: &mut Node, from| {
        let mut out = Vec::new();
        node.receive(key, from, u64::MAX, "receive", &mut out);
        out
    };
    // Who waits for node 3 alone leaves what node 2 sends for others, in its order.
    let waits = receive(&mut node, From::One(remote(3)));
    assert!(
        matches!(&waits[..], [Command::Transmit { frame, .. }] if super::is_watch(&frame.header))
    );
    for request in 1..=2 {
        assert!(come(&mut node, 2, frame(Kind::Call, key, request)).is_empty());
    }
    let commands = come(&mut node, 3, frame(Kind::Call, key, 3));
    let mut taken = Vec::new();
    for out in [commands, receive(&mut node, From::Any), receive(&mut node, From::Any)] {
        let [Command::Received { result: Ok(message), .. }] = &out[..] else { panic!("{out:?}") };
        taken.push(message.reply.unwrap().request);
    }
    assert_eq!(taken, [3, 1, 2]);
    assert_eq!(node.endpoint_statistics(key).unwrap().received, 3);
}

#[test]
fn the_window_is_counted_at_the_sender_and_given_back_by_credit() {
    let (mut node, key) = node();
    let post = submission(key, remote(2), MessageKind::Post);
    for _ in 0..WINDOW_MESSAGES {
        node.submit(post.clone(), None, true, &mut Vec::new()).unwrap();
    }
    let full = node.submit(post.clone(), None, true, &mut Vec::new()).unwrap_err();
    assert_eq!(full.error, CallError::Busy { address: remote(2) });
    let other = submission(key, remote(3), MessageKind::Post);
    assert!(node.submit(other, None, true, &mut Vec::new()).is_ok(), "its own window");
    let mut credit = frame(Kind::Credit, Key { dc: DC, number: 2 }, 2);
    credit.body.clear();
    come(&mut node, 2, credit);
    assert!(node.submit(post.clone(), None, true, &mut Vec::new()).is_ok());
    assert!(node.submit(post.clone(), None, true, &mut Vec::new()).is_ok());
    assert!(node.submit(post.clone(), None, true, &mut Vec::new()).is_err());
    let mut gone = frame(Kind::Gone, key, 0);
    gone.body.clear();
    let out = come(&mut node, 2, gone);
    assert!(matches!(&out[..], [Command::Stale(address)] if *address == remote(2)));
    let no_room = node.submit(post, None, false, &mut Vec::new()).unwrap_err();
    assert_eq!(no_room.error, CallError::Busy { address: remote(2) }, "the link is full");
}

#[test]
fn bytes_count_as_well_as_messages() {
    let (mut node, key) = node();
    let body = vec![0; 1 << 20];
    let block = Submission { body, ..submission(key, remote(2), MessageKind::Post) };
    for _ in 0..WINDOW_BYTES >> 20 {
        node.submit(block.clone(), None, true, &mut Vec::new()).unwrap();
    }
    assert!(node.submit(block, None, true, &mut Vec::new()).is_err());
}

#[test]
fn credit_is_given_for_consumed_posts_only() {
    let (mut node, key) = node();
    let mut credit = 0;
    for count in 1..=WINDOW_MESSAGES as u64 {
        come(&mut node, 2, frame(Kind::Post, key, 0));
        let mut out = Vec::new();
        node.receive(key, From::Any, 100, "receive", &mut out);
        for command in out {
            if let Command::Transmit { frame, .. } = command {
                assert_eq!(frame.header.kind, Kind::Credit);
                credit += frame.header.destination;
                assert_eq!(credit, count);
            }
        }
    }
    assert_eq!(credit, WINDOW_MESSAGES as u64);
}

#[test]
fn containers_and_their_members_are_kept_apart() {
    let (mut node, key) = node();
    let mut other = frame(Kind::Call, key, 1);
    other.header.dc = DcId(2);
    let out = come(&mut node, 2, other);
    let status = |out: &Commands| match &out[..] {
        [Command::Transmit { frame, .. }] => frame.header.status,
        _ => panic!("{out:?}"),
    };
    assert_eq!(status(&out), Status::NoDc as u8);
    node.restrict_dc(DC, BTreeSet::from([NodeId(3)]));
    let out = come(&mut node, 2, frame(Kind::Send, key, 1));
    assert_eq!(status(&out), Status::NoDc as u8);
    assert!(come(&mut node, 2, frame(Kind::Notify, key, 1)).is_empty());
    assert!(come(&mut node, 2, frame(Kind::Post, key, 0)).is_empty());
    assert_eq!(node.endpoint_statistics(key).unwrap().waiting, 0);
    let mut out = Vec::new();
    assert!(node.receive(key, From::Any, 1, "receive", &mut out).is_some(), "{out:?}");
    come(&mut node, 3, frame(Kind::Post, key, 0));
    assert_eq!(node.endpoint_statistics(key).unwrap().received, 1);
}

#[test]
fn waiting_receivers_and_notifiers_are_bounded() {
    let (mut node, key) = node();
    for _ in 0..MAX_RECEIVERS {
        assert!(node.receive(key, From::One(remote(3)), 100, "r", &mut Vec::new()).is_some());
    }
    let mut out = Vec::new();
    node.receive(key, From::Any, 100, "r", &mut out);
    assert!(matches!(&out[..], [Command::Received { result: Err(ReceiveError::TooMany), .. }]));
    for source in 0..MAX_NOTIFIERS as u64 + 10 {
        let mut bits = frame(Kind::Notify, key, 1);
        bits.header.source = source;
        come(&mut node, 2, bits);
    }
    assert_eq!(node.endpoint_statistics(key).unwrap().refused, 10);
}

#[test]
fn a_handler_is_told_once_and_gets_everything() {
    let (mut node, key) = node();
    come(&mut node, 2, frame(Kind::Post, key, 0));
    let mut out = Vec::new();
    node.set_handler(key, &mut out);
    assert!(matches!(&out[..], [Command::Drain(drained)] if *drained == key));
    assert!(come(&mut node, 2, frame(Kind::Post, key, 0)).is_empty(), "somebody drains already");
    for _ in 0..2 {
        assert!(node.next_for_handler(key, &mut Vec::new()).is_some());
    }
    assert!(node.next_for_handler(key, &mut Vec::new()).is_none());
    let out = come(&mut node, 2, frame(Kind::Post, key, 0));
    assert!(matches!(&out[..], [Command::Handle(handled, _)] if *handled == key));
    assert!(come(&mut node, 2, frame(Kind::Call, key, 1)).is_empty(), "it waits for that one");
    assert_eq!(node.next_for_handler(key, &mut Vec::new()).unwrap().kind, MessageKind::Call);
    assert!(node.next_for_handler(key, &mut Vec::new()).is_none());
    let out = come(&mut node, 2, frame(Kind::Send, key, 2));
    assert!(
        matches!(&out[..], [Command::Drain(_)]),
        "a send is not received before its handler runs"
    );
}

/// A thread that has chosen the way before the endpoint came here says so only when it is about to leave again.
#[test]
fn an_endpoint_leaves_while_messages_to_it_are_held() {
    let (mut node, client) = node();
    let (endpoint, key) = (remote(2), Key { dc: DC, number: SOURCE });
    let place = |node| Place { node: NodeId(node), incarnation: 1 };
    let is_still = |out: &Commands, wanted: Key| {
        out.iter().any(|command| matches!(command, Command::Still(key) if *key == wanted))
    };
    let mut out = Vec::new();
    node.expect(endpoint, place(2), 1, Permissions::default()).unwrap();
    node.announce(endpoint, place(1), 1, &mut out);
    for lane in Lane::ALL {
        let handed = Notice::Handed { endpoint, epoch: 1 };
        node.remote(NodeId(2), 1, lane, handed.frame(), &mut out);
    }
    node.freeze(key, &mut out).unwrap();
    assert!(is_still(&out, key));
    node.late(&endpoint, place(2), &mut out);
    let message = submission(client, endpoint, MessageKind::Post);
    node.submit(message, None, true, &mut out).unwrap();
    node.announce(endpoint, place(3), 2, &mut out);
    out.clear();
    node.settle(endpoint, &mut out);
    let token = out.iter().find_map(|command| match command {
        Command::Transmit { node: NodeId(2), frame, .. } => match Notice::parse(frame) {
            Some(Notice::Flush { token, .. }) => Some(token),
            _ => None,
        },
        _ => None,
    });
    let token = token.expect("a marker behind what was sent late");
    out.clear();
    for lane in Lane::ALL {
        let flushed = Notice::Flushed { token, lane, epoch: 2 };
        node.remote(NodeId(3), 1, Lane::Small, flushed.frame(), &mut out);
    }
    let is_message = |command: &Command<_>| {
        matches!(command, Command::Transmit { node: NodeId(3), frame, .. }
            if frame.header.kind == Kind::Post && frame.header.destination == SOURCE)
    };
    assert!(out.iter().any(is_message), "what was held follows: {out:?}");
    node.settle(endpoint, &mut out);
    let other = node.bind(DC).unwrap();
    node.freeze(other, &mut out).unwrap();
    assert!(is_still(&out, other), "nothing is held any more");
}

#[test]
fn the_markers_of_earlier_moves_are_forgotten() {
    let (mut node, _) = node();
    for _ in 0..3 {
        let key = node.bind(DC).unwrap();
        node.freeze(key, &mut Vec::new()).unwrap();
    }
    assert_eq!(node.moves.asked.len(), 1);
}

fn place(node: u16) -> Place {
    remote(node).birthplace()
}

fn hear_moved(node: &mut Node, endpoint: Address, to: u16, epoch: u64) -> Commands {
    come(node, 2, Notice::Moved { endpoint, place: place(to), epoch }.frame())
}

fn hear_handed(node: &mut Node, endpoint: Address, lane: Lane) {
    let frame = Notice::Handed { endpoint, epoch: node.epoch(&endpoint) }.frame();
    node.remote(NodeId(2), 1, lane, frame, &mut Vec::new());
}

/// A numbered post of node 3's endpoint comes by the link to a node.
fn hear_post(node: &mut Node, key: Key, by: u16, number: u8) {
    let frame = Frame { body: vec![number], ..frame(Kind::Post, key, 0) };
    come(node, by, Passed { source: place(3), sender: place(3), frame }.wrap(place(by)));
}

fn answer_markers(node: &mut Node, sent: &Commands, by: u16, epoch: u64) -> Commands {
    let mut out = Vec::new();
    for command in sent {
        if let Command::Transmit { frame, lane, .. } = command
            && let Some(Notice::Flush { token, .. }) = Notice::parse(frame)
        {
            node.flushed(place(by), token, *lane, epoch, &mut out);
        }
    }
    out
}

fn numbers(node: &mut Node, key: Key) -> Vec<u8> {
    std::iter::from_fn(|| node.take_short(key, 1, &mut Vec::new())).map(|it| it.body[0]).collect()
}

#[test]
fn only_what_has_waited_at_the_old_place_goes_first() {
    let (mut node, endpoint, key) = (node().0, remote(2), Key { dc: DC, number: SOURCE });
    node.expect(endpoint, place(2), 1, Permissions::default()).unwrap();
    hear_moved(&mut node, endpoint, 1, 1);
    hear_post(&mut node, key, 3, 1);
    hear_post(&mut node, key, 2, 0);
    hear_handed(&mut node, endpoint, Lane::Small);
    hear_post(&mut node, key, 2, 2);
    hear_handed(&mut node, endpoint, Lane::Bulk);
    assert_eq!(numbers(&mut node, key), [0, 1, 2]);
}

#[test]
fn an_endpoint_that_comes_back_first_gets_what_was_sent_after_it() {
    let (mut node, key) = node();
    let endpoint = node.address(key);
    node.freeze(key, &mut Vec::new()).unwrap();
    hear_moved(&mut node, endpoint, 2, 1);
    node.settle(endpoint, &mut Vec::new());
    hear_post(&mut node, key, 3, 0);
    node.expect(endpoint, place(2), 2, Permissions::default()).unwrap();
    hear_post(&mut node, key, 3, 1);
    let marker = Notice::Flush { endpoint: Some(endpoint), token: 1, asker: place(3) };
    assert!(come(&mut node, 3, marker.frame()).is_empty(), "it waits behind the post");
    let markers = hear_moved(&mut node, endpoint, 1, 2);
    for lane in Lane::ALL {
        hear_handed(&mut node, endpoint, lane);
    }
    hear_post(&mut node, key, 3, 2);
    hear_post(&mut node, key, 2, 0);
    answer_markers(&mut node, &markers, 1, 2);
    assert_eq!(numbers(&mut node, key), [0, 1, 2]);
}

#[test]
fn an_endpoint_is_not_still_before_its_held_messages_have_arrived() {
    let (mut node, key) = node();
    let is_still = |out: &Commands| out.iter().any(|it| matches!(it, Command::Still(_)));
    call(&mut node, key, remote(2));
    let markers = hear_moved(&mut node, remote(2), 3, 1);
    call(&mut node, key, remote(2));
    let mut probes = Vec::new();
    node.freeze(key, &mut probes).unwrap();
    for by in [2, 3] {
        answer_markers(&mut node, &probes, by, 0);
    }
    let mut released = answer_markers(&mut node, &markers, 3, 1);
    node.settle(remote(2), &mut released);
    assert!(!is_still(&released));
    answer_markers(&mut node, &released, 2, 0);
    assert!(is_still(&answer_markers(&mut node, &released, 3, 0)));
}

#[test]
fn an_endpoint_that_leaves_for_a_node_that_has_died_is_lost_and_nothing_follows_it() {
    let (mut exchange, mut out) = (Exchange::<u64>::new(NodeId(1), 1), Vec::new());
    let dead = Place { node: NodeId(2), incarnation: 1 };
    exchange.open_dc(DC);
    exchange.peer_up(dead.node, dead.incarnation);
    let key = exchange.bind(DC).unwrap();
    let endpoint = exchange.address(key);
    exchange.freeze(key, &mut out).unwrap();
    exchange.peer_down(dead.node, dead.incarnation, &mut out);
    exchange.announce(endpoint, dead, 1, &mut out);
    assert!(matches!(out.last(), Some(Command::Lost(lost, NodeId(2))) if *lost == endpoint));
    assert_eq!(exchange.place_of(&endpoint), endpoint.birthplace());
}

#[test]
fn words_of_one_loss_may_mix_and_those_of_a_process_are_not_passed_on() {
    let (mut node, _) = node();
    let process = Address { incarnation: crate::core::life::of_process(1, 0), ..remote(2) };
    for (of, is_passed_on) in [(remote(2), true), (process, false)] {
        let mut out = Vec::new();
        for (lane, word) in node.word_of_end(&of, Some(NodeId(3))) {
            (0..2).for_each(|_| node.hear_end(of, lane, &word.header, &mut out));
        }
        assert_eq!(out.iter().any(|it| matches!(it, Command::Lost(..))), is_passed_on);
        let ends = out.iter().filter(|it| matches!(it, Command::Stale(_))).count();
        assert!(ends == 2 || !is_passed_on, "no word is left waiting for another");
    }
}

/// The destinations of the posts in `commands`.
fn posts_to(commands: &Commands) -> Vec<u16> {
    let destination = |command: &Command<_>| match command {
        Command::Transmit { node, frame, .. } if passed::destination(frame).is_some() => {
            Some(node.0)
        }
        _ => None,
    };
    commands.iter().filter_map(destination).collect()
}

#[test]
fn a_rerouted_message_waits_for_the_markers_and_takes_the_new_route() {
    let (mut node, key) = node();
    let mut out = Vec::new();
    node.submit(submission(key, remote(2), MessageKind::Post), None, true, &mut out).unwrap();
    let Some(Command::Transmit { lane, frame, .. }) = out.pop() else { panic!("{out:?}") };
    let markers = hear_moved(&mut node, remote(2), 3, 1);
    node.reroute(&remote(2), lane, frame, &mut out);
    assert!(out.is_empty(), "{out:?}");
    assert_eq!(posts_to(&answer_markers(&mut node, &markers, 3, 1)), [3]);
}

#[test]
fn a_probe_does_not_hold_the_markers_of_another_node() {
    let (mut node, endpoint) = (node().0, remote(2));
    node.expect(endpoint, place(2), 1, Permissions::default()).unwrap();
    hear_moved(&mut node, endpoint, 1, 1);
    Lane::ALL.into_iter().for_each(|lane| hear_handed(&mut node, endpoint, lane));
    node.freeze(Key { dc: DC, number: SOURCE }, &mut Vec::new()).unwrap();
    hear_moved(&mut node, endpoint, 3, 2);
    node.settle(endpoint, &mut Vec::new());

    // Node 2 holds the probe's markers until its own marker has passed through this node.
    let mut markers = Vec::new();
    let probe = node.start_probe(endpoint, place(2), &mut markers).unwrap();
    let marker = Notice::Flush { endpoint: Some(endpoint), token: 1, asker: place(2) };
    let forwarded = come(&mut node, 2, marker.frame());
    assert!(matches!(&forwarded[..], [Command::Transmit { node: NodeId(3), .. }]), "{forwarded:?}");

    let repeated = answer_markers(&mut node, &markers, 2, 1);
    assert!(node.is_probing(probe), "the markers arrived before the last move");
    answer_markers(&mut node, &repeated, 3, 2);
    assert!(!node.is_probing(probe));
}
