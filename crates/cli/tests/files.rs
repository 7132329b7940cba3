//! The tree as a container has it mounted.

mod world;

use world::World;

const SPREAD: [&str; 4] = ["--nodes", "3", "--place", "spread"];

#[test]
fn changes_of_the_root_directory_are_seen_on_every_node() {
    needs_containers!();
    let world = World::new();
    let script = "for mode in 751 755 751; do
            touch /tmp/f; ls /f; mv /tmp/f /f; ls /f; rm /f; chmod $mode /; stat -c %a /
        done 2>/dev/null; test -e /.dvs-root || echo hidden";
    let ran = world.run(&[&SPREAD[..], &["--", "sh", "-c", script]].concat());
    assert_eq!(ran.good(), "/f\n751\n/f\n755\n/f\n751\nhidden\n");
    world.nothing_left();
}
