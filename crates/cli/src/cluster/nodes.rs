//! `dvs node`.

use crate::arguments::{ListArguments, NodeCommand, NodeStartArguments, NodeStopArguments};
use crate::caller::engine;
use crate::cluster::obstacles::Obstacles;
use crate::cluster::{add, drain, hosts};
use crate::coordination::cluster::state;
use crate::failure::{Failure, print_warning};
use crate::output::{self, Table};
use dvs_api::client::{Client, identify};
use dvs_api::coordination::{ConsensusRequest, HostStatus, Role};
use dvs_api::protocol::{LinkInfo, NodeInfo, Request};
use dvs_daemon::spawn;
use dvs_engine::daemons::check_machine;
use dvs_store::folders::Folders;
use dvs_sys::descriptor;
use dvs_sys::features::Features;
use dvs_sys::process;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

/// How long a stopped daemon may take to be gone, in milliseconds.
const STOP_PATIENCE: u32 = 20_000;

/// These daemons, and the nodes of other hosts that they know.
pub(crate) fn with_other_hosts(nodes: &[(Client, NodeInfo)]) -> Vec<NodeInfo> {
    let mut all: Vec<NodeInfo> = Vec::new();
    for (client, info) in nodes {
        let is_here = |id: &u16| nodes.iter().any(|(_, other)| other.id == *id);
        let knows_more = info.address.is_some() || !info.linked.iter().all(is_here);
        match knows_more.then(|| client.cluster()) {
            Some(Ok(known)) => all.extend(known),
            _ => all.push(info.clone()),
        }
    }
    all
}

/// `dvs node ...`.
///
/// # Errors
/// As its parts.
pub(crate) fn command(command: NodeCommand) -> Result<u8, Failure> {
    match command {
        NodeCommand::Ls(list) => ls(&list),
        NodeCommand::Logs(arguments) => super::logs::logs(&arguments),
        NodeCommand::Start(arguments) => start(&arguments),
        NodeCommand::Stop { nodes, drain } => stop(&nodes, drain.as_deref()),
        NodeCommand::Restart(arguments) => restart(&arguments),
        NodeCommand::Add(arguments) => add::add(&arguments),
        NodeCommand::Drain(arguments) => drain::drain(&arguments),
        NodeCommand::Update(arguments) => crate::services::node_labels::update(arguments),
        NodeCommand::Resume(nodes) => drain::resume(&nodes),
        NodeCommand::Token(arguments) => hosts::token(&arguments),
        NodeCommand::Join(arguments) => hosts::join(&arguments),
        NodeCommand::Rm { nodes, list } => hosts::remove(&nodes, &list),
        NodeCommand::Leave { force, list } => hosts::leave(force, &list),
        NodeCommand::Rotate(list) => hosts::rotate(&list),
    }
}

fn ls(list: &ListArguments) -> Result<u8, Failure> {
    let folders = Folders::of_process();
    folders.clean_stale();
    let reached = engine().all_nodes();
    let infos = with_other_hosts(&reached.nodes);
    let member = reached.nodes.iter().find(|(_, info)| info.address.is_some());
    // A daemon of an older release has no status.
    let status = member
        .and_then(|(client, _)| client.consensus(ConsensusRequest::Status, None).ok())
        .unwrap_or_default();
    if status.log.is_none() && !list.json {
        status.warnings.iter().for_each(|warning| print_warning(warning));
    }
    print_with_roles(&infos, &status.hosts, &Obstacles::ask(&reached.nodes, &infos), list)?;
    report(reached.failures)
}

/// Failures beside a result: told as warnings, and in the exit code.
fn report(failures: Vec<Failure>) -> Result<u8, Failure> {
    let mut failures = failures.into_iter();
    let last = failures.next();
    failures.for_each(|failure| print_warning(&failure.message));
    last.map_or(Ok(0), Err)
}

pub(crate) fn print_nodes(infos: &[NodeInfo], list: &ListArguments) -> Result<(), Failure> {
    print_with_roles(infos, &[], &Obstacles::default(), list)
}

fn print_with_roles(
    infos: &[NodeInfo],
    hosts: &[HostStatus],
    obstacles: &Obstacles,
    list: &ListArguments,
) -> Result<(), Failure> {
    let host = |info: &NodeInfo| hosts.iter().find(|host| host.node == info.id && !info.ephemeral);
    for info in infos {
        if let Some(warning) = &info.warning {
            print_warning(&format!("node {}: {warning}", info.name));
        }
    }
    if list.json {
        let rows: Vec<serde_json::Value> =
            infos.iter().map(|info| json(info, host(info), obstacles)).collect();
        return output::print_json(&rows.into());
    }
    let mut header =
        vec!["NODE", "ID", "PID", "CPUS", "MEMORY", "CONTAINERS", "LINKS", "KIND", "ADDRESS"];
    if !hosts.is_empty() {
        header.extend(["ROLE", "STATE"]);
    }
    let mut table = Table::new(&header);
    for info in infos {
        let links: Vec<String> = info.linked.iter().map(ToString::to_string).collect();
        let mut row = vec![
            info.name.clone(),
            info.id.to_string(),
            info.pid.to_string(),
            output::cpus(info.millicpus),
            output::bytes(info.memory),
            info.containers.to_string(),
            if links.is_empty() { "-".into() } else { links.join(",") },
            kind(info).into(),
            info.address.clone().unwrap_or_else(|| "-".into()),
        ];
        row.extend(
            host(info).iter().flat_map(|host| [host.role.word(), state(host)]).map(String::from),
        );
        row.resize(header.len(), "-".into());
        table.row(row);
    }
    table.print()?;
    obstacles.lines().iter().for_each(|line| print_warning(line));
    Ok(())
}

fn kind(info: &NodeInfo) -> &'static str {
    match info {
        NodeInfo { down: true, .. } => "not reached",
        NodeInfo { drained: true, .. } => "drained",
        NodeInfo { ephemeral: true, .. } => "one command",
        _ => "staying",
    }
}

fn json(info: &NodeInfo, host: Option<&HostStatus>, obstacles: &Obstacles) -> serde_json::Value {
    serde_json::json!({
        "node": info.name,
        "id": info.id,
        "pid": info.pid,
        "version": info.version,
        "kernel": info.kernel,
        "cpus": f64::from(info.millicpus) / 1000.0,
        "memory_bytes": info.memory,
        "started": info.started,
        "containers": info.containers,
        "links": info.linked,
        "ephemeral": info.ephemeral,
        "address": info.address,
        "reached": !info.down,
        "role": host.map(|host| host.role.word()),
        "leader": host.map(|host| host.role == Role::Leader),
        "voter": host.map(|host| host.role.votes()),
        "state": host.map(state),
        "drained": info.drained,
        "cannot_migrate_to": obstacles.of(&info.name),
        "warning": info.warning,
        "refused_connections": info.refused,
        "link_statistics": info.links.iter().map(link).collect::<Vec<_>>(),
    })
}

fn link(link: &LinkInfo) -> serde_json::Value {
    serde_json::json!({
        "node": link.node,
        "open": link.open,
        "connections": link.connections,
        "sent": link.sent,
        "sent_bytes": link.sent_bytes,
        "received": link.received,
        "received_bytes": link.received_bytes,
        "resent": link.resent,
        "waiting_bytes": link.waiting_bytes,
    })
}

/// Warns of a state folder in which a node could not store containers.
pub(super) fn check_state_folder() {
    let state = Folders::of_process().state;
    if state.exists()
        && let Err(failure) = dvs_store::folders::private_folder(&state)
    {
        print_warning(&format!("detached containers cannot start on this host: {failure}"));
    }
}

fn start(arguments: &NodeStartArguments) -> Result<u8, Failure> {
    check_state_folder();
    let folders = Folders::of_process();
    folders.clean_stale();
    check_machine()?;
    let running = engine().permanent_nodes()?;
    let infos: Vec<NodeInfo> = running.into_iter().map(|(_, info)| info).collect();
    if let Some(info) = hosts::start(arguments, &folders, &infos)? {
        print_nodes(&[info], &arguments.list)?;
        return Ok(0);
    }
    let names = spawn::free_names(&infos, arguments.count, arguments.name.as_deref())?;
    let offset = arguments.clock_offset.unwrap_or(0);
    let started = spawn::start_staying(&folders, &names, &infos, offset)?;
    print_nodes(&started, &arguments.list)?;
    Ok(0)
}

fn stop(arguments: &NodeStopArguments, drain: Option<&str>) -> Result<u8, Failure> {
    let folders = Folders::of_process();
    folders.clean_stale();
    let (reached, mut failures) = spawn::connect_folders(&folders.live_nodes());
    let missing = arguments.nodes.iter().find(|wanted| {
        let named =
            |folder: &PathBuf| folder.file_name().is_some_and(|name| name == wanted.as_str());
        !folders.live_nodes().iter().any(named)
    });
    if let Some(missing) = missing {
        return Err(Failure::new(format!("no node is called {missing}; see: dvs node ls")));
    }
    let wanted = |info: &NodeInfo| arguments.all || arguments.nodes.contains(&info.name);
    let mut stopped = Vec::new();
    let mut ending: Vec<_> = reached.into_iter().filter(|(_, info)| wanted(info)).collect();
    if let Some(limit) = drain {
        drain::before_stop(&folders, &Vec::from_iter(ending.iter().map(|it| it.1.clone())), limit)?;
    }
    // On all of them first: a container may need each of its nodes to end well.
    std::thread::scope(|scope| {
        for (client, _) in
            ending.iter_mut().filter(|(_, info)| arguments.force && info.containers > 0)
        {
            let request = dvs_api::manage::ManageRequest::WindDown;
            // What is wrong with the node is told below.
            scope.spawn(|| {
                client.be_patient().and_then(|()| crate::containers::ask(client, request))
            });
        }
    });
    for (client, info) in ending {
        match stop_one(&client, &info, arguments.force) {
            Ok(()) => stopped.push(info.name),
            Err(failure) => failures.push(failure),
        }
    }
    if arguments.all {
        folders.remove_stale_logs();
    }
    folders.tidy();
    if arguments.list.json {
        output::print_json(&serde_json::json!({ "stopped": stopped }))?;
    } else {
        for name in &stopped {
            output::print_line(name)?;
        }
    }
    report(failures)
}

fn restart(arguments: &NodeStopArguments) -> Result<u8, Failure> {
    let started = replace((!arguments.all).then_some(&arguments.nodes), arguments.force)?;
    print_nodes(&started, &arguments.list).map(|()| 0)
}

/// Kills daemons and starts new ones in their places. As after a crash, the containers that outlive their
/// daemon wait for its successor. Without names: all of this host.
pub(super) fn replace(names: Option<&[String]>, force: bool) -> Result<Vec<NodeInfo>, Failure> {
    let folders = Folders::of_process();
    folders.clean_stale();
    check_machine()?;
    let alive = folders.live_nodes();
    let name =
        |folder: &Path| folder.file_name().unwrap_or_default().to_string_lossy().into_owned();
    if let Some(missing) = names
        .unwrap_or_default()
        .iter()
        .find(|wanted| !alive.iter().any(|folder| name(folder) == **wanted))
    {
        return Err(Failure::new(format!("no node is called {missing}; see: dvs node ls")));
    }
    // All are asked before the first one ends.
    let mut ending = Vec::new();
    for folder in alive {
        let name = name(&folder);
        if names.is_some_and(|names| !names.contains(&name)) {
            continue;
        }
        let (id, pid) = match Client::connect(&folder) {
            Ok(client) => {
                if !force {
                    client.ask(&Request::MayRestart)?;
                }
                let info = client.node()?;
                (info.id, info.pid)
            }
            // Of another version, or it hangs: it cannot say what would end.
            Err(_) if force => identify(&folder)?,
            Err(failure) => return Err(failure),
        };
        ending.push((name, id, pid));
    }
    for (name, _, pid) in &ending {
        end_daemon(name, *pid)?;
    }
    folders.clean_stale();
    let mut started = Vec::new();
    for (name, id, _) in &ending {
        let others = engine().permanent_nodes()?;
        let others: Vec<NodeInfo> = others.into_iter().map(|(_, info)| info).collect();
        started.extend(spawn::start_again(&folders, (name, *id), &others)?);
    }
    Ok(started)
}

/// Kills a daemon, and first the one who would start it again.
fn end_daemon(name: &str, pid: u32) -> Result<(), Failure> {
    let failed = |error: dvs_sys::error::SysError| {
        Failure::new(format!("stopping node {name} (process {pid}): {error}"))
    };
    let mut ending = vec![process::pidfd_open(pid).map_err(failed)?];
    let stat = dvs_sys::task::TaskStat::read(pid).map_err(failed)?;
    let parent = std::fs::read_to_string(format!("/proc/{}/comm", stat.parent));
    if parent.is_ok_and(|name| name.trim_end() == "dvs-guard") {
        ending.insert(0, process::pidfd_open(stat.parent).map_err(failed)?);
    }
    for process in &ending {
        process::pidfd_send_signal(process.as_fd(), libc::SIGKILL).map_err(failed)?;
    }
    // Of both: the node counts as running as long as one of them has its lock.
    for process in &ending {
        if !matches!(descriptor::wait_readable(process.as_fd(), Some(STOP_PATIENCE)), Ok(true)) {
            return Err(Failure::new(format!(
                "node {name} (process {pid}) does not exit: a file system or device holds it"
            )));
        }
    }
    Ok(())
}

fn stop_one(client: &Client, info: &NodeInfo, force: bool) -> Result<(), Failure> {
    let pidfd = process::pidfd_open(info.pid);
    client.ask(&Request::Stop { force })?;
    let Ok(pidfd) = pidfd else { return Ok(()) };
    match descriptor::wait_readable(pidfd.as_fd(), Some(STOP_PATIENCE)) {
        Ok(true) => Ok(()),
        _ => Err(Failure::new(format!(
            "node {} (process {}) has not exited within {} s; kill it: kill -9 {}",
            info.name,
            info.pid,
            STOP_PATIENCE / 1000,
            info.pid
        ))),
    }
}

/// The whole probe of the machine; for `dvs doctor`.
pub(crate) fn features() -> Features {
    Features::get()
}
