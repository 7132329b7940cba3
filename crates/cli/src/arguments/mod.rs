//! The command line's grammar: one definition for parsing, help and completions.

pub(crate) mod containers;
pub(crate) mod help;
pub(crate) mod man;
pub(crate) mod networks;
pub(crate) mod resources;
pub(crate) mod sandbox;
mod spec;
pub(crate) mod verbs;
pub(crate) mod volumes;

use crate::arguments::containers::{
    ContainersArguments, DownArguments, EventsArguments, LabelMatch, LifeArguments,
    MetricsArguments, NamesArguments, ProjectArguments, UpArguments,
};
use crate::arguments::resources::ResourceArguments;
use crate::arguments::verbs::{ContainerCommand, Verb};
use crate::arguments::volumes::VolumeCommand;
use crate::cluster::add::AddArguments;
use crate::cluster::drain::{DrainArguments, NodesArguments};
use crate::containers::snapshots::SnapshotCommand;
use crate::guests::GuestArguments;
use crate::images;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Args, FromArgMatches, Parser, Subcommand, ValueEnum};
use dvs_engine::images::PullPolicy;
use dvs_engine::spec::{HomeMode, Network};
use dvs_engine::syntax::Choice;
use dvs_engine::syntax::node_range::NodeRange;
use dvs_pm::placement::Policy;
use sandbox::SandboxArguments;
use std::ffi::OsString;
use std::path::PathBuf;

/// Parses a value from a short list, which help and completions show.
pub(crate) fn choice<T: Choice + Send + Sync>() -> impl TypedValueParser<Value = T> {
    let value = |&(_, name, help): &(T, &'static str, &'static str)| {
        let value = PossibleValue::new(name);
        if help.is_empty() { value } else { value.help(help) }
    };
    PossibleValuesParser::new(T::ALL.iter().map(value)).try_map(|name| T::named(&name))
}

/// Run programs in one container that spans many machines.
#[derive(Debug, Parser)]
#[command(
    name = "dvs",
    version,
    max_term_width = 100,
    arg_required_else_help = true,
    after_help = "Examples:
  dvs run -- make -j4                       build here, in a container on one node
  dvs run --nodes 3 -- make -j6             the same over three nodes
  dvs run -it -- bash                       a shell inside
  dvs run -d -p 8080:80 --image nginx       an image from a registry; see also: dvs build
  dvs run -d --name web -- python3 -m http.server
  dvs logs -f web                           follow its output; also: attach, stop, restart, rm
  dvs exec web -- ps ax                     one more program in a running container
  dvs ps --why                              what runs where, and why there
  dvs --host ssh://me@box ps                the same on another machine
  dvs doctor                                check this host

Exit codes: the program's own; 128+N if signal N killed it; 125 if dvs itself failed;
126 if the program cannot be executed; 127 if it was not found."
)]
pub(crate) struct CommandLine {
    /// Log to standard error (level: DVS_LOG, or debug).
    #[arg(long, global = true, hide_short_help = true)]
    pub(crate) debug: bool,
    /// Run the command on another machine, through ssh: ssh://[USER@]HOST[:PORT][/PATH/TO/dvs].
    /// It can also be set with the environment variable DVS_HOST.
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) host: Option<String>,
    /// What to do.
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl CommandLine {
    /// Reads a line that begins with `dvs run` by that command's own grammar, or without any where it has
    /// no option, because building the rest takes longer than reading it. Nothing: the line is the whole
    /// grammar's matter, as are help and mistakes.
    pub(crate) fn read_run(mut line: impl Iterator<Item = OsString>) -> Option<CommandLine> {
        line.next()?;
        let run = line.next().filter(|word| word == "run")?;
        let mut words: Vec<OsString> = line.collect();
        let arguments = if words.len() > 1 && words.first().is_some_and(|word| word == "--") {
            words.remove(0);
            RunArguments { command: words, ..RunArguments::default() }
        } else {
            let grammar = RunArguments::augment_args(clap::Command::new("run"));
            let matches = grammar.try_get_matches_from(std::iter::once(run).chain(words)).ok()?;
            RunArguments::from_arg_matches(&matches).ok()?
        };
        Some(CommandLine {
            debug: false,
            host: None,
            command: Command::Verb(Verb::Run(Box::new(arguments))),
        })
    }
}

/// The commands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    #[command(flatten)]
    Verb(Verb),
    /// List the processes of containers.
    Ps(PsArguments),
    /// List containers.
    Ls(ContainersArguments),
    #[command(flatten)]
    ImageVerb(images::ImageVerb),
    /// List the images of this host.
    Images(images::ImagesArguments),
    /// Remove images.
    Rmi(images::RemoveArguments),
    /// Manage OCI images.
    #[command(
        subcommand,
        after_help = "Examples:\n  dvs image ls\n  dvs image inspect nginx\n  dvs image prune"
    )]
    Image(images::ImageCommand),
    /// Store the credentials for a registry.
    Login(images::login::LoginArguments),
    /// Remove the credentials for a registry.
    #[command(after_help = "Examples:\n  dvs logout registry.example.com")]
    Logout(images::login::RegistryArguments),
    /// Serve a live page of the cluster, and an HTTP API.
    Web(crate::web::WebArguments),
    /// Print or serve metrics for Prometheus.
    Metrics(MetricsArguments),
    /// Stream the events of containers and services.
    Events(EventsArguments),
    /// Create or update the containers of a compose project.
    Up(UpArguments),
    /// Stop and remove the containers of a compose project.
    Down(DownArguments),
    /// Show what dvs up would change; exit code 1 if anything.
    Diff(ProjectArguments),
    /// Print the manual page, or write the pages of all commands into a folder.
    #[command(after_help = "Examples:\n  dvs man | man -l -\n  dvs man ~/.local/share/man/man1")]
    Man {
        /// The folder.
        #[arg(value_name = "DIR")]
        folder: Option<PathBuf>,
    },
    /// Show and empty the caches of this host, or serve Docker's API.
    #[command(
        subcommand,
        after_help = "Examples:\n  dvs system df\n  dvs system prune\n  dvs system service unix:///run/dvs-docker.sock"
    )]
    System(crate::system::SystemCommand),
    /// Check and repair the files of detached containers.
    #[command(subcommand, after_help = "Examples:\n  dvs fs check web")]
    Fs(FsCommand),
    /// The container commands in Docker's longer spelling.
    #[command(subcommand, after_help = "Examples:\n  dvs container ls\n  dvs container stop web")]
    Container(ContainerCommand),
    /// Create, back up and remove named volumes.
    #[command(
        subcommand,
        after_help = "Examples:
  dvs run -v data:/var/lib/db -- ./database
  dvs volume ls
  dvs volume rm data"
    )]
    Volume(VolumeCommand),
    /// Run replicas of a container behind one address, and scale and update them.
    #[command(subcommand)]
    Service(crate::services::ServiceCommand),
    /// Manage passwords and keys that containers get as files in memory.
    #[command(
        subcommand,
        after_help = "Examples:\n  dvs secret create db-password ./password.txt\n  dvs run -d --secret db-password --image app"
    )]
    Secret(crate::secrets::SecretCommand),
    /// Manage configuration files for containers and services.
    #[command(
        subcommand,
        after_help = "Examples:\n  dvs config create site ./site.conf\n  dvs service create --config source=site,target=/etc/nginx/conf.d/site.conf nginx"
    )]
    Config(crate::secrets::SecretCommand),
    /// List and promote the copies of replicated containers and volumes.
    #[command(
        subcommand,
        after_help = "Examples:\n  dvs run -d --name db --copies 3 --restart always --image postgres\n  dvs copies ls"
    )]
    Copies(crate::copies::CopiesCommand),
    /// Save a container's files, to start new containers from them.
    #[command(
        subcommand,
        after_help = "Examples:
  dvs snapshot create db monday
  dvs run --image snapshot:monday -- ./database
  dvs snapshot rm monday"
    )]
    Snapshot(SnapshotCommand),
    /// Save a running container's processes and files, to resume them later.
    #[command(
        subcommand,
        after_help = "Examples:
  dvs checkpoint create job friday
  dvs start --checkpoint friday job
  dvs checkpoint rm friday"
    )]
    Checkpoint(crate::containers::checkpoints::CheckpointCommand),
    /// Manage the named networks in which containers find each other.
    #[command(
        subcommand,
        after_help = "Examples:
  dvs run -d --name db --network shop -- ./database
  dvs run --network shop -- ./client db:5432
  dvs network ls"
    )]
    Network(networks::NetworkCommand),
    /// Start, add, drain and stop nodes, and read their logs.
    #[command(
        subcommand,
        after_help = "Examples:
  dvs node start --count 3                              three nodes on this machine
  dvs node ls
  dvs node stop --all

Hosts:
  a$ dvs node add b me@c                                over ssh; or by hand:
  a$ dvs node start --listen 10.0.0.1                   makes a cluster
  a$ dvs node token | ssh b dvs node join --token-file -
  a$ dvs run --nodes 2 -- make -j8"
    )]
    Node(NodeCommand),
    /// Inspect, back up and recover the cluster's replicated state.
    #[command(
        subcommand,
        after_help = "Examples:\n  dvs cluster status\n  dvs cluster backup cluster.backup"
    )]
    Cluster(crate::coordination::cluster::ClusterCommand),
    /// Read and write the cluster's key/value store.
    #[command(
        subcommand,
        after_help = "Examples:\n  dvs kv put colour blue\n  dvs kv get colour\n  dvs kv watch colour"
    )]
    Kv(crate::coordination::kv::KvCommand),
    /// Run a command while holding a cluster-wide lock.
    Lock(crate::coordination::lock::LockArguments),
    /// Check this host or the cluster, and print the fix for each problem.
    #[command(
        after_help = "Examples:\n  dvs doctor\n  dvs doctor --cluster\n\nExit code: 0 if containers can run, 1 if not. With --cluster: 1 if anything needs a repair."
    )]
    Doctor(DoctorArguments),
    /// Print a completion script for a shell.
    #[command(
        after_help = "Examples:\n  dvs completion bash > ~/.local/share/bash-completion/completions/dvs\n  dvs completion zsh > ~/.zfunc/_dvs"
    )]
    Completion {
        /// Which shell.
        shell: clap_complete::Shell,
    },
    /// Print the version, the commit and the supported compatibility levels.
    #[command(after_help = "Examples:\n  dvs version\n  dvs version --json")]
    Version(ListArguments),
    /// Parts of DVS that it starts itself.
    #[command(subcommand, hide = true)]
    Internal(InternalCommand),
}

/// `dvs fs`.
#[derive(Debug, Subcommand)]
pub(crate) enum FsCommand {
    /// Verify what containers have written. Replicated files are also compared between hosts, and repaired.
    #[command(
        after_help = "Examples:\n  dvs fs check web\n  dvs fs check --json web db\n  dvs fs check volume:orders\n\nExit code: 0 if nothing is wrong or all was repaired, 1 if damage remains, 125 if the check fails."
    )]
    Check(NamesArguments),
}

/// Form of the statistics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum StatsArgument {
    /// Human-readable text.
    Text,
    /// For programs: one JSON object on one line.
    Json,
}

/// What both `run` and `exec` know of a program.
#[derive(Debug, Default, Args)]
pub(crate) struct ProgramArguments {
    /// Keep standard input connected when it is a terminal (pipes and files always are).
    #[arg(short, long)]
    pub(crate) interactive: bool,
    /// Allocate a pseudo-terminal for the program; with -i it is connected to your terminal.
    #[arg(short, long)]
    pub(crate) tty: bool,
    /// Set an environment variable, or pass yours (-e NAME). Your environment is passed anyway,
    /// except what belongs to your login session (DISPLAY, SSH_AUTH_SOCK, ...) and what looks like a
    /// secret (*TOKEN*, *SECRET*, *PASSWORD*, *API_KEY*, ...); pass those with -e.
    #[arg(short, long = "env", value_name = "NAME[=VALUE]")]
    pub(crate) env: Vec<OsString>,
    /// Read environment variables from a file: NAME=VALUE or NAME on each line, # for comments.
    #[arg(long, value_name = "FILE")]
    pub(crate) env_file: Vec<PathBuf>,
    /// Working directory in the container [default: the current one; for exec the container's].
    #[arg(short, long, value_name = "DIR")]
    pub(crate) workdir: Option<PathBuf>,
    /// User in the container, by name or number, with an optional group [default: root; for exec the container's].
    #[arg(short, long, value_name = "USER[:GROUP]")]
    pub(crate) user: Option<String>,
}

/// Arguments of `dvs run`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  dvs run -- make -j4                    the current folder is shared, so the result is here
  dvs run --nodes 3 --stats -- make -j6  three nodes; temporary ones if no node is running
  dvs run --hosts b,me@c -- make -j16    this host and two more, over your ssh
  dvs run --isolated -- make install     all writes stay in the container and vanish with it
  dvs run -v /srv/data:/data:ro -- ls /data
  dvs run --read-only --tmpfs /tmp --cap-drop ALL -- ./server
  dvs run --image alpine -- echo hi      an OCI image, pulled if it is missing
  dvs run --image ./rootfs -it -- sh     a folder as the root file system
  dvs run --layer ./staged -- tool       this machine's root, with ./staged/usr/… in /usr/…
  dvs run --vos wasi -- app.wasm         a WebAssembly module, which sees only the current folder
  dvs run --vos uml --disk d:1g -it      a root shell on a kernel of its own, with a disk
  dvs run --instances 3 -- ./worker      three instances, each with its DVS_RANK
  seq 5 | dvs run -- wc -l               pipes and files are connected as they are
  dvs run -d --name web --restart always -- python3 -m http.server

The current folder is shared read-write at the same path unless --isolated, which makes it
copy-on-write. The rest of this machine's files are shown read-only; /home, /root, /tmp, /run and
other private places are hidden, except for the toolchains on your PATH and the rest of the current
repository (see --home). With an OCI image, only what -v and -e name is passed.")]
#[command(group(clap::ArgGroup::new("published").multiple(true)))]
pub(crate) struct RunArguments {
    /// Number of nodes; with MIN:MAX it follows the load. If no node runs, temporary ones are started for
    /// this command [default: all nodes of the cluster, also those that join later, or one].
    #[arg(short, long, value_name = "N|MIN:MAX")]
    pub(crate) nodes: Option<NodeRange>,
    /// Use only these nodes of the cluster.
    #[arg(long, value_name = "NODE,...", value_delimiter = ',', conflicts_with = "hosts")]
    pub(crate) on: Vec<String>,
    /// Use this host and these, over ssh. Nothing has to be installed there;
    /// only a cached copy of dvs remains.
    #[arg(long, value_name = "[USER@]HOST,...", value_delimiter = ',', conflicts_with = "nodes")]
    pub(crate) hosts: Vec<String>,
    /// Open no port on those hosts: all links go through ssh, also where direct ones (TLS) could be made.
    #[arg(long, requires = "hosts")]
    pub(crate) ssh_only: bool,
    /// Name of the container [default: generated].
    #[arg(long, value_name = "CONTAINER")]
    pub(crate) name: Option<String>,
    /// Share a folder or a file: at the same path or at PATH; `ro`: read-only, `cow`: copy-on-write. NAME:PATH is
    /// a named volume.
    #[arg(short, long = "volume", value_name = "HOST[:PATH][:ro|rw|cow]")]
    pub(crate) volume: Vec<OsString>,
    #[command(flatten)]
    pub(crate) program: ProgramArguments,
    #[command(flatten)]
    pub(crate) life: LifeArguments,
    #[command(flatten)]
    pub(crate) sandbox: SandboxArguments,
    #[command(flatten)]
    pub(crate) guest: GuestArguments,
    /// How much of your home folder is shown [default: tools; none with -d or another image].
    #[arg(long, value_parser = choice::<HomeMode>())]
    pub(crate) home: Option<HomeMode>,
    /// Files to start from: `host`, a folder with a root file system, `snapshot:NAME`, or else the name or id of
    /// an OCI image. `docker://NAME` is always an image.
    #[arg(long, value_name = "IMAGE", default_value = "host")]
    pub(crate) image: PathBuf,
    /// When to ask the image's registry [default: missing].
    #[arg(long, value_parser = choice::<PullPolicy>())]
    pub(crate) pull: Option<PullPolicy>,
    /// Show no progress while the image is pulled, and do not name withheld variables.
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Without root: give the container your subordinate ids instead of one user [default: with an OCI image or -u, if you
    /// have such ids].
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "true|false")]
    pub(crate) subordinate_ids: Option<bool>,
    /// Lay a folder over the image, read-only; a later one over an earlier one. It may have the whiteouts of an
    /// unpacked OCI layer or of overlayfs.
    #[arg(long, value_name = "FOLDER")]
    pub(crate) layer: Vec<PathBuf>,
    /// Where programs run [default: load].
    #[arg(long, value_parser = choice::<Policy>())]
    pub(crate) place: Option<Policy>,
    /// With --place load, do not move running processes off overloaded nodes.
    #[arg(long)]
    pub(crate) no_balance: bool,
    /// Start a program again, up to N times, if its node is lost before it has read input or written output. Its changes
    /// to files repeat. Implies --no-balance.
    #[arg(long, value_name = "N")]
    pub(crate) retry_lost: Option<u8>,
    /// The container's network: dc has one address and one localhost across all nodes, with outbound access; none has
    /// only a separate loopback on each node; host is the host's network. Any other NAME works like dc and also joins
    /// that named network, whose containers find each other by name. Can be repeated [default: dc].
    #[arg(long, alias = "net", value_name = "dc|none|host|NAME")]
    pub(crate) network: Vec<Network>,
    /// Another name for the container in its named networks.
    #[arg(long, value_name = "NAME")]
    pub(crate) network_alias: Vec<String>,
    /// Publish a port on this host. Without HOSTPORT, or with 0, a free port is chosen.
    #[arg(short, long, value_name = "[[IP:]HOSTPORT:]PORT[/udp]", group = "published")]
    pub(crate) publish: Vec<String>,
    /// Publish the ports that the image exposes, each at a free port.
    #[arg(short = 'P', long, group = "published")]
    pub(crate) publish_all: bool,
    /// Publish the ports on every host of the container, not only on this one.
    #[arg(long, requires = "published")]
    pub(crate) publish_everywhere: bool,
    /// Between hosts in this network, send programs' TCP by VXLAN: faster, but unencrypted. Needs root.
    #[arg(long, value_name = "IP/PREFIX")]
    pub(crate) trusted_network: Option<dvs_api::protocol::Subnet>,
    /// CPUs the container may use on each node, such as 0.5 or 2.
    #[arg(long, value_name = "N")]
    pub(crate) cpus: Option<String>,
    /// Memory the container may use on each node, such as 512m or 2g.
    #[arg(short, long, value_name = "SIZE")]
    pub(crate) memory: Option<String>,
    /// Processes and threads the container may have on each node; -1 or 0: any number.
    #[arg(long, value_name = "N", alias = "pids-limit", allow_negative_numbers = true, value_parser = -1..=i64::from(u32::MAX))]
    pub(crate) pids: Option<i64>,
    #[command(flatten)]
    pub(crate) resources: ResourceArguments,
    /// Keep writes to the current folder in the container: it becomes copy-on-write.
    #[arg(long)]
    pub(crate) isolated: bool,
    /// When the container exits, report on standard error what ran where.
    #[arg(long, value_enum, num_args = 0..=1, require_equals = true, default_missing_value = "text", value_name = "text|json")]
    pub(crate) stats: Option<StatsArgument>,
    /// Host name in the container [default: the container's name].
    #[arg(long, value_name = "NAME")]
    pub(crate) hostname: Option<String>,
    /// Shift the monotonic clocks of nodes started for this command, seconds, in turn (for tests).
    #[arg(
        long,
        value_name = "S,...",
        value_delimiter = ',',
        allow_hyphen_values = true,
        hide = true
    )]
    pub(crate) clock_offset: Vec<i64>,
    /// The program and its arguments.
    #[arg(required_unless_present_any = ["entrypoint", "vos", "image"], trailing_var_arg = true, value_name = "CMD")]
    pub(crate) command: Vec<OsString>,
}

impl Default for RunArguments {
    /// As the grammar has it where nothing is said.
    fn default() -> Self {
        RunArguments {
            nodes: None,
            on: Vec::new(),
            hosts: Vec::new(),
            ssh_only: false,
            name: None,
            volume: Vec::new(),
            program: ProgramArguments::default(),
            life: LifeArguments::default(),
            sandbox: SandboxArguments::default(),
            guest: GuestArguments::default(),
            home: None,
            image: "host".into(),
            pull: None,
            quiet: false,
            subordinate_ids: None,
            publish_all: false,
            layer: Vec::new(),
            place: None,
            no_balance: false,
            retry_lost: None,
            network: Vec::new(),
            network_alias: Vec::new(),
            publish: Vec::new(),
            publish_everywhere: false,
            trusted_network: None,
            cpus: None,
            memory: None,
            pids: None,
            resources: ResourceArguments::default(),
            isolated: false,
            stats: None,
            hostname: None,
            clock_offset: Vec::new(),
            command: Vec::new(),
        }
    }
}

/// Arguments of `dvs exec`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  dvs exec web -- ps ax
  dvs exec -it web -- bash
  tar c . | dvs exec web -- tar x -C /srv")]
pub(crate) struct ExecArguments {
    /// Run the program in the background; its output is discarded.
    #[arg(short, long, conflicts_with_all = ["interactive", "tty"])]
    pub(crate) detach: bool,
    /// With -it: keys that detach from the program, after which its output is discarded; '' for none.
    #[arg(long, value_name = "KEYS", default_value = dvs_engine::syntax::detach_keys::USUAL)]
    pub(crate) detach_keys: String,
    #[command(flatten)]
    pub(crate) program: ProgramArguments,
    /// The container; `dvs ls` lists them.
    #[arg(value_name = "CONTAINER")]
    pub(crate) container: String,
    /// The program and its arguments.
    #[arg(required = true, trailing_var_arg = true, value_name = "CMD")]
    pub(crate) command: Vec<OsString>,
}

/// Arguments of commands that print a list.
#[derive(Debug, Args)]
pub(crate) struct ListArguments {
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

/// Arguments of `dvs doctor`.
#[derive(Debug, Args)]
pub(crate) struct DoctorArguments {
    /// Check every host, link, version, certificate and copy of this host's cluster.
    #[arg(long)]
    pub(crate) cluster: bool,
    #[command(flatten)]
    pub(crate) list: ListArguments,
}

/// Arguments of `dvs ps`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  dvs ps\n  dvs ps web --why\n  dvs ps --json")]
pub(crate) struct PsArguments {
    /// Include the containers of all hosts of the cluster.
    #[arg(long)]
    pub(crate) cluster: bool,
    /// List only this container's processes.
    #[arg(value_name = "CONTAINER")]
    pub(crate) container: Option<String>,
    /// Show why each process runs on its node.
    #[arg(long)]
    pub(crate) why: bool,
    /// List the containers instead, including stopped ones, as `dvs ls -a` does.
    #[arg(short, long, conflicts_with_all = ["container", "why"])]
    pub(crate) all: bool,
    /// List the names of containers instead, as `dvs ls -q` does.
    #[arg(short, long, conflicts_with_all = ["container", "why", "json"])]
    pub(crate) quiet: bool,
    /// List the containers that match instead, as `dvs ls --filter` does.
    #[arg(short, long, value_name = "KIND=VALUE", conflicts_with_all = ["container", "why"])]
    pub(crate) filter: Vec<String>,
    /// Whether a container needs any or all of several label filters [default: any].
    #[arg(long = "match", value_enum, requires = "filter")]
    pub(crate) label_match: Option<LabelMatch>,
    #[command(flatten)]
    pub(crate) list: ListArguments,
}

/// `dvs node ...`.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List the nodes.
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  dvs node ls\n  dvs node ls --json"
    )]
    Ls(ListArguments),
    /// Print a node's log.
    Logs(crate::cluster::logs::LogsArguments),
    /// Start persistent nodes on this host.
    #[command(after_help = "Examples:
  dvs node start
  dvs node start --count 3
  dvs node start --name build1
  dvs node start --listen 10.0.0.1        the first node of a cluster of hosts

A host that belongs to a cluster (dvs node join) has one node; start it with: dvs node start")]
    Start(NodeStartArguments),
    /// Stop nodes and everything that runs on them.
    #[command(after_help = "Examples:
  dvs node stop n1
  dvs node stop --all --force
  dvs node stop --all --force --drain 45s    before the host shuts down")]
    Stop {
        #[command(flatten)]
        nodes: NodeStopArguments,
        /// First move their work to other nodes, for at most this long. Their next start ends the drain.
        #[arg(long, value_name = "TIME")]
        drain: Option<String>,
    },
    /// Restart daemons with this dvs; their containers keep running.
    #[command(after_help = "Examples:
  dvs node restart --all             after an upgrade
  dvs node restart n1 --force        even if that kills containers")]
    Restart(NodeStopArguments),
    /// Add hosts to this cluster over ssh, or start or upgrade members.
    #[command(
        after_help = "Examples:\n  dvs node add b me@c\n\nIf this host belongs to no cluster, one is made. The hosts must reach each other by TCP."
    )]
    Add(AddArguments),
    /// Stop placing work on nodes, and optionally migrate what runs there.
    Drain(DrainArguments),
    /// Show or change the labels of a node, by which services choose their hosts.
    Update(crate::services::node_labels::Arguments),
    /// Place work on drained nodes again.
    #[command(after_help = "Examples:\n  dvs node resume b")]
    Resume(NodesArguments),
    /// Print a token with which another host can join this cluster.
    #[command(
        after_help = "Examples:\n  dvs node token\n  dvs node token | ssh b dvs node join --token-file -\n  dvs node token --uses 10 --for 1h\n\nWhoever has the token can join while it is valid: treat it as a password."
    )]
    Token(NodeTokenArguments),
    /// Join another host's cluster with a token.
    #[command(
        after_help = "Examples:\n  dvs node join --token-file token\n  dvs node join 10.0.0.1:7117 --token-file -   from standard input\n  dvs node join --token dvs1...                other users see it in the list of processes"
    )]
    Join(NodeJoinArguments),
    /// Remove nodes from the cluster permanently; their certificates are revoked.
    #[command(after_help = "Examples:\n  dvs node rm n3")]
    Rm {
        /// The nodes.
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Leave this host's cluster.
    #[command(
        after_help = "Examples:\n  dvs node leave\n\nThe other members list this host until you run dvs node rm NODE on one of them."
    )]
    Leave {
        /// Leave even if this host is the cluster's only voter.
        #[arg(short, long)]
        force: bool,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Replace this host's certificate and key; the old ones are revoked.
    #[command(
        after_help = "Examples:\n  dvs node rotate\n\nCertificates renew automatically. Use this when a key may have leaked."
    )]
    Rotate(ListArguments),
}

/// Arguments of `dvs node token`.
#[derive(Debug, Args)]
pub(crate) struct NodeTokenArguments {
    /// How many hosts may join with the token.
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(crate) uses: u32,
    /// How long the token is valid: seconds, or with a unit (s, m, h, d).
    #[arg(long = "for", value_name = "TIME", default_value = "15m")]
    pub(crate) life: String,
    #[command(flatten)]
    pub(crate) list: ListArguments,
}

/// Arguments of `dvs node join`.
#[derive(Debug, Args)]
pub(crate) struct NodeJoinArguments {
    /// Address of the host that created the token [default: the address in the token].
    #[arg(value_name = "HOST[:PORT]")]
    pub(crate) address: Option<String>,
    /// File with the token; - is standard input.
    #[arg(long, value_name = "FILE", required_unless_present = "token", conflicts_with = "token")]
    pub(crate) token_file: Option<PathBuf>,
    /// The token itself. Other users of this machine can see it; prefer --token-file.
    #[arg(long, value_name = "TOKEN")]
    pub(crate) token: Option<String>,
    /// Name of the node [default: n2, n3, ...].
    #[arg(long)]
    pub(crate) name: Option<String>,
    #[command(flatten)]
    pub(crate) place: PlaceArguments,
    /// Shift its monotonic clock, seconds (for tests).
    #[arg(long, value_name = "S", allow_hyphen_values = true, hide = true)]
    pub(crate) clock_offset: Option<i64>,
    #[command(flatten)]
    pub(crate) list: ListArguments,
}

/// Where a node is found by others.
#[derive(Debug, Args)]
pub(crate) struct PlaceArguments {
    /// Listen for other hosts at this address [port: 7117].
    #[arg(long, value_name = "IP[:PORT]")]
    pub(crate) listen: Option<String>,
    /// The address that other hosts connect to, if it differs.
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) advertise: Option<String>,
}

/// Arguments of `dvs node start`.
#[derive(Debug, Args)]
pub(crate) struct NodeStartArguments {
    /// Number of nodes.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) count: u16,
    /// Name of the node, if only one is started [default: n1, n2, ...].
    #[arg(long, conflicts_with = "count")]
    pub(crate) name: Option<String>,
    #[command(flatten)]
    pub(crate) place: PlaceArguments,
    /// Shift its monotonic clock, seconds (for tests).
    #[arg(long, value_name = "S", allow_hyphen_values = true, hide = true)]
    pub(crate) clock_offset: Option<i64>,
    #[command(flatten)]
    pub(crate) list: ListArguments,
}

/// Arguments of `dvs node stop`.
#[derive(Debug, Args)]
pub(crate) struct NodeStopArguments {
    /// The nodes.
    #[arg(required_unless_present = "all", value_name = "NODE")]
    pub(crate) nodes: Vec<String>,
    /// All nodes of this host.
    #[arg(long, conflicts_with = "nodes")]
    pub(crate) all: bool,
    /// Proceed even if that kills containers on the nodes.
    #[arg(short, long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) list: ListArguments,
}

/// `dvs internal ...`.
#[derive(Debug, Subcommand)]
pub(crate) enum InternalCommand {
    /// Run a command for another member of the cluster.
    ServeCommand,
    #[command(flatten)]
    Runner(crate::guests::runners::Runner),
    /// Serves one container for the daemon at standard input.
    Shim {
        /// Its node, for who looks at the list of processes.
        node: String,
    },
    /// A node that lives as long as its standard input; started over ssh.
    Host,
    /// Runs the step of an image build that is described on standard input.
    BuildStep,
    /// Removes a scratch folder once standard input has closed and its process has ended.
    CleanUp {
        /// The folder.
        folder: PathBuf,
    },
    /// The part of `dvs cp` that runs in the container.
    Tool {
        /// A command line of `tar` or `test`.
        words: Vec<OsString>,
    },
    /// The far side of `dvs node add`.
    Member,
    /// Tells a `dvs --host ... cp` by its exit code what is at its target.
    Look {
        /// In which container.
        container: String,
        /// The target.
        path: PathBuf,
    },
    /// The keeper of one container on one node; started by its daemon with a socket.
    Keeper {
        /// Arguments of the keeper.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_grammar_is_sound() {
        CommandLine::command().debug_assert();
    }

    #[test]
    fn every_visible_command_has_examples() {
        fn look(command: &clap::Command, path: &str) {
            for sub in command.get_subcommands().filter(|sub| !sub.is_hide_set()) {
                let path = format!("{path} {}", sub.get_name());
                let help = sub.get_after_help().map(ToString::to_string).unwrap_or_default();
                assert!(help.contains("Examples:\n"), "{path}");
                look(sub, &path);
            }
        }
        look(&CommandLine::command(), "dvs");
    }

    #[test]
    fn programs_keep_their_own_flags() {
        let parse = |words: &[&str]| CommandLine::try_parse_from(words).unwrap().command;
        for words in [&["dvs", "run", "--", "make", "-j4"][..], &["dvs", "run", "make", "-j4"]] {
            let Command::Verb(Verb::Run(run)) = parse(words) else { panic!("run") };
            assert_eq!(run.command, ["make", "-j4"]);
        }
        let Command::Verb(Verb::Exec(exec)) =
            parse(&["dvs", "exec", "-it", "web", "--", "sh", "-c", "x"])
        else {
            panic!("exec")
        };
        assert!(exec.program.interactive && exec.program.tty);
        assert_eq!((exec.container.as_str(), exec.command.len()), ("web", 3));
        let Command::Verb(Verb::Run(run)) = parse(&["dvs", "run", "--stats=json", "ls"]) else {
            panic!("run")
        };
        assert_eq!(run.stats, Some(StatsArgument::Json));
        let Command::Verb(Verb::Run(run)) = parse(&["dvs", "run", "--stats", "ls"]) else {
            panic!("run")
        };
        assert_eq!((run.stats, run.command.len()), (Some(StatsArgument::Text), 1));
    }

    #[test]
    fn run_is_read_alike_by_its_own_grammar() {
        let words = |line: &str| -> Vec<OsString> { line.split(' ').map(OsString::from).collect() };
        for line in [
            "dvs run -- make -j4",
            "dvs run -- a -- b --help",
            "dvs run -- --help",
            "dvs run --nodes 3 --stats -v /a:/b -e X=1 -e Y -it sh -c --debug",
            "dvs run -d --name web --restart always -- sleep 9",
            "dvs run --isolated --place spread --cpus 0.5 true --host x",
        ] {
            let whole = CommandLine::try_parse_from(words(line)).ok();
            let quick = CommandLine::read_run(words(line).into_iter());
            assert!(quick.is_some(), "{line}");
            assert_eq!(format!("{quick:?}"), format!("{whole:?}"), "{line}");
        }
        let others =
            ["dvs run --help", "dvs run --debug -- true", "dvs run", "dvs run --", "dvs ps", "dvs"];
        for line in others {
            assert!(CommandLine::read_run(words(line).into_iter()).is_none(), "{line}");
        }
    }
}
