//! Keys, locks and groups, for operators and for programs.

use super::signal;
use crate::cluster::hosts::{all_linked, needs_hosts};
use crate::world::net::{self, Net};
use crate::world::{World, eventually, finish, read_until, wait};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

/// A file that a build of the whole workspace leaves in the target folder.
fn built(name: &str) -> Option<PathBuf> {
    let path = PathBuf::from(env!("CARGO_BIN_EXE_dvs")).with_file_name(name);
    if !path.exists() {
        println!("SKIPPED: cargo build --workspace --tests --examples makes {name}");
    }
    path.exists().then_some(path)
}

#[test]
fn watches_and_locks_survive_the_leader() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 3);
    net.cluster_with_default_lease();
    let leader = net.await_voters(&[1, 2, 3]);
    let (a, b) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let mut watch = net.spawn(a, "kv watch --prefix app/ --after 0");
    let mut holder = net.spawn(a, "lock door -- sh -c 'echo $DVS_LOCK_TOKEN; exec sleep 600'");
    let token: u64 = read_until(holder.stdout.as_mut().unwrap(), "\n").trim().parse().unwrap();
    let [next, interrupted] =
        [b, a].map(|host| net.spawn(host, "lock door printenv DVS_LOCK_TOKEN"));
    let queued = || net.keys(b).list(".dvs/lock/").unwrap().0.len();
    eventually("both wait", || queued() == 3);
    signal(&interrupted, libc::SIGTERM);
    assert_eq!((wait(interrupted).code, queued()), (143, 2));
    let first = net.ok(b, "kv put app/a one");

    net.crash(leader);
    net.run(a, "kv put --if-revision 0 app/a x").complains(1, &["revision", &first]);
    net.ok(a, &format!("kv put --if-revision {first} --ttl 2s app/a 'two\nlines'"));
    let seen = read_until(watch.stdout.as_mut().unwrap(), "rm app/a\n");
    let changes: Vec<_> = seen.lines().map(|line| line.split_once(' ').unwrap().1).collect();
    assert_eq!(changes, ["put app/a one", r"put app/a two\nlines", "rm app/a"]);
    net.run(b, "kv get app/a").complains(1, &["no key"]);
    net.ok(a, "node restart --all");
    net.run(b, "lock --timeout 0 door true").complains(1, &["held"]);
    signal(&holder, libc::SIGTERM);
    assert_eq!(wait(holder).code, 143);
    assert!(wait(next).good().trim().parse::<u64>().unwrap() > token);
    net.run(b, "lock door /no/such").complains(127, &["/no/such"]);
    net.keys(b).put("app/b", [255]).unwrap();
    read_until(watch.stdout.as_mut().unwrap(), "put app/b");
    assert_eq!(net.run(a, "kv get --json app/b").json()["value_base64"], "/w==");
    signal(&watch, libc::SIGTERM);
    wait(watch);
    net.end();
}

#[test]
fn a_container_has_its_own_keys_until_it_is_removed() {
    needs_hosts!();
    let Some(library) = built("deps/libdvk.so") else { return };
    let world = World::new();
    fs::copy(library, world.work().join("libdvk.so")).unwrap();
    let mut compile = Command::new("cc");
    compile.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../dvk-capi"));
    compile.args("-std=c99 -Wall -Wextra -Werror -pedantic -Iinclude examples/coordination.c -ldvk -Wl,--disable-new-dtags,-rpath,$ORIGIN -L".split(' '));
    compile.arg(world.work()).arg("-o").arg(world.work().join("tour"));
    finish(compile).good();
    let net = Net::new(&world, 2);
    net.cluster();
    all_linked(&net, &[1], &["n1", "n2"]);
    net.ok(2, "kv put count 100");
    // A shim serves the first, and the daemon the second.
    for nodes in [2, 1] {
        net.ok(1, &format!("run -d --name c{nodes} --nodes {nodes} --place spread -- sleep 600"));
        let counts = net
            .ok(1, &format!("exec c{nodes} sh -c 'for n in 1 2 3; do ./tour count & done | sort'"));
        assert_eq!(counts, "1\n2\n3");
    }
    net.ok(1, "node restart --all");
    assert_eq!(net.ok(1, "run --nodes 1 ./tour"), "done");
    assert_eq!([net.ok(1, "exec c1 ./tour count"), net.ok(1, "exec c2 ./tour count")], ["4", "4"]);
    net.ok(1, "stop c2");
    net.ok(1, "rename c2 renamed");
    net.status_when(1, |status| status["key_bytes"].as_u64() < Some(1000));
    net.ok(1, "start renamed");
    assert_eq!(net.ok(1, "exec renamed ./tour count"), "5");
    assert_eq!(net.ok(1, "kv get count"), "100");
    net.ok(1, "kv rm count");
    net.ok(1, "rm -f c1 renamed");
    net.status_when(1, |status| status["key_bytes"] == 0);
    net.end();
}

#[test]
fn the_replicated_ledger_survives_a_replica() {
    needs_containers!();
    let Some(ledger) = built("examples/ledger") else { return };
    let world = World::new();
    let mut example =
        Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/coordination/run"));
    example
        .env("DVS", env!("CARGO_BIN_EXE_dvs"))
        .env("LEDGER", ledger)
        .envs(crate::world::without_toolchains());
    example.env("DVS_RUN_DIR", world.run_folder()).env("DVS_STATE_DIR", world.state_folder());
    let ran = finish(example);
    assert!(
        ran.out.ends_with("3 replicas agree\n") && !ran.out.contains("d starts at balance 0"),
        "{ran:?}"
    );
    world.nothing_left();
}
