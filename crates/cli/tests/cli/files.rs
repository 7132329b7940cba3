//! The tree as a container has it mounted.

use crate::world::World;
use std::os::unix::fs::PermissionsExt;

const SPREAD: [&str; 4] = ["--nodes", "3", "--place", "spread"];

#[test]
fn changes_of_the_root_directory_are_seen_on_every_node() {
    needs_containers!();
    let world = World::with_file_server();
    let script = "for mode in 751 755 751; do
            touch /tmp/f; ls /f; mv /tmp/f /f; ls /f; rm /f; chmod $mode /; stat -c %a /
        done 2>/dev/null; test -e /.dvs-root || echo hidden";
    let ran = world.run(&[&SPREAD[..], &["--", "sh", "-c", script]].concat());
    assert_eq!(ran.good(), "/f\n751\n/f\n755\n/f\n751\nhidden\n");
    world.nothing_left();
}

/// Uses the folders `$1` and `$2`, which are one, in turns.
const BOTH_WAYS: &str = r#"for i in 1 2 3; do
    ls $2/f; echo $i >$1/f; cat $2/f; echo more >>$1/f; wc -l <$2/f
    flock $1/f flock -n $2/f true || echo locked; rm $1/f
done 2>/dev/null; touch $2/w 2>/dev/null && rm $1/w || echo read-only"#;

#[test]
fn a_folder_that_is_shared_twice_is_one() {
    needs_containers!();
    let world = World::with_file_server();
    let above = world.work().with_file_name("above");
    let project = above.join("project");
    std::fs::create_dir_all(project.join("inner")).unwrap();
    for (volume, ways, end) in [
        (".:/other", [".", "/other"], ""),
        (".:/other:ro", [".", "/other"], "read-only\n"),
        ("..:/other", ["/other/project", "."], ""),
        ("..:/other:ro", [".", "/other/project"], "read-only\n"),
        ("./inner:/other", ["/other", "inner"], ""),
    ] {
        for nodes in [&[][..], &SPREAD] {
            let program = ["-v", volume, "--", "sh", "-c", BOTH_WAYS, "sh"];
            let mut command = world.dvs(&[&["run"], nodes, &program, &ways].concat());
            command.current_dir(&project);
            let rounds = "1\n2\nlocked\n2\n2\nlocked\n3\n2\nlocked\n";
            assert_eq!(
                crate::world::finish(command).good(),
                rounds.to_owned() + end,
                "{volume} {nodes:?}"
            );
        }
    }
    world.nothing_left();
}

#[test]
fn a_file_and_a_volume_keep_their_places_in_what_is_shared_twice() {
    needs_containers!();
    let world = World::with_file_server();
    std::fs::write(world.work().join("f"), "old\n").unwrap();
    let volumes = ["-v", ".:/src", "-v", "cache:/src/cache", "-v", "./f:/etc/f:ro"];
    let script =
        "cat /etc/f; echo newer >/src/f; cat /etc/f; touch /src/cache/x; ls cache /src/cache";
    let ran = world.run(&[&SPREAD[..], &volumes, &["--", "sh", "-c", script]].concat());
    assert_eq!(ran.good(), "old\nnewer\n/src/cache:\nx\n\ncache:\n");
    world.output(&["volume", "rm", "cache"]).good();
    world.nothing_left();
}

#[test]
fn a_share_within_one_that_cannot_be_entered_is_shown_with_a_warning() {
    needs_containers!();
    if dvs_sys::process::effective_ids().0 != 0 {
        return println!("SKIPPED: giving a folder away needs root");
    }
    let world = World::with_file_server();
    let closed = world.work().with_file_name("closed");
    std::fs::create_dir_all(closed.join("inner/there")).unwrap();
    // Its owner has no id in the container.
    std::os::unix::fs::chown(&closed, Some(70_000), None).unwrap();
    std::fs::set_permissions(&closed, std::fs::Permissions::from_mode(0o700)).unwrap();
    let ran = world.run(&["-v", "../closed:/a", "-v", "../closed/inner:/b", "--", "ls", "/b"]);
    assert!(ran.out == "there\n" && ran.err.contains("/a/inner: Permission denied"), "{ran:?}");
    world.nothing_left();
}

#[test]
fn what_the_host_adds_is_soon_listed_however_often_the_folder_was_before() {
    needs_containers!();
    let world = World::with_file_server();
    std::fs::write(world.work().join("old"), "").unwrap();
    for (round, sharing) in ["--isolated", "--place=home"].into_iter().enumerate() {
        // Leases of names are over after a second, unless they are recalled.
        let script = format!(
            "for i in 1 2 3 4 5; do : *; done; echo up; read x; sleep 2; for name in *; do [ $name = new-{round} ] && echo listed; done; :"
        );
        let mut command = world.dvs(&["run", sharing, "sh", "-c", &script]);
        let piped = std::process::Stdio::piped;
        let mut child = command.stdin(piped()).stdout(piped()).stderr(piped()).spawn().unwrap();
        crate::world::read_until(child.stdout.as_mut().unwrap(), "up\n");
        std::fs::write(world.work().join(format!("new-{round}")), "").unwrap();
        drop(child.stdin.take());
        assert_eq!(crate::world::wait(child).good(), "listed\n", "{sharing}");
    }
    world.nothing_left();
}

mod cluster {
    #[test]
    fn every_way_to_sync_or_append_is_honoured() {
        crate::world::scenario::scenario(&["../storage/flags"]);
    }
}

/// A thousand lock waiters need the whole machine to finish within a command's time limit.
mod alone {
    use super::*;

    #[test]
    fn an_unlock_gets_through_however_many_wait() {
        needs_containers!();
        let world = World::with_file_server();
        let script = r#"ulimit -n 2048; python3 -c 'import errno, fcntl, queue, threading
held, ends = open("lock", "w"), queue.Queue()
fcntl.flock(held, fcntl.LOCK_EX)
def wait(file):
    with file:
        try: ends.put(fcntl.flock(file, fcntl.LOCK_EX))
        except OSError as error: ends.put(errno.errorcode[error.errno])
for file in [open("lock") for _ in range(1025)]: threading.Thread(target=wait, args=[file]).start()
print(ends.get())
held.close()
print({ends.get() for _ in range(1024)})'; exit"#;
        let ran = world.run(&[&SPREAD[..], &["--", "sh", "-c", script]].concat());
        assert_eq!(ran.good(), "ENOLCK\n{None}\n");
        world.nothing_left();
    }
}
