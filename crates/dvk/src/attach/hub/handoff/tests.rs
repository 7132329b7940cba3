//! A process without a thread that drives, whose neighbours' frames are in their rings before it looks: so each test
//! knows which way a message takes.

use super::*;
use crate::attach::channel::{Input, MEMORY, Side};
use crate::core::frame::Frame;
use crate::core::inbox::{CREDIT_PART, WINDOW_MESSAGES};
use crate::core::life::of_process;
use crate::ids::{DcId, NodeId};
use crate::versioned::CHANGES;
use crate::{CallError, Endpoint, Node, NodeConfig, Rights};
use dvs_sys::memory::SharedMemory;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

const DC: DcId = DcId(42);
const NODE: NodeId = NodeId(1);
const LONG: Duration = Duration::from_secs(30);

fn ring() -> [(Channel, Input); 2] {
    let (memory, other) = SharedMemory::create(c"handoff", MEMORY).unwrap();
    [Channel::open(memory, Side::First).unwrap(), Channel::join(other.as_fd()).unwrap()]
}

struct Process {
    node: Node,
    endpoint: Endpoint,
    _daemon: (UnixStream, (Channel, Input)),
}

/// Another process with one endpoint, which the test plays.
struct Neighbour {
    address: Address,
    to: Address,
    channel: Channel,
    input: Input,
}

impl Process {
    fn new() -> Process {
        let ([own, daemons], (control, other)) = (ring(), UnixStream::pair().unwrap());
        let hub = Hub::new((NODE, 1), own, control.into());
        let node = Node::attached(NodeConfig::new(NODE, [0; 16], of_process(1, 0)), hub);
        let endpoint = node.dc(DC, NODE).endpoint().unwrap();
        Process { node, endpoint, _daemon: (other, daemons) }
    }

    fn hub(&self) -> &Hub {
        self.node.shared().hub.as_ref().unwrap()
    }

    fn neighbour(&self, number: u32) -> Neighbour {
        let ([own, (channel, input)], incarnation) = (ring(), of_process(1, number));
        self.hub().add_ring(incarnation, own);
        self.drive();
        let address = Address { dc: DC, node: NODE, incarnation, number: 5 };
        Neighbour { address, to: self.endpoint.address(), channel, input }
    }

    /// Gives all that has come to the exchange.
    fn drive(&self) {
        let mut driver = Driving::new(&self.hub().role).unwrap();
        while self.hub().poll(self.node.shared(), &mut driver) {}
    }

    fn call(&self, to: &Address, body: &mut Vec<u8>) -> Handoff {
        self.endpoint.port().call_directly(MessageKind::Call, Lane::Small, to, body)
    }

    fn receive(&self) -> Option<Message> {
        self.endpoint.port().receive_directly(&From::Any)
    }
}

impl Neighbour {
    fn header(&self, kind: Kind, request: u64) -> Header {
        let (source, destination) = (self.address.number, self.to.number);
        Header { kind, status: 0, sequence: 1, dc: DC, source, destination, request }
    }

    fn say(&self, header: Header, body: &[u8]) {
        assert!(self.channel.send_now((NODE, self.to.incarnation), Lane::Small, &header, body));
    }

    fn tell(&self, kind: Kind, request: u64, body: &[u8]) {
        self.say(self.header(kind, request), body);
    }

    fn hear(&mut self) -> Option<(Kind, u8, u64, Vec<u8>)> {
        let (_, _, Frame { header, body }) = self.input.next().unwrap()?;
        Some((header.kind, header.status, header.request, body))
    }
}

#[test]
fn calls_and_sends_of_all_short_lengths_pass_without_the_exchange() {
    let process = Process::new();
    let mut other = process.neighbour(1);
    let changes = CHANGES.get();
    for (number, length) in (0..).zip([0, 1, 64, 65, SPARE + 1, MOST_BYTES]) {
        let (question, answer) = (vec![1; length], vec![2; MOST_BYTES - length]);
        other.tell(Kind::Reply, FIRST_REQUEST + number, &answer);
        let mut body = question.clone();
        assert!(matches!(process.call(&other.address, &mut body), Handoff::Answered));
        assert_eq!(body, answer);
        assert_eq!(other.hear(), Some((Kind::Call, 0, FIRST_REQUEST + number, question.clone())));

        other.tell(Kind::Call, 7, &question);
        let message = process.receive().unwrap();
        assert_eq!((message.source, &message.body), (other.address, &question));
        assert_eq!(other.hear(), None);
        message.reply(answer.clone());
        assert_eq!(other.hear(), Some((Kind::Reply, 0, 7, answer)));

        other.tell(Kind::Send, 8, &question);
        assert_eq!(process.receive().unwrap().kind, MessageKind::Send);
        assert_eq!((other.hear(), other.hear()), (Some((Kind::Reply, 0, 8, Vec::new())), None));
    }
    assert_eq!(CHANGES.get(), changes);
    let figures = process.endpoint.statistics().unwrap();
    assert_eq!((figures.sent, figures.received), (6, 12));
    assert!(matches!(
        process.call(&other.address, &mut vec![0; MOST_BYTES + 1]),
        Handoff::Declined
    ));
}

#[test]
fn posts_pass_without_the_exchange_until_credit_is_due() {
    const DUE: usize = WINDOW_MESSAGES / CREDIT_PART;
    let process = Process::new();
    let mut other = process.neighbour(1);
    let changes = CHANGES.get();
    for number in 0..DUE {
        assert_eq!((CHANGES.get(), other.hear()), (changes, None));
        other.tell(Kind::Post, 0, &[number as u8; 3]);
        let message = process.receive().unwrap();
        assert_eq!((message.kind, &message.body[..]), (MessageKind::Post, &[number as u8; 3][..]));
    }
    assert_eq!(other.hear(), Some((Kind::Credit, 0, 3 * DUE as u64, Vec::new())));
    assert_eq!(process.endpoint.statistics().unwrap().received, DUE as u64);

    // Neither is credit lost where endpoints take turns, nor where some posts take the long way.
    let second = process.node.dc(DC, NODE).endpoint().unwrap();
    let to_second = Header { destination: second.address().number, ..other.header(Kind::Post, 0) };
    for number in 0..DUE {
        other.tell(Kind::Post, 0, b"12345");
        if number % 2 == 0 {
            process.drive();
        }
        assert!(process.receive().is_some());
        if number > 0 {
            other.say(to_second, b"");
            assert!(second.port().receive_directly(&From::Any).is_some());
        }
    }
    assert_eq!(other.hear(), Some((Kind::Credit, 0, 5 * DUE as u64, Vec::new())));
    assert_eq!(other.hear(), None);
}

#[test]
fn only_who_was_asked_answers_and_a_late_answer_is_waited_for() {
    let process = Process::new();
    let (asked, stranger) = (process.neighbour(1), process.neighbour(2));
    for number in 0..5 {
        let request = FIRST_REQUEST + number;
        let right = asked.header(Kind::Reply, request);
        match number {
            0 => stranger.say(right, b"forged"),
            1 => asked.say(Header { source: 6, ..right }, b"forged"),
            2 => asked.say(Header { dc: DcId(1), ..right }, b"forged"),
            3 => asked.say(Header { request: request - 1, ..right }, b"old"),
            _ => {}
        }
        let Handoff::Waits(id, slot) = process.call(&asked.address, &mut vec![1]) else {
            panic!("case {number} does not wait");
        };
        process.drive();
        assert_eq!((id, slot.try_take()), (request, None));
        asked.say(right, b"true");
        process.drive();
        assert_eq!(slot.take(), Ok(b"true".to_vec()));
    }
    asked.say(
        Header { status: Status::Denied as u8, ..asked.header(Kind::Reply, FIRST_REQUEST + 5) },
        b"",
    );
    let address = asked.address;
    assert_eq!(process.endpoint.call(&address, vec![], LONG), Err(CallError::Denied { address }));
}

#[test]
fn a_call_that_nobody_answers_has_its_deadline_and_is_taken_back() {
    let process = Process::new();
    let mut other = process.neighbour(1);
    let error = process.endpoint.call(&other.address, vec![], Duration::from_millis(5));
    assert_eq!(error, Err(CallError::TimedOut { address: other.address }));
    for kind in [Kind::Call, Kind::Cancel] {
        assert_eq!(other.hear(), Some((kind, 0, FIRST_REQUEST, Vec::new())));
    }
}

#[test]
fn permits_end_with_rights_and_endpoints() {
    let process = Process::new();
    let mut other = process.neighbour(1);
    other.tell(Kind::Call, 1, b"");
    drop(process.receive().unwrap());
    assert_eq!(other.hear(), Some((Kind::Reply, Status::Dropped as u8, 1, Vec::new())));
    process.endpoint.grant(&other.address, Rights::NONE).unwrap();
    other.tell(Kind::Call, 2, b"");
    assert!(process.receive().is_none());
    process.drive();
    assert_eq!(other.hear(), Some((Kind::Reply, Status::Denied as u8, 2, Vec::new())));

    other.tell(Kind::Reply, FIRST_REQUEST, b"");
    assert!(matches!(process.call(&other.address, &mut vec![]), Handoff::Answered));
    other.hear().unwrap();
    process.endpoint.close();
    assert_eq!(other.hear().unwrap().0, Kind::Gone, "who has called hears of the end");
    assert!(matches!(process.call(&other.address, &mut vec![]), Handoff::Declined));
}

#[test]
fn nothing_is_overtaken_and_nothing_taken_that_is_for_others() {
    let process = Process::new();
    let (one, two) = (process.neighbour(1), process.neighbour(2));
    let next = || process.endpoint.receive(LONG).unwrap().body;
    one.tell(Kind::Post, 0, b"first");
    process.drive();
    one.tell(Kind::Call, 1, b"second");
    let (shared, own) = (process.node.shared(), process.endpoint.address());
    let own = Key { dc: own.dc, number: own.number };
    assert!(process.hub().receive_directly(shared, own, &From::Any, &AtomicU64::new(0)).is_none());
    assert_eq!([next(), next()], [&b"first"[..], b"second"]);

    // Where two have come, one that keeps calling must not be the only one that is heard.
    one.tell(Kind::Call, 2, b"one");
    two.tell(Kind::Call, 2, b"two");
    assert!(process.receive().is_none());
    assert_eq!([next(), next()], [b"one", b"two"]);

    one.tell(Kind::Call, 3, b"");
    assert!(process.endpoint.port().receive_directly(&From::One(two.address)).is_none());
    assert!(process.receive().is_some());
    let call = one.header(Kind::Call, 4);
    for header in [Header { destination: 99, ..call }, Header { dc: DcId(1), ..call }] {
        one.say(header, b"");
        assert!(process.receive().is_none());
        process.drive();
    }
}

#[test]
fn what_has_gone_by_the_daemon_is_not_overtaken_by_a_ring() {
    let process = Process::new();
    process.hub().routes.write().unwrap().insert(of_process(1, 1), Route::Daemon);
    let other = process.neighbour(1);
    assert!(matches!(process.call(&other.address, &mut vec![]), Handoff::Declined));
    other.tell(Kind::Call, 1, b"");
    assert!(process.receive().is_none());
}

/// Each turn keeps the process's own thread away from the rings for a moment.
#[test]
fn only_a_handoff_that_succeeds_counts_as_a_turn() {
    let process = Process::new();
    let (other, own) = (process.neighbour(1), process.endpoint.address());
    let turns = process.hub().role.turns();
    process.endpoint.post(&own, vec![]).unwrap();
    process.endpoint.receive(LONG).unwrap();
    assert!(matches!(process.call(&own, &mut vec![]), Handoff::Declined));
    assert_eq!(process.hub().role.turns(), turns);
    other.tell(Kind::Call, 1, b"");
    other.tell(Kind::Reply, FIRST_REQUEST, b"");
    assert!(process.receive().is_some());
    assert!(matches!(process.call(&other.address, &mut vec![]), Handoff::Answered));
    assert_eq!(process.hub().role.turns(), turns + 2);
    other.tell(Kind::Post, 0, b"");
    other.tell(Kind::Post, 0, b"");
    for turns in [turns + 2, turns + 3] {
        assert!(process.receive().is_some());
        assert_eq!(process.hub().role.turns(), turns, "only the last post of a row counts");
    }
}
