//! A container and its volume, each with three copies, lose their home during synced writes: first
//! by a reboot, then by a power cut. Another machine collects the acknowledgements.

use crate::{COMMAND, Machines, image};
use anyhow::{Context, ensure};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Records that are acknowledged before each failure.
const MIN_RECORDS: usize = 10;
/// Time for a fail-over or a resynchronisation.
const RECOVERY: Duration = Duration::from_secs(300);

pub(crate) fn home_failures(machines: &mut Machines) -> anyhow::Result<String> {
    if machines.guests.len() < 3 {
        return Ok("SKIPPED: replication needs three machines".to_owned());
    }
    machines.home(&format!(
        "dvs run -d --name ledger --copies 3 --restart always -v records:/volume {} -- sleep 100000",
        image::FLAGS
    ))?;
    let rebooted = reboot(machines).context("reboot")?;
    let cut = power_cut(machines).context("power cut")?;
    machines.home("dvs rm -f ledger && dvs volume rm records")?;
    Ok(format!("{rebooted}; {cut}"))
}

fn reboot(machines: &mut Machines) -> anyhow::Result<String> {
    let before = await_placement(machines, 0, is_healthy)?;
    let (home, client) = start_writer(machines, &before, "reboot")?;
    machines.guests[home].shut_down()?;
    machines.boot(home)?;
    let after = await_placement(machines, client, |it| is_healthy(it) && is_newer(it, &before))?;
    let records = check_records(machines, client, "reboot")?;
    check_copies(machines, client)?;
    Ok(format!("{records} records kept by {} after a reboot of {}", after["home"], before["home"]))
}

fn power_cut(machines: &mut Machines) -> anyhow::Result<String> {
    let before = await_placement(machines, 0, is_healthy)?;
    let (home, client) = start_writer(machines, &before, "cut")?;
    machines.cut(home);
    let has_moved = |it: &Value| it["home"].is_string() && it["home"] != before["home"];
    let after = await_placement(machines, client, has_moved)?;
    let records = check_records(machines, client, "cut")?;
    machines.boot(home)?;
    await_placement(machines, home, |it| is_healthy(it) && is_newer(it, &before))?;
    check_copies(machines, client)?;
    machines.all_linked()?;
    Ok(format!("{records} kept by {} after a power cut of {}", after["home"], before["home"]))
}

fn is_healthy(placement: &Value) -> bool {
    placement["state"] == "healthy" && placement["in_sync"] == 3 && placement["home"].is_string()
}

fn is_newer(placement: &Value, before: &Value) -> bool {
    placement["epoch"].as_u64() > before["epoch"].as_u64()
}

/// Waits until the container runs and both its placement and the volume's are as wanted. Returns
/// the container's.
fn await_placement(
    machines: &mut Machines,
    asked: usize,
    is_wanted: impl Fn(&Value) -> bool,
) -> anyhow::Result<Value> {
    let end = Instant::now() + RECOVERY;
    loop {
        let listed = machines.json(asked, "dvs copies ls --json")?;
        let placements = listed.as_array().context("the placements are not a list")?;
        if placements.len() == 2 && placements.iter().all(&is_wanted) {
            let running = r#"dvs inspect ledger | tee /dev/stderr | grep -q '"state": *"running"'"#;
            machines.guests[asked].until(running, RECOVERY)?;
            let container = placements.iter().find(|it| it["name"] == "ledger");
            return container.cloned().with_context(|| format!("placements: {listed}"));
        }
        ensure!(Instant::now() < end, "the copies did not recover: {listed}");
        std::thread::sleep(Duration::from_secs(2));
    }
}

/// Starts writes that last until the home fails. Returns the indexes of the home and the client.
fn start_writer(
    machines: &mut Machines,
    placement: &Value,
    round: &str,
) -> anyhow::Result<(usize, usize)> {
    let count = machines.guests.len();
    let home = (0..count).find(|index| placement["home"] == format!("n{}", index + 1));
    let home = home.with_context(|| format!("unknown home: {placement}"))?;
    let client = (home + 1) % count;
    let writer = format!("dvs exec ledger -- append {round} >/tmp/{round}.acknowledged");
    machines
        .on(client, &format!("({writer}; touch /tmp/{round}.ended) >/tmp/{round}.log 2>&1 &"))?;
    let enough = format!("grep -qx {round}-{MIN_RECORDS} /tmp/{round}.acknowledged");
    machines.guests[client].until(&format!("cat /tmp/{round}.log; {enough}"), COMMAND)?;
    machines.on(client, &format!("cat /tmp/{round}.log; test ! -e /tmp/{round}.ended"))?;
    Ok((home, client))
}

/// Checks that the layer and the volume hold every acknowledged record, and returns their number.
fn check_records(machines: &mut Machines, client: usize, round: &str) -> anyhow::Result<usize> {
    machines.guests[client].until(&format!("test -e /tmp/{round}.ended"), COMMAND)?;
    let acknowledged = machines.on(client, &format!("cat /tmp/{round}.acknowledged"))?;
    let count = acknowledged.lines().count();
    ensure!(count >= MIN_RECORDS, "too few acknowledgements: {acknowledged}");
    let found = machines.on(client, "dvs exec ledger -- grep -r . /layer /volume")?;
    let found = BTreeSet::from_iter(found.lines());
    let lost: Vec<String> = acknowledged
        .lines()
        .flat_map(|record| ["layer", "volume"].map(|dir| format!("/{dir}/{record}:{record}")))
        .filter(|line| !found.contains(line.as_str()))
        .collect();
    ensure!(lost.is_empty(), "acknowledged records are lost: {lost:?}");
    Ok(count)
}

/// Checks that all copies of the layer and the volume are equal.
fn check_copies(machines: &mut Machines, asked: usize) -> anyhow::Result<()> {
    let text = machines.on(asked, "dvs fs check ledger volume:records")?;
    let equal = text.matches("3 copies compared, 0 repaired, 0 still different").count();
    ensure!(equal == 2, "the copies differ: {text}");
    Ok(())
}
