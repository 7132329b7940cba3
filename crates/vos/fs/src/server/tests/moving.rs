//! Servers that go on from the state of another one.

use super::*;
use crate::core::FENCE_AFTER;
use crate::messages::Watched;
use crate::state::{self, PackedTree, StateError};
use serde_bytes::ByteBuf;

const TWO: ClientId = ClientId { node: 2, incarnation: 1 };

fn arrive(arriving: Arriving, now: u64, sinks: Vec<((ClientId, u64), ReplySink)>) -> World {
    let (sender, notices) = channel();
    let clock = Arc::new(StillClock(now.into()));
    let notifier = Arc::new(Notices(Mutex::new(sender), AtomicU64::new(0)));
    let server = arriving.serve(clock.clone(), notifier.clone(), sinks);
    World { server: Arc::new(server), clock, notices: Mutex::new(notices), notifier }
}

fn leave(world: &World) -> Vec<u8> {
    let still = world.server.hold_still(PATIENCE).expect("still");
    let state = still.state().expect("a state");
    still.depart();
    state
}

fn tick(world: &World, milliseconds: u64) {
    world.clock.0.fetch_add(milliseconds, Relaxed);
    step_unasked(&world.server.shared, &world.server.pool, Event::Tick);
}

#[test]
fn a_recall_has_the_rest_of_its_time_whatever_the_new_clock_says() {
    for now in [0, 1 << 40] {
        let old = world();
        tick(&old, 1_000_000);
        let (mut one, mut two) = (client(&old, 1), client(&old, 2));
        let (inode, handle) = one.create(b"file");
        let (reading, _) = two.open(inode, libc::O_RDONLY);
        two.call(Operation::Read { inode, handle: reading, offset: 0, length: 8 }).expect("read");
        let _waits = one.send(write(inode, handle, b"new"));
        tick(&old, 1_000);
        let arriving = Arriving::read(&leave(&old), None).expect("read");
        let (sender, written) = channel();
        let sink: ReplySink = Box::new(move |reply| sender.send(reply).expect("sent"));
        let new = arrive(arriving, now, vec![((one.id, one.sequence), sink)]);
        tick(&new, FENCE_AFTER - 1_001);
        assert!(written.try_recv().is_err(), "answered before the reader was fenced");
        tick(&new, 1);
        assert!(written.recv_timeout(PATIENCE).expect("an answer").result.is_ok());
        tick(&old, FENCE_AFTER);
        assert_eq!(old.notifier.1.load(Relaxed), 0, "the old server still acts");
    }
}

#[test]
fn a_request_that_is_repeated_after_a_move_is_not_done_twice() {
    let old = world();
    let mut one = client(&old, 1);
    let name = b"once".to_vec();
    let request = one.request(Operation::MakeDirectory { parent: ROOT, name, mode: 0o755 });
    let first = one.repeat(request.clone()).recv_timeout(PATIENCE).expect("an answer");
    let new = arrive(Arriving::read(&leave(&old), None).expect("read"), 0, Vec::new());
    let again = Client { world: &new, ..one }.repeat(request).recv_timeout(PATIENCE);
    assert_eq!(again, Ok(first));
}

#[test]
fn a_server_is_not_still_while_its_tree_works() {
    let world = world();
    let (end, ended) = channel::<()>();
    assert!(world.server.pool.run(move || assert!(ended.recv().is_err())).is_ok());
    assert!(matches!(world.server.hold_still(Duration::ZERO), Err(StateError::NotStill)));
    drop(end);
    world.server.hold_still(PATIENCE).expect("still");
}

/// A state with a watcher, a delegation that is recalled, and a lock and a token that are waited for; what can
/// be asked of it.
fn busy_state() -> (Vec<u8>, Vec<Request>) {
    let world = world();
    let (mut one, mut two) = (client(&world, 1), client(&world, 2));
    let (inode, handle) = one.create(b"a");
    two.lookup(b"a");
    let (other, _) = two.open(inode, libc::O_RDWR);
    one.call(one.lock_operation((inode, handle), 1, LockKind::Write)).expect("locked");
    two.send(two.lock_operation((inode, other), 1, LockKind::Write));
    one.call(Operation::TakeToken { inode }).expect("taken");
    two.send(Operation::TakeToken { inode });
    let (delegated, _) = one.create(b"b");
    two.call(Operation::Watch { wanted: Watched::Everything }).expect("watched");
    two.send(Operation::GetAttributes { inode: delegated });
    one.send(Operation::Unlink { parent: ROOT, name: b"a".to_vec() });
    let (parent, name, new_name) = (ROOT, b"b".to_vec(), b"c".to_vec());
    let operations = [
        write(inode, handle, b"x"),
        one.lock_operation((inode, handle), 2, LockKind::Read),
        Operation::Open { inode, flags: libc::O_RDWR as u32 },
        Operation::Lookup { parent, name: name.clone() },
        Operation::Link { inode: delegated, parent, name: b"d".to_vec() },
        Operation::Rename { parent, name, new_parent: ROOT, new_name, flags: 0 },
        Operation::Create { parent, name: b"e".to_vec(), mode: 0, flags: libc::O_RDWR as u32 },
        Operation::Unlink { parent, name: b"d".to_vec() },
        Operation::Release { inode, handle, owner: None },
    ];
    (leave(&world), operations.map(|operation| one.request(operation)).into())
}

#[test]
fn no_damaged_state_breaks_a_server() {
    let (good, requests) = busy_state();
    let (core, tree): (ByteBuf, PackedTree) = state::decode(&good).expect("decoded");
    let PackedTree::Memory(tree) = tree else { panic!("another tree") };
    let cores = state::damaged(&core).map(|core| (core, tree.clone()));
    let trees = state::damaged(&tree).map(|tree| (core.to_vec(), tree));
    let (mut taken, mut refused) = (0, 0);
    for (core, tree) in cores.chain(trees) {
        let bytes = state::encode(&(ByteBuf::from(core), PackedTree::Memory(tree)));
        let Ok(arriving) = Arriving::read(&bytes, None) else {
            refused += 1;
            continue;
        };
        taken += 1;
        let world = arrive(arriving, 0, Vec::new());
        for request in &requests {
            world.server.handle(request.clone(), Box::new(drop));
        }
        // What is fenced sets free what waited, which may recall something again.
        (0..3).for_each(|_| tick(&world, FENCE_AFTER));
        // Else the timer would never rest.
        let (shared, pool) = (&world.server.shared, &world.server.pool);
        let _still = world.server.hold_still(PATIENCE).expect("still");
        let due = lock(&shared.core).next_deadline();
        assert!(due.is_none_or(|due| due > shared.clock.monotonic()), "{due:?} stays due");
        for client in [requests[0].client, TWO] {
            step(shared, pool, Event::ClientGone(client));
        }
    }
    assert!(taken > 100 && refused > 100, "{taken} and {refused}");
}
