//! Daemons that crash and are restarted under builds that span their nodes: the builds notice nothing.

use crate::command::Dvs;
use crate::descend;
use crate::observe::{self, End};
use anyhow::{Context, ensure};
use rand::Rng;
use serde_json::Value;
use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// The build: a shell script that says what it does.
pub const REBUILD: &str = include_str!("rebuild.sh");
/// The containers, each with a build in a folder of its name, and the options that they differ in.
const BUILDS: [(&str, &[&str]); 3] = [
    ("followed", &["--place", "spread", "--stats=json"]),
    ("detached", &["--place", "spread", "-d"]),
    ("alone", &["--nodes", "1"]),
];
/// Bound of every wait.
const PATIENCE: Duration = Duration::from_secs(120);
/// Most milliseconds between two crashes.
const PAUSE: u64 = 400;

/// Whether [`REBUILD`] has printed this: some builds, and nothing lost, doubled or added.
#[must_use]
pub fn is_whole(output: &str) -> bool {
    let numbers = output.lines().map(|line| line.parse().unwrap_or(0));
    numbers.eq(1..=output.lines().count().max(1))
}

/// Nodes that stay.
pub struct Nodes<'a> {
    /// What is tested.
    pub dvs: &'a Dvs,
    /// How many.
    pub count: u16,
    /// Each is a host of a cluster, with folders of its own, linked by TLS over the loopback device.
    pub hosts: bool,
}

impl Nodes<'_> {
    /// Kills so many daemons at random moments, then restarts all nodes in turn so many times; how many builds
    /// succeeded meanwhile.
    ///
    /// # Errors
    /// What went wrong; the nodes are stopped in any case.
    pub fn disturb(
        &self,
        crashes: u32,
        restarts: u32,
        random: &mut impl Rng,
    ) -> anyhow::Result<usize> {
        let outcome = self.start().and_then(|()| self.under_builds(crashes, restarts, random));
        let stop = |node| self.good(node, &["node", "stop", "--all", "--force"]).map(drop);
        let stopped: Vec<_> = (1..=self.count).map(stop).collect();
        stopped.into_iter().try_fold(outcome?, |builds, stopped| stopped.map(|()| builds))
    }

    fn under_builds(
        &self,
        crashes: u32,
        restarts: u32,
        random: &mut impl Rng,
    ) -> anyhow::Result<usize> {
        let mut commands = Vec::new();
        for (name, options) in BUILDS {
            let folder = self.folder(name)?;
            let mut run = self.command(1, &["run", "--name", name])?;
            run.args(options).args(["--", "sh", "-c", REBUILD, "sh", "8"]).current_dir(&folder);
            // A file from outside would keep compilers on the node of their make.
            run.stdout(Stdio::piped()).stderr(Stdio::piped());
            commands.push(run.spawn()?);
            eventually("a first build", || Ok(folder.join("built").exists().then_some(())))?;
        }
        let own: Vec<u32> = commands.iter().map(Child::id).collect();
        let mut killed = Vec::new();
        for _ in 0..crashes {
            let name = format!("dvs-n{}", random.random_range(1..=self.count));
            let is = |it: &descend::Descendant| it.name == name && !killed.contains(&it.pid);
            let daemon = eventually("a daemon", || Ok(descend::list(&own).into_iter().find(is)))?;
            // Often short, so that it is hit while it takes over.
            let most = if random.random_bool(0.3) { PAUSE / 20 } else { PAUSE };
            std::thread::sleep(Duration::from_millis(random.random_range(0..most)));
            dvs_sys::process::kill(daemon.pid.try_into()?, libc::SIGKILL)?;
            killed.push(daemon.pid);
        }
        for node in (0..restarts).flat_map(|_| 1..=self.count) {
            self.good(node, &["node", "restart", &format!("n{node}")])?;
            for (name, _) in BUILDS {
                self.good(1, &["exec", name, "--", "sh", "-c", "echo | cat"])?;
            }
        }
        let mut builds = 0;
        for ((name, _), command) in BUILDS.into_iter().zip(commands) {
            File::create(self.folder(name)?.join("stop"))?;
            builds += self.judge(name, command).with_context(|| format!("container {name}"))?;
        }
        self.linked()?;
        self.good(1, &["run", "--nodes", &self.count.to_string(), "--", "true"])?;
        Ok(builds)
    }

    /// How many builds a container has made, all of them right.
    fn judge(&self, name: &str, mut command: Child) -> anyhow::Result<usize> {
        let end = observe::wait(&mut command, PATIENCE)?;
        ensure!(matches!(end, End::Status(_)), "it does not end");
        let mut output = std::io::read_to_string(command.stdout.context("no output")?)?;
        let errors = std::io::read_to_string(command.stderr.context("no output")?)?;
        ensure!(end == End::Status(0), "{end:?}: {errors}");
        if name == "detached" {
            let status = self.good(1, &["wait", name])?;
            output = self.good(1, &["logs", name])?;
            ensure!(status == "0\n", "status {status}{output}");
            self.good(1, &["rm", name])?;
        } else if name == "followed" {
            // Nothing else is there, such as a word about a lost node.
            let statistics: Value = serde_json::from_str(&errors).context(errors.clone())?;
            // Each build has dozens of programs.
            let enough = Some(output.lines().count() as u64 * 4);
            let worked = |node| statistics["nodes"][usize::from(node)]["placed"].as_u64() > enough;
            ensure!((1..self.count).all(worked), "not all nodes have worked: {errors}");
        }
        let built = std::fs::read_to_string(self.folder(name)?.join("built"))?;
        ensure!(is_whole(&output) && output == built, "its output: {output}");
        Ok(output.lines().count())
    }

    fn start(&self) -> anyhow::Result<()> {
        if !self.hosts {
            return self.good(1, &["node", "start", "--count", &self.count.to_string()]).map(drop);
        }
        self.good(1, &["node", "start", "--listen", "127.0.0.1:0"])?;
        for node in 2..=self.count {
            std::fs::write(self.folder("work")?.join("token"), self.good(1, &["node", "token"])?)?;
            self.good(node, &["node", "join", "--listen", "127.0.0.1:0", "--token-file", "token"])?;
        }
        self.linked()
    }

    /// Waits until every node is linked to all others.
    fn linked(&self) -> anyhow::Result<()> {
        let count = usize::from(self.count);
        eventually("links between all nodes", || {
            let list: Vec<Value> = serde_json::from_str(&self.good(1, &["node", "ls", "--json"])?)?;
            let whole = |node: &&Value| node["links"].as_array().map(Vec::len) == Some(count - 1);
            Ok((list.iter().filter(whole).count() == count).then_some(()))
        })
    }

    fn folder(&self, name: &str) -> anyhow::Result<PathBuf> {
        self.dvs.own_folder(&format!("{}-{name}", if self.hosts { "hosts" } else { "nodes" }))
    }

    /// `dvs` where a node is.
    fn command(&self, node: u16, words: &[&str]) -> anyhow::Result<Command> {
        let mut command = self.dvs.dvs();
        command.args(words).current_dir(self.folder("work")?).stdin(Stdio::null());
        if self.hosts {
            let folder = self.folder(&node.to_string())?;
            command
                .env("DVS_RUN_DIR", folder.join("run"))
                .env("DVS_STATE_DIR", folder.join("state"));
        }
        Ok(command)
    }

    fn good(&self, node: u16, words: &[&str]) -> anyhow::Result<String> {
        let output = self.command(node, words)?.output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "dvs {}: {errors}", words.join(" "));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

fn eventually<T>(what: &str, look: impl Fn() -> anyhow::Result<Option<T>>) -> anyhow::Result<T> {
    let started = Instant::now();
    loop {
        if let Some(found) = look()? {
            return Ok(found);
        }
        ensure!(started.elapsed() < PATIENCE, "waited in vain for {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}
