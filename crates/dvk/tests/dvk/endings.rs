//! Who waits for an endpoint hears of its end, wherever it has moved; and what meets a move is not lost.

use crate::common::{Cluster, LONG, all_ways, eventually, process};
use dvs_dvk::{
    CallError, Dc, Endpoint, Lane, MAX_MESSAGE, Manage, MoveError, ReceiveError, Rights,
};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, RwLock};
use std::thread;
use std::time::Duration;

const KIND: &str = "kind";

fn arrivals(dc: &Dc) -> Receiver<Endpoint> {
    let (sender, came) = channel();
    dc.welcome(KIND, move |_| {
        let sender = sender.clone();
        Ok(move |endpoint| sender.send(endpoint).unwrap())
    })
    .unwrap();
    came
}

fn moved(endpoint: &Endpoint, node: u16, to: &Dc) -> Endpoint {
    let came = arrivals(to);
    endpoint.move_to(node, KIND, LONG, Vec::new).unwrap();
    came.recv_timeout(LONG).unwrap()
}

#[test]
fn who_has_never_sent_to_an_endpoint_gets_its_last_block_and_then_its_end() {
    all_ways(|[one, other]| {
        for (waits, ends) in [(one, other), (other, one)] {
            let (own, theirs) = (waits.endpoint().unwrap(), ends.endpoint().unwrap());
            let address = theirs.address();
            let next = |time| own.receive_from(&address, time).map(|message| message.body.len());
            assert_eq!(next(Duration::from_millis(20)), Err(ReceiveError::TimedOut));
            theirs.post_within(Lane::Bulk, &own.address(), vec![1; MAX_MESSAGE], LONG).unwrap();
            theirs.close();
            assert_eq!(
                [next(LONG), next(LONG)],
                [Ok(MAX_MESSAGE), Err(ReceiveError::Gone { address })]
            );
            let address = ends.endpoint().unwrap().address();
            assert_eq!(
                own.receive_from(&address, LONG).err(),
                Some(ReceiveError::Gone { address })
            );
        }
    });
}

#[test]
fn a_program_ends_an_endpoint_that_has_moved_and_hears_so() {
    let cluster = Cluster::new(2);
    let (program, server) = (process(&cluster, 0), cluster.dc(0).endpoint().unwrap());
    let (own, address) = (program.endpoint().unwrap(), server.address());
    server.grant(&own.address(), Rights::MANAGE).unwrap();
    let moving = server.start_move(LONG).unwrap();
    assert_eq!(own.manage(&address, Manage::Close), Err(CallError::Busy { address }));
    moving.rollback();
    let _there = moved(&server, 2, &cluster.dc(1));
    let heard = |time| own.receive_from(&address, time).err();
    assert_eq!(heard(Duration::from_millis(20)), Some(ReceiveError::TimedOut));
    let stranger = program.endpoint().unwrap();
    assert_eq!(stranger.manage(&address, Manage::Close), Err(CallError::Denied { address }));
    own.manage(&address, Manage::Close).unwrap();
    assert_eq!(heard(LONG), Some(ReceiveError::Gone { address }));
}

#[test]
fn a_programs_call_ends_with_the_node_that_its_server_has_moved_to() {
    for is_closed_first in [false, true] {
        let mut cluster = Cluster::new(2);
        let program = process(&cluster, 0);
        let server = moved(&cluster.dc(0).endpoint().unwrap(), 2, &cluster.dc(1));
        thread::scope(|scope| {
            let call =
                scope.spawn(|| program.endpoint().unwrap().call(&server.address(), vec![], LONG));
            let _unanswered = server.receive(LONG).unwrap();
            if is_closed_first {
                server.close();
                let (own, address) = (program.endpoint().unwrap(), server.address());
                assert_eq!(
                    own.receive_from(&address, LONG).err(),
                    Some(ReceiveError::Gone { address })
                );
            }
            drop(cluster.nodes.pop());
            assert_eq!(call.join().unwrap(), Err(CallError::NodeGone { node: 2.into() }));
        });
    }
}

#[test]
fn a_move_does_not_overtake_answers() {
    const CALLS: usize = 24;
    let cluster = Cluster::new(1);
    let [old, new] = [0, 0].map(|node| process(&cluster, node));
    let (server, client) = (old.movable(None).unwrap(), cluster.dc(0).endpoint().unwrap());
    let (_came, (sender, answers)) = (arrivals(&new), channel());
    for sender in vec![sender; CALLS] {
        client.call_with(Lane::Small, &server.address(), vec![], LONG, move |answer| {
            sender.send(answer.map(|body| body.len())).unwrap();
        });
    }
    for call in [(); CALLS].map(|()| server.receive(LONG).unwrap()) {
        call.reply(vec![1; MAX_MESSAGE]);
    }
    server.move_to(1, KIND, LONG, Vec::new).unwrap();
    assert_eq!(Vec::from_iter(answers), vec![Ok(MAX_MESSAGE); CALLS]);
}

#[test]
fn a_name_is_free_when_its_endpoint_is_closed_behind_a_post() {
    let cluster = Cluster::new(1);
    let (program, other) = (process(&cluster, 0), cluster.dc(0).endpoint().unwrap());
    for _ in 0..20 {
        program.movable(Some("name")).unwrap().post(&other.address(), vec![]).unwrap();
    }
}

#[test]
fn an_endpoint_keeps_its_name_if_its_program_ends_during_the_move() {
    let cluster = Cluster::new(2);
    let program = process(&cluster, 0);
    let (server, witness) =
        (program.movable(Some("name")).unwrap(), program.bind("witness").unwrap());
    let (home, program, (sender, came)) =
        (cluster.dc(0), std::sync::Mutex::new(Some(program)), channel());
    let take = move |_| {
        drop(program.lock().unwrap().take());
        crate::common::assert_unbound(&home, "witness");
        let sender = sender.clone();
        Ok(move |endpoint| sender.send(endpoint).unwrap())
    };
    cluster.dc(1).welcome(KIND, take).unwrap();
    assert_eq!(server.move_to(2, KIND, LONG, Vec::new), Err(MoveError::Closed));
    let there = came.recv_timeout(LONG).unwrap();
    assert_eq!(cluster.dc(1).resolve("name", LONG), Ok(there.address()));
    drop(witness);
}

#[test]
fn welcomes_are_bounded_and_can_be_withdrawn() {
    let cluster = Cluster::new(2);
    let [first, second] = [1, 1].map(|node| process(&cluster, node));
    let welcome = |kind: &str| second.welcome(kind, |_| Ok(drop));
    let came = arrivals(&first);
    welcome(KIND).unwrap().withdraw();
    cluster.dc(0).endpoint().unwrap().move_to(2, KIND, LONG, Vec::new).unwrap();
    came.recv_timeout(LONG).unwrap();
    assert_eq!(welcome(&"k".repeat(256)).err(), Some(CallError::TooLarge { size: 256 }));
    assert_eq!((0..100).find(|kind| welcome(&kind.to_string()).is_err()), Some(64));
}

#[test]
fn offers_to_a_taker_that_hangs_are_bounded() {
    let (cluster, gate) = (Cluster::new(2), Arc::new(RwLock::new(())));
    let (_closed, waits) = (gate.write().unwrap(), Arc::clone(&gate));
    cluster
        .dc(1)
        .welcome(KIND, move |_| waits.read().map(|_| drop).map_err(|_| String::new()))
        .unwrap();
    let server = cluster.dc(0).endpoint().unwrap();
    eventually("an offer is refused", || {
        let tried = server.move_to(2, KIND, Duration::from_millis(10), Vec::new);
        matches!(tried, Err(MoveError::Refused { reason, .. }) if reason.starts_with("too many"))
    });
}

#[test]
fn a_programs_end_does_not_overtake_what_goes_by_way_of_a_birthplace() {
    let cluster = Cluster::new(3);
    let server = moved(&cluster.dc(0).endpoint().unwrap(), 2, &cluster.dc(1));
    for round in 0..20 {
        let program = process(&cluster, 1 + round % 2);
        let own = program.endpoint().unwrap();
        let address = own.address();
        let next = |time| server.receive_from(&address, time).map(|message| message.body.len());
        assert_eq!(next(Duration::from_millis(20)), Err(ReceiveError::TimedOut));
        own.post_within(Lane::Bulk, &server.address(), vec![1; MAX_MESSAGE], LONG).unwrap();
        if round < 10 {
            own.close();
        }
        drop(program);
        assert_eq!(
            [next(LONG), next(LONG)],
            [Ok(MAX_MESSAGE), Err(ReceiveError::Gone { address })]
        );
    }
}
