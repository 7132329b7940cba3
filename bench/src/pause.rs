//! How long a program waits when its daemon crashes or is replaced.

use crate::Bench;
use crate::figures::{Compare, Report, Series};
use anyhow::{Context, ensure};
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Duration;

/// Makes and removes a file until its input ends; then says the longest time that this took, in milliseconds.
const PROBE: &str = "
import os, select, time
longest, last = 0, time.monotonic()
print(flush=True)
while not select.select([0], [], [], 0)[0]:
    os.close(os.open('/tmp/probe', os.O_CREAT)); os.unlink('/tmp/probe')
    now = time.monotonic(); longest, last = max(longest, now - last), now
print(longest * 1000)";
/// Time after each event: a guard is slow to follow a daemon that has not lived for long.
const CALM: Duration = Duration::from_millis(300);

/// What happens, as a line of shell; `$0` is dvs.
const EVENTS: [(&str, &str); 3] = [
    ("nothing happens", "true"),
    ("kill -9 of the daemon", r#"kill -9 $(cut -d' ' -f2 "$DVS_RUN_DIR/nodes/n1/number")"#),
    ("dvs node restart", r#""$0" node restart n1"#),
];

pub(crate) fn measure(bench: &Bench, rounds: u32, report: &mut Report) -> anyhow::Result<()> {
    shell(bench, r#""$0" node start --count 2"#)?;
    let outcome =
        [("1", "one node"), ("2", "two nodes")].into_iter().try_for_each(|(nodes, of)| {
            shell(bench, &format!(r#""$0" run -d --name box --nodes {nodes} sleep 86400"#))?;
            let mut lines = EVENTS.map(|(name, _)| (name.to_owned(), Series::default(), None));
            for _ in 0..rounds {
                for ((_, event), (_, series, _)) in EVENTS.iter().zip(&mut lines) {
                    series.0.push(longest_wait(bench, event)?);
                }
            }
            let title = format!("longest wait of a program in a detached container of {of}");
            report.group(&title, "ms", Compare::Difference, lines.into());
            shell(bench, r#""$0" rm -f box"#)
        });
    shell(bench, r#""$0" node stop --all --force"#)?;
    outcome
}

fn longest_wait(bench: &Bench, event: &str) -> anyhow::Result<f64> {
    let mut probe = bench.dvs.dvs();
    probe.args(["exec", "-i", "box", "python3", "-c", PROBE]);
    let mut probe = probe.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(probe.stdout.take().context("no output")?).lines();
    lines.next().context("the probe has not begun")??;
    shell(bench, event)?;
    std::thread::sleep(CALM);
    // This closes its input.
    ensure!(probe.wait()?.success(), "the probe has failed");
    Ok(lines.next().context("the probe has said nothing")??.parse()?)
}

fn shell(bench: &Bench, line: &str) -> anyhow::Result<()> {
    let mut command = bench.dvs.native("sh");
    command.args(["-c", line]).arg(bench.dvs.binary()).current_dir(bench.dvs.own_folder("work")?);
    let output = command.output()?;
    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
