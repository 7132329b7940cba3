//! Nodes take the content of large files from their own host or their cache, and never a stale one.

use crate::world::cluster::Cluster;
use crate::world::{World, eventually};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

const MB: u64 = 1_000_000;

/// Starts three nodes that act as if their hosts had no file in common.
fn different_hosts(world: World) -> Cluster {
    Cluster::without("host-files", world)
}

/// Runs a script whose programs start on the other nodes. Returns its output, and the bytes that the home sent.
fn run(cluster: &Cluster, options: &[&str], script: &str) -> (String, u64) {
    let sent = || {
        let text = cluster.good(&["metrics"]);
        let own = text.lines().filter(|it| it.starts_with("dvs_link_sent_bytes_total{node=\"n1\""));
        own.map(|it| it.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum::<u64>()
    };
    let before = sent();
    let start = ["run", "-d", "--name=it", "--nodes=3", "--place=spread"];
    let script = format!("{{ {script}; }} >result 2>&1; : >done; exec sleep 1000");
    cluster.good(&[&start, options, &["--", "bash", "-c", &script]].concat());
    eventually("the script has ended", || fs::remove_file(cluster.0.work().join("done")).is_ok());
    // The counters lag while a container runs.
    cluster.good(&["rm", "-f", "it"]);
    let bytes = sent() - before;
    (fs::read_to_string(cluster.0.work().join("result")).unwrap(), bytes)
}

fn cached_bytes(cluster: &Cluster) -> u64 {
    cluster.0.output(&["system", "df", "--json"]).json()[0]["bytes"].as_u64().unwrap()
}

fn entries(cluster: &Cluster) -> Vec<PathBuf> {
    let list = |folder: PathBuf| folder.read_dir().unwrap().map(|it| it.unwrap().path());
    list(cluster.0.state_folder().join("cache/content-1")).flat_map(list).collect()
}

/// Checks that the nodes leave nothing but their cache.
fn end_with_cache(cluster: Cluster) {
    fs::remove_dir_all(cluster.0.state_folder().join("cache")).unwrap();
    cluster.end();
}

/// Waits until a file is old enough to be cached.
fn settle(path: &Path) {
    let changed = path.metadata().unwrap().ctime().cast_unsigned();
    eventually("the file has settled", || {
        SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs()
            > changed + dvs_fs::digests::MIN_AGE.cast_unsigned()
    });
}

#[test]
fn a_second_build_gets_its_compiler_from_the_cache() {
    needs_containers!();
    let cluster = different_hosts(World::new());
    fs::write(
        cluster.0.work().join("a.c"),
        "#include <stdio.h>\nint main(void) { puts(\"built\"); }\n",
    )
    .unwrap();
    let build = |cluster: &Cluster| run(cluster, &[], "cc -O2 -c a.c && cc a.o && ./a.out");
    let (first, cold) = build(&cluster);
    assert!(cold > 10 * MB && cached_bytes(&cluster) > 10 * MB, "{cold}");
    cluster.good(&["node", "stop", "--all"]);
    let cluster = different_hosts(cluster.0);
    let (second, warm) = build(&cluster);
    assert_eq!([first, second], ["built\n"; 2]);
    assert!(warm < 5 * MB, "{warm}");
    assert!(
        cluster.0.output(&["system", "prune", "--json"]).json()["reclaimed_bytes"].as_u64()
            > Some(10 * MB)
    );
    assert_eq!(cached_bytes(&cluster), 0);
    end_with_cache(cluster);
}

#[test]
fn the_second_lua_build_gets_under_15_mb_from_the_home() {
    needs_containers!();
    let cluster = different_hosts(World::new());
    let mut download = Command::new("bash");
    download.args([
        "-c",
        include_str!("../../../../bench/src/scaling/sources.sh"),
        "bash",
        "lua5.4",
        "lua",
    ]);
    if !download.current_dir(cluster.0.work()).status().unwrap().success() {
        println!("SKIPPED: needs the source package lua5.4 of a Debian mirror");
        return cluster.end();
    }
    let build = "cd lua/src; make -s clean; make -s -j6 all SYSCFLAGS=-DLUA_USE_POSIX 2>/dev/null; ./lua -e 'print(6 * 7)'; cd ../..";
    let [(first, cold), (second, warm)] = [(); 2].map(|()| run(&cluster, &[], build));
    assert_eq!([first, second], ["42\n"; 2]);
    assert!(cold > 15 * MB && warm < 15 * MB, "{cold}, then {warm}");
    end_with_cache(cluster);
}

#[test]
fn small_files_are_fetched_once() {
    needs_containers!();
    let cluster = different_hosts(World::new());
    let list = "find /usr/include/linux -type f | sort";
    let native = |script: &str| {
        Command::new("bash").args(["-c", script]).env("LC_ALL", "C").output().unwrap().stdout
    };
    // A child of the first shell never runs on the home.
    let walk = format!("cat $({list})");
    let [(_, cold), (errors, warm)] =
        [(); 2].map(|()| run(&cluster, &[], &format!("{walk} >/dev/null")));
    assert!(errors.is_empty() && cold > 3 * MB && warm < MB, "{cold}, then {warm}: {errors}");

    // The home relays the output of `cat`. The children of `xargs` alternate between the home and another node.
    let size = native(&walk).len() as u64;
    for (walk, relayed) in [(walk, size), (format!("{list} | xargs -n 200 sha256sum"), 0)] {
        let script = format!("{walk} | sha256sum");
        let (sum, sent) = run(&cluster, &["-e", "LC_ALL=C"], &script);
        assert_eq!(sum.as_bytes(), native(&script));
        assert!(sent < relayed + MB, "{script}: {sent}");
    }
    end_with_cache(cluster);
}

#[test]
fn the_content_cache_example_runs() {
    needs_containers!();
    let world = World::new();
    let ran = crate::world::run_example("content-cache");
    let kilobytes = |line: &str| line.split(' ').nth(2).unwrap().parse::<u64>().unwrap();
    let sent = Vec::from_iter(ran.good().lines().take(2).map(kilobytes));
    assert!(sent[0] > 10 * sent[1], "{ran:?}");
    world.nothing_left();
}

#[test]
fn identical_files_of_the_host_need_no_cache() {
    needs_containers!();
    let cluster = Cluster::new("3");
    fs::write(cluster.0.work().join("a.c"), "int main(void) { return 0; }\n").unwrap();
    let (output, sent) = run(&cluster, &[], "cc -O2 -c a.c && echo built");
    assert_eq!((output.as_str(), cached_bytes(&cluster)), ("built\n", 0));
    assert!(sent < 5 * MB, "{sent}");
    cluster.end();
}

#[test]
fn a_change_that_keeps_size_and_time_reaches_the_pages_of_other_nodes() {
    needs_containers!();
    let cluster = Cluster::new("3");
    // A small and a large file of the image. `cat` runs on the other two nodes in turn.
    let script = r#"for file in /usr/include/stdio.h $(realpath /usr/bin/perl); do
            touch -r $file /tmp/time
            for i in 1 2; do cat $file >/dev/null; done
            printf DVS 1<>$file
            touch -r /tmp/time $file
            for i in 1 2; do head -c 3 $file; done
        done"#;
    assert_eq!(run(&cluster, &[], script).0, "DVS".repeat(4));
    cluster.end();
}

#[test]
fn changed_damaged_and_private_files_are_read_right() {
    needs_containers!();
    let cluster = different_hosts(World::new());
    let folder = cluster.0.work().with_file_name("tools");
    let [public, private] = ["public", "private"].map(|name| folder.join(name));
    fs::create_dir(&folder).unwrap();
    let content =
        |letter: u8| Vec::from_iter((0..3_000_001_u32).map(|at| letter + (at / 999 % 7) as u8));
    for (path, letter, mode) in [(&public, b'a', 0o644), (&private, b'A', 0o600)] {
        fs::write(path, content(letter)).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }
    let share = format!("{}:/tools:cow", folder.display());
    let check = |script: &str, expected: &[&[u8]]| {
        fs::write(cluster.0.work().join("expected"), expected.concat()).unwrap();
        let script = format!("{script} | cmp - expected && echo same");
        assert_eq!(run(&cluster, &["-v", &share], &script).0, "same\n");
    };
    settle(&private);
    check("cat /tools/public /tools/private", &[&content(b'a'), &content(b'A')]);
    let count = |bytes: &[u8]| {
        entries(&cluster).iter().filter(|it| fs::read(it).unwrap() == bytes[..65_536]).count()
    };
    assert_eq!([count(&content(b'a')), count(&content(b'A'))], [1, 0]);

    for (index, entry) in entries(&cluster).iter().enumerate() {
        let file = File::options().write(true).open(entry).unwrap();
        if index % 2 == 0 { file.write_all_at(b"?", 9) } else { file.set_len(5) }.unwrap();
    }
    check("cat /tools/public", &[&content(b'a')]);
    assert_eq!(count(&content(b'a')), 1);

    // The container changes the file after another node has got its digests.
    let mut changed = content(b'a');
    changed[1_000_000] = b'!';
    let overwrite = "printf ! | dd of=/tools/public bs=1 seek=1000000 conv=notrunc status=none";
    check(
        &format!(
            "for i in 1 2; do head -c 1 /tools/public >/dev/null; done; {overwrite}; cat /tools/public"
        ),
        &[&changed],
    );

    // The host does, and keeps its size and time.
    let file = File::options().write(true).open(&public).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"!", 1_000_000).and_then(|()| file.set_modified(modified)).unwrap();
    settle(&public);
    check("cat /tools/public", &[&changed]);
    end_with_cache(cluster);
}
