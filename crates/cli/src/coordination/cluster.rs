//! `dvs cluster`.

use crate::arguments::ListArguments;
use crate::caller::engine;
use crate::failure::{Failure, of_file, print_warning};
use crate::output::{self, Table};
use dvs_api::client::Client;
use dvs_api::coordination::{ConsensusRequest, HostStatus, Role, Status};
use dvs_api::level::Levels;
use dvs_cluster::coordinator::wanted_voters;
use dvs_engine::syntax::times;
use serde_json::{Value, json};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long a command waits for the voters to be chosen.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the leader, the voters, the compatibility level, each host's lease and broken links.
    #[command(
        after_help = "Examples:\n  dvs cluster status\n  dvs cluster status --json\n\nExit code 1: no leader answers."
    )]
    Status(ListArguments),
    /// Change the cluster's settings.
    #[command(after_help = "Examples:\n  dvs cluster update --lost-after 30s")]
    Update {
        /// How long a host may be silent before it is declared lost.
        #[arg(long, value_name = "TIME")]
        lost_after: String,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Save the members, the certificate authority and all keys.
    #[command(after_help = "Examples:
  dvs cluster backup cluster.backup

The file holds the authority's private key, so keep it secret. It holds no containers, images or volumes.")]
    Backup {
        /// The file to write.
        file: PathBuf,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Replace the keys and settings with those of a backup.
    #[command(after_help = "Examples:
  dvs cluster restore --force cluster.backup

Run it on any surviving member. If none is left, make a new cluster first: dvs node start --listen IP")]
    Restore {
        /// The backup.
        file: PathBuf,
        /// Discard the current keys, and remove the lost voters if the cluster has no majority.
        #[arg(short, long)]
        force: bool,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Renew expired certificates, or continue from this host's log after a majority of the voters is lost for good.
    #[command(after_help = "Examples:
  dvs cluster recover             renews certificates, or names the hosts that it would remove
  dvs cluster recover --force

Start every surviving host first. Changes that only the lost voters hold are lost with them.")]
    Recover {
        /// Remove the lost voters from the cluster.
        #[arg(short, long)]
        force: bool,
        #[command(flatten)]
        list: ListArguments,
    },
}

pub(crate) fn execute(command: ClusterCommand) -> Result<u8, Failure> {
    let client = Client::connect(&engine().daemon_folder()?)?;
    let reseed = |request, file| {
        client.be_patient()?;
        client.consensus(request, file).and_then(|_| settled(&client))
    };
    let (mut status, list) = match command {
        ClusterCommand::Status(list) => (client.consensus(ConsensusRequest::Status, None)?, list),
        ClusterCommand::Update { lost_after, list } => {
            let request =
                ConsensusRequest::SetLostAfter(times::duration("--lost-after", &lost_after)?);
            (client.consensus(request, None)?, list)
        }
        ClusterCommand::Backup { file, list } => {
            let bytes = backup(&client, &file)?;
            return output::done(
                list.json,
                &json!({ "file": file.to_string_lossy(), "bytes": bytes }),
            );
        }
        ClusterCommand::Restore { file, force, list } => {
            let backup = File::open(&file).map_err(of_file(&file))?;
            let restored = reseed(ConsensusRequest::Restore { force }, Some(&backup));
            (
                restored.map_err(|failure| {
                    Failure::new(format!("restoring {}: {failure}", file.display()))
                })?,
                list,
            )
        }
        ClusterCommand::Recover { force, list } => {
            (reseed(ConsensusRequest::Recover { force }, None)?, list)
        }
    };
    let levels = client.levels().unwrap_or_else(|_| {
        print_warning("this host's daemon is older than the command and reports no levels; upgrade it: dvs node restart --all");
        Levels::default()
    });
    // An older daemon does not know them, which the JSON shows as null.
    let broken = client.broken_links().ok().map(|pairs| named(&status, &pairs));
    status.warnings.extend(broken.iter().flatten().map(|[one, other]| {
        format!(
            "nodes {one} and {other} cannot talk to each other; check the network and the firewall between their addresses (dvs node ls)"
        )
    }));
    status.warnings.iter().for_each(|warning| print_warning(warning));
    if list.json {
        output::print_json(&as_json(&status, &levels, broken.as_deref()))
    } else {
        print(&status, &levels)
    }?;
    Ok(u8::from(status.log.is_none()))
}

/// The names of pairs of hosts. Hosts that the status does not know, or calls lost, are left out.
pub(crate) fn named(status: &Status, pairs: &[(u16, u16)]) -> Vec<[String; 2]> {
    let name = |node| {
        Some(
            status
                .hosts
                .iter()
                .find(|host| host.node == node && state(host) != "lost")?
                .name
                .clone(),
        )
    };
    pairs.iter().filter_map(|&(one, other)| Some([name(one)?, name(other)?])).collect()
}

/// Waits briefly until this host has a lease and the cluster has the right number of voters.
pub(crate) fn settled(client: &Client) -> Result<Status, Failure> {
    let start = Instant::now();
    loop {
        let status = client.consensus(ConsensusRequest::Status, None)?;
        let live = status.hosts.iter().filter(|host| state(host) == "live").count();
        let voters = status.hosts.iter().filter(|host| host.role.votes()).count();
        let has_standby =
            live != 2 || status.hosts.iter().filter(|host| host.role != Role::Member).count() > 1;
        let is_settled =
            !status.lease.is_zero() && voters >= wanted_voters(live).min(live) && has_standby;
        if is_settled || start.elapsed() > SETTLE_TIMEOUT {
            return Ok(status);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Replaces the file atomically, so that a failure leaves an earlier backup intact. Returns its size.
fn backup(client: &Client, path: &Path) -> Result<u64, Failure> {
    if path.symlink_metadata().is_ok_and(|found| !found.is_file()) || path == Path::new("-") {
        return Err(Failure::new(format!(
            "{} is not a regular file; name the file to write",
            path.display()
        )));
    }
    let folder =
        path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let opened = File::open(folder).map_err(of_file(folder))?;
    let file = tempfile::NamedTempFile::new_in(folder).map_err(of_file(path))?;
    client.consensus(ConsensusRequest::Backup, Some(file.as_file()))?;
    let finish = || {
        file.as_file().sync_all()?;
        let bytes = file.persist(path)?.metadata()?.len();
        opened.sync_all().map(|()| bytes)
    };
    finish().map_err(of_file(path))
}

/// The cluster's verdict on a host.
pub(crate) fn state(host: &HostStatus) -> &'static str {
    host.lease.map_or("unknown", |lease| if lease.lost { "lost" } else { "live" })
}

fn print(status: &Status, levels: &Levels) -> Result<(), Failure> {
    let mut table = Table::new(&["NODE", "ROLE", "STATE", "EPOCH", "LEVEL"]);
    for host in &status.hosts {
        let epoch = host.lease.map_or_else(|| "-".into(), |lease| lease.epoch.to_string());
        let level = levels.hosts.get(&host.node).map_or_else(|| "-".into(), ToString::to_string);
        table.row(vec![
            host.name.clone(),
            host.role.word().into(),
            state(host).into(),
            epoch,
            level,
        ]);
    }
    if status.hosts.is_empty() {
        output::print_line("This node belongs to no cluster; its keys are its own.")
    } else {
        table.print()
    }?;
    let Some(log) = &status.log else { return Ok(()) };
    output::print(&format!(
        "\nTerm {}, revision {}, {} of keys. A host is lost after {:?} of silence.\n",
        log.term,
        log.revision,
        output::bytes(log.bytes),
        log.lost_after
    ))?;
    let Some(level) = levels.cluster else { return Ok(()) };
    let highest = levels.hosts.values().max().filter(|highest| **highest > level);
    let is_ready =
        |host: &HostStatus| state(host) == "live" && levels.hosts.get(&host.node) >= highest;
    let awaited: Vec<&str> =
        status.hosts.iter().filter(|host| !is_ready(host)).map(|host| &*host.name).collect();
    let hint = if highest.is_some() && !awaited.is_empty() {
        format!(" It rises when these hosts are upgraded and live: {}.", awaited.join(", "))
    } else {
        String::new()
    };
    output::print_line(&format!("The cluster is at level {level}.{hint}"))
}

fn as_json(status: &Status, levels: &Levels, broken_links: Option<&[[String; 2]]>) -> Value {
    let host = |host: &HostStatus| {
        let epoch = host.lease.map(|lease| lease.epoch);
        json!({ "node": host.name, "id": host.node, "role": host.role.word(), "state": state(host), "epoch": epoch, "level": levels.hosts.get(&host.node) })
    };
    let log = status.log.as_ref();
    json!({
        "leader": status.hosts.iter().find(|host| host.role == Role::Leader).map(|host| &host.name),
        "voters": status.hosts.iter().filter(|host| host.role.votes()).map(|host| &host.name).collect::<Vec<_>>(),
        "hosts": status.hosts.iter().map(host).collect::<Value>(),
        "level": levels.cluster,
        "term": log.map(|log| log.term),
        "revision": log.map(|log| log.revision),
        "key_bytes": log.map(|log| log.bytes),
        "lost_after_seconds": log.map(|log| log.lost_after.as_secs_f64()),
        "lease_seconds": status.lease.as_secs_f64(),
        "broken_links": broken_links,
        "warnings": status.warnings,
    })
}
