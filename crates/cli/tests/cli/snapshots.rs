//! Snapshots of running containers, their clones, and damage of the disk as a user meets it.

use crate::world::cluster::Cluster;
use crate::world::eventually;
use std::fs::File;
use std::os::unix::fs::FileExt;

/// At every moment `a` has as many lines as `b`, or one more.
const COUNTING: &str = "rm /etc/issue; cd /srv; while :; do /bin/echo >>a; /bin/echo >>b; done";

#[test]
fn a_file_that_the_disk_has_spoilt_cannot_be_read_and_is_named() {
    needs_containers!();
    let cluster = Cluster::new("1");
    cluster.good(&["run", "-d", "--name", "db", "sh", "-c", "echo precious >/srv/data"]);
    cluster.good(&["wait", "db"]);
    cluster.good(&["snapshot", "create", "db", "then"]);
    let path = cluster.0.state_folder().join("snapshots/then/root/srv/data");
    let file = File::options().write(true).open(path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"P", 0).and_then(|()| file.set_modified(modified)).unwrap();

    cluster.good(&["run", "-d", "--name", "copy", "--image", "snapshot:then", "sleep", "600"]);
    let read = cluster.0.output(&["exec", "copy", "cat", "/srv/data"]);
    assert!(read.out.is_empty() && read.err.contains("Input/output error"), "{read:?}");
    let check = cluster.0.output(&["fs", "check", "copy"]);
    assert!(check.out.contains("/srv/data: its content is damaged"), "{check:?}");
    cluster.good(&["rm", "-f", "db", "copy"]);
    cluster.good(&["snapshot", "rm", "then"]);
    cluster.end();
}

#[test]
fn a_user_that_was_added_inside_is_known_there_and_in_a_clone() {
    needs_containers!();
    let cluster = Cluster::new("1");
    cluster.good(&["run", "-d", "--name", "db", "sleep", "600"]);
    cluster.good(&["exec", "db", "sh", "-c", "echo added:x:0:0::/srv: >>/etc/passwd"]);
    cluster.good(&["exec", "-u", "added", "db", "true"]);
    cluster.good(&["snapshot", "create", "db", "then"]);
    cluster.good(&["run", "-u", "added", "--image", "snapshot:then", "true"]);
    cluster.0.output(&["run", "-u", "added", "true"]).complains(125, &["no user"]);
    cluster.good(&["rm", "-f", "db"]);
    cluster.good(&["snapshot", "rm", "then"]);
    cluster.end();
}

#[test]
fn a_service_that_exists_does_without_its_snapshot() {
    needs_containers!();
    let cluster = Cluster::new("1");
    cluster.good(&["run", "-d", "--name", "db", "sh", "-c", "echo kept >/srv/data"]);
    cluster.good(&["wait", "db"]);
    cluster.good(&["snapshot", "create", "db", "then"]);
    let file = "services:\n  copy:\n    container_name: copy\n    image: snapshot:then\n    command: cat /srv/data\n";
    std::fs::write(cluster.0.work().join("compose.yaml"), file).unwrap();
    let up = || {
        cluster.good(&["up"]);
        cluster.good(&["wait", "copy"]);
    };
    up();
    cluster.good(&["snapshot", "rm", "then"]);
    up();
    cluster.0.output(&["up", "--force-recreate"]).complains(125, &["snapshot ls"]);
    assert_eq!(cluster.good(&["logs", "copy"]), "kept\nkept\n");
    cluster.good(&["rm", "db", "copy"]);
    cluster.end();
}

#[test]
fn layers_are_seen_on_all_nodes_and_stay_below_a_snapshot() {
    needs_containers!();
    let cluster = Cluster::new("3");
    for (name, content) in [
        ("low/usr/share/layered", "low "),
        ("low/opt/only-low", "only "),
        ("low/etc/passwd", "root:x:0:0::/of-the-layer:/bin/sh\n"),
        ("high/usr/share/layered", "high "),
        ("high/usr/bin/.wh.tac", ""),
    ] {
        let path = cluster.0.work().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }
    let layers = ["run", "--place=spread", "--layer=low", "--layer=high"];
    let look = "cat /usr/share/layered /opt/only-low; ls /usr/bin | grep -c 'tac$'; echo $HOME";
    let seen = cluster.good(&[&layers[..], &["sh", "-c", look]].concat());
    assert_eq!(seen, "high only 0\n/of-the-layer\n");
    let change = "printf 'changed ' >>/usr/share/layered";
    cluster.good(&[&layers[..], &["-d", "--name=db", "sh", "-c", change]].concat());
    cluster.good(&["wait", "db"]);
    cluster.good(&["fs", "check", "db"]);
    cluster.good(&["snapshot", "create", "db", "then"]);
    let seen = cluster.good(&["run", "--image=snapshot:then", "sh", "-c", look]);
    assert_eq!(seen, "high changed only 0\n/of-the-layer\n");
    cluster.good(&["rm", "db"]);
    cluster.good(&["snapshot", "rm", "then"]);
    cluster.end();
}

mod smoke {
    use super::*;

    #[test]
    fn a_clone_has_the_files_of_one_moment() {
        needs_containers!();
        let cluster = Cluster::new("2");
        for nodes in ["1", "2"] {
            let run = |words: &[&str]| {
                cluster.good(&[&["run", "--nodes", nodes, "--place", "spread"], words].concat())
            };
            let grows = |lines: usize| {
                eventually("it counts", || {
                    cluster.0.output(&["exec", "db", "cat", "/srv/b"]).out.len() > lines
                });
            };
            run(&["-d", "--name", "db", "sh", "-c", COUNTING]);
            grows(3);
            cluster.good(&["snapshot", "create", "db", "then"]);
            cluster.0.output(&["snapshot", "create", "db", "then"]).complains(125, &["exists"]);
            let [a, b] = ["/srv/a", "/srv/b"]
                .map(|file| run(&["--image", "snapshot:then", "cat", file]).len());
            assert!(b > 3 && (a == b || a == b + 1), "{a} and {b}");
            grows(a);
            cluster.good(&["rm", "-f", "db"]);

            let script = "test ! -e /etc/issue && echo >>/srv/b && wc -l </srv/b";
            run(&[
                "-d",
                "--name",
                "copy",
                "--isolated",
                "--image",
                "snapshot:then",
                "sh",
                "-c",
                script,
            ]);
            cluster.good(&["wait", "copy"]);
            cluster.good(&["snapshot", "rm", "then"]);
            cluster.good(&["start", "copy"]);
            cluster.good(&["wait", "copy"]);
            assert_eq!(cluster.good(&["logs", "copy"]), format!("{}\n{}\n", b + 1, b + 2));
            cluster.good(&["fs", "check", "copy"]);
            cluster.good(&["rm", "copy"]);
        }
        cluster
            .0
            .output(&["run", "--image", "snapshot:then", "true"])
            .complains(125, &["snapshot ls"]);
        cluster.end();
    }
}
