//! The native guest.

use super::{EXAMPLES, build_native, exchange, nodes_of, pattern, write};
use crate::world::cluster::Cluster;
use crate::world::{World, eventually, finish};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

pub(super) const PROBE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cli/guests/probe.rs");

#[test]
fn a_guest_reaches_files_and_ports_through_its_gateway_only() {
    needs_containers!();
    let world = World::new();
    build_native(PROBE.as_ref(), &world);
    let probe =
        |line: &str| world.run(&format!("--vos native {line}").split(' ').collect::<Vec<_>>());
    write(&world, "input", pattern(3 << 20));
    let mut store = world.dvs(&["run", "--vos", "native", "--", "probe", "store", "output"]);
    store.stdin(File::open(world.work().join("input")).unwrap());
    assert_eq!(finish(store).good(), "ok\n");
    assert!(fs::read(world.work().join("output")).unwrap() == pattern(3 << 20));
    for (line, answer) in [
        ("-- probe linux", "ok\n"),
        ("-- probe loopback", "hello ok\n"),
        ("-- probe read none", "NotFound\n"),
        ("-- probe read /etc/passwd", "PermissionDenied\n"),
        ("-v .:/data:ro -- probe read /data/input", "ok\n"),
        ("-v .:/data:ro -- probe store /data/new", "ReadOnlyFilesystem\n"),
        // The file server's endpoint.
        ("-- probe resolve fs", "Other\n"),
    ] {
        assert_eq!(probe(line).good(), answer, "{line}");
    }
    assert_eq!(probe("-- probe").code, 9);
    probe("-- /bin/true").complains(126, &["link it statically"]);
    probe("-- input").complains(126, &["not an x86-64 executable"]);
    probe("-- none").complains(127, &["no such program"]);
    if dvs_sys::process::effective_ids().0 == 0 {
        fs::set_permissions(world.work().join("input"), Permissions::from_mode(0o600)).unwrap();
        assert_eq!(probe("-u 1000 -- probe read input").good(), "PermissionDenied\n");
        assert_eq!(probe("-u 1000 -- probe read output").good(), "ok\n");
        probe("-m 64m -- probe fill").complains(137, &["memory", "--memory"]);
    }
    world.nothing_left();
}

mod claims {
    use super::*;

    #[test]
    fn the_web_server_serves_files_from_another_node() {
        needs_containers!();
        let cluster = Cluster::new("2");
        build_native(&Path::new(EXAMPLES).join("web.rs"), &cluster.0);
        write(&cluster.0, "large", pattern(8 << 20));
        cluster.good(&[
            "run",
            "-d",
            "--name",
            "it",
            "--vos",
            "native",
            "--place",
            "spread",
            "-p",
            "127.0.0.1::8080",
            "--",
            "web",
        ]);
        eventually("it listens", || cluster.good(&["logs", "it"]).contains("listening"));
        assert_eq!(nodes_of(&cluster, "it", "web"), ["n2"]);
        let answer = exchange(&cluster, "it", b"GET /large HTTP/1.1\r\n\r\n").unwrap();
        assert!(answer.starts_with(b"HTTP/1.1 200") && answer.ends_with(&pattern(8 << 20)));
        assert!(
            exchange(&cluster, "it", b"GET /../../../etc/passwd HTTP/1.1\r\n\r\n")
                .unwrap()
                .starts_with(b"HTTP/1.1 403")
        );
        let usage = cluster.good(&["stats", "--no-stream", "--json"]);
        let mut rows =
            usage.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
        assert!(
            rows.any(|it| it["node"] == "n2" && it["processes"].as_u64() >= Some(2)),
            "{usage}"
        );
        cluster.good(&["stop", "it"]);
        assert_eq!(cluster.inspect("it")["exit_code"], 143);
        cluster.good(&["rm", "it"]);
        cluster.end();
    }
}

mod smoke {
    use super::*;

    #[test]
    fn a_guest_on_one_node_outlives_its_daemon() {
        needs_containers!();
        let cluster = Cluster::new("1");
        build_native(&Path::new(EXAMPLES).join("web.rs"), &cluster.0);
        write(&cluster.0, "index.html", "page");
        cluster.good(&[
            "run",
            "-d",
            "--name",
            "it",
            "--vos",
            "native",
            "-p",
            "127.0.0.1::8080",
            "--",
            "web",
        ]);
        eventually("it listens", || cluster.good(&["logs", "it"]).contains("listening"));
        cluster.0.kill_daemon();
        assert!(exchange(&cluster, "it", b"GET / HTTP/1.1\r\n\r\n").unwrap().ends_with(b"page"));
        cluster.good(&["rm", "-f", "it"]);
        cluster.end();
    }
}
