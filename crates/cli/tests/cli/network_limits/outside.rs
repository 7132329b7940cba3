//! An outside that is slow, silent or broken: each test is the function of its name in `outside.py`.

use super::with_scripts;
use crate::world::finish;
use std::process::Command;

fn run(name: &str) {
    let Some(world) = with_scripts() else { return };
    if let Some(why) = crate::world::net::missing() {
        return println!("SKIPPED: {why}");
    }
    let (ours, mut command) = (world.dvs(&[]), Command::new("unshare"));
    command.args(["--net", "--mount", "python3", "outside.py", name]).current_dir(world.work());
    command.envs(ours.get_envs().filter_map(|(name, value)| Some((name, value?))));
    command.env("DVS", ours.get_program());
    finish(command).good();
    world.nothing_left();
}

macro_rules! tests {
    ($($name:ident,)*) => {
        $(#[test] fn $name() { run(stringify!($name)); })*
    };
}

tests! {
    what_was_sent_before_the_end_arrives,
    a_reader_that_stalls_is_reset,
    a_reset_between_neighbours_is_one,
    silent_hosts_keep_nobody_from_others,
    a_port_that_does_not_accept_holds_up_no_other,
    the_next_resolver_is_asked,
    datagrams_are_answered_from_the_address_asked,
}

/// TCP guarantees nothing for data that precedes a reset. Under CPU load, the reset can overtake it.
mod alone {
    use super::*;

    tests! { an_answer_comes_before_the_reset, }
}
