//! What is fetched ahead, through the kernel: few round trips, never a stale answer, and nothing kept for ever.

use crate::common::real::Real;
use crate::common::{Node, in_child, mount, mount_client, until};
use dvs_fs::messages::ClientId;
use dvs_fs_client::{Client, ClientOptions, NoHooks};
use rand::{Rng, SeedableRng};
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const FILES: usize = 300;

fn name(number: usize) -> String {
    format!("share/files/{number:03}")
}

fn on_host(number: usize) -> PathBuf {
    PathBuf::from("/mnt").join(name(number))
}

/// A shared folder with [`FILES`] files, and two nodes that keep what they have fetched however slow the machine is.
fn two() -> (Arc<Real>, Node, Node) {
    let server = Real::sharing();
    fs::create_dir("/mnt/share/files").unwrap();
    (0..FILES).for_each(|number| fs::write(on_host(number), "first").unwrap());
    let [a, b] = [1, 2].map(|node| {
        let options =
            ClientOptions { ahead_for: Duration::from_secs(3600), ..ClientOptions::remote() };
        let client =
            Client::connect(Arc::clone(&server) as _, ClientId { node, incarnation: 1 }, options)
                .unwrap();
        server.join(&client);
        let (path, handle) = mount_client(&client, node, Arc::new(NoHooks));
        Node { path, client, handle, link: None }
    });
    (server, a, b)
}

fn trips(server: &Real, work: impl FnOnce()) -> u64 {
    let before = server.trips.load(Relaxed);
    work();
    server.trips.load(Relaxed) - before
}

fn read(node: &Node, number: usize) -> Option<String> {
    fs::read_to_string(node.at(&name(number))).ok()
}

#[test]
fn many_files_take_few_round_trips() {
    in_child("many_files_take_few_round_trips", || {
        let (server, a, b) = two();
        let by_name =
            trips(&server, || (0..FILES).for_each(|it| assert_eq!(read(&a, it).unwrap(), "first")));
        let as_listed =
            trips(&server, || assert_eq!(b.shell("grep -r first share | wc -l"), "300"));
        // One by one there are 900 and 600.
        assert!(by_name < 50 && as_listed < 50, "{by_name}, {as_listed}");
    });
}

#[test]
fn a_search_takes_few_round_trips_and_finds_what_is_made_meanwhile() {
    in_child("a_search_takes_few_round_trips_and_finds_what_is_made_meanwhile", || {
        let (server, a, b) = two();
        // From now on it is watched, and its leases are long.
        fs::read_dir(b.at("share/files")).unwrap().count();
        let search = || (500..700).for_each(|it| assert_eq!(read(&a, it), None));
        let [first, second, third] = [(); 3].map(|()| trips(&server, search));
        assert!(first < 25 && second < 5 && third < 5, "{first}, {second}, {third}");
        for number in [800, 600] {
            fs::write(b.at(&name(number)), "made").unwrap();
            assert_eq!(read(&a, number).unwrap(), "made");
        }
    });
}

#[test]
fn who_unpacks_sees_what_another_node_makes_in_between() {
    in_child("who_unpacks_sees_what_another_node_makes_in_between", || {
        let (server, a, b) = two();
        for round in 0..20 {
            let at = |node: &Node, name: &str| node.at(&format!("share/{round}/{name}"));
            fs::create_dir(at(&a, "")).unwrap();
            (0..50).for_each(|name| fs::write(at(&a, &name.to_string()), "").unwrap());
            fs::create_dir(at(&b, "other")).unwrap();
            assert!(at(&a, "other").exists() && at(&a, "49").exists());
        }
        assert!(
            server.lookups.load(Relaxed) < 20 * 50,
            "each name was looked up before it was made"
        );
    });
}

#[test]
fn who_walks_through_files_sees_every_change_in_front_of_it() {
    in_child("who_walks_through_files_sees_every_change_in_front_of_it", || {
        let seed =
            std::env::var("DVS_SEED").map_or_else(|_| rand::random(), |it| it.parse().unwrap());
        println!("DVS_SEED={seed}");
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        let (server, a, b) = two();
        let mut model = vec![Some("first".to_owned()); FILES];
        for step in 0..10 * FILES {
            let (reader, number) = ([&a, &b][step / FILES % 2], step % FILES);
            if number == 0 {
                assert_eq!(
                    fs::read_dir(reader.at("share/files")).unwrap().count(),
                    model.iter().flatten().count()
                );
            }
            let changed = (number + random.random_range(0..6)) % FILES;
            let (path, text) =
                ([&a, &b][random.random_range(0..2)].at(&name(changed)), format!("{step:05}"));
            match (random.random_range(0..12), &mut model[changed]) {
                (0, content) => fs::write(path, content.insert(text)).unwrap(),
                (1, Some(content)) => {
                    overwrite(&path, &text);
                    content.replace_range(..5, &text);
                }
                (2, Some(content)) => {
                    fs::File::options()
                        .append(true)
                        .open(path)
                        .unwrap()
                        .write_all(text.as_bytes())
                        .unwrap();
                    *content += &text;
                }
                (3, content) => {
                    fs::write(path.with_extension("new"), content.insert(text)).unwrap();
                    fs::rename(path.with_extension("new"), path).unwrap();
                }
                (4, content @ Some(_)) => {
                    fs::remove_file(path).unwrap();
                    *content = None;
                }
                _ => {}
            }
            assert_eq!(read(reader, number), model[number], "step {step}");
        }
        assert_eq!(server.clients.fenced.load(Relaxed), 0);
    });
}

/// Neither size nor time shows a kernel that the content is another.
fn overwrite(path: &std::path::Path, text: &str) {
    let file = fs::File::options().write(true).open(path).unwrap();
    let time = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(text.as_bytes(), 0).unwrap();
    file.set_modified(time).unwrap();
}

#[test]
fn a_write_between_opening_and_reading_is_seen() {
    in_child("a_write_between_opening_and_reading_is_seen", || {
        let (_server, a, b) = two();
        for (number, writer) in [&a, &b].into_iter().enumerate() {
            let (mut file, mut text) =
                (fs::File::open(a.at(&name(number))).unwrap(), String::new());
            overwrite(&writer.at(&name(number)), "other");
            file.read_to_string(&mut text).unwrap();
            assert_eq!(text, "other");
        }
    });
}

#[test]
fn old_pages_are_dropped_also_of_a_file_that_was_opened_ahead_in_vain() {
    in_child("old_pages_are_dropped_also_of_a_file_that_was_opened_ahead_in_vain", || {
        let (server, ..) = two();
        let node = mount(&server, 3);
        // Of a change through another name the server is not told: only an opening shows it.
        fs::hard_link(on_host(6), "/mnt/other").unwrap();
        assert_eq!(read(&node, 6).unwrap(), "first");
        let _keeps_the_interest = fs::File::open(node.at(&name(6))).unwrap();
        // Times of the host can be coarse.
        std::thread::sleep(Duration::from_millis(20));
        overwrite("/mnt/other".as_ref(), "other");
        fs::read_dir(node.at("share/files")).unwrap().count();
        (0..5).for_each(|number| assert_eq!(read(&node, number).unwrap(), "first"));
        until("files are given back", || server.server.load().open == 1);
        assert_eq!(read(&node, 6).unwrap(), "other");
    });
}

#[test]
fn names_that_nobody_wants_are_given_back() {
    in_child("names_that_nobody_wants_are_given_back", || {
        let (server, ..) = two();
        let node = mount(&server, 3);
        (0..30).for_each(|number| assert!(node.at(&name(number)).exists()));
        assert!(server.lookups.load(Relaxed) < 30);
        until("objects are given back", || server.server.load().objects == 2 + 30);
    });
}

#[test]
fn a_file_that_is_written_anew_takes_few_round_trips_and_is_seen_as_it_is() {
    in_child("a_file_that_is_written_anew_takes_few_round_trips_and_is_seen_as_it_is", || {
        let (server, a, b) = two();
        for (number, other) in [&a, &b].into_iter().enumerate() {
            assert!(other.at(&name(number)).exists());
            let mut file = fs::File::create(a.at(&name(number))).unwrap();
            let asked = trips(&server, || (0..1000).for_each(|_| file.write_all(b"x").unwrap()));
            assert!(asked < 500, "{asked}");
            assert_eq!(fs::metadata(other.at(&name(number))).unwrap().len(), 1000);
            file.write_all(b"y").unwrap();
            other.shell(&format!("printf z >>{}", name(number)));
            assert_eq!(fs::read_to_string(on_host(number)).unwrap(), "x".repeat(1000) + "yz");
        }
    });
}

#[test]
fn a_node_and_the_host_append_to_a_new_file() {
    in_child("a_node_and_the_host_append_to_a_new_file", || {
        let (_server, node, _) = two();
        fs::write(node.at(&name(401)), "").unwrap();
        node.client.settle_releases();
        for number in [400, 401] {
            let open = |path| fs::File::options().create(true).append(true).open(path).unwrap();
            let (inside, outside) = (open(node.at(&name(number))), open(on_host(number)));
            for (mut file, text) in [(&inside, b"a"), (&outside, b"b"), (&inside, b"c")] {
                file.write_all(text).unwrap();
            }
            drop(inside);
            assert_eq!(fs::read_to_string(on_host(number)).unwrap(), "abc");
        }
    });
}
