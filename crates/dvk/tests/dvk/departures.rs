//! Attached processes that come and go: their last words arrive, their end is known, and nothing of them piles up.

use crate::common::{Cluster, LONG, Views, eventually, process};
use dvs_dvk::core::inbox::{MAX_LEFT_WINDOWS, WINDOW_MESSAGES};
use dvs_dvk::core::registry::{MAX_WAITING, RegistryReply, RegistryRequest};
use dvs_dvk::{
    Access, Address, ByteStream, CallError, DcId, Lane, NameError, ReceiveError, Rights,
    StreamListener,
};
use std::io::{Read, Write};
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

fn registry(cluster: &Cluster) -> Address {
    Address {
        number: dvs_dvk::core::exchange::REGISTRY,
        ..cluster.dc(0).endpoint().unwrap().address()
    }
}

#[test]
fn a_process_cannot_say_that_an_endpoint_has_moved() {
    let cluster = Cluster::new(1);
    let (thief, victim) = (process(&cluster, 0), cluster.dc(0).bind("victim").unwrap());
    let hand = thief.endpoint().unwrap();
    let take = |endpoint| {
        let request = RegistryRequest::Move { endpoint, epoch: 1, to: hand.address().birthplace() };
        let answer = hand.call(&registry(&cluster), postcard::to_stdvec(&request).unwrap(), LONG);
        answer.ok().map(|answer| postcard::from_bytes::<RegistryReply>(&answer).unwrap())
    };
    assert_eq!(take(victim.address()), Some(Err(NameError::NotYours)));
    assert_eq!(take(Address { dc: DcId(9), ..victim.address() }), None);
}

#[test]
fn a_process_cannot_have_one_of_another_container_taken_for_dead() {
    let cluster = Cluster::new(2);
    let (own, strangers) = (process(&cluster, 0), Views::in_dc(&cluster, DcId(9), true));
    let victim = own.bind("victim").unwrap();
    for stranger in &strangers.dcs {
        let to = Address { dc: DcId(9), ..victim.address() };
        let called = stranger.movable(None).unwrap().call(&to, Vec::new(), LONG);
        assert_eq!(
            process(&cluster, 0).resolve("victim", Duration::from_secs(1)),
            Ok(victim.address())
        );
        assert_eq!(called, Err(CallError::NoEndpoint { address: to }));
    }
}

#[test]
fn a_state_arrives_whole_while_processes_end() {
    const STATE: usize = 3 << 20;
    let (cluster, (arrived, arrivals)) = (Cluster::new(2), channel());
    let [here, there] = [0, 1].map(|index| cluster.dc(index));
    there
        .welcome("kind", move |state| {
            arrived.send(state.len()).map(|()| drop).map_err(|it| it.to_string())
        })
        .unwrap();
    let mover = thread::spawn(move || {
        for _ in 0..10 {
            here.endpoint().unwrap().move_to(2, "kind", LONG, || vec![1; STATE]).unwrap();
        }
    });
    while !mover.is_finished() {
        drop(process(&cluster, 1));
    }
    assert_eq!(arrivals.try_iter().collect::<Vec<_>>(), [STATE; 10]);
}

#[test]
fn a_stream_is_read_to_its_end_after_its_writer_has_left() {
    let cluster = Cluster::new(2);
    let reader = process(&cluster, 0);
    for round in 0..100 {
        let writer = process(&cluster, round % 2);
        let listener = StreamListener::new(&writer, writer.endpoint().unwrap());
        let address = listener.address();
        thread::spawn(move || {
            let mut stream = listener.accept(LONG).unwrap();
            (0..400).for_each(|_| stream.write_all(&[1; 2000]).unwrap());
            drop((stream, listener, writer));
        });
        let read =
            ByteStream::connect(&reader, &address, LONG).unwrap().read_to_end(&mut Vec::new());
        assert_eq!(read.unwrap(), 800_000, "round {round}");
    }
}

#[test]
fn who_has_closed_or_left_is_known_to_be_gone() {
    let cluster = Cluster::new(2);
    for index in [0, 1] {
        let (own, other) = (process(&cluster, 0), process(&cluster, index));
        let [client, closes, leaves] = [&own, &other, &other].map(|it| it.endpoint().unwrap());
        let is_gone = |address| {
            eventually("a post is refused", || client.post(&address, Vec::new()).is_err());
            assert_eq!(
                client.receive_from(&address, LONG).err(),
                Some(ReceiveError::Gone { address })
            );
        };
        closes.close();
        is_gone(closes.address());
        drop(other);
        is_gone(leaves.address());
    }
}

#[test]
fn posts_that_are_denied_use_no_credit_up() {
    let cluster = Cluster::new(2);
    let [client, server] = [0, 1].map(|index| cluster.dc(index).endpoint().unwrap());
    server.permit_everybody(Rights::NONE).unwrap();
    for _ in 0..=WINDOW_MESSAGES {
        client.post_within(Lane::Small, &server.address(), Vec::new(), LONG).unwrap();
    }
}

#[test]
fn what_processes_leave_at_an_endpoint_is_bounded() {
    let cluster = Cluster::new(1);
    let server = cluster.dc(0).endpoint().unwrap();
    let fill = || {
        let sender = process(&cluster, 0);
        let endpoint = sender.endpoint().unwrap();
        let address = endpoint.address();
        (0..WINDOW_MESSAGES).for_each(|_| endpoint.post(&server.address(), Vec::new()).unwrap());
        drop(sender);
        let watcher = cluster.dc(0).endpoint().unwrap();
        eventually("its end is known", || {
            watcher.call(&address, Vec::new(), LONG) == Err(CallError::ProcessGone { address })
        });
        server.statistics().unwrap().waiting / WINDOW_MESSAGES
    };
    (1..=MAX_LEFT_WINDOWS).for_each(|windows| assert_eq!(fill(), windows));
    assert_eq!(fill(), MAX_LEFT_WINDOWS);
    (0..2 * WINDOW_MESSAGES).for_each(|_| drop(server.receive(LONG)));
    assert_eq!(fill(), MAX_LEFT_WINDOWS - 1);
}

#[test]
fn waits_and_grants_of_processes_end_with_them() {
    let cluster = Cluster::new(1);
    let (registry, owner) = (registry(&cluster), cluster.dc(0).endpoint().unwrap());
    let region = owner.share(8).unwrap();
    let never =
        postcard::to_stdvec(&RegistryRequest::Resolve { name: "never".into(), wait: u64::MAX })
            .unwrap();
    for _ in 0..=MAX_WAITING / 256 {
        let client = process(&cluster, 0);
        let endpoints = [(); 256].map(|()| client.endpoint().unwrap());
        for endpoint in &endpoints {
            endpoint.call_with(Lane::Small, &registry, never.clone(), LONG, drop);
            eventually("there is room", || region.grant(&endpoint.address(), Access::READ).is_ok());
        }
        let found = client.resolve("other", Duration::from_millis(20));
        assert!(matches!(found, Err(NameError::NotBound { .. })), "{found:?}");
    }
}

#[test]
fn a_region_ends_also_after_its_endpoint() {
    let cluster = Cluster::new(1);
    let (owner, user) = (process(&cluster, 0), cluster.dc(0).endpoint().unwrap());
    let endpoint = owner.endpoint().unwrap();
    let (region, own) = (endpoint.share(8).unwrap(), user.share(8).unwrap());
    let from = region.address();
    region.grant(&user.address(), Access::READ).unwrap();
    user.copy(&from, &own.address(), 8, LONG).unwrap();
    endpoint.close();
    drop(region);
    eventually("it is shared no more", || user.copy(&from, &own.address(), 8, LONG).is_err());
}

#[test]
fn what_closed_endpoints_were_granted_makes_room() {
    crate::common::all_ways(|[own, other]| {
        let (server, stays) = (own.endpoint().unwrap(), other.endpoint().unwrap());
        let region = server.share(8).unwrap();
        let grant = |to: Address| {
            eventually("there is room", || {
                region.grant(&to, Access::READ).and(server.grant(&to, Rights::MANAGE)).is_ok()
            });
        };
        grant(stays.address());
        for _ in 0..dvs_dvk::core::rights::MAX_GRANTS + 10 {
            grant(other.endpoint().unwrap().address());
        }
        let copy = stays.share(8).unwrap();
        stays.copy(&region.address(), &copy.address(), 8, LONG).unwrap();
        stays.manage(&server.address(), dvs_dvk::Manage::Close).unwrap();
    });
}
