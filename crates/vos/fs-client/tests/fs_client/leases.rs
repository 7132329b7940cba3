//! Leased directories through the kernel: few questions, and nobody can tell.

use crate::common::real::Real;
use crate::common::{Node, in_child, mount_client};
use dvs_fs::messages::ClientId;
use dvs_fs::tree::Life;
use dvs_fs::tree::memory::MemoryTree;
use dvs_fs_client::{Client, ClientOptions, NoHooks};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Two nodes that keep their leases however slow the machine is.
fn two() -> (Arc<Real>, Node, Node) {
    let server = Real::new(Arc::new(MemoryTree::new(Life::Private)));
    let [a, b] = [1, 2].map(|node| {
        let new_for = Duration::from_secs(3600);
        let options = ClientOptions { new_for, ..ClientOptions::remote() };
        let id = ClientId { node, incarnation: 1 };
        let client = Client::connect(Arc::clone(&server) as _, id, options).unwrap();
        server.join(&client);
        let (path, handle) = mount_client(&client, node, Arc::new(NoHooks));
        Node { path, client, handle, link: None }
    });
    (server, a, b)
}

#[test]
fn an_archive_is_unpacked_without_a_question_for_each_name() {
    in_child("an_archive_is_unpacked_without_a_question_for_each_name", || {
        let (server, a, b) = two();
        a.shell(
            "mkdir /mnt/source; cd /mnt/source; for d in $(seq 20); do mkdir -p $d/in; chmod 750 $d;
             for f in $(seq 20); do seq $f$d >$d/in/$f; done; done; tar cf ../all.tar .",
        );
        let asked = || server.lookups.load(Relaxed) + server.makes.load(Relaxed);
        let before = asked();
        a.shell("mkdir out; tar xf /mnt/all.tar -C out");
        let questions = asked() - before;
        // Without leases two for each of 440 names.
        assert!(questions < 100, "{questions}");
        let list = "find . -printf '%p %y %m %n %Ts\\n' | sort; cat */in/* | cksum";
        let source = a.shell(&format!("cd /mnt/source; {list}"));
        let numbers = "find out -printf '%p %i %T@ %C@\\n' | sort";
        for node in [&b, &a] {
            assert_eq!(node.shell(&format!("cd out; {list}")), source);
        }
        assert_eq!(a.shell(numbers), b.shell(numbers));
    });
}

#[test]
fn what_was_done_under_a_lease_is_seen_at_once_and_can_be_changed() {
    in_child("what_was_done_under_a_lease_is_seen_at_once_and_can_be_changed", || {
        let (server, a, b) = two();
        for round in 0..200 {
            let (maker, other) = if round % 2 == 0 { (&a, &b) } else { (&b, &a) };
            let at = |node: &Node, name: &str| node.at(&format!("{round}/{name}"));
            fs::create_dir(at(maker, "")).unwrap();
            (0..4).for_each(|name| fs::write(at(maker, &name.to_string()), "").unwrap());
            let before = server.makes.load(Relaxed);
            fs::create_dir(at(maker, "below")).unwrap();
            for name in ["below/moved", "gone", "kept"] {
                fs::write(at(maker, name), name).unwrap();
            }
            fs::rename(at(maker, "below/moved"), at(maker, "new")).unwrap();
            fs::remove_file(at(maker, "gone")).unwrap();
            assert_eq!(server.makes.load(Relaxed), before, "round {round}");

            assert_eq!(fs::read_to_string(at(other, "new")).unwrap(), "below/moved");
            assert_eq!(fs::read_dir(at(other, "")).unwrap().count(), 7);
            let seen = |node| {
                let it = fs::metadata(at(node, "")).unwrap();
                (it.nlink(), it.size(), it.mtime_nsec(), it.ctime_nsec())
            };
            assert_eq!(seen(maker), seen(other));
            fs::remove_file(at(other, "kept")).unwrap();
            fs::remove_dir(at(other, "below")).unwrap();
            fs::write(at(other, "gone"), "again").unwrap();
            assert!(!at(maker, "kept").exists() && !at(maker, "below").exists());
            assert_eq!(fs::read_to_string(at(maker, "gone")).unwrap(), "again");
        }
        assert_eq!(server.clients.fenced.load(Relaxed), 0);
    });
}

#[test]
fn of_two_who_make_the_same_names_one_wins_each() {
    in_child("of_two_who_make_the_same_names_one_wins_each", || {
        let (server, a, b) = two();
        for round in 0..40 {
            fs::create_dir(a.at(&round.to_string())).unwrap();
            let make = |node: &Node, name| {
                fs::File::create_new(node.at(&format!("{round}/{name}"))).is_ok()
            };
            // The first has the lease when the second begins.
            assert!((0..10).all(|name| make(&a, name)));
            let wins = |node| (10..110).filter(|name| make(node, *name)).count();
            let both = std::thread::scope(|scope| {
                let second = scope.spawn(|| wins(&b));
                wins(&a) + second.join().unwrap()
            });
            assert_eq!(both, 100, "round {round}");
        }
        assert_eq!(server.clients.fenced.load(Relaxed), 0);
    });
}
