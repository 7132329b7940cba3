//! Figures of DVS with native or the peer beside it: both run in turns, in one run, so that the
//! ratio means something even on a machine whose speed wanders.
#![forbid(unsafe_code)]

mod build;
mod cable;
mod commands;
mod consensus;
mod docker;
mod endpoints;
mod failover;
mod farms;
mod figures;
mod file_peers;
mod files;
mod floor;
mod guests;
mod idle;
mod images;
mod inner;
mod ipc;
mod jobs;
mod link;
mod migrate;
mod network;
mod pause;
mod peers;
mod programs;
mod quota;
mod scaling;
mod scenario;
mod services;
mod ssh;
mod start;
mod store;
mod web;

/// The beginning of a script with several hosts.
macro_rules! hosts_script {
    () => {
        concat!(
            include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/hosts.sh")),
            include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/src/cluster.sh"))
        )
    };
}
use hosts_script;

use clap::{Parser, Subcommand};
use dvs_tests::command::Dvs;
use figures::Report;
use std::path::PathBuf;
use std::process::ExitCode;

#[derive(Debug, Parser)]
#[command(
    about = "Benchmarks of DVS, with the peer beside it",
    after_help = "Examples:
  dvs-bench all
  dvs-bench start --rounds 50
  dvs-bench placed --pin 0
  dvs-bench build --files 240
  dvs-bench scaling lua pool --round-trip 0

iceoryx2, gRPC and redb are measured once bench/run --peers has built them, or if $DVS_PEERS names that program."
)]
struct Options {
    /// The dvs to measure [default: $DVS_BIN, or the one beside this program].
    #[arg(long, global = true)]
    dvs: Option<PathBuf>,
    /// Rounds: in each, everything that is compared runs once.
    #[arg(long, global = true)]
    rounds: Option<u32>,
    /// Everything on this CPU (as taskset takes it).
    #[arg(long, global = true)]
    pin: Option<String>,
    /// Print JSON.
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    /// `dvs run -- true` from nothing, on a running node, on three nodes; bwrap and crun beside it.
    Start,
    /// The first program on a host that is reached by ssh, cold and warm; plain ssh and `ControlMaster` beside it.
    Ssh,
    /// `dvs exec` beside crun's, a sample of `dvs stats` with 1,000 processes beside ps, and `/proc` over nodes.
    Commands,
    /// How long a program waits when its daemon crashes or is replaced.
    Pause,
    /// A program started and awaited on another node.
    Placed,
    /// The same on the container's own node.
    Local,
    /// System calls that nobody traps.
    Calls,
    /// A build on one, two and three nodes of half a core each, our daemons within it.
    Build {
        /// Source files.
        #[arg(long, default_value_t = 200)]
        files: u32,
        /// Most nodes.
        #[arg(long, default_value_t = 3)]
        nodes: u16,
        /// Beside plain make, only builds with this in their title ("dvs", "distcc, 3").
        #[arg(long)]
        only: Option<String>,
    },
    /// Builds, test runners and worker pools on three hosts of half a core each; one such host and icecc beside them.
    Scaling(scaling::Selection),
    /// The wasi, uml and native guests; wasmtime, plain UML and nginx beside them.
    Guests,
    /// Commits and failover of the replicated log, beside etcd; a daemon's cost at 5 and 50 hosts.
    Consensus {
        /// Only these parts.
        #[arg(value_parser = consensus::PARTS)]
        parts: Vec<String>,
    },
    /// Replicated files beside one copy and GlusterFS, and the time that a fail-over or a move takes (root).
    Failover {
        /// Which parts; all if none is named.
        #[arg(value_parser = failover::PARTS)]
        parts: Vec<String>,
    },
    /// The proxy of services beside HAProxy, their scaling, and the time to replace or start a replica (root).
    Services {
        /// Which parts; all if none is named.
        #[arg(value_parser = services::PARTS)]
        parts: Vec<String>,
    },
    /// How soon the page of dvs web shows a change, and its cost with 3 and 50 nodes (root, chromium, ./test ci page).
    Web,
    /// The docker command against DVS and dockerd (root; DVS_TEST_DOCKERD names a folder of tests/images/peer).
    Docker,
    /// Pulling, starting and building OCI images; podman and buildah beside them.
    Images {
        /// Only these parts [default: all].
        #[arg(value_parser = images::PARTS)]
        parts: Vec<String>,
    },
    /// Jobs of unequal lengths on three nodes of half a core each; one machine with as much beside it.
    Jobs,
    /// Connections within a node, between nodes and with the outside; VXLAN, rustls and slirp4netns beside them.
    Network,
    /// The file system at home and on another node, with the host's own beside it.
    Files {
        /// Only what has this in its title ("calls": the single calls).
        #[arg(long)]
        only: Option<String>,
    },
    /// The file system between two hosts; sshfs and GlusterFS beside it.
    FilePeers {
        /// Microseconds that each frame is held back between the hosts.
        #[arg(long, default_value_t = 0)]
        delay: u32,
    },
    /// Live migration of a process that writes 1,000 pages a second; CRIU and a bare copy beside it.
    Migrate {
        /// Sizes of the process.
        #[arg(long, value_delimiter = ',', default_values_t = migrate::SIZES)]
        megabytes: Vec<u32>,
    },
    /// Blocks that are synced in a container's own files; the host's file system and redb beside it.
    Store,
    /// CPU time and memory of daemons and containers that have nothing to do.
    Idle {
        /// For so many seconds.
        #[arg(long, default_value_t = 20)]
        seconds: u64,
        /// Containers on one node.
        #[arg(long, default_value_t = 100)]
        containers: u32,
    },
    /// Messages between processes of one node; a bare ring, a pipe, a unix socket and iceoryx2 beside it.
    Ipc,
    /// Messages between processes over TLS; bare rustls, plain TCP and gRPC beside it.
    Link,
    /// Finding endpoints and calling them, when there are few and when there are many.
    Endpoints,
    /// All of them.
    All,
    /// Measuring programs, run natively and in containers by the others.
    #[command(hide = true)]
    Inner {
        #[command(subcommand)]
        what: inner::Inner,
    },
}

fn main() -> ExitCode {
    let options = Options::parse();
    if let What::Inner { what } = &options.what {
        return inner::run(what);
    }
    match run(&options) {
        Ok(report) => {
            if options.json {
                println!("{}", report.json());
            } else {
                print!("{}", report.table());
            }
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("dvs-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(options: &Options) -> anyhow::Result<Report> {
    let dvs = Dvs::new(options.dvs.as_deref(), None)?;
    let bench = Bench { dvs, pin: options.pin.clone() };
    let rounds = |default: u32| options.rounds.unwrap_or(default);
    let mut report = Report::default();
    match &options.what {
        What::Start => start::measure(&bench, rounds(30), &mut report)?,
        What::Ssh => ssh::measure(&bench, rounds(10), &mut report)?,
        What::Commands => commands::measure(&bench, rounds(30), &mut report)?,
        What::Pause => pause::measure(&bench, rounds(20), &mut report)?,
        What::Placed => programs::placed(&bench, rounds(10), &mut report)?,
        What::Local => programs::local(&bench, rounds(10), &mut report)?,
        What::Calls => programs::calls(&bench, rounds(10), &mut report)?,
        What::Scaling(selection) => scaling::measure(&bench, selection, rounds(3), &mut report)?,
        What::Guests => guests::measure(&bench, rounds(5), &mut report)?,
        What::Failover { parts } => failover::measure(&bench, parts, rounds(5), &mut report)?,
        What::Services { parts } => services::measure(&bench, parts, rounds(5), &mut report)?,
        What::Docker => docker::measure(&bench, rounds(15), &mut report)?,
        What::Web => web::measure(&bench, rounds(5), &mut report)?,
        What::Consensus { parts } => consensus::measure(&bench, parts, rounds(7), &mut report)?,
        What::Images { parts } => images::measure(&bench, parts, rounds(3), &mut report)?,
        What::Jobs => jobs::measure(&bench, rounds(3), &mut report)?,
        What::Network => network::measure(&bench, rounds(5), &mut report)?,
        What::Build { files, nodes, only } => {
            let only = only.as_deref();
            build::measure(&bench, (*files, *nodes), only, rounds(1), &mut report)?;
        }
        What::Files { only } => {
            files::measure(&bench, rounds(3), only.as_deref(), &mut report)?;
        }
        What::FilePeers { delay } => file_peers::measure(&bench, rounds(3), *delay, &mut report)?,
        What::Migrate { megabytes } => migrate::measure(&bench, rounds(5), megabytes, &mut report)?,
        What::Store => store::measure(&bench, rounds(5), &mut report)?,
        What::Idle { seconds, containers } => {
            idle::measure(&bench, *seconds, &mut report)?;
            idle::containers(&bench, *containers, &mut report)?;
        }
        What::Link => link::measure(&bench, rounds(7), &mut report)?,
        What::Ipc => ipc::measure(&bench, rounds(5), &mut report)?,
        What::Endpoints => endpoints::measure(rounds(7), &mut report)?,
        What::All => {
            start::measure(&bench, rounds(30), &mut report)?;
            ssh::measure(&bench, rounds(10), &mut report)?;
            commands::measure(&bench, rounds(30), &mut report)?;
            pause::measure(&bench, rounds(20), &mut report)?;
            programs::placed(&bench, rounds(10), &mut report)?;
            programs::local(&bench, rounds(10), &mut report)?;
            programs::calls(&bench, rounds(10), &mut report)?;
            network::measure(&bench, rounds(5), &mut report)?;
            files::measure(&bench, rounds(3).min(5), None, &mut report)?;
            file_peers::measure(&bench, rounds(3).min(5), 0, &mut report)?;
            migrate::measure(&bench, rounds(5), &migrate::SIZES, &mut report)?;
            store::measure(&bench, rounds(5), &mut report)?;
            idle::measure(&bench, 20, &mut report)?;
            idle::containers(&bench, 100, &mut report)?;
            link::measure(&bench, rounds(7), &mut report)?;
            ipc::measure(&bench, rounds(5), &mut report)?;
            endpoints::measure(rounds(7), &mut report)?;
            guests::measure(&bench, rounds(5), &mut report)?;
            failover::measure(&bench, &[], rounds(3), &mut report)?;
            services::measure(&bench, &[], rounds(3), &mut report)?;
            consensus::measure(&bench, &[], rounds(3), &mut report)?;
            images::measure(&bench, &[], rounds(1).min(3), &mut report)?;
            jobs::measure(&bench, rounds(1).min(3), &mut report)?;
            build::measure(&bench, (200, 3), None, rounds(1).min(3), &mut report)?;
            scaling::measure(
                &bench,
                &scaling::Selection::default(),
                rounds(1).min(3),
                &mut report,
            )?;
        }
        What::Inner { .. } => {}
    }
    Ok(report)
}

/// What all benchmarks share.
struct Bench {
    dvs: Dvs,
    pin: Option<String>,
}

impl Bench {
    /// Puts a command on the chosen CPU.
    fn pinned(&self, command: std::process::Command) -> std::process::Command {
        let Some(cpu) = &self.pin else { return command };
        let mut outer = self.dvs.native("taskset");
        outer.args(["-c", cpu]).arg(command.get_program()).args(command.get_args());
        if let Some(folder) = command.get_current_dir() {
            outer.current_dir(folder);
        }
        outer
    }
}
