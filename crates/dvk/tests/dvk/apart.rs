//! Two containers on the same nodes: for every primitive, that one cannot reach, see or starve the other.

use crate::common::{Cluster, DC, LONG, Views, assert_unbound, eventually};
use dvs_dvk::{
    Access, Address, ByteStream, CallError, Dc, DcId, Endpoint, Lane, Manage, MessageKind,
    MoveError, ReceiveError, Region, RegionAddress, Rights, Role, StreamListener,
};
use std::io::{Read, Write};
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

/// That there is nobody at an address; not that an answer was late.
fn is_nobody(called: &Result<Vec<u8>, CallError>) -> bool {
    matches!(called, Err(CallError::NoEndpoint { .. } | CallError::ProcessGone { .. }))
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
        let called = stranger.call(&forged, vec![], LONG);
        assert!(is_nobody(&called), "{called:?}");
        let heard = stranger.receive_from(&to, SHORT);
        assert!(
            matches!(heard, Err(ReceiveError::TimedOut | ReceiveError::Gone { .. })),
            "{heard:?}"
        );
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
        let refused = CallError::OtherDc { from: OTHER, to: DC };
        assert_eq!(stranger.manage(&to, Manage::Close), Err(refused.clone()));
        assert_eq!(stranger.call(&to, vec![], LONG), Err(refused.clone()));
        let connected = ByteStream::connect(other, &to, LONG).map(drop).unwrap_err();
        assert_eq!(connected.get_ref().and_then(|why| why.downcast_ref()), Some(&refused));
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

/// Every primitive, between the two nodes of a container.
fn everything_works(views: &Views, name: &str) {
    let [near, far] = &views.dcs[..] else { panic!("two nodes") };
    let (server, client) = (near.bind(name).unwrap(), far.endpoint().unwrap());
    let to = far.resolve(name, LONG).unwrap();
    thread::scope(|scope| {
        scope.spawn(|| {
            for lane in Lane::ALL {
                client.post_on(lane, &to, vec![1]).unwrap();
                assert_eq!(client.call_on(lane, &to, vec![2], LONG), Ok(vec![7]));
            }
            client.send(&to, vec![3], LONG).unwrap();
            client.notify(&to, 4).unwrap();
            let mut stream = ByteStream::connect(far, &to, LONG).unwrap();
            stream.write_all(&[5; 1 << 20]).unwrap();
        });
        for _ in Lane::ALL {
            assert_eq!(server.receive(LONG).unwrap().body, [1]);
            server.receive(LONG).unwrap().reply(vec![7]);
        }
        assert_eq!(server.receive(LONG).unwrap().body, [3]);
        assert_eq!(server.receive(LONG).unwrap().kind, MessageKind::Notify);
        let mut stream = StreamListener::new(near, server.clone()).accept(LONG).unwrap();
        assert_eq!(stream.read_to_end(&mut Vec::new()).unwrap(), 1 << 20);
    });
    let (theirs, ours) = (server.share(1).unwrap(), client.share(1).unwrap());
    theirs.write(0, &[6]);
    theirs.grant(&client.address(), Access::MAPPED).unwrap();
    client.copy(&theirs.address(), &ours.address(), 1, LONG).unwrap();
    let mut copied = [0];
    ours.read(0, &mut copied);
    assert_eq!(copied, [6]);
    let _welcomed = far.welcome(name, |_| Ok(drop)).unwrap();
    near.movable(None).unwrap().move_to(2, name, LONG, Vec::new).unwrap();
}

/// Shares regions until that is refused; how many of them could be mapped.
fn share_all(endpoint: &Endpoint, regions: &mut Vec<Region>) -> usize {
    let before = regions.len();
    regions.extend(std::iter::from_fn(|| endpoint.share(1).ok()));
    assert!(matches!(endpoint.share(1), Err(CallError::Busy { .. })));
    let is_mappable = |region: &&Region| region.grant(&endpoint.address(), Access::MAPPED).is_ok();
    regions[before..].iter().filter(is_mappable).count()
}

#[test]
fn a_container_takes_no_more_than_its_share_of_a_daemons_mappings_and_descriptors() {
    let cluster = Cluster::new(2);
    let greedy: Vec<Views> = (0..10).map(|_| Views::in_dc(&cluster, OTHER, true)).collect();
    let endpoints: Vec<Endpoint> = greedy.iter().map(|it| it.dcs[0].endpoint().unwrap()).collect();
    let (mut regions, mut mappable) = (Vec::new(), 0);
    for endpoint in &endpoints {
        for _ in 0..32 {
            let region = endpoint.share(1).unwrap();
            mappable += usize::from(region.grant(&endpoint.address(), Access::MAPPED).is_ok());
            regions.push(region);
        }
    }
    mappable += endpoints.iter().map(|it| share_all(it, &mut regions)).sum::<usize>();
    assert_eq!((regions.len(), mappable), (2048, 256));
    // Nor does it use up the daemon's own share in another container.
    let third = cluster.nodes[0].dc(DcId(78), 1).endpoint().unwrap();
    assert_eq!(share_all(&third, &mut regions), 32);
    everything_works(&Views::of(&cluster, false), "daemons");
    everything_works(&Views::of(&cluster, true), "programs");
}

/// One attempt to be a burden to an endpoint that never receives. True: it was refused, or not answered.
type Burden = fn(&Dc, &Endpoint, &Address) -> bool;

const BURDENS: [Burden; 8] = [
    |_, from, to| from.post_on(Lane::Small, to, vec![0; 4096]).is_err(),
    |_, from, to| from.post_on(Lane::Bulk, to, vec![0; 65536]).is_err(),
    |_, from, to| from.send(to, vec![0; 4096], SHORT).is_err(),
    |_, from, to| from.call(to, vec![0; 4096], SHORT).is_err(),
    |_, from, to| (0..100).all(|_| from.notify(to, 1).is_ok()),
    |dc, _, to| ByteStream::connect(dc, to, SHORT).is_err(),
    |dc, _, _| dc.resolve("nobody", SHORT).is_err(),
    |_, from, to| {
        let place = RegionAddress { endpoint: *to, region: u64::MAX, offset: 0 };
        from.copy(&place, &place, 1 << 30, LONG).is_err()
    },
];

#[test]
fn a_container_that_floods_by_every_primitive_holds_up_none_of_another() {
    for programs in [false, true] {
        let cluster = Cluster::new(2);
        let other = Views::in_dc(&cluster, OTHER, programs);
        let deaf = BURDENS.map(|_| other.dcs[0].endpoint().unwrap());
        let done = AtomicBool::new(false);
        let felt = BURDENS.map(|_| [AtomicU64::new(0), AtomicU64::new(0)]);
        thread::scope(|scope| {
            let _done = crate::common::SetAtEnd(&done);
            for ((burden, to), felt) in BURDENS.iter().zip(&deaf).zip(&felt) {
                for (dc, felt) in other.dcs.iter().zip(felt) {
                    let (from, to, done) = (dc.endpoint().unwrap(), to.address(), &done);
                    scope.spawn(move || {
                        while !done.load(Ordering::Relaxed) {
                            if burden(dc, &from, &to) {
                                felt.fetch_add(1, Ordering::Relaxed);
                                thread::sleep(Duration::from_micros(100));
                            }
                        }
                    });
                }
            }
            let is_felt = |count: &AtomicU64| count.load(Ordering::Relaxed) > 1;
            eventually("every flood has reached its limit", || felt.iter().flatten().all(is_felt));
            for round in 0..10 {
                everything_works(&Views::of(&cluster, round % 2 == 1), &format!("server {round}"));
            }
        });
        for deaf in &deaf {
            let waiting = deaf.statistics().unwrap().waiting;
            assert!(waiting <= 2 * 1024, "what each of two nodes may have waiting: {waiting}");
        }
    }
}
