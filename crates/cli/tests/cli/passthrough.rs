//! Files of shared folders that the kernel uses past the daemon. The guest's side is `passthrough.py`.

use crate::world::cluster::Cluster;
use crate::world::{World, eventually, read_until, wait};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::{Child, Command, Stdio};

const GUEST: &str = include_str!("passthrough.py");

macro_rules! needs_passthrough {
    () => {
        needs_containers!();
        if !dvs_sys::features::fuse_passthrough() {
            return println!("SKIPPED: FUSE passthrough needs Linux 6.12 and root");
        }
    };
}

/// The file `large`, and the folder for words to the guest.
fn furnish(world: &World) -> File {
    fs::create_dir(world.work().join("words")).unwrap();
    let large = world.work().join("large");
    fs::write(&large, vec![0; 1 << 20]).unwrap();
    File::options().read(true).write(true).open(large).unwrap()
}

fn say(world: &World, word: &str) {
    fs::write(world.work().join("words").join(word), "").unwrap();
}

/// Returns when the guest has printed a line.
fn begin(world: &World, options: &[&str], check: &str, line: &str) -> Child {
    let mut command =
        world.dvs(&[&["run"], options, &["--", "python3", "-c", GUEST, check]].concat());
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    read_until(child.stdout.as_mut().unwrap(), line);
    child
}

fn holds(check: &str) {
    let world = World::with_file_server();
    assert_eq!(world.run(&["--", "python3", "-c", GUEST, check]).good(), "good\n");
    world.nothing_left();
}

#[test]
fn a_mapping_has_the_pages_of_the_host() {
    needs_passthrough!();
    let world = World::with_file_server();
    let large = furnish(&world);
    let guest = begin(&world, &[], "shares_pages", "mapped\n");
    for turn in (1..200).step_by(2) {
        large.write_all_at(&[turn], 0).unwrap();
        let mut seen = [0];
        eventually("the guest's store", || large.read_at(&mut seen, 0).is_ok() && seen[0] != turn);
        assert_eq!(seen[0], turn + 1);
    }
    assert_eq!(wait(guest).good(), "good\n");
    world.nothing_left();
}

#[test]
fn a_mapping_whose_file_is_closed_agrees_with_later_openers() {
    needs_passthrough!();
    holds("outlives_its_file");
}

#[test]
fn every_write_shows_in_the_size() {
    needs_passthrough!();
    holds("sizes");
}

#[test]
fn openers_of_both_kinds_get_along() {
    needs_passthrough!();
    holds("both_ways");
}

#[test]
fn a_flag_that_is_cleared_holds_no_longer() {
    needs_passthrough!();
    holds("flags");
}

#[test]
fn a_buffer_can_be_a_mapping_of_the_tree() {
    needs_passthrough!();
    holds("buffers");
}

#[test]
fn truncations_do_not_keep_a_writer_from_its_buffer() {
    needs_passthrough!();
    holds("truncations");
}

#[test]
fn a_write_takes_the_set_id_bits_away() {
    needs_passthrough!();
    holds("set_id");
}

#[test]
fn the_host_runs_a_program_that_a_guest_has_written_and_still_reads() {
    needs_passthrough!();
    let world = World::with_file_server();
    furnish(&world);
    let guest = begin(&world, &[], "keeps_reading", "written\n");
    // The server hears of a closing a moment later.
    let run = || Command::new(world.work().join("program")).status();
    eventually("it is not busy", || run().is_ok_and(|status| status.success()));
    say(&world, "written");
    assert_eq!(wait(guest).good(), "good\n");
    world.nothing_left();
}

#[test]
fn who_watches_its_folder_hears_that_the_host_has_closed_a_passed_file() {
    needs_passthrough!();
    if let Err(error) = dvs_sys::fanotify::Fanotify::new() {
        return println!("SKIPPED: {error}");
    }
    let world = World::with_file_server();
    let large = furnish(&world);
    let guest = begin(&world, &[], "watches", "watching\n");
    drop(large);
    assert_eq!(wait(guest).good(), "good\n");
    world.nothing_left();
}

#[test]
fn a_read_only_volume_is_passed_through_at_the_home_of_several_nodes() {
    needs_passthrough!();
    let world = World::with_file_server();
    furnish(&world);
    let data = world.work().with_file_name("data");
    fs::create_dir(&data).unwrap();
    fs::write(data.join("large"), vec![0; 1 << 20]).unwrap();
    // The host is not told of a change through a name in another folder.
    fs::hard_link(data.join("large"), data.with_file_name("linked")).unwrap();
    let options = ["--nodes", "2", "--place", "spread", "-v", "../data:/data:ro"];
    let guest = begin(&world, &options, "reads_only", "mapped\n");
    let linked = File::options().write(true).open(data.with_file_name("linked")).unwrap();
    linked.write_all_at(b"new", 0).unwrap();
    say(&world, "mapped");
    assert_eq!(wait(guest).good(), "good\n");
    world.nothing_left();
}

#[test]
fn the_next_daemon_opens_each_file_the_way_that_it_is_open() {
    needs_passthrough!();
    let cluster = Cluster::with_file_server("1");
    furnish(&cluster.0);
    let data = cluster.0.work().with_file_name("data");
    fs::create_dir(&data).unwrap();
    let (large, small) =
        (File::create(data.join("large")).unwrap(), File::create(data.join("small")).unwrap());
    large.set_len(1 << 20).unwrap();
    let options = ["run", "-d", "--name", "files", "-v", "../data:/data:ro"];
    cluster.good(&[&options[..], &["--", "python3", "-c", GUEST, "restarts"]].concat());
    for word in ["open1", "open2", "open3"] {
        eventually(word, || cluster.good(&["logs", "files"]).contains(word));
        cluster.0.kill_daemon();
        small.set_len(1 << 20).unwrap();
        large.write_all_at(word.as_bytes(), 0).unwrap();
        say(&cluster.0, word);
    }
    assert_eq!(cluster.good(&["wait", "files"]), "0\n");
    cluster.good(&["rm", "files"]);
    cluster.end();
}

/// A cluster with the layer `../layer`. Its `/opt` has the ELF files `0` to `19`, and `text`.
fn with_binaries() -> (Cluster, Vec<u8>) {
    let cluster = Cluster::with_file_server("1");
    furnish(&cluster.0);
    let folder = cluster.0.work().with_file_name("layer").join("opt");
    fs::create_dir_all(&folder).unwrap();
    let content = [&b"\x7fELF"[..], &[1; (64 << 10) - 4]].concat();
    (0..20).for_each(|number| fs::write(folder.join(number.to_string()), &content).unwrap());
    fs::write(folder.join("text"), [1; 64 << 10]).unwrap();
    (cluster, content)
}

fn start_replica(cluster: &Cluster, name: &str, options: &[&str], check: &str, word: &str) {
    let run = ["run", "-d", "--name", name, "--layer", "../layer"];
    cluster.good(&[&run, options, &["python3", "-c", GUEST, check]].concat());
    await_word(cluster, name, word);
}

fn await_word(cluster: &Cluster, name: &str, word: &str) {
    eventually(word, || cluster.good(&["logs", name]).contains(word));
}

#[test]
fn containers_of_one_image_share_the_pages_of_its_binaries() {
    needs_passthrough!();
    let (cluster, _) = with_binaries();
    let replicas: [(_, &[&str], _); 3] =
        [("a", &[], 32), ("b", &[], 32), ("c", &["--file-server"], 64)];
    for (name, options, _) in replicas {
        start_replica(&cluster, name, options, "counts_pages", "mapped");
    }
    say(&cluster.0, "mapped");
    for (name, _, share) in replicas {
        await_word(&cluster, name, "counted");
        assert_eq!(cluster.good(&["logs", name]), format!("mapped\nRss 64 Pss {share}\ncounted\n"));
    }
    cluster.good(&["rm", "-f", "a", "b", "c"]);
    cluster.end();
}

#[test]
fn a_change_to_a_shared_binary_reaches_all_readers_or_is_refused_and_never_reaches_the_image() {
    needs_passthrough!();
    let (cluster, content) = with_binaries();
    start_replica(&cluster, "it", &[], "changes_binaries", "in use");
    cluster.0.kill_daemon();
    say(&cluster.0, "in use");
    assert_eq!(cluster.good(&["wait", "it"]), "0\n", "{:?}", cluster.0.output(&["logs", "it"]));
    for number in 0..20 {
        let path = cluster.0.work().with_file_name("layer").join(format!("opt/{number}"));
        assert!(fs::read(path).unwrap() == content, "file {number} of the image has changed");
    }
    cluster.good(&["rm", "it"]);
    cluster.end();
}
