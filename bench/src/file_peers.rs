//! The file tree between two hosts, beside sshfs and GlusterFS with two replicas. `file_peers.sh` does the work.

use crate::Bench;
use crate::figures::{Compare, Report, series_of};
use crate::programs::measurer;
use anyhow::ensure;

const SCRIPT: &str = concat!(crate::hosts_script!(), include_str!("file_peers.sh"));
/// What is measured: its key in the script's output, and its title.
const FIGURES: [(&str, &str); 9] = [
    ("unpack", "tar xf of 500 small files on another host"),
    ("stat", "stat of each by its name; for dvs the first time in its container"),
    ("first", "grep -r of them; for dvs the first time in its container"),
    ("read", "grep -r of them, warm"),
    ("search", "a search for 100 headers in 20 directories, again after 2 s"),
    ("remove", "rm -r of them"),
    ("rewrite", "a file written anew in 2,000 pieces"),
    ("filter", "sed <in >out of 7 MB; for dvs its shell is on the first host"),
    ("write", "64 MB written and synced"),
];

pub(crate) fn measure(
    bench: &Bench,
    rounds: u32,
    delay: u32,
    report: &mut Report,
) -> anyhow::Result<()> {
    report.note("Other hosts need root; sshfs and GlusterFS (glusterfs-server) are measured where installed.");
    if dvs_sys::process::effective_ids().0 != 0 {
        return Ok(());
    }
    let mut command = bench.dvs.native("unshare");
    command.args(["--net", "--pid", "--mount-proc", "--kill-child", "bash", "-c", SCRIPT]);
    command
        .arg(bench.dvs.binary())
        .args([rounds, delay].map(|it| it.to_string()))
        .current_dir(measurer(bench)?);
    let output = bench.pinned(command).output()?;
    ensure!(
        output.status.success(),
        "measuring failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    for (figure, title) in FIGURES {
        let ways = series_of(&String::from_utf8_lossy(&output.stdout), figure, |_| None)?;
        report.group(title, "ms", Compare::Ratio, ways);
    }
    Ok(())
}
