//! `dvs migrate`: moves a running process, or a container's home, to another node.

use crate::arguments::ListArguments;
use crate::caller::engine;
use crate::containers;
use crate::failure::Failure;
use crate::output;
use dvs_api::manage::{ManageRequest, ManageResponse};
use dvs_api::migration::{Migration, MigrationRequest};
use dvs_api::replication::{Moved, ReplicationRequest};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

/// `dvs migrate`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  dvs ps db\n  dvs migrate db 2 --to n2\n  dvs migrate web 2 --to n3 --tree\n  dvs migrate cache --to n2"
)]
pub(crate) struct MigrateArguments {
    /// The container.
    #[arg(value_name = "CONTAINER")]
    container: String,
    /// The process, as dvs ps shows it. Without it the whole container moves.
    pid: Option<u32>,
    /// The destination. For a process, one of the container's nodes.
    #[arg(long, value_name = "NODE")]
    to: String,
    /// Also move its descendants and the memory that they share.
    #[arg(long, requires = "pid")]
    tree: bool,
    /// Move even if the destination's CPU lacks features of the source's. A program that uses one of them crashes.
    #[arg(long)]
    ignore_cpu: bool,
    #[command(flatten)]
    list: ListArguments,
}

/// Runs the command.
///
/// # Errors
/// The process or node is unknown, the process cannot move, or the migration failed.
pub(crate) fn migrate(arguments: &MigrateArguments) -> Result<u8, Failure> {
    let MigrateArguments { pid: Some(pid), tree, .. } = *arguments else {
        return migrate_home(arguments);
    };
    let (client, found) = engine().find(&arguments.container)?;
    let ask = |request| match containers::ask(
        &client,
        ManageRequest::Migrate(found.info.name.clone(), request),
    )? {
        Some(ManageResponse::Migration(migration)) => Ok(migration),
        _ => Err(Failure::new("the node gave an unexpected answer; restart it: dvs node restart")),
    };
    let bar = if arguments.list.json { ProgressBar::hidden() } else { progress_bar() };
    let to = arguments.to.clone();
    let mut migration = ask(if arguments.ignore_cpu {
        MigrationRequest::StartOnAnyCpu { pid, to, tree }
    } else {
        MigrationRequest::Start { pid, to, tree }
    })?;
    while !migration.done {
        bar.set_length(migration.total_bytes.max(migration.bytes));
        bar.set_position(migration.bytes);
        bar.set_message(format!("round {}", migration.rounds + 1));
        migration = ask(MigrationRequest::Poll(migration.id))?;
    }
    drop(bar);
    if arguments.list.json {
        output::print_json(&serde_json::json!({
            "container": found.info.name,
            "pid": migration.pid,
            "from": migration.from,
            "to": migration.to,
            "processes": migration.processes,
            "bytes": migration.bytes,
            "rounds": migration.rounds,
            "freeze_microseconds": migration.freeze_microseconds,
        }))?;
    } else {
        output::print_line(&summary(&migration))?;
    }
    Ok(0)
}

/// Moves a container's home. The move continues if this command ends.
pub(crate) fn move_home(container: &str, to: &str, ignores_cpu: bool) -> Result<Moved, Failure> {
    let (client, found) = engine().find(container)?;
    let spinner = ProgressBar::new_spinner()
        .with_message(format!("moving {container} to {to}"))
        .with_finish(ProgressFinish::AndClear);
    spinner.enable_steady_tick(std::time::Duration::from_millis(100));
    client.be_patient()?;
    let request =
        if ignores_cpu { ReplicationRequest::MoveToAnyCpu } else { ReplicationRequest::Move };
    client.replication(request(found.info.name, to.into()))
}

fn migrate_home(
    MigrateArguments { container, to, list, ignore_cpu, .. }: &MigrateArguments,
) -> Result<u8, Failure> {
    let Moved { from, processes, bytes, freeze } = move_home(container, to, *ignore_cpu)?;
    let name = container.rsplit('/').next().unwrap_or(container);
    let moved = format!("moved {name} from {from} to {to}: {}", output::bytes(bytes));
    match processes {
        _ if list.json => {}
        _ if from == *to => output::print_line(&format!("the home of {name} is already {to}"))?,
        0 => output::print_line(&moved)?,
        _ => output::print_line(&format!(
            "{moved}, {processes} process{} frozen for {} ms",
            if processes == 1 { "" } else { "es" },
            freeze.as_millis()
        ))?,
    }
    let json = serde_json::json!({ "container": name, "from": from, "to": to, "processes": processes, "bytes": bytes, "freeze_microseconds": freeze.as_micros() });
    output::done(list.json, &json)
}

/// A bar on standard error, drawn only on a terminal.
fn progress_bar() -> ProgressBar {
    let style =
        ProgressStyle::with_template("{wide_bar} {binary_bytes}/{binary_total_bytes}, {msg}");
    ProgressBar::new(0)
        .with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
        .with_finish(ProgressFinish::AndClear)
}

fn summary(migration: &Migration) -> String {
    let Migration { pid, from, to, .. } = migration;
    let what = match migration.processes {
        0 => return format!("process {pid} already runs on {to}"),
        1 => format!("process {pid}"),
        count => format!("{count} processes of the tree of {pid}"),
    };
    let rounds = match migration.rounds {
        0 => "no pre-copy".to_owned(),
        1 => "1 pre-copy round".to_owned(),
        rounds => format!("{rounds} pre-copy rounds"),
    };
    let frozen = migration.freeze_microseconds as f64 / 1000.0;
    format!(
        "moved {what} from {from} to {to}: {}, {rounds}, frozen for {frozen:.1} ms",
        output::bytes(migration.bytes)
    )
}
