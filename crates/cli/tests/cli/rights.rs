//! What a kernel refuses a program is not done for it by placement or a trapped call. The attempts are in `rights.py`.

use crate::world::World;

#[test]
fn other_nodes_give_no_rights() {
    needs_python!();
    if dvs_sys::process::effective_ids().0 != 0 {
        return println!("SKIPPED: several users in a container need root");
    }
    let world = World::new();
    let ran = world.run(&[
        "--nodes=2",
        "--place=spread",
        "--",
        "python3",
        "-uc",
        include_str!("rights.py"),
    ]);
    assert_eq!(ran.good(), "");
    world.nothing_left();
}
