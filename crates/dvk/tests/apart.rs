//! Two containers on the same nodes: for every primitive, that one cannot reach, see or starve the other.

mod common;

use common::{Cluster, DC, LONG, Views, assert_unbound, process};
use dvs_dvk::{
    Access, Address, ByteStream, CallError, Dc, DcId, Endpoint, Lane, Manage, MoveError,
    ReceiveError, Rights, Role,
};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

const OTHER: DcId = DcId(77);
const SHORT: Duration = Duration::from_millis(30);

/// A container's endpoint, and the other container as it is seen by a daemon and by a program, on the
/// endpoint's node and on another one.
fn beside(test: impl Fn(&Dc, &Endpoint, &Dc)) {
    for programs in [false, true] {
        let cluster = Cluster::new(2);
        let own = Views::of(&cluster, programs);
        let other = Views::in_dc(&cluster, OTHER, programs);
        for dc in &other.dcs {
            let victim = own.dcs[0].bind("victim").unwrap();
            test(&own.dcs[0], &victim, dc);
        }
    }
}

#[test]
fn messages_do_not_cross() {
    beside(|own, victim, other| {
        let (stranger, to) = (other.endpoint().unwrap(), victim.address());
        let refused = CallError::OtherDc { from: OTHER, to: DC };
        assert_eq!(stranger.post(&to, vec![]), Err(refused.clone()));
        assert_eq!(stranger.send(&to, vec![], LONG), Err(refused.clone()));
        assert_eq!(stranger.call(&to, vec![], LONG), Err(refused.clone()));
        assert_eq!(stranger.notify(&to, 1), Err(refused));
        // Nor by an address that it made up, whatever the endpoint's number is.
        let forged = Address { dc: OTHER, ..to };
        assert!(stranger.call(&forged, vec![], LONG).is_err());
        let heard = stranger.receive_from(&to, SHORT);
        assert!(heard.is_err(), "{heard:?}");
        // The victim answers its own neighbours, and has heard of nobody else.
        let friend = own.endpoint().unwrap();
        friend.post(&to, vec![1]).unwrap();
        assert_eq!(victim.receive(LONG).unwrap().source, friend.address());
        assert_eq!(victim.receive(SHORT).unwrap_err(), ReceiveError::TimedOut);
    });
}

#[test]
fn names_are_each_containers_own() {
    beside(|own, victim, other| {
        assert_ne!(other.resolve("victim", SHORT), Ok(victim.address()));
        assert_unbound(other, "victim");
        let double = other.bind("victim").unwrap();
        assert_eq!(other.resolve("victim", LONG), Ok(double.address()));
        let (backup, holder) = other.bind_as("victim", Role::Backup).unwrap();
        assert_eq!(holder, double.address());
        assert_eq!(own.resolve("victim", LONG), Ok(victim.address()));
        drop((double, backup));
    });
}

#[test]
fn memory_streams_and_rights_do_not_cross() {
    beside(|own, victim, other| {
        let (stranger, to) = (other.endpoint().unwrap(), victim.address());
        let theirs = victim.share(100).unwrap();
        let ours = stranger.share(100).unwrap();
        for access in [Access::BOTH, Access::MAPPED] {
            // Granted by mistake.
            theirs.grant(&stranger.address(), access).unwrap();
            let copied = stranger.copy(&theirs.address(), &ours.address(), 1, LONG);
            assert!(matches!(copied, Err(CallError::OtherDc { .. })), "{copied:?}");
            let copied = stranger.copy(&ours.address(), &theirs.address(), 1, LONG);
            assert!(matches!(copied, Err(CallError::OtherDc { .. })), "{copied:?}");
        }
        let closed = stranger.manage(&to, Manage::Close);
        assert!(matches!(closed, Err(CallError::OtherDc { .. })), "{closed:?}");
        victim.grant(&stranger.address(), Rights::ALL).unwrap();
        assert!(stranger.manage(&to, Manage::Close).is_err());
        assert!(stranger.call(&to, vec![], LONG).is_err());
        assert!(ByteStream::connect(other, &to, SHORT).is_err());
        assert!(own.endpoint().unwrap().post(&to, vec![]).is_ok(), "it is still there");
    });
}

#[test]
fn endpoints_do_not_move_into_another_container() {
    let cluster = Cluster::new(2);
    for programs in [false, true] {
        let own = Views::of(&cluster, programs);
        let other = Views::in_dc(&cluster, OTHER, programs);
        other.dcs[1].welcome("server", |_| Ok(|_| panic!("it came to another container"))).unwrap();
        let server = own.dcs[0].movable(None).unwrap();
        let moved = server.move_to(2, "server", LONG, Vec::new);
        assert!(matches!(&moved, Err(MoveError::Refused { .. })), "{moved:?}");
        let client = cluster.dc(1).endpoint().unwrap();
        client.post(&server.address(), vec![1]).unwrap();
        assert_eq!(server.receive(LONG).unwrap().body, [1]);
    }
}

#[test]
fn a_flooded_container_does_not_hold_up_another() {
    let cluster = Cluster::new(2);
    let other = Views::in_dc(&cluster, OTHER, false);
    // Nobody reads what comes to these.
    let deaf: Vec<Endpoint> = (0..8).map(|_| other.dcs[0].endpoint().unwrap()).collect();
    let server = process(&cluster, 0).bind("gone").map(drop);
    assert!(server.is_ok());
    let echo = cluster.dc(0).endpoint().unwrap();
    echo.set_handler(|message| message.reply(vec![7]));
    let (done, refused) = (AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        for (number, to) in deaf.iter().enumerate() {
            let sender = other.dcs[number % 2].endpoint().unwrap();
            let (to, done, refused) = (to.address(), &done, &refused);
            scope.spawn(move || {
                while !done.load(Ordering::Relaxed) {
                    let lane = Lane::ALL[number / 2 % 2];
                    match sender.post_on(lane, &to, vec![0; 4096]) {
                        Ok(()) => {}
                        Err(CallError::Busy { .. }) => {
                            refused.fetch_add(1, Ordering::Relaxed);
                            thread::sleep(Duration::from_micros(100));
                        }
                        Err(error) => panic!("{error}"),
                    }
                }
            });
        }
        let _done = common::SetAtEnd(&done);
        let client = cluster.dc(1).endpoint().unwrap();
        while refused.load(Ordering::Relaxed) < 1000 {
            for lane in Lane::ALL {
                assert_eq!(client.call_on(lane, &echo.address(), vec![1; 100], LONG), Ok(vec![7]));
            }
        }
    });
    let waiting: usize = deaf.iter().map(|deaf| deaf.statistics().unwrap().waiting).sum();
    assert!(waiting <= 8 * 1024, "each holds what one node may have waiting: {waiting}");
}
