//! What endpoints of programs that can move send.

use crate::common::{Cluster, LONG, eventually, process};
use dvs_dvk::{CallError, Cancellation, Lane, MAX_MESSAGE, MessageKind, MoveError};
use std::thread;
use std::time::Duration;

const SHORT: Duration = Duration::from_millis(50);

#[test]
fn every_primitive_comes_from_its_address() {
    let cluster = Cluster::new(2);
    let programs = [0, 0, 1].map(|node| process(&cluster, node));
    let own = programs[0].movable(None).unwrap();
    let daemon = cluster.dc(1).endpoint();
    for other in [programs[1].endpoint(), programs[2].movable(None), daemon].map(Result::unwrap) {
        let (to, big) = (other.address(), vec![5; MAX_MESSAGE]);
        let next = |kind| {
            let message = other.receive(LONG).unwrap();
            assert_eq!((message.source, message.kind), (own.address(), kind));
            message
        };
        own.notify(&to, 4).unwrap();
        assert_eq!(next(MessageKind::Notify).bits, 4);
        thread::scope(|scope| {
            scope.spawn(|| {
                own.post(&to, vec![1]).unwrap();
                own.send(&to, vec![2], LONG).unwrap();
                assert!(own.call(&to, big.clone(), LONG) == Ok(big.clone()));
                assert_eq!(own.call(&to, vec![], LONG), Err(CallError::Dropped { address: to }));
            });
            assert_eq!(next(MessageKind::Post).body, [1]);
            assert_eq!(next(MessageKind::Send).body, [2]);
            let call = next(MessageKind::Call);
            assert!(call.body == big);
            call.reply(big.clone());
            drop(next(MessageKind::Call));
        });
    }
}

#[test]
fn its_calls_end_by_deadline_cancellation_and_the_end_of_either_side() {
    let cluster = Cluster::new(1);
    let program = process(&cluster, 0);
    let (own, other) = (program.movable(None).unwrap(), cluster.dc(0).endpoint().unwrap());
    let address = other.address();
    let waiting = || other.statistics().unwrap().waiting;
    let cancellation = Cancellation::new();
    thread::scope(|scope| {
        let call = scope.spawn(|| cancellation.cover(|| own.call(&address, vec![], LONG)));
        eventually("the call waits", || waiting() == 1);
        cancellation.cancel();
        assert_eq!(call.join().unwrap(), Err(CallError::Cancelled { address }));
    });
    eventually("the call is taken back", || waiting() == 0);
    assert_eq!(own.call(&address, vec![], SHORT), Err(CallError::TimedOut { address }));
    let gone = cluster.dc(0).endpoint().unwrap().address();
    let no_endpoint = Err(CallError::NoEndpoint { address: gone });
    assert_eq!(own.call(&gone, vec![], LONG).map(drop), no_endpoint);
    eventually("a later post tells", || own.post(&gone, vec![]) == no_endpoint);
    let (sender, ended) = std::sync::mpsc::channel();
    let call = || {
        let sender = sender.clone();
        own.call_with(Lane::Small, &address, vec![], LONG, move |it| drop(sender.send(it)));
    };
    (0..257).for_each(|_| call());
    assert_eq!(ended.recv_timeout(LONG).unwrap(), Err(CallError::Busy { address }));
    own.close();
    (0..256).for_each(|_| assert_eq!(ended.recv_timeout(LONG).unwrap(), Err(CallError::Closed)));
}

#[test]
fn a_stalled_receiver_holds_up_only_its_own_messages_and_a_move() {
    let cluster = Cluster::new(1);
    let program = process(&cluster, 0);
    let own = program.movable(None).unwrap();
    let [stalled, other] = [(); 2].map(|()| cluster.dc(0).endpoint().unwrap());
    let to = stalled.address();
    let post = |number: &u32| own.post_within(Lane::Small, &to, number.to_le_bytes().into(), LONG);
    // A window at the daemon, and one here.
    (0..2048).for_each(|number| post(&number).unwrap());
    assert_eq!(own.post(&to, vec![]), Err(CallError::Busy { address: to }));
    assert_eq!(own.start_move(SHORT).err(), Some(MoveError::NotStill));
    own.post(&other.address(), vec![7]).unwrap();
    assert_eq!(other.receive(LONG).unwrap().body, [7]);
    for number in 0..2048_u32 {
        assert_eq!(stalled.receive(LONG).unwrap().body, number.to_le_bytes());
    }
}

#[test]
fn what_it_posts_keeps_its_order_over_moves_and_outlives_its_program() {
    const EACH: u8 = 5;
    const MOVES: u8 = 30;
    let cluster = Cluster::new(2);
    let programs = [0, 1].map(|node| process(&cluster, node));
    let (sender, came) = std::sync::mpsc::channel();
    for program in &programs {
        let sender = sender.clone();
        program
            .welcome("poster", move |_| {
                let sender = sender.clone();
                Ok(move |endpoint| sender.send(endpoint).unwrap())
            })
            .unwrap();
    }
    let (mut own, other) = (programs[0].movable(None).unwrap(), cluster.dc(1).endpoint().unwrap());
    let (source, to) = (own.address(), other.address());
    for turn in 0..=MOVES {
        (0..EACH).for_each(|number| own.post(&to, vec![turn * EACH + number]).unwrap());
        if turn < MOVES {
            own.move_to(u16::from(2 - turn % 2), "poster", LONG, Vec::new).unwrap();
            assert_eq!(own.post(&to, vec![]), Err(CallError::Closed));
            own = came.recv_timeout(LONG).unwrap();
        }
    }
    drop((own, programs));
    for number in 0..(MOVES + 1) * EACH {
        let message = other.receive(LONG).unwrap();
        assert_eq!((message.source, message.body), (source, vec![number]));
    }
}

#[test]
fn closing_it_waits_for_no_receiver() {
    let cluster = Cluster::new(1);
    let (program, late) = (process(&cluster, 0), cluster.dc(0).endpoint().unwrap());
    let own = program.movable(None).unwrap();
    // More than a window.
    (0..1030).for_each(|_| own.post_within(Lane::Small, &late.address(), vec![], LONG).unwrap());
    own.close();
    (0..1030).for_each(|_| drop(late.receive(LONG).unwrap()));
}
