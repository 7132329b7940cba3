//! The `dvs` command.

#![forbid(unsafe_code)]

mod arguments;
mod caller;
mod cluster;
mod containers;
mod coordination;
mod copies;
mod doctor;
mod failure;
mod guests;
mod images;
mod monitor;
mod output;
mod project;
mod run;
mod secrets;
mod services;
mod streams;
mod system;
mod volume_archives;
mod web;

use arguments::verbs::{ContainerCommand, Verb};
use arguments::{Command, CommandLine, FsCommand, InternalCommand, ListArguments, PsArguments};
use clap::FromArgMatches;
use cluster::{nodes, remote};
use containers::{copy, details, lists, logs, networks, snapshots, volumes};
use dvs_api::level::Level;
use dvs_api::secret::Kind;
use failure::{EXIT_DVS, Failure};
use images::ImageCommand;
use monitor::{events, metrics, stats, top};
use run::ports;
use std::process::ExitCode;
use streams::attached;

fn main() -> ExitCode {
    // Before the grammar is built: a container waits for its keeper.
    let mut words = std::env::args_os().skip(1);
    if words.next().is_some_and(|word| word == "internal")
        && words.next().is_some_and(|word| word == "keeper")
    {
        return ExitCode::from(u8::try_from(dvs_container::keeper::main()).unwrap_or(EXIT_DVS));
    }
    let quick = CommandLine::read_run(std::env::args_os());
    let parse = || CommandLine::from_arg_matches(&arguments::help::grammar().try_get_matches()?);
    let line = match quick.map_or_else(parse, Ok) {
        Ok(line) => line,
        Err(error) if error.use_stderr() && !shows_help(&error) => {
            failure::print_error(&failure::of_clap(&error));
            return ExitCode::from(EXIT_DVS);
        }
        Err(help) => {
            let code = if help.use_stderr() { EXIT_DVS } else { 0 };
            // Help that nobody reads any more is no failure.
            let _ = help.print();
            return ExitCode::from(code);
        }
    };
    let code = execute(line).unwrap_or_else(|failure| {
        failure::print_error(&failure.message);
        failure.exit
    });
    ExitCode::from(code)
}

/// Clap's answer to a command without its sub-command: the help, as an error.
fn shows_help(error: &clap::Error) -> bool {
    error.kind() == clap::error::ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
}

fn execute(mut line: CommandLine) -> Result<u8, Failure> {
    if line.debug {
        dvs_daemon::logging::start_to_standard_error("dvs");
    }
    if let Some(address) = host(&line) {
        return remote::run(&address, &line.command);
    }
    // Internal commands also run inside containers, which have other host names.
    if !matches!(line.command, Command::Internal(_)) {
        dvs_store::machine::check(&caller::engine().folders)?;
    }
    if let Some(code) = cluster::routing::route(&mut line.command)? {
        return Ok(code);
    }
    match line.command {
        Command::Verb(verb) | Command::Container(ContainerCommand::Verb(verb)) => {
            execute_verb(verb)
        }
        Command::Container(ContainerCommand::Prune(list)) => containers::prune(&list),
        Command::Ps(arguments) => lists::ps(&arguments),
        Command::Ls(arguments) | Command::Container(ContainerCommand::Ls(arguments)) => {
            details::list(&arguments)
        }
        Command::Image(command) => images::execute(command),
        Command::ImageVerb(verb) => images::execute(ImageCommand::Verb(verb)),
        Command::Images(arguments) => images::list(&arguments),
        Command::Rmi(arguments) => images::execute(ImageCommand::Rm(arguments)),
        Command::Login(arguments) => images::login::login(arguments),
        Command::Logout(arguments) => images::login::logout(&arguments),
        Command::Metrics(arguments) => metrics::metrics(&arguments),
        Command::Web(arguments) => web::web(arguments),
        Command::Events(arguments) => events::events(&arguments),
        Command::Up(arguments) => project::up(&arguments),
        Command::Down(arguments) => project::down(&arguments),
        Command::Diff(arguments) => project::diff(&arguments),
        Command::Man { folder } => arguments::man::man(folder.as_deref()),
        Command::Fs(FsCommand::Check(arguments)) => containers::check::check(&arguments),
        Command::Service(command) => services::execute(command),
        Command::Secret(command) => secrets::execute(Kind::Secret, command),
        Command::Config(command) => secrets::execute(Kind::Config, command),
        Command::Copies(command) => copies::execute(&command),
        Command::Volume(command) => volumes::volume(&command),
        Command::Snapshot(command) => snapshots::snapshot(command),
        Command::Checkpoint(command) => containers::checkpoints::checkpoint(command),
        Command::Network(command) => networks::network(command),
        Command::Node(command) => nodes::command(command),
        Command::Cluster(command) => coordination::cluster::execute(command),
        Command::Kv(command) => coordination::kv::execute(command),
        Command::Lock(arguments) => coordination::lock::execute(&arguments),
        Command::System(command) => system::execute(&command),
        Command::Doctor(arguments) => doctor::doctor(&arguments),
        Command::Completion { shell } => completion(shell),
        Command::Version(list) => version(&list),
        Command::Internal(InternalCommand::Host) => {
            cluster::bootstrap::prune_cache();
            dvs_container::cgroup::unit::request_scope();
            Ok(u8::try_from(dvs_daemon::tunnel::run(std::io::stdin(), std::io::stdout()))
                .unwrap_or(EXIT_DVS))
        }
        Command::Internal(InternalCommand::Shim { .. }) => dvs_daemon::shim::main().map(|()| 0),
        Command::Internal(InternalCommand::Look { container, path }) => {
            copy::look(&container, &path)
        }
        Command::Internal(InternalCommand::Runner(runner)) => guests::runners::run(runner),
        Command::Internal(InternalCommand::CleanUp { folder }) => {
            volume_archives::workspace::clean_up(&folder)
        }
        Command::Internal(InternalCommand::Tool { words }) => Ok(containers::tool::run(&words)),
        Command::Internal(InternalCommand::BuildStep) => images::step::child(),
        Command::Internal(InternalCommand::ServeCommand) => cluster::forward::server::main(),
        Command::Internal(InternalCommand::Member) => Ok(cluster::add::be_added()),
        Command::Internal(InternalCommand::Keeper { .. }) => {
            Err(Failure::new("the keeper is started by its daemon alone"))
        }
    }
}

fn execute_verb(verb: Verb) -> Result<u8, Failure> {
    match verb {
        Verb::Run(arguments) => run::run(&arguments),
        Verb::Create(arguments) => run::detached::create(&arguments),
        Verb::Exec(arguments) => run::exec(arguments),
        Verb::Logs(arguments) => logs::logs(&arguments),
        Verb::Attach(arguments) => attached::attach(&arguments),
        Verb::Stop(arguments) => containers::stop(&arguments, false),
        Verb::Restart(arguments) => containers::stop(&arguments, true),
        Verb::Start { names, checkpoint, ignore_changes } => {
            containers::start(&names, checkpoint.as_deref(), ignore_changes)
        }
        Verb::Kill(arguments) => containers::kill(&arguments),
        Verb::Rm(arguments) => containers::remove(&arguments),
        Verb::Wait(arguments) => containers::wait(&arguments),
        Verb::Inspect(arguments) => details::inspect(&arguments),
        Verb::Port(arguments) => ports::port(&arguments),
        Verb::Rename { container, name, list } => containers::rename(&container, &name, &list),
        Verb::Pause(arguments) => containers::freeze(&arguments, true),
        Verb::Unpause(arguments) => containers::freeze(&arguments, false),
        Verb::Migrate(arguments) => containers::migrate::migrate(&arguments),
        Verb::Update(arguments) => containers::update(&arguments),
        Verb::Stats(arguments) => stats::stats(&arguments),
        Verb::Top { container: None, list } => top::top(&list),
        Verb::Top { container, list } => lists::ps(&PsArguments {
            container,
            why: false,
            cluster: false,
            all: false,
            quiet: false,
            filter: Vec::new(),
            label_match: None,
            list,
        }),
        Verb::Commit(arguments) => images::commit::commit(&arguments),
        Verb::Cp(arguments) => copy::cp(&arguments, None),
    }
}

/// The machine that the command is for, if it is another one.
fn host(line: &CommandLine) -> Option<String> {
    let variable = || std::env::var(remote::VARIABLE).ok().filter(|value| !value.is_empty());
    let here = matches!(
        line.command,
        Command::Completion { .. } | Command::Man { .. } | Command::Internal(_)
    );
    line.host.clone().or_else(variable).filter(|_| !here)
}

fn completion(shell: clap_complete::Shell) -> Result<u8, Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut arguments::help::grammar(), "dvs", &mut script);
    output::print(&String::from_utf8_lossy(&script))?;
    Ok(0)
}

fn version(list: &ListArguments) -> Result<u8, Failure> {
    let (version, commit) = (env!("CARGO_PKG_VERSION"), option_env!("DVS_COMMIT"));
    let (lowest, highest) = (Level::BASE, Level::supported());
    if list.json {
        output::print_json(&serde_json::json!({
            "version": version,
            "control_protocol": dvs_api::protocol::PROTOCOL,
            "commit": commit,
            "levels": { "min": lowest, "max": highest },
        }))?;
    } else {
        let commit = commit.unwrap_or("unknown");
        output::print_line(&format!(
            "dvs {version} (commit {commit}, levels {lowest} to {highest})"
        ))?;
    }
    Ok(0)
}
