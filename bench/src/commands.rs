//! Commands about a running container: one more program in it, and what it uses.

use crate::Bench;
use crate::figures::Report;
use crate::start::{Contestant, Kind, crun_bundle, turns};
use anyhow::ensure;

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
    done(&["node", "stop", "--all"])?;
    outcome
}
