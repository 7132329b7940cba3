//! Commands about a running container: one more program in it, what it uses, and its `/proc`.

use crate::Bench;
use crate::figures::Report;
use crate::start::{Contestant, Kind, crun_bundle, turns};
use anyhow::ensure;

/// Starts 300 programs that do nothing; `$all` has their pids.
const SLEEPERS: &str =
    "for i in $(seq 300); do sleep 86400 </dev/null >/dev/null 2>&1 & all=\"$all $!\"; done;";

/// What `/proc` costs in the container `wide`, which spans nodes.
fn in_proc(
    bench: &Bench,
    dvs: &dyn Fn(&[&str]) -> std::process::Command,
    rounds: u32,
    report: &mut Report,
) -> anyhow::Result<()> {
    let open = "i=0; while [ $((i += 1)) -le 2000 ]; do : </proc/uptime; done";
    for (title, script) in [
        ("ps of 300 programs; with dvs they are on two other nodes", "ps -ef >/dev/null"),
        ("2,000 times open /proc/uptime", open),
    ] {
        let native = Contestant::new("native", Kind::Peer, || {
            let mut command = bench.dvs.native("sh");
            command.args(["-c", script]);
            bench.pinned(command)
        });
        let ours = Contestant::new("dvs exec, three nodes", Kind::Ours, || {
            dvs(&["exec", "wide", "sh", "-c", script])
        });
        turns(title, vec![native, ours], rounds, report)?;
    }
    Ok(())
}

pub(crate) fn measure(bench: &Bench, rounds: u32, report: &mut Report) -> anyhow::Result<()> {
    let folder = bench.dvs.own_folder("work")?;
    let dvs = |words: &[&str]| {
        let mut command = bench.dvs.dvs();
        command.args(words).current_dir(&folder);
        bench.pinned(command)
    };
    let done = |words: &[&str]| {
        let output = dvs(words).output()?;
        ensure!(
            output.status.success(),
            "dvs {words:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8(output.stdout)?)
    };
    let own = std::env::current_exe()?;
    done(&["run", "-d", "--name", "box", "sleep", "86400"])?;
    let outcome = (|| {
        let mut contestants = Vec::new();
        match crun_bundle(bench, &["/bin/sleep", "60"])? {
            Some(bundle) => {
                contestants.push(Contestant::new("crun exec", Kind::PrintingPeer, move || {
                    let mut command = bench.dvs.native(&own);
                    command.args(["inner", "crun", "--exec"]).arg(&bundle);
                    bench.pinned(command)
                }));
            }
            None => report.note("crun is not installed: no figure for it (apt-get install crun)"),
        }
        contestants.push(
            Contestant::new("dvs exec", Kind::Ours, || dvs(&["exec", "box", "/bin/true"]))
                .goal("6"),
        );
        turns("/bin/true in a running container", contestants, rounds, report)?;

        done(&[
            "exec",
            "box",
            "sh",
            "-c",
            "for i in $(seq 999); do sleep 86400 >/dev/null 2>&1 & done",
        ])?;
        let counted = done(&["stats", "--no-stream", "--json"])?;
        ensure!(counted.contains(r#""processes":1000"#), "not 1,000 processes: {counted}");
        let ps = Contestant::new("ps -eo time,rss", Kind::Peer, || {
            let mut command = bench.dvs.native("ps");
            command.args(["-eo", "time,rss"]);
            bench.pinned(command)
        });
        // `dvs stats` asks the same, and sleeps between two samples.
        let ours = Contestant::new("dvs metrics", Kind::Ours, || dvs(&["metrics"]));
        turns("one sample of what 1,000 processes use", vec![ps, ours], rounds, report)
    })();
    done(&["rm", "-f", "box"])?;
    let outcome = outcome.and_then(|()| {
        done(&["node", "start", "--count", "3"])?;
        done(&["run", "-d", "--name", "wide", "--place", "spread", "sleep", "86400"])?;
        let outcome = done(&["exec", "wide", "sh", "-c", SLEEPERS]).and_then(|_| {
            let mut native = bench.dvs.native("sh");
            native.args(["-c", &format!("{SLEEPERS} read x; kill $all")]);
            let mut native = native.stdin(std::process::Stdio::piped()).spawn()?;
            let outcome = in_proc(bench, &dvs, rounds, report);
            drop(native.stdin.take());
            native.wait()?;
            outcome
        });
        done(&["rm", "-f", "wide"])?;
        outcome
    });
    done(&["node", "stop", "--all"])?;
    outcome
}
