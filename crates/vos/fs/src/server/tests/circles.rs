//! Two kernels that do not give up names while they wait for changes of their own.

use super::*;
use crate::core::contention::CONTENDED_FOR;
use crate::core::{CIRCLE_PATIENCE, SUSPICION};

fn make(parent: InodeId, name: &str) -> Operation {
    Operation::MakeDirectory { parent, name: name.into(), mode: 0o755 }
}

fn rename(parent: InodeId, name: &str, new_name: &str) -> Operation {
    let (name, new_name) = (name.into(), new_name.into());
    Operation::Rename { parent, name, new_parent: ROOT, new_name, flags: 0 }
}

/// Of the folders `p`, `p/a` and `q` both kernels keep all names, and that `x` is in none. Then each makes one of the
/// `changes`, which get the ids of `p` and `q`. After how long the younger is answered.
fn stuck_for(changes: fn(InodeId, InodeId) -> [Operation; 2]) -> u64 {
    let world = world();
    let mut clients = [client(&world, 1), client(&world, 2)];
    let mut made = |operation| match clients[0].call(operation) {
        Ok(Outcome::Entry(entry)) => entry.attributes.expect("made").inode,
        other => panic!("{other:?}"),
    };
    let (p, q) = (made(make(ROOT, "p")), made(make(ROOT, "q")));
    made(make(p, "a"));
    let pass = |time| {
        world.clock.0.fetch_add(time, Relaxed);
        step(&world.server.shared, &world.server.pool, Event::Tick);
    };
    pass(CONTENDED_FOR);
    for client in &mut clients {
        for (parent, name) in [(ROOT, "p"), (ROOT, "q"), (p, "a"), (p, "x"), (q, "x")] {
            client.call(Operation::Lookup { parent, name: name.into() }).expect("an entry");
        }
    }
    let send = |(client, change): (&mut Client<'_>, _)| {
        let answer = client.send(change);
        lock(&world.notices).recv_timeout(PATIENCE).expect("a recall");
        answer
    };
    let answers: Vec<_> = clients.iter_mut().zip(changes(p, q)).map(send).collect();
    let is_answered = |_: &u64| {
        pass(1);
        answers[1].recv_timeout(Duration::from_millis(1)).is_ok()
    };
    let time = (1..=2 * SUSPICION).find(is_answered).expect("an answer");
    assert!(answers[0].try_recv().is_err(), "the older one waits on");
    time
}

#[test]
fn a_folder_that_is_moved_is_known_to_be_locked() {
    let time = stuck_for(|p, _| [rename(p, "a", "b"), rename(ROOT, "p", "r")]);
    assert!((CIRCLE_PATIENCE..SUSPICION).contains(&time), "{time}");
}

#[test]
fn a_circle_that_is_not_seen_whole_is_broken_later() {
    assert!(stuck_for(|p, q| [make(p, "x"), make(q, "x")]) >= SUSPICION);
}
