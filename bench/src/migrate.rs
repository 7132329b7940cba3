//! Live migration between two hosts, beside CRIU and a bare copy. `migrate.sh` does the work.

use crate::Bench;
use crate::figures::{Compare, Report, series_of};
use anyhow::ensure;

const SCRIPT: &str = concat!(crate::hosts_script!(), include_str!("migrate.sh"));
/// The sizes of the moved process, in MB.
pub(crate) const SIZES: [u32; 3] = [16, 256, 2560];
/// Each figure's key in the script's output, its title and its unit.
const FIGURES: [(&str, &str, &str); 3] = [
    ("stall", "longest stall that the program sees", "ms"),
    ("total", "the whole move", "ms"),
    ("memory", "rise of the peak memory of our own processes", "MB"),
];

pub(crate) fn measure(
    bench: &Bench,
    rounds: u32,
    sizes: &[u32],
    report: &mut Report,
) -> anyhow::Result<()> {
    report.note("Migration between hosts needs root. CRIU is measured if it is in PATH, and so is $DVS_MOVER PID.");
    if dvs_sys::process::effective_ids().0 != 0 {
        return Ok(());
    }
    let folder = bench.dvs.own_folder("work")?;
    std::fs::write(folder.join("migrate.c"), include_str!("migrate.c"))?;
    let mut command = bench.dvs.native("unshare");
    command.args(["--net", "--pid", "--mount-proc", "--kill-child", "bash", "-c", SCRIPT]);
    command.arg(bench.dvs.binary()).arg(rounds.to_string()).args(sizes.iter().map(u32::to_string));
    command.envs(["PATH", "DVS_MOVER"].iter().filter_map(|it| Some((it, std::env::var_os(it)?))));
    command.current_dir(folder);
    let output = bench.pinned(command).output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "measuring failed: {errors}");
    let text = String::from_utf8_lossy(&output.stdout);
    for (figure, title, unit) in FIGURES {
        for size in sizes {
            let ways = series_of(&text, &format!("{figure} {size}"), |_| None)?;
            report.group(&format!("{title}, {size} MB"), unit, Compare::Ratio, ways);
        }
    }
    Ok(())
}
