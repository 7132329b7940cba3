//! From the command to its end: `dvs run -- true` and its peers.

use crate::Bench;
use crate::figures::{Compare, Report, Series};
use anyhow::{Context, ensure};
use dvs_tests::case::find_program;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// One of those that are compared.
pub(crate) struct Contestant<'a> {
    name: String,
    /// How it is started.
    command: Box<dyn Fn() -> Command + 'a>,
    goal: Option<&'static str>,
    kind: Kind,
    /// Time without any command before it, which does not count.
    pause: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Must succeed.
    Ours,
    /// Is left out with a note where it does not run.
    Peer,
    /// The same; it prints its milliseconds itself.
    PrintingPeer,
}

impl<'a> Contestant<'a> {
    pub(crate) fn new(name: &str, kind: Kind, command: impl Fn() -> Command + 'a) -> Self {
        let pause = Duration::ZERO;
        Contestant { name: name.to_owned(), command: Box::new(command), goal: None, kind, pause }
    }

    pub(crate) fn goal(self, goal: &'static str) -> Self {
        Contestant { goal: Some(goal), ..self }
    }

    fn after(self, pause: Duration) -> Self {
        Contestant { pause, ..self }
    }

    /// Runs it once; milliseconds.
    fn run(&self) -> anyhow::Result<f64> {
        let mut command = (self.command)();
        let prints = self.kind == Kind::PrintingPeer;
        command.stdin(Stdio::null());
        command.stdout(if prints { Stdio::piped() } else { Stdio::null() });
        std::thread::sleep(self.pause);
        let started = Instant::now();
        // Waited for without reading where nothing is to be read: that would take time of its own.
        let (status, text) = if prints {
            let output = command.output()?;
            (output.status, String::from_utf8_lossy(&output.stdout).into_owned())
        } else {
            (command.status()?, String::new())
        };
        let took = started.elapsed().as_secs_f64() * 1e3;
        ensure!(status.success(), "{}: {status}", self.name);
        if prints { text.trim().parse().context("no time was printed") } else { Ok(took) }
    }
}

pub(crate) fn measure(bench: &Bench, rounds: u32, report: &mut Report) -> anyhow::Result<()> {
    let folder = bench.dvs.own_folder("work")?;
    let inside = |words: &'static [&'static str]| {
        let folder = folder.clone();
        move || {
            let mut command = bench.dvs.dvs();
            command.args(words).current_dir(&folder);
            bench.pinned(command)
        }
    };
    let native =
        || Contestant::new("native", Kind::Ours, || bench.pinned(bench.dvs.native("/bin/true")));
    let mut contestants = vec![
        native(),
        Contestant::new("dvs run, from nothing", Kind::Ours, inside(&["run", "--", "/bin/true"]))
            .goal("40"),
        Contestant::new(
            "dvs run --nodes 3, from nothing",
            Kind::Ours,
            inside(&["run", "--nodes", "3", "--", "/bin/true"]),
        )
        .goal("120"),
    ];
    if find_program("bwrap").is_some() {
        contestants.push(Contestant::new("bwrap", Kind::Peer, || {
            let mut command = bench.dvs.native("bwrap");
            command.args("--ro-bind / / --proc /proc --dev /dev --unshare-all".split(' '));
            command.arg("/bin/true");
            bench.pinned(command)
        }));
    } else {
        report.note("bwrap is not installed: no figure for it (apt-get install bubblewrap)");
    }
    if let Some(bundle) = crun_bundle(bench, &["/bin/true"])? {
        let own = std::env::current_exe()?;
        contestants.push(Contestant::new("crun", Kind::PrintingPeer, move || {
            let mut command = bench.dvs.native(&own);
            command.args(["inner", "crun"]).arg(&bundle);
            bench.pinned(command)
        }));
    } else {
        report.note("crun is not installed: no figure for it (apt-get install crun)");
    }
    turns("start of a container running /bin/true", contestants, rounds, report)?;

    let node = |words: &[&str]| -> anyhow::Result<()> {
        let output = bench.dvs.dvs().arg("node").args(words).output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "dvs node {}: {errors}", words.join(" "));
        Ok(())
    };
    node(&["start"])?;
    let running = vec![
        native(),
        Contestant::new("dvs run", Kind::Ours, inside(&["run", "--", "/bin/true"])).goal("8"),
        // As people type them.
        Contestant::new("dvs run, after 200 ms", Kind::Ours, inside(&["run", "--", "/bin/true"]))
            .after(Duration::from_millis(200))
            .goal("8"),
    ];
    let outcome = turns("on a running node", running, rounds, report);
    node(&["stop", "--all", "--force"])?;
    outcome
}

pub(crate) fn turns(
    title: &str,
    contestants: Vec<Contestant<'_>>,
    rounds: u32,
    report: &mut Report,
) -> anyhow::Result<()> {
    // The first round warms caches and does not count; it shows which peers run here.
    let mut lines = Vec::new();
    for contestant in contestants {
        match contestant.run() {
            Ok(_) => lines.push((contestant, Series::default())),
            Err(error) if contestant.kind == Kind::Ours => return Err(error),
            Err(error) => report.note(format!("no figure for {}: {error:#}", contestant.name)),
        }
    }
    for _ in 0..rounds {
        for (contestant, series) in &mut lines {
            series.0.push(contestant.run()?);
        }
    }
    let lines = lines
        .into_iter()
        .map(|(contestant, series)| (contestant.name, series, contestant.goal))
        .collect();
    report.group(title, "ms", Compare::Ratio, lines);
    Ok(())
}

/// A bundle for crun that shows the host's root read-only, if crun is here.
pub(crate) fn crun_bundle(
    bench: &Bench,
    program: &[&str],
) -> anyhow::Result<Option<std::path::PathBuf>> {
    if find_program("crun").is_none() {
        return Ok(None);
    }
    let bundle = bench.dvs.own_folder("bundle")?;
    let mut config: serde_json::Value = serde_json::from_slice(
        &bench
            .dvs
            .native("crun")
            .arg("spec")
            .current_dir(&bundle)
            .output()
            .map(|_| ())
            .and_then(|()| std::fs::read(bundle.join("config.json")))?,
    )?;
    config["process"]["args"] = serde_json::json!(program);
    config["process"]["terminal"] = false.into();
    config["root"]["readonly"] = true.into();
    std::fs::create_dir_all(bundle.join("rootfs"))?;
    std::fs::write(bundle.join("config.json"), config.to_string())?;
    Ok(Some(bundle))
}
