//! Daemons are killed and restarted on every kernel, under both ways to outlive them: one build spans all machines and
//! has shims; then each machine has one of its own, which the next daemon takes over by its journal.

use super::Guest;
use crate::crashes::{REBUILD, is_whole};
use anyhow::{Context, ensure};
use std::time::Duration;

/// Time for one command in a machine.
const COMMAND: Duration = Duration::from_secs(600);
/// Kills of each machine's daemon, under each of the two ways.
const CRASHES: u32 = 50;
/// Restarts of each machine's node.
const RESTARTS: u32 = 1;
/// Kills the daemon as soon as one answers.
const CRASH: &str = "dvs ls >/dev/null && kill -9 $(cut -d' ' -f2 /run/dvs/nodes/*/number)";
/// What is said on machines whose clocks differ.
const WARNINGS: [&str; 2] = ["s in the future", "Clock skew detected"];

/// See the module; the machines are a cluster, the home first. What was seen.
///
/// # Errors
/// When a build fails, or a command does.
pub fn restarts(guests: &mut [Guest]) -> anyhow::Result<String> {
    let nodes = guests.len();
    let lines = REBUILD.lines().map(|line| format!("'{}'", line.replace('\'', r"'\''")));
    let write = format!(r"printf '%s\n' {} >rebuild", lines.collect::<Vec<_>>().join(" "));
    let enter = |name: &str| format!("mkdir /root/{name} && cd /root/{name} && {write}");
    let begun = "until [ -e main.c -o -e status ]; do sleep 1; done";
    let wide = format!(
        "dvs run --nodes {nodes} --place spread -- sh rebuild 1 >out 2>&1; echo $? >status"
    );
    let home = guests.first_mut().context("no home")?;
    run(home, &format!("{}; ({wide}) >/dev/null 2>&1 & {begun}", enter("wide")))?;
    disturb(guests)?;
    let home = guests.first_mut().context("no home")?;
    let wide = finish(home, "wide", "until [ -s status ]; do sleep 1; done; cat status out")?;
    for guest in guests.iter_mut() {
        let own = "dvs run -d --nodes 1 --name own -- sh rebuild 1";
        run(guest, &format!("{} && {own} && {begun}", enter("own")))?;
    }
    disturb(guests)?;
    let mut builds = 0;
    for guest in guests.iter_mut() {
        builds += finish(guest, "own", "dvs wait own && dvs logs own && dvs rm own >/dev/null")?;
    }
    let home = guests.first_mut().context("no home")?;
    run(home, &format!("cd /root && dvs run --nodes {nodes} -- true"))?;
    Ok(format!(
        "{CRASHES} crashes and {RESTARTS} restart on each kernel under {wide} builds over all, and again under {builds} on one"
    ))
}

fn disturb(guests: &mut [Guest]) -> anyhow::Result<()> {
    for (times, command) in [(CRASHES, CRASH), (RESTARTS, "dvs node restart --all")] {
        for _ in 0..times {
            guests
                .iter_mut()
                .try_for_each(|guest| run(guest, &format!("sleep 0.3; {command}")).map(drop))?;
        }
    }
    Ok(())
}

fn run(guest: &mut Guest, command: &str) -> anyhow::Result<String> {
    guest.run(command, COMMAND)?.good().with_context(|| command.to_owned())
}

/// Ends the builds in a folder; `show` prints their status and output. How many there were.
fn finish(guest: &mut Guest, name: &str, show: &str) -> anyhow::Result<usize> {
    let text = run(guest, &format!("cd /root/{name} && touch stop && {show}"))?;
    let expected = |line: &str| WARNINGS.iter().any(|warning| line.contains(warning));
    let text: String = text.split_inclusive('\n').filter(|line| !expected(line)).collect();
    ensure!(text.strip_prefix("0\n").is_some_and(is_whole), "status and output of {name}: {text}");
    Ok(text.lines().count() - 1)
}
