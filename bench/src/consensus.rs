//! The replicated log beside etcd, and the cost of a daemon in small and large clusters. `consensus.sh` does the work.

use crate::figures::{Compare, Report};
use crate::{Bench, peers};
use anyhow::{Result, bail, ensure};
use dvs_api::coordination::{connect, read_frame, write_frame};
use dvs_dvk::coordination::protocol::{self, PutOptions, Reply, Request};
use dvs_tests::case::find_program;
use std::io::BufReader;
use std::path::Path;
use std::time::{Duration, Instant};

pub(crate) const PARTS: [&str; 2] = ["log", "scale"];
// `bench/peers/src/etcd.rs` has the same load.
const KEYS: u64 = 1000;
const VALUE_BYTES: usize = 256;
const DURATION: Duration = Duration::from_secs(3);
/// Each figure's key in the script's output, its title, its unit and our goal.
const FIGURES: [(&str, &str, &str, Option<&str>); 10] = [
    ("64", "time for each commit, 64 outstanding", "µs", Some("0.5 x")),
    ("1", "time for each commit, 1 outstanding", "µs", Some("1 x")),
    ("failover", "from the leader's death to the next commit", "ms", Some("0.5 x")),
    ("idle", "resident memory of an idle leader of three", "MB", Some("30 MB")),
    ("threads", "threads of an idle daemon", "threads", None),
    ("memory", "its resident memory", "MB", None),
    ("cpu", "its CPU use", "% of a core", None),
    ("start", "run true on one node", "ms", None),
    ("wide start", "run true on five nodes", "ms", None),
    ("full start", "run true on all nodes", "ms", None),
];

pub(crate) fn measure(
    bench: &Bench,
    parts: &[String],
    rounds: u32,
    report: &mut Report,
) -> Result<()> {
    let Some(peers) = peers::program("consensus", report) else { return Ok(()) };
    if dvs_sys::process::effective_ids().0 != 0
        || ["etcd", "curl", "jq"].iter().any(|it| find_program(it).is_none())
    {
        report.note("consensus is skipped: it needs root, etcd, curl and jq.".to_owned());
        return Ok(());
    }
    let folder = tempfile::tempdir_in(bench.dvs.folder())?;
    let mut command = bench.dvs.native("unshare");
    command.args([
        "--net",
        "--pid",
        "--mount-proc",
        "--kill-child",
        "bash",
        "-c",
        include_str!("consensus.sh"),
    ]);
    command
        .arg(bench.dvs.binary())
        .arg(std::env::current_exe()?)
        .arg(peers)
        .arg(rounds.to_string());
    command
        .arg(if parts.is_empty() { PARTS.join(" ") } else { parts.join(" ") })
        .current_dir(&folder);
    let output = bench.pinned(command).output()?;
    ensure!(
        output.status.success(),
        "measuring failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    crate::scenario::tabulate(
        &String::from_utf8_lossy(&output.stdout),
        &FIGURES,
        "dvs",
        Compare::Ratio,
        report,
    )
}

/// Prints the microseconds for each put. With victims, kills them and prints the milliseconds until the next commit.
pub(crate) fn load(node: &Path, outstanding: u64, victims: &[i32]) -> Result<()> {
    let stream = connect(node, None)?;
    let mut replies = BufReader::new(&stream);
    let send = |number: u64| {
        let put = Request::Put(
            format!("key{:05}", number % KEYS),
            vec![7; VALUE_BYTES],
            PutOptions::default(),
        );
        anyhow::Ok(write_frame(&stream, number, &postcard::to_stdvec(&put)?)?)
    };
    let mut receive =
        || match postcard::from_bytes::<protocol::Result<Reply>>(&read_frame(&mut replies)?.1)?? {
            Reply::Number(_) => Ok(()),
            other => bail!("unexpected reply: {other:?}"),
        };
    send(0).and_then(|()| receive())?;
    victims.iter().try_for_each(|pid| dvs_sys::process::kill(*pid, libc::SIGKILL))?;
    let (start, mut sent) = (Instant::now(), outstanding);
    (0..outstanding).try_for_each(send)?;
    while victims.is_empty() && start.elapsed() < DURATION {
        receive().and_then(|()| send(sent))?;
        sent += 1;
    }
    (0..outstanding).try_for_each(|_| receive())?;
    println!(
        "{}",
        start.elapsed().as_secs_f64() * if victims.is_empty() { 1e6 / sent as f64 } else { 1e3 }
    );
    Ok(())
}
