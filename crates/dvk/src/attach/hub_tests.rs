//! Processes that are hostile, slow, or gone when their rings come.

use super::*;
use crate::attach::channel::{MEMORY, Side};
use crate::attach::{Attached, attach};
use crate::core::frame::{Header, MAX_MESSAGE, Status};
use crate::core::passed::{Notice, Passed};
use crate::ids::{DcId, Place};
use crate::node::{Node, NodeConfig};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Instant;

const DC: DcId = DcId(42);

fn attached(node: &Node) -> Attached {
    let (ours, theirs) = UnixStream::pair().unwrap();
    node.dc(DC, 1).admit(theirs);
    attach(OwnedFd::from(ours)).unwrap()
}

fn node_and_process() -> (Node, Attached) {
    let node = Node::new(NodeConfig::new(1, [7; 16], 1));
    let process = attached(&node);
    (node, process)
}

fn hub(process: &Attached) -> &Hub {
    process.node.shared().hub.as_ref().unwrap()
}

/// A ring from another process of the node, and that process's side of it.
fn ring(process: &Attached) -> (Watched, (Channel, Input)) {
    let (node, life) = process.node.shared().life();
    let (memory, other) = SharedMemory::create(c"hub", MEMORY).unwrap();
    let (channel, input) = Channel::open(memory, Side::First).unwrap();
    let watched = Watched::new((node, life + 100), Arc::new(channel), input);
    (watched, Channel::join(other.as_fd()).unwrap())
}

fn post(to: &Address) -> Frame {
    let header = Header {
        kind: Kind::Post,
        status: 0,
        sequence: 1,
        dc: DC,
        source: 5,
        destination: to.number,
        request: 0,
    };
    Frame { header, body: vec![1] }
}

#[test]
fn a_process_that_speaks_for_others_is_heard_no_more() {
    let (_node, process) = node_and_process();
    let shared = process.node.shared();
    let endpoint = process.endpoint().unwrap();
    let to = endpoint.address();
    let waiting = || endpoint.statistics().unwrap().waiting;
    let own = Place { node: to.node, incarnation: to.incarnation };
    let other = Place { incarnation: 1, ..own };
    let forged = Passed { source: other, sender: other, frame: post(&to) }.wrap(own);
    let moved = Notice::Moved { endpoint: to, place: other, epoch: 9 }.frame();
    for (number, frame) in [forged, moved].into_iter().enumerate() {
        let (mut watched, (channel, _input)) = ring(&process);
        for frame in [post(&to), frame, post(&to)] {
            channel.send((to.node, to.incarnation), Lane::Small, frame).unwrap();
        }
        let mut ended = Vec::new();
        while take(shared, &mut watched, false, BURST, &mut ended) {}
        assert!(watched.channel.is_broken() && ended.is_empty());
        assert_eq!(waiting(), number + 1, "only what came before counts");
        assert_eq!(process.node.refused_connections(), number as u64 + 1);
    }
}

#[test]
fn the_daemon_cuts_off_a_process_that_sends_what_it_may_not() {
    let node = Node::new(NodeConfig::new(1, [7; 16], 1));
    let (own, foreign) = (node.dc(DC, 1), node.dc(DcId(77), 1));
    let (own, foreign) = (own.endpoint().unwrap(), foreign.endpoint().unwrap());
    let (to, good) = (own.address(), post(&own.address()));
    let place = Place { node: to.node, incarnation: to.incarnation };
    let across = post(&foreign.address());
    let forbidden = [
        Frame { header: Header { dc: DcId(77), ..across.header }, ..across },
        Frame { body: vec![0; MAX_MESSAGE + 1], ..good.clone() },
        Passed { source: Place { node: NodeId(2), ..place }, sender: place, frame: good.clone() }
            .wrap(place),
        Notice::Moved { endpoint: to, place, epoch: 9 }.frame(),
    ];
    for (number, frame) in forbidden.into_iter().enumerate() {
        let process = attached(&node);
        let life = process.node.shared().life().1;
        for frame in [good.clone(), frame, good.clone()] {
            hub(&process).send(node.shared().life(), Lane::Small, frame);
        }
        eventually(&process, |_| !node.shared().processes.is_attached(life));
        assert_eq!(node.refused_connections(), number as u64 + 1);
        assert_eq!(own.statistics().unwrap().waiting, number + 1, "only what came before counts");
        assert_eq!(foreign.statistics().unwrap().waiting, 0);
    }
}

/// Lets the process take what came, until something is so.
fn eventually(process: &Attached, mut condition: impl FnMut(&Hub) -> bool) {
    let until = Instant::now() + Duration::from_secs(60);
    while !condition(hub(process)) {
        assert!(Instant::now() < until, "it never happened");
        let _ = process.resolve("nobody", Duration::ZERO);
    }
}

fn knows(hub: &Hub, life: u64) -> bool {
    hub.routes.read().unwrap().contains_key(&life)
}

#[test]
fn a_ring_that_comes_after_the_end_of_its_process_does_not_stay() {
    let (node, process) = node_and_process();
    let (shared, hub) = (node.shared(), hub(&process));
    let (Watched { party: (_, life), .. }, far) = ring(&process);
    shared.processes.tell_ended(shared, hub.daemon.0, life);
    // The answer comes by the same way as word of the end, and after it.
    let _ = process.resolve("nobody", Duration::ZERO);
    hub.add_ring(life, far);
    eventually(&process, |hub| !knows(hub, life));
}

#[test]
fn ended_processes_are_remembered_up_to_a_bound() {
    let mut driver = Driver::default();
    for life in 0..MOST_ENDED as u64 + 10 {
        assert!(driver.remove(life).is_none() && driver.remove(life).is_none());
    }
    assert!(driver.ended.iter().copied().eq(10..MOST_ENDED as u64 + 10));
}

#[test]
fn what_waits_for_a_process_that_does_not_read_is_bounded() {
    let (_node, process) = node_and_process();
    let hub = hub(&process);
    let (watched, far) = ring(&process);
    let party = watched.party;
    hub.add_ring(party.1, far);
    let block = || {
        let Frame { header, .. } = post(&process.endpoint().unwrap().address());
        Frame { header, body: vec![0; MAX_MESSAGE] }
    };
    let mut sent = 0;
    while hub.has_room(party.1) {
        hub.send(party, Lane::Bulk, block());
        sent += MAX_MESSAGE;
    }
    assert!(sent <= MOST_WAITING + 2 * MAX_MESSAGE, "{sent}");
    assert!(hub.has_room(party.1 + 1), "others have room");
    let waiting = || match hub.routes.read().unwrap().get(&party.1) {
        Some(Route::Ring(ring)) => (!ring.is_broken()).then(|| ring.waiting()),
        _ => panic!("there is a ring"),
    };
    // Answers do not ask for room.
    while let Some(waiting) = waiting() {
        assert!(waiting <= MOST_UNREAD);
        hub.send(party, Lane::Bulk, block());
    }
    hub.send(party, Lane::Bulk, block());
    assert!(waiting().is_none() && hub.has_room(party.1));
}

#[test]
fn a_ring_that_comes_late_does_not_overtake_what_went_by_the_daemon() {
    let (_node, process) = node_and_process();
    let hub = hub(&process);
    let (watched, far) = ring(&process);
    let (party, endpoint) = (watched.party, process.endpoint().unwrap());
    hub.routes.write().unwrap().insert(party.1, Route::Daemon);
    hub.add_ring(party.1, far);
    assert!(matches!(hub.routes.read().unwrap().get(&party.1), Some(Route::Daemon)));
    // But it is read.
    let to = endpoint.address();
    watched.channel.send((to.node, to.incarnation), Lane::Small, post(&to)).unwrap();
    assert_eq!(endpoint.receive(Duration::from_secs(60)).unwrap().body, [1]);
}

#[test]
fn an_answer_to_a_process_that_is_gone_leaves_nothing_behind() {
    let (node, process) = node_and_process();
    let server = process.endpoint().unwrap();
    let client = attached(&node);
    let life = client.node.shared().life().1;
    let endpoint = client.endpoint().unwrap();
    let minute = Duration::from_secs(60);
    let call = endpoint.call_async(Lane::Small, &server.address(), vec![], minute);
    let request = server.receive(minute).unwrap();
    assert!(knows(hub(&process), life));
    drop((call, endpoint, client));
    eventually(&process, |hub| !knows(hub, life));
    request.reply(vec![]);
    eventually(&process, |hub| !knows(hub, life));
}

#[test]
fn a_call_for_a_receiver_that_gives_up_meanwhile_is_dropped() {
    let (_node, process) = node_and_process();
    let (mut watched, far) = ring(&process);
    let (node, life) = watched.party;
    hub(&process).add_ring(life, far);
    let endpoint = process.endpoint().unwrap();
    let receive = endpoint.receive_async(Duration::from_secs(60));
    let Frame { header, body } = post(&endpoint.address());
    let call = Frame { header: Header { kind: Kind::Call, request: 7, ..header }, body };
    let (shared, mut commands) = (process.node.shared(), Vec::new());
    let met =
        shared.exchange.lock().unwrap().meet(node, life, Lane::Small, call, &mut commands).unwrap();
    assert!(commands.is_empty());
    drop(receive);
    deliver::hand(shared, met);
    let (_, _, Frame { header, .. }) = watched.input.next().unwrap().expect("an answer");
    assert_eq!((header.kind, header.request), (Kind::Reply, 7));
    assert_eq!(header.status, Status::Dropped as u8);
}

#[test]
fn answers_beyond_the_bound_fail_their_calls_and_leave_the_ring() {
    let (_node, process) = node_and_process();
    let (mut watched, far) = ring(&process);
    hub(&process).add_ring(watched.party.1, far);
    let header =
        Header { kind: Kind::Reply, ..post(&process.endpoint().unwrap().address()).header };
    let count = MOST_UNREAD / MAX_MESSAGE + 5;
    for _ in 0..count {
        hub(&process).send(watched.party, Lane::Bulk, Frame { header, body: vec![0; MAX_MESSAGE] });
    }
    let mut answers = Vec::new();
    eventually(&process, |_| {
        answers.extend(
            watched
                .input
                .next()
                .unwrap()
                .map(|(.., frame)| (Status::parse(frame.header.status), frame.body.len())),
        );
        answers.len() == count
    });
    answers.dedup();
    assert_eq!(answers, [(Status::Done, MAX_MESSAGE), (Status::Dropped, 0)]);
}
