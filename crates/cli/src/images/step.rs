//! Runs the container of a `RUN` step as a `dvs run` in a child process, which takes over its signals and streams.
//!
//! The step travels on the child's standard input, so build arguments and secrets are in no argument list.

use crate::arguments::{RunArguments, StatsArgument, choice};
use crate::failure::{Failure, of_file};
use crate::run;
use dvs_api::protocol::{ContainerOptions, EndedHow, ProgramOptions};
use dvs_api::settings::Settings;
use dvs_engine::Plan;
use dvs_engine::syntax::node_range::NodeRange;
use dvs_image::build::Container;
use dvs_pm::placement::Policy;
use dvs_sys::process;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, Stdio};

/// How much of its output a quiet step shows if it fails.
const MAX_HELD_OUTPUT: usize = 1 << 20;

/// Where the steps of a build run.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Placement {
    /// Number of nodes for RUN steps [default: all nodes of the cluster, or one].
    #[arg(short, long, value_name = "N|MIN:MAX")]
    pub(crate) nodes: Option<NodeRange>,
    /// Use only these nodes of the cluster.
    #[arg(long, value_name = "NODE,...", value_delimiter = ',', conflicts_with = "hosts")]
    on: Vec<String>,
    /// Use this host and these, over ssh.
    #[arg(long, value_name = "[USER@]HOST,...", value_delimiter = ',', conflicts_with = "nodes")]
    hosts: Vec<String>,
    /// Where programs run [default: load].
    #[arg(long, value_parser = choice::<Policy>())]
    place: Option<Policy>,
    /// After each RUN step, report what ran where.
    #[arg(long)]
    stats: bool,
}

#[derive(Serialize, Deserialize)]
struct Job {
    parent: u32,
    options: ContainerOptions,
    program: ProgramOptions,
    hosts: Vec<String>,
    stats: bool,
}

pub(super) fn run(
    container: &Container,
    placement: &Placement,
    is_quiet: bool,
) -> Result<(), Failure> {
    let Plan { mut options, program, .. } = Plan::of_build_step(container)?;
    options.nodes = placement.nodes.map(|nodes| nodes.min);
    options.placement = placement.place.unwrap_or_default();
    Settings::update(&mut options, |settings| {
        settings.max_nodes = placement.nodes.and_then(|nodes| nodes.max);
        settings.on.clone_from(&placement.on);
    })?;
    let job = Job {
        parent: process::id(),
        options,
        program,
        hosts: placement.hosts.clone(),
        stats: placement.stats,
    };
    match spawn(&job, is_quiet).map_err(of_file("running the step"))? {
        0 => Ok(()),
        exit => Err(Failure { exit, message: format!("RUN failed with exit code {exit}") }),
    }
}

/// Returns the exit code. All output goes to standard error.
fn spawn(job: &Job, is_quiet: bool) -> io::Result<u8> {
    let (output, writer) = io::pipe()?;
    let mut child = Command::new(std::env::current_exe()?)
        .arg0("dvs")
        .args(["internal", "build-step"])
        .stdin(Stdio::piped())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .spawn()?;
    child.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?.write_all(&serde_json::to_vec(job)?)?;
    let (mut output, mut held) = (BufReader::new(output), VecDeque::new());
    while let chunk @ [_, ..] = output.fill_buf()? {
        if is_quiet {
            held.extend(chunk);
            held.drain(..held.len().saturating_sub(MAX_HELD_OUTPUT));
        } else {
            // The step goes on if nobody reads its output.
            let _ = io::stderr().write_all(chunk);
        }
        let length = chunk.len();
        output.consume(length);
    }
    let status = child.wait()?;
    if !status.success() {
        io::copy(&mut held, &mut io::stderr())?;
    }
    Ok(EndedHow::of_status(status.into_raw()).exit_code())
}

/// `dvs internal build-step`.
pub(crate) fn child() -> Result<u8, Failure> {
    let job = serde_json::from_reader(io::stdin().lock())
        .map_err(|error| of_file("the step")(error.into()));
    let Job { parent, options, program, hosts, stats } = job?;
    if process::set_parent_death_signal(libc::SIGKILL).is_err() || process::parent_id() != parent {
        return Err(Failure::new("the build has ended"));
    }
    let arguments = RunArguments {
        nodes: options.nodes.map(|min| NodeRange { min, max: None }),
        on: Settings::of(&options)?.on,
        hosts,
        stats: stats.then_some(StatsArgument::Text),
        ..RunArguments::default()
    };
    run::in_foreground(&arguments, &Plan::of(options, program))
}
