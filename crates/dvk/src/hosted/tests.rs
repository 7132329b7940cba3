//! What a program can do to endpoints of others when it does not use our library as it is.

use super::{Body, GuestRequest, HostRequest, MAX_CALLS, Sent, encode};
use crate::core::exchange::{Manage, REGISTRY, SERVICE};
use crate::core::inbox::ReplyToken;
use crate::error::CallError;
use crate::ids::{Address, DcId, Lane, NodeId, Place};
use crate::service::ServiceRequest;
use crate::{Attached, Dc, Endpoint, Node, NodeConfig, attach};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

const LONG: Duration = Duration::from_secs(30);
const SHORT: Duration = Duration::from_millis(200);

fn program(dc: &Dc) -> Attached {
    let (ours, theirs) = UnixStream::pair().unwrap();
    dc.admit(theirs);
    attach(OwnedFd::from(ours)).unwrap()
}

/// A request as any program can write it.
fn ask(from: &Endpoint, to: &Address, request: ServiceRequest) -> Result<Vec<u8>, CallError> {
    from.call(&Address { number: SERVICE, ..*to }, encode(&request), SHORT)
}

#[test]
fn a_program_reaches_only_its_own_endpoints_at_the_daemon() {
    let node = Node::new(NodeConfig::new(1, [7; 16], 1));
    let dc = node.dc(DcId(4), 1);
    let (victim, thief) = (program(&dc), program(&dc));
    let server = victim.movable(Some("server")).unwrap();
    let (endpoint, hand) = (server.address(), thief.endpoint().unwrap());
    let client = dc.endpoint().unwrap();
    client.post(&endpoint, vec![1]).unwrap();
    let name = || "server".to_owned();
    let state = || Body(vec![0]);
    let (number, wait) = (1, u64::MAX);
    for request in [
        HostRequest::Receive { endpoint, number, from: None, wait, more: true },
        HostRequest::Cancel { endpoint, number: 1 },
        HostRequest::Manage { endpoint, what: Manage::Close },
        HostRequest::Statistics { endpoint },
        HostRequest::Close { endpoint },
        HostRequest::Freeze { endpoint, wait },
        HostRequest::Thaw { endpoint },
        HostRequest::Depart { endpoint, to: NodeId(1), kind: name(), state: state(), wait },
        HostRequest::Open { name: Some(name()) },
        HostRequest::Await { endpoint, number },
        HostRequest::Send { endpoint, to: endpoint, what: Sent::Bits(1) },
    ] {
        // It hears that there is no such endpoint, or nothing: the errors are a few bytes.
        let answer = ask(&hand, &endpoint, ServiceRequest::Host(request));
        assert!(answer.as_ref().is_ok_and(|answer| answer.len() < 60) || answer.is_err());
    }
    assert_eq!(server.receive(LONG).unwrap().body, [1]);
    // An answer in the victim's name to a call that it was asked.
    std::thread::scope(|scope| {
        let call = scope.spawn(|| client.call(&endpoint, vec![2], LONG));
        let request = server.receive(LONG).unwrap();
        let own = Place { node: NodeId(1), incarnation: 1 };
        for request in 0..50 {
            let (caller, at, lane) = (client.address(), own, Lane::Small);
            let token = ReplyToken { caller, at, server: endpoint, request, lane };
            for endpoint in [endpoint, hand.address()] {
                let forged = HostRequest::Answer { endpoint, token, status: 0, body: state() };
                let _ = ask(&hand, &endpoint_of(&dc), ServiceRequest::Host(forged));
            }
        }
        request.reply(vec![9]);
        assert_eq!(call.join().unwrap(), Ok(vec![9]));
    });
    // What only the daemon may ask of a program.
    let service = victim.endpoint().unwrap().address();
    for request in [
        GuestRequest::Take { number: 1, kind: name(), state: state() },
        GuestRequest::Start { number: 1, endpoint, name: None },
    ] {
        let refused = ask(&hand, &service, ServiceRequest::Guest(request));
        assert!(matches!(refused, Err(CallError::Dropped { .. })), "{refused:?}");
    }
}

fn call(number: u64) -> Sent {
    Sent::Call { number, rendezvous: false, lane: Lane::Small, body: Body(vec![1]), wait: u64::MAX }
}

#[test]
fn a_program_does_not_speak_to_the_dvk_in_its_daemons_name_nor_awaits_without_bound() {
    let node = Node::new(NodeConfig::new(1, [7; 16], 1));
    let dc = node.dc(DcId(4), 1);
    let program = program(&dc);
    let (own, hand) = (program.movable(None).unwrap(), program.endpoint().unwrap());
    let (endpoint, service) = (own.address(), Address { number: SERVICE, ..own.address() });
    let host = |request| encode(&ServiceRequest::Host(request));
    let error = |request| {
        let answer = hand.call(&service, host(request), LONG).unwrap();
        postcard::from_bytes::<Result<(), CallError>>(&answer).unwrap().unwrap_err()
    };
    for number in 0..MAX_CALLS as u64 {
        let request = host(HostRequest::Await { endpoint, number });
        hand.call_with(Lane::Small, &service, request, LONG, drop);
    }
    let busy = CallError::Busy { address: endpoint };
    assert_eq!(error(HostRequest::Await { endpoint, number: u64::MAX }), busy);
    let its_own = Address { number: SERVICE, ..hand.address() };
    for to in [service, Address { number: REGISTRY, ..service }, its_own] {
        let denied = CallError::Denied { address: to };
        assert_eq!(error(HostRequest::Send { endpoint, to, what: call(0) }), denied);
    }
}

/// Any address of the daemon's.
fn endpoint_of(dc: &Dc) -> Address {
    dc.endpoint().unwrap().address()
}

#[test]
fn no_request_of_a_program_breaks_the_daemon() {
    let node = Node::new(NodeConfig::new(1, [7; 16], 1));
    let dc = node.dc(DcId(4), 1);
    let (one, two) = (program(&dc), program(&dc));
    let hand = one.endpoint().unwrap();
    let own = one.movable(None).unwrap();
    let (endpoint, wait, number) = (own.address(), 1000, 3);
    let to = endpoint_of(&dc);
    let good: Vec<Vec<u8>> = [
        HostRequest::Receive { endpoint, number, from: None, wait, more: true },
        HostRequest::Freeze { endpoint, wait },
        HostRequest::Thaw { endpoint },
        HostRequest::Depart {
            endpoint,
            to: NodeId(1),
            kind: "kind".into(),
            state: Body(vec![1; 9]),
            wait,
        },
        HostRequest::Welcome { kind: "kind".into() },
        HostRequest::Open { name: Some("name".into()) },
        HostRequest::Cancel { endpoint, number },
        HostRequest::Await { endpoint, number },
        HostRequest::Send { endpoint, to, what: call(number) },
        HostRequest::Close { endpoint },
    ]
    .map(|request| encode(&ServiceRequest::Host(request)))
    .into();
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..5000 {
        let mut request = good[random.random_range(0..good.len())].clone();
        for _ in 0..random.random_range(0..3) {
            let at = random.random_range(0..request.len());
            request[at] = random.random();
        }
        let service = Address { number: SERVICE, ..to };
        // Nobody waits; what is refused for want of room was sent too fast.
        hand.call_with(Lane::Small, &service, request, SHORT, drop);
    }
    let server = two.movable(None).unwrap();
    dc.endpoint().unwrap().post(&server.address(), vec![5]).unwrap();
    assert_eq!(server.receive(LONG).unwrap().body, [5]);
}

#[test]
fn a_program_sends_no_state_in_a_nodes_place() {
    let node = Node::new(NodeConfig::new(1, [7; 16], 1));
    let dc = node.dc(DcId(4), 1);
    let (thief, victim) = (program(&dc), dc.endpoint().unwrap());
    let endpoint = victim.address();
    let part = crate::moving::MoveRequest::Part { endpoint, at: 0, bytes: vec![1] };
    let answer = ask(&thief.endpoint().unwrap(), &endpoint, ServiceRequest::Move(part)).unwrap();
    assert!(postcard::from_bytes::<Result<(), String>>(&answer).unwrap().is_err());
}
