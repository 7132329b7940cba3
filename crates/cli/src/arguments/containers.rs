//! The grammar of the commands about containers that are there; see [`crate::arguments`].

use crate::arguments::ListArguments;
use clap::Args;
use dvs_api::manage::NodeCount;
use dvs_engine::images::PullPolicy;
use dvs_engine::syntax::node_range::NodeRange;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;

/// What `run` knows of a container's life.
#[derive(Debug, Args)]
pub(crate) struct LifeArguments {
    /// Run in the background, and print the container's name. dvs logs shows its output.
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// With -it: run a detached container as -d does, but attach to it until these keys are typed, such as ctrl-p,ctrl-q.
    #[arg(long, value_name = "KEYS", requires_all = ["interactive", "tty"])]
    #[arg(conflicts_with_all = ["detach", "rm", "hosts", "stats"])]
    pub(crate) detach_keys: Option<String>,
    /// With -d: print the name as JSON.
    #[arg(long, requires = "detach")]
    pub(crate) json: bool,
    /// With -d: remove the container when it exits.
    #[arg(long)]
    pub(crate) rm: bool,
    /// With -d: the restart policy, one of no, on-failure[:N], always, unless-stopped.
    #[arg(long, value_name = "POLICY", default_value = "no")]
    pub(crate) restart: String,
    /// With -d and --image: store the container's files on this many hosts. If its home is lost, another host applies --restart.
    #[arg(long, value_name = "N", value_parser = dvs_engine::syntax::copies, requires = "detach")]
    pub(crate) copies: Option<u8>,
    /// With --copies: fsync waits while fewer copies are in sync, also on its volumes [default: 1].
    #[arg(long, value_name = "N", value_parser = dvs_engine::syntax::copies, requires = "copies")]
    pub(crate) min_copies: Option<u8>,
    /// With --copies: send a checkpoint to the backups this often, and resume from it if the home is lost.
    #[arg(long, value_name = "TIME", requires = "copies")]
    pub(crate) checkpoint_every: Option<String>,
    /// Resume from that checkpoint even if this undoes writes that a program has synced.
    #[arg(long, requires = "checkpoint_every")]
    pub(crate) rollback: bool,
    /// A label, for lists and filters.
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    pub(crate) label: Vec<String>,
    /// Read labels from a file, one per line.
    #[arg(long, value_name = "FILE")]
    pub(crate) label_file: Vec<PathBuf>,
    /// Signal that stops the container's first program [default: TERM].
    #[arg(long, value_name = "SIGNAL")]
    pub(crate) stop_signal: Option<String>,
    /// Seconds from the stop signal until the container is killed [default: 10].
    #[arg(long, value_name = "S")]
    pub(crate) stop_timeout: Option<u32>,
    /// The log of a detached container holds max-size times max-file bytes [default: 100m in all].
    #[arg(long, value_name = "max-size=SIZE|max-file=N")]
    pub(crate) log_opt: Vec<dvs_engine::syntax::log_options::LogOption>,
    /// Program to run in place of CMD's first word, which becomes its first argument; empty: none.
    #[arg(long, value_name = "PROGRAM")]
    pub(crate) entrypoint: Option<OsString>,
    /// A resource limit of the container's programs, such as nofile=1024:4096.
    #[arg(long, value_name = "NAME=SOFT[:HARD]")]
    pub(crate) ulimit: Vec<String>,
    /// Run a built-in init as pid 1; with --init=false the program is pid 1 itself [default: true].
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "true|false")]
    pub(crate) init: Option<bool>,
    /// With -d: a shell command that checks the container's health; status 0 is healthy.
    #[arg(long, value_name = "CMD")]
    pub(crate) health_cmd: Option<String>,
    /// Do not run the image's health check.
    #[arg(long, conflicts_with = "health_cmd")]
    pub(crate) no_healthcheck: bool,
    /// Time between checks [default: the image's, or 30s].
    #[arg(long, value_name = "TIME")]
    pub(crate) health_interval: Option<String>,
    /// Timeout of one check [default: the image's, or 30s].
    #[arg(long, value_name = "TIME")]
    pub(crate) health_timeout: Option<String>,
    /// Consecutive failures that make the container unhealthy [default: the image's, or 3].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) health_retries: Option<u32>,
    /// Failures do not count in this time after the start [default: the image's, or 0s].
    #[arg(long, value_name = "TIME")]
    pub(crate) health_start_period: Option<String>,
    /// Time between checks during the start period [default: 5s, or the interval if that is shorter].
    #[arg(long, value_name = "TIME")]
    pub(crate) health_start_interval: Option<String>,
}

impl Default for LifeArguments {
    /// As the grammar has it where nothing is said.
    fn default() -> Self {
        LifeArguments {
            detach: false,
            detach_keys: None,
            json: false,
            rm: false,
            copies: None,
            min_copies: None,
            checkpoint_every: None,
            rollback: false,
            restart: "no".into(),
            label: Vec::new(),
            label_file: Vec::new(),
            stop_signal: None,
            stop_timeout: None,
            log_opt: Vec::new(),
            entrypoint: None,
            ulimit: Vec::new(),
            init: None,
            health_cmd: None,
            health_interval: None,
            health_timeout: None,
            no_healthcheck: false,
            health_retries: None,
            health_start_period: None,
            health_start_interval: None,
        }
    }
}

/// Arguments of `dvs ls` and `dvs ps -a`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  dvs ls
  dvs ls -a --filter status=exited
  dvs ls -q --filter label=app=shop
  dvs ls -a --json
  dvs ls --cluster       on all hosts, as NODE/NAME, which other commands accept

Filters: name=PART, status=created|running|paused|restarting|exited, exited=CODE, health=WORD,
node=NAME, label=NAME[=VALUE]. A container must match one filter of each kind given.")]
pub(crate) struct ContainersArguments {
    /// Include the containers of all hosts of the cluster.
    #[arg(long)]
    pub(crate) cluster: bool,
    /// Include stopped containers.
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Print only the names.
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// List only the containers that match.
    #[arg(short, long, value_name = "KIND=VALUE")]
    pub(crate) filter: Vec<String>,
    /// Whether a container needs any or all of several label filters [default: any].
    #[arg(long = "match", value_enum, requires = "filter")]
    pub(crate) label_match: Option<LabelMatch>,
    #[command(flatten)]
    pub(crate) list: ListArguments,
}

/// How several `label=` filters combine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum LabelMatch {
    /// One label is enough.
    Any,
    /// Every label is needed, as in docker.
    All,
}

/// Names of containers.
#[derive(Debug, Args)]
pub(crate) struct NamesArguments {
    /// The containers.
    #[arg(required = true, value_name = "CONTAINER")]
    pub(crate) containers: Vec<String>,
    #[command(flatten)]
    pub(crate) list: ListArguments,
}

/// Arguments of `dvs logs`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  dvs logs web
  dvs logs -f --tail 20 web
  dvs logs --since 10m --timestamps web
  dvs logs --json web

The log holds the last 4 to 8 MiB of a detached container's output.
With --json each line is an object: time, stream, text.")]
pub(crate) struct LogsArguments {
    /// Keep printing until the container exits.
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Print only lines since a time (2026-01-31T10:00:00Z, or seconds since 1970) or a duration ago (10m).
    #[arg(long, value_name = "TIME")]
    pub(crate) since: Option<String>,
    /// Print only the last N lines; all or -1 prints every line.
    #[arg(
        short = 'n',
        long,
        value_name = "N",
        default_value = "all",
        allow_negative_numbers = true
    )]
    pub(crate) tail: String,
    /// Begin each line with its time.
    #[arg(short, long)]
    pub(crate) timestamps: bool,
    #[command(flatten)]
    pub(crate) list: ListArguments,
    /// The container.
    #[arg(value_name = "CONTAINER")]
    pub(crate) container: String,
}

/// Arguments of `dvs stop` and `dvs restart`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  dvs stop web
  dvs stop -t 30 web db
  dvs restart -s INT web

The first program gets TERM (or its --stop-signal); what still runs after 10 s (or its
--stop-timeout) is killed.")]
pub(crate) struct StopArguments {
    /// Seconds to wait before killing the container.
    #[arg(short, long, value_name = "S", visible_alias = "timeout")]
    pub(crate) time: Option<u32>,
    /// Send this signal instead of the container's stop signal.
    #[arg(short, long, value_name = "SIGNAL")]
    pub(crate) signal: Option<String>,
    #[command(flatten)]
    pub(crate) names: NamesArguments,
}

/// Arguments of `dvs kill`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  dvs kill web
  dvs kill -s HUP web

KILL goes to all processes of the container; any other signal goes to its first program.")]
pub(crate) struct KillArguments {
    /// The signal to send, by name or number.
    #[arg(short, long, value_name = "SIGNAL", default_value = "KILL")]
    pub(crate) signal: String,
    #[command(flatten)]
    pub(crate) names: NamesArguments,
}

/// Arguments of `dvs rm`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  dvs rm web\n  dvs rm -f web db")]
pub(crate) struct RemoveArguments {
    /// Also remove the anonymous volumes of containers with an OCI image.
    #[arg(short, long)]
    pub(crate) volumes: bool,
    /// Kill running containers first.
    #[arg(short, long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) names: NamesArguments,
}

/// Arguments of `dvs attach`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  dvs run -dit --name sh -- bash
  dvs attach sh                     detach with ctrl-p ctrl-q
  dvs attach --detach-keys ctrl-x sh

The command exits with the container's exit code, or with 0 after you detach. The end of your input
is not passed on, so that others can attach later.")]
pub(crate) struct AttachArguments {
    /// Do not pass standard input.
    #[arg(long)]
    pub(crate) no_stdin: bool,
    /// Keys that detach: ctrl-LETTER or characters, separated by commas.
    #[arg(long, value_name = "KEYS", default_value = dvs_engine::syntax::detach_keys::USUAL)]
    pub(crate) detach_keys: String,
    /// The container.
    #[arg(value_name = "CONTAINER")]
    pub(crate) container: String,
}

/// Arguments of `dvs stats`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  dvs stats                 every second, until ^C
  dvs stats --no-stream web
  dvs stats --json

Each line is one container on one node. CPU % is relative to one CPU: two busy CPUs are 200.
Memory is the sum of the processes' resident sets, so a shared page counts for each process.
With --json each line is an object.")]
pub(crate) struct StatsArguments {
    /// Include the containers of all hosts of the cluster.
    #[arg(long)]
    pub(crate) cluster: bool,
    /// Print one sample.
    #[arg(long)]
    pub(crate) no_stream: bool,
    /// Seconds between samples.
    #[arg(long, value_name = "S", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=3600))]
    pub(crate) interval: u32,
    #[command(flatten)]
    pub(crate) list: ListArguments,
    /// The containers [default: all].
    #[arg(value_name = "CONTAINER")]
    pub(crate) containers: Vec<String>,
}

/// Arguments of `dvs metrics`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  dvs metrics                        once, to standard output
  dvs metrics --listen 9117          at http://127.0.0.1:9117/metrics, until ^C
  dvs metrics --listen 10.0.0.1:9117 for a Prometheus on another host; there is no authentication

The format is that of Prometheus; docs/reference/metrics.md lists names and units.")]
pub(crate) struct MetricsArguments {
    /// Serve the metrics over HTTP at this port; on 127.0.0.1 unless an address is given.
    #[arg(long, value_name = "[IP:]PORT", value_parser = listening)]
    pub(crate) listen: Option<SocketAddr>,
}

pub(crate) fn listening(text: &str) -> Result<SocketAddr, String> {
    let port = text.parse::<u16>().map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    port.or_else(|_| text.parse()).map_err(|_| "give a port, or IP:PORT".to_owned())
}

/// Arguments of `dvs events`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  dvs events
  dvs events --since 10m --until 0s --json
  dvs events --filter container=web --filter event=die

The actions are listed in docs/reference/metrics.md.
Each daemon keeps its last 4096 events. With --json each line is an object.")]
pub(crate) struct EventsArguments {
    /// Include the containers of all hosts of the cluster.
    #[arg(long)]
    pub(crate) cluster: bool,
    /// Print events since this time, or since a duration ago (10m).
    #[arg(long, value_name = "TIME")]
    pub(crate) since: Option<String>,
    /// Stop at this time, or at a duration ago (0s: now).
    #[arg(long, value_name = "TIME")]
    pub(crate) until: Option<String>,
    /// Only matching events: container=NAME, event=ACTION, node=NAME, type=container.
    #[arg(short, long, value_name = "KIND=VALUE")]
    pub(crate) filter: Vec<String>,
    #[command(flatten)]
    pub(crate) list: ListArguments,
}

/// Arguments of `dvs update`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  dvs update --cpus 1.5 --memory 2g web
  dvs update --restart unless-stopped web
  dvs update --pids -1 web            remove the limit
  dvs update --nodes 4 build          add or remove nodes; processes migrate
  dvs update --copies 3 db            for a replicated container and its volumes

Limits take effect at once. A container started with neither -d nor a limit cannot be limited later.")]
pub(crate) struct UpdateArguments {
    /// CPUs the container may use on each node; -1: all.
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub(crate) cpus: Option<String>,
    /// Memory the container may use on each node; -1: all.
    #[arg(short, long, value_name = "SIZE", allow_negative_numbers = true)]
    pub(crate) memory: Option<String>,
    /// Processes and threads the container may have on each node; -1: any number.
    #[arg(long, value_name = "N", alias = "pids-limit", allow_negative_numbers = true)]
    pub(crate) pids: Option<String>,
    /// The restart policy.
    #[arg(long, value_name = "POLICY")]
    pub(crate) restart: Option<String>,
    /// Number of nodes; with MIN:MAX it follows the load, and with `all` the size of the cluster.
    #[arg(short, long, value_name = "N|MIN:MAX|all", value_parser = node_count)]
    pub(crate) nodes: Option<NodeCount>,
    /// Use only these nodes of the cluster; '': any.
    #[arg(long, value_name = "NODE,...", value_delimiter = ',')]
    pub(crate) on: Option<Vec<String>>,
    #[command(flatten)]
    pub(crate) copies: crate::copies::counts::CountArguments,
    #[command(flatten)]
    pub(crate) names: NamesArguments,
}

fn node_count(text: &str) -> Result<NodeCount, String> {
    if text == "all" {
        return Ok(NodeCount::All);
    }
    let NodeRange { min, max } = text.parse()?;
    Ok(NodeCount::Between(min, max.unwrap_or(min)))
}

/// Arguments of `dvs cp`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  dvs cp web:/var/log/app.log .
  dvs cp ./site web:/srv
  dvs cp ./site/. web:/srv           the content of the folder
  dvs cp web:/etc - | tar t          a tar stream

The image needs no tar or other program. If TO is a folder, FROM is copied into it; otherwise the
copy is named TO. Files, folders and links that are copied out belong to you and lose their
set-user-id bits. Those copied in belong to the container's root user.")]
pub(crate) struct CopyArguments {
    /// From: PATH, CONTAINER:PATH, or - for a tar stream from standard input.
    #[arg(value_name = "FROM", allow_hyphen_values = true)]
    pub(crate) from: OsString,
    /// To: PATH, CONTAINER:PATH, or - for a tar stream to standard output.
    #[arg(value_name = "TO", allow_hyphen_values = true)]
    pub(crate) to: OsString,
    /// If FROM is a symbolic link, copy its target.
    #[arg(short = 'L', long)]
    pub(crate) follow_link: bool,
    #[command(flatten)]
    pub(crate) list: ListArguments,
}

/// Arguments of `dvs down` and `dvs diff`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  dvs up
  dvs diff -f shop/dvs.yaml
  dvs down
  dvs up -f compose.yaml -f prod.yaml --profile jobs

The file is dvs.yaml or a compose file of this folder, unless -f names it:

  nodes: 3
  services:
    db:
      command: python3 db.py
      restart: unless-stopped
    web:
      command: [python3, -m, http.server]
      volumes: [./site:/site:ro]
      cpus: 0.5
      place: spread
      depends_on: [db]

See docs/guides/compose.md for the supported keys of compose files.")]
pub(crate) struct ProjectArguments {
    /// A compose file, or - for standard input; later ones override earlier ones [default: COMPOSE_FILE, or dvs.yaml
    /// or compose.yaml of this folder or one above it, with its override file].
    #[arg(short, long, value_name = "FILE")]
    pub(crate) file: Vec<PathBuf>,
    /// Include the services of this profile, or '*' for all [default: COMPOSE_PROFILES].
    #[arg(long, value_name = "NAME")]
    pub(crate) profile: Vec<String>,
    /// Variables to fill into the files [default: .env of the project's folder].
    #[arg(long, value_name = "FILE")]
    pub(crate) env_file: Vec<PathBuf>,
    /// The folder that paths are relative to [default: that of the first file].
    #[arg(long, value_name = "DIR")]
    pub(crate) project_directory: Option<PathBuf>,
    /// The project's name [default: COMPOSE_PROJECT_NAME, the file's `name`, the folder's].
    #[arg(short, long, value_name = "NAME")]
    pub(crate) project_name: Option<String>,
    #[command(flatten)]
    pub(crate) list: ListArguments,
}

/// How `dvs up` and `dvs down` end containers.
#[derive(Debug, Args)]
pub(crate) struct EndingArguments {
    /// Remove containers of the project that are not in the file any more.
    #[arg(long)]
    pub(crate) remove_orphans: bool,
    /// Seconds to wait before killing a container that is being stopped [default: its stop timeout].
    #[arg(short, long, value_name = "S")]
    pub(crate) timeout: Option<u32>,
}

/// Arguments of `dvs down`.
#[derive(Debug, Args)]
pub(crate) struct DownArguments {
    #[command(flatten)]
    pub(crate) project: ProjectArguments,
    #[command(flatten)]
    pub(crate) ending: EndingArguments,
    /// Also remove the volumes that the project created, with their data.
    #[arg(short, long)]
    pub(crate) volumes: bool,
}

/// Arguments of `dvs up`.
#[derive(Debug, Args)]
pub(crate) struct UpArguments {
    #[command(flatten)]
    pub(crate) project: ProjectArguments,
    #[command(flatten)]
    pub(crate) ending: EndingArguments,
    /// Replace the containers even if their configuration has not changed.
    #[arg(long)]
    pub(crate) force_recreate: bool,
    /// Build images even if they exist.
    #[arg(long)]
    pub(crate) build: bool,
    /// Pull missing images instead of building them.
    #[arg(long, conflicts_with = "build")]
    pub(crate) no_build: bool,
    /// When to ask the registries [default: each service's pull_policy, or missing].
    #[arg(long, value_parser = super::choice::<PullPolicy>())]
    pub(crate) pull: Option<PullPolicy>,
    /// Accepted for compatibility with Docker; services always run detached.
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Only these services and their dependencies.
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}
