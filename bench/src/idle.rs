//! What daemons and containers cost in which nothing happens: CPU time, and memory.
//!
//! Memory is the proportional set size (proc_pid_smaps(5)): a page that several processes share counts
//! once in all.

use crate::Bench;
use crate::figures::{Compare, Report, Series};
use anyhow::{Context, ensure};
use std::process::Stdio;
use std::time::{Duration, Instant};

/// Kernel clock ticks a second in `/proc/PID/stat` (always 100 for user space).
const TICKS: f64 = 100.0;
/// Until nothing happens any more after a start.
const SETTLING: Duration = Duration::from_secs(2);
/// Containers that a command follows, and so have shims.
const FOLLOWED: u32 = 20;
/// How long 100 containers are looked at.
const OBSERVED: Duration = Duration::from_secs(10);

pub(crate) fn measure(bench: &Bench, seconds: u64, report: &mut Report) -> anyhow::Result<()> {
    let folder = bench.dvs.own_folder("work")?;
    let dvs = |words: &[&str]| -> anyhow::Result<String> {
        let output = bench.dvs.dvs().args(words).output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "dvs {}: {errors}", words.join(" "));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    };
    dvs(&["node", "start", "--count", "3"])?;
    let mut holder = bench
        .dvs
        .dvs()
        .args(["run", "--nodes", "3", "--", "sh", "-c", "echo up; exec sleep 86400"])
        .current_dir(&folder)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut up = [0u8; 3];
    if let Some(stdout) = &mut holder.stdout {
        std::io::Read::read_exact(stdout, &mut up)?;
    }
    let list: serde_json::Value = serde_json::from_str(&dvs(&["node", "ls", "--json"])?)?;
    let pids: Vec<u64> =
        list.as_array().into_iter().flatten().filter_map(|node| node["pid"].as_u64()).collect();
    ensure!(pids.len() == 3, "three daemons expected, not {}", pids.len());
    std::thread::sleep(Duration::from_secs(2));
    // With their shims and keepers.
    let cpu = |pid| family(pid).into_iter().map(cpu).sum::<f64>();
    let before: Vec<f64> = pids.iter().map(|pid| cpu(*pid)).collect();
    let started = Instant::now();
    std::thread::sleep(Duration::from_secs(seconds));
    let elapsed = started.elapsed().as_secs_f64();
    let shares = pids.iter().zip(before).map(|(pid, before)| (cpu(*pid) - before) / elapsed);
    let shares = Series(shares.map(|share| 100.0 * share).collect());
    let pid = i32::try_from(holder.id())?;
    dvs_sys::process::kill(pid, libc::SIGTERM)?;
    holder.wait()?;
    dvs(&["node", "stop", "--all", "--force"])?;
    let lines = vec![("each of three nodes".to_owned(), shares, Some("below 0.2"))];
    report.group("an idle node that holds a container, % of a core", "%", Compare::Ratio, lines);
    Ok(())
}

/// Memory of a daemon with its spare shim, and of each of so many containers in which a program sleeps: everything that
/// the daemon and its descendants have more than without them, that program included.
pub(crate) fn containers(bench: &Bench, count: u32, report: &mut Report) -> anyhow::Result<()> {
    let folder = bench.dvs.own_folder("work")?;
    let dvs = |words: &[&str]| -> anyhow::Result<String> {
        let output = bench.dvs.dvs().args(words).current_dir(&folder).output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "dvs {}: {errors}", words.join(" "));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    };
    dvs(&["node", "start"])?;
    let mut followers = Vec::new();
    let measured = (|| {
        let list: serde_json::Value = serde_json::from_str(&dvs(&["node", "ls", "--json"])?)?;
        let pid = list[0]["pid"].as_u64().context("a daemon without a pid")?;
        // Until the next container is prepared.
        std::thread::sleep(SETTLING);
        let alone = memory(&family(pid));
        let started = Instant::now();
        for _ in 0..count {
            dvs(&["run", "-d", "--", "sleep", "86400"])?;
        }
        let took = started.elapsed().as_secs_f64() * 1e3 / f64::from(count);
        std::thread::sleep(SETTLING);
        let each = (memory(&family(pid)) - alone) / f64::from(count);
        let (used, since) = (cpu(pid), Instant::now());
        std::thread::sleep(OBSERVED);
        let share = 100.0 * (cpu(pid) - used) / since.elapsed().as_secs_f64();
        let before = memory(&family(pid));
        for _ in 0..FOLLOWED {
            let mut command = bench.dvs.dvs();
            command.args(["run", "--", "sleep", "86400"]).current_dir(&folder);
            followers.push(command.stdin(Stdio::null()).stderr(Stdio::null()).spawn()?);
        }
        std::thread::sleep(2 * SETTLING);
        let running = dvs(&["ls", "-q"])?.lines().count();
        ensure!(running == (count + FOLLOWED) as usize, "only {running} containers run");
        let followed = (memory(&family(pid)) - before) / f64::from(FOLLOWED);
        anyhow::Ok([alone, each, followed, took, share])
    })();
    dvs(&["node", "stop", "--all", "--force"])?;
    followers.iter_mut().try_for_each(|follower| follower.wait().map(drop))?;
    let [alone, each, followed, took, share] = measured?;
    let one = |value: f64| Series(vec![value]);
    let lines = vec![
        ("a daemon without containers".to_owned(), one(alone), Some("30")),
        (format!("each of {count} detached containers"), one(each), Some("3")),
        (format!("each of {FOLLOWED} with a shim"), one(followed), Some("3")),
    ];
    report.group("memory of what is idle", "MB", Compare::Ratio, lines);
    let lines = vec![("a daemon".to_owned(), one(share), Some("below 0.2"))];
    let title = format!("CPU time with {count} idle containers, % of a core");
    report.group(&title, "%", Compare::Ratio, lines);
    report.note(format!("each of the {count} was started within {took:.0} ms"));
    Ok(())
}

/// A process and all that descend from it.
fn family(pid: u64) -> Vec<u64> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u64>().ok());
    let parents: Vec<(u64, u64)> = pids.filter_map(|pid| Some((pid, stat(pid, 1)?))).collect();
    let mut family = vec![pid];
    let mut index = 0;
    while let Some(parent) = family.get(index).copied() {
        index += 1;
        family.extend(parents.iter().filter(|(_, of)| *of == parent).map(|(pid, _)| *pid));
    }
    family
}

/// Their memory, MB.
fn memory(pids: &[u64]) -> f64 {
    let of = |pid: &u64| {
        let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
        let line = text.lines().find_map(|line| line.strip_prefix("Pss:"))?;
        line.split_whitespace().next()?.parse::<f64>().ok()
    };
    pids.iter().filter_map(of).sum::<f64>() / 1024.0
}

/// A number of `/proc/PID/stat`, counted from the one after the name.
fn stat<T: std::str::FromStr>(pid: u64, at: usize) -> Option<T> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    text.rsplit_once(')')?.1.split_whitespace().nth(at)?.parse().ok()
}

/// Seconds of CPU that a process has used.
fn cpu(pid: u64) -> f64 {
    let times = stat::<f64>(pid, 11).zip(stat::<f64>(pid, 12));
    times.map_or(f64::NAN, |(user, system)| (user + system) / TICKS)
}
