//! The cases, in one container over all machines: with the first of them as its home, and with this computer.

use crate::Machines;
use anyhow::{Context, ensure};
use dvs_tests::vm::Answer;
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Time for all cases.
const CASES: Duration = Duration::from_secs(3000);
/// Emulation is so slow that the heaviest cases use up their time natively, too.
const SLOWDOWN: u32 = 4;

pub(crate) fn from_machine(machines: &mut Machines) -> anyhow::Result<String> {
    let command = command(machines, "/dvs", "/run/dvs", machines.guests.len());
    judge(&machines.guests.first_mut().context("no home")?.run(&command, CASES)?)
}

pub(crate) fn from_host(machines: &mut Machines) -> anyhow::Result<String> {
    let token = machines.home("dvs node token")?;
    let number = machines.guests.len() + 1;
    let [_, port, ..] = machines.hub.card(number);
    let files = machines.options.files.display().to_string();
    let run = machines.folder.path().join("run").display().to_string();
    let mut host = Command::new("timeout")
        .args(["-s", "KILL", &CASES.as_secs().to_string()])
        .args(["unshare", "--net", "--pid", "--mount-proc", "--kill-child"])
        .args(["bash", "-c", include_str!("host.sh"), &format!("{files}/dvs"), &port])
        .args([format!("10.78.0.{number}"), command(machines, &files, &run, number)])
        .arg(number.to_string())
        .env("DVS_RUN_DIR", &run)
        .env("DVS_STATE_DIR", machines.folder.path().join("state"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    host.stdin.take().context("no pipe")?.write_all(token.as_bytes())?;
    let ended = host.wait_with_output()?;
    let removed = machines.home(&format!("dvs node rm n{number}"));
    let text = String::from_utf8_lossy(&[ended.stderr, ended.stdout].concat()).into_owned();
    let said = judge(&Answer { status: ended.status.code().unwrap_or(-1), text })?;
    removed.map(|_| said)
}

fn command(machines: &Machines, files: &str, run: &str, nodes: usize) -> String {
    let kinds: String =
        machines.options.kinds.iter().map(|kind| format!(" --filter {kind}")).collect();
    format!(
        "'{files}/dvs-cases' --cases '{files}/cases' --dvs '{files}/dvs' --running '{run}' --nodes {nodes} \
         --shared --json --slowdown {SLOWDOWN} --shard 1/{}{kinds}",
        machines.options.every,
    )
}

fn judge(said: &Answer) -> anyhow::Result<String> {
    let notable: Vec<&str> = said.text.lines().filter(|line| !line.contains(r#""same""#)).collect();
    ensure!(said.status == 0 && !said.text.contains("DIFFERS"), "{}", notable.join("\n"));
    let sums: serde_json::Value =
        serde_json::from_str(said.text.lines().last().context("no sums")?)?;
    let placed = sums["placed_by_statistics"].as_u64().unwrap_or(0);
    let stayed = sums["stayed"].as_object().into_iter().flatten();
    let stayed: u64 = stayed
        .filter(|(why, _)| !why.contains("first program"))
        .filter_map(|(_, count)| count.as_u64())
        .sum();
    ensure!(placed > 4 * stayed, "{placed} programs were placed, {stayed} stayed: {sums}");
    Ok(format!(
        "{} cases ({} known differences, {} skipped), {placed} programs placed, {stayed} stayed",
        sums["passed"], sums["known"], sums["skipped"]
    ))
}
