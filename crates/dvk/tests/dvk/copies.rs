//! Copies between regions, with every kind of right, within a node and between two.

use crate::common::{Cluster, LONG, all_ways, eventually, process};
use dvs_dvk::{Access, CallError, DcId, Rights};

/// More than one piece of a copy between nodes.
const LENGTH: usize = (5 << 20) + 77;

#[test]
fn either_end_copies_what_it_was_granted_and_nothing_else() {
    all_ways(|[one, two]| {
        let (owner, other) = (one.endpoint().unwrap(), two.endpoint().unwrap());
        let theirs = owner.share(LENGTH).unwrap();
        let ours = other.share(LENGTH).unwrap();
        let bytes: Vec<u8> = (0..LENGTH).map(|at| (at / 3) as u8).collect();
        theirs.write(0, &bytes);
        let (from, to) = (theirs.address(), ours.address());
        let denied = |address| Err(CallError::Denied { address });
        assert_eq!(other.copy(&from, &to, LENGTH, LONG), denied(owner.address()));
        theirs.grant(&other.address(), Access::READ).unwrap();
        other.copy(&from, &to, LENGTH, LONG).unwrap();
        let mut seen = vec![0; LENGTH];
        ours.read(0, &mut seen);
        assert!(seen == bytes);
        assert_eq!(other.copy(&to, &from, 1, LONG), denied(owner.address()));
        // The owner asks, and pushes into what it was granted.
        assert_eq!(owner.copy(&from, &to, 1, LONG), denied(other.address()));
        ours.grant(&owner.address(), Access::WRITE).unwrap();
        owner.copy(&from.at(3), &to.at(9), 4, LONG).unwrap();
        let mut seen = [0; 4];
        ours.read(9, &mut seen);
        assert_eq!(seen, bytes[3..7]);
        let too_far = other.copy(&from.at(LENGTH as u64), &to, 1, LONG);
        assert_eq!(too_far, Err(CallError::NoRegion { address: owner.address() }));
        theirs.grant(&other.address(), Access::NONE).unwrap();
        assert_eq!(other.copy(&from, &to, 1, LONG), denied(owner.address()));
        drop(theirs);
        let gone = Err(CallError::NoRegion { address: owner.address() });
        eventually("the daemon has heard", || other.copy(&from, &to, 1, LONG) == gone);
    });
}

#[test]
fn a_third_copies_between_two_others_by_its_right_over_them() {
    let cluster = Cluster::new(3);
    let processes = [process(&cluster, 0), process(&cluster, 1), process(&cluster, 2)];
    let [from, to, third] = [0, 1, 2].map(|index| processes[index].endpoint().unwrap());
    let (source, target) = (from.share(4096).unwrap(), to.share(4096).unwrap());
    source.write(5, b"carried");
    let copy = || third.copy(&source.address().at(5), &target.address(), 7, LONG);
    assert!(matches!(copy(), Err(CallError::Denied { .. })));
    from.grant(&third.address(), Rights::COPY).unwrap();
    assert!(matches!(copy(), Err(CallError::Denied { .. })));
    to.grant(&third.address(), Rights::COPY).unwrap();
    copy().unwrap();
    let mut seen = [0; 7];
    target.read(0, &mut seen);
    assert_eq!(&seen, b"carried");
}

#[test]
fn who_may_map_a_region_copies_by_itself_until_it_ends() {
    let cluster = Cluster::new(1);
    let (one, two) = (process(&cluster, 0), process(&cluster, 0));
    let (owner, other) = (one.endpoint().unwrap(), two.endpoint().unwrap());
    let (theirs, ours) = (owner.share(LENGTH).unwrap(), other.share(LENGTH).unwrap());
    let (from, to) = (theirs.address(), ours.address());
    let who = other.address();
    // What nobody has mapped yet can be taken back.
    theirs.grant(&who, Access::MAPPED).unwrap();
    theirs.grant(&who, Access::NONE).unwrap();
    let denied = Err(CallError::Denied { address: owner.address() });
    assert_eq!(other.copy(&from, &to, 1, LONG), denied);
    theirs.grant(&who, Access::MAPPED).unwrap();
    for turn in 1..4 {
        theirs.write(7, &[turn; 3]);
        other.copy(&from.at(7), &to, 3, LONG).unwrap();
        let mut seen = [0; 3];
        ours.read(0, &mut seen);
        assert_eq!(seen, [turn; 3]);
        other.copy(&to, &from.at(LENGTH as u64 - 3), 3, LONG).unwrap();
        theirs.read(LENGTH - 3, &mut seen);
        assert_eq!(seen, [turn; 3]);
    }
    assert_eq!(theirs.grant(&who, Access::READ), Err(CallError::Mapped { address: who }));
    let none = Err(CallError::NoRegion { address: owner.address() });
    assert_eq!(other.copy(&from.at(LENGTH as u64 - 2), &to, 3, LONG), none);
    // Another endpoint of the same process has no part in it.
    let third = two.endpoint().unwrap();
    let own = third.share(10).unwrap();
    assert_eq!(third.copy(&from, &own.address(), 1, LONG), denied);
    drop(theirs);
    eventually("it is let go", || other.copy(&from, &to, 1, LONG) == none);
    // So many at a time, since each is a file that the daemon has open.
    let regions: Vec<_> = (0..40).map(|_| owner.share(10).unwrap()).collect();
    let mappable = regions.iter().filter(|region| region.grant(&who, Access::MAPPED).is_ok());
    assert_eq!(mappable.count(), 32);
}

#[test]
fn regions_of_another_container_are_out_of_reach() {
    let cluster = Cluster::new(2);
    let owner = process(&cluster, 0).endpoint().unwrap();
    let daemon = cluster.dc(0).endpoint().unwrap();
    let region = daemon.share(100).unwrap();
    for index in [0, 1] {
        let stranger = cluster.nodes[index].dc(DcId(77), 1).endpoint().unwrap();
        region.grant(&stranger.address(), Access::BOTH).unwrap();
        let own = stranger.share(100).unwrap();
        let result = stranger.copy(&region.address(), &own.address(), 1, LONG);
        assert!(matches!(result, Err(CallError::OtherDc { .. })), "{result:?}");
    }
    assert_eq!(owner.share(1).unwrap_err(), CallError::Closed, "its process is gone");
}
