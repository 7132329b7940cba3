//! Commands about containers that are there: each name is sent to the daemon that is its home.

mod archive;
mod beneath;
pub(crate) mod check;
pub(crate) mod checkpoints;
pub(crate) mod copy;
pub(crate) mod details;
pub(crate) mod lists;
pub(crate) mod logs;
pub(crate) mod migrate;
pub(crate) mod networks;
pub(crate) mod snapshots;
pub(crate) mod volumes;

use crate::arguments::ListArguments;
use crate::arguments::containers::{
    KillArguments, NamesArguments, RemoveArguments, StopArguments, UpdateArguments,
};
use crate::arguments::named_signals;
use crate::arguments::quantities;
use crate::cluster::members::{self, Daemon};
use crate::cluster::{forward, nodes, routing};
use crate::failure::{Failure, print_warning};
use crate::output;
use dvs_api::client::Client;
use dvs_api::manage::{
    ContainerDetails, ContainerState, ManageRequest, ManageResponse, NewLimits, NewSize,
};
use dvs_api::names;
use dvs_api::protocol::{Request, Response};
use dvs_daemon::spawn;
use dvs_store::folders::Folders;
use dvs_store::record::Kept;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// How long a command waits for another daemon when the one that it waited at has ended, and the pause
/// between two looks.
pub(crate) const AGAIN: Duration = Duration::from_secs(10);
const AGAIN_PAUSE: Duration = Duration::from_millis(20);
/// Most containers that are stopped at the same time.
const MAX_AT_ONCE: usize = 50;

/// Asks a daemon about containers; the answer is of the managing kind, or plain.
///
/// # Errors
/// The daemon's failure.
pub(crate) fn ask(
    client: &Client,
    request: ManageRequest,
) -> Result<Option<ManageResponse>, Failure> {
    match client.ask(&Request::Manage(request))? {
        Response::Manage(response) => Ok(Some(response)),
        Response::Done => Ok(None),
        other => Err(client.unexpected(&other)),
    }
}

/// The containers of one daemon.
///
/// # Errors
/// The daemon's failure.
pub(crate) fn of_node(client: &Client, all: bool) -> Result<Vec<ContainerDetails>, Failure> {
    client.send(&Request::Manage(ManageRequest::List { all }), &[])?;
    let mut list = Vec::new();
    loop {
        match client.receive()?.0 {
            Response::Manage(ManageResponse::Details(details)) => list.push(*details),
            Response::Done => return Ok(list),
            other => return Err(client.unexpected(&other)),
        }
    }
}

/// Every daemon with its containers, and why others did not answer.
fn by_node(all: bool) -> (Vec<(Client, Vec<ContainerDetails>)>, Vec<Failure>) {
    let folders = nodes::all_folders(&Folders::of_process());
    spawn::ask_folders(&folders, |client| of_node(client, all))
}

/// The containers of all daemons.
///
/// # Errors
/// When one does not answer.
pub(crate) fn of_every_daemon() -> Result<Vec<ContainerDetails>, Failure> {
    let (lists, failures) = by_node(true);
    match failures.into_iter().next() {
        Some(failure) => Err(failure),
        None => Ok(lists.into_iter().flat_map(|(_, list)| list).collect()),
    }
}

/// The containers of all daemons that answer; the others are warned about.
pub(crate) fn of_all(all: bool) -> Vec<ContainerDetails> {
    let (lists, failures) = by_node(all);
    failures.iter().for_each(|failure| print_warning(&failure.message));
    let mut found: Vec<ContainerDetails> = lists.into_iter().flat_map(|(_, list)| list).collect();
    found.sort_by(|left, right| left.info.name.cmp(&right.info.name));
    found
}

/// The daemon that is a container's home, and the container, by its name, its id or `NODE/NAME`.
///
/// # Errors
/// When there is no such container.
pub(crate) fn find(container: &str) -> Result<(Client, ContainerDetails), Failure> {
    if let Some((node, name)) = container.split_once('/') {
        return find_on(node, name);
    }
    names::check("container", container)?;
    // A name goes before an id.
    let found = find_by(|found| found.info.name == container).or_else(|unreached| {
        let is_number = container.bytes().all(|byte| byte.is_ascii_hexdigit());
        if is_number && unreached.is_none() { find_run(container) } else { Err(unreached) }
    });
    if matches!(found, Err(None))
        && let Some(home) = crate::copies::home_of(container)?
    {
        return find_on(&home, container);
    }
    found.map_err(|unreached| {
        let is_it = |kept: &Kept| kept.name == container || kept.id == container;
        unreached.unwrap_or_else(|| {
            Failure::new(match of_stopped_nodes().into_iter().find(is_it) {
                Some(Kept { node, .. }) => format!("container {container} is {}", kept_by(&node)),
                None if !members::others().is_empty() => format!(
                    "no container is called {container} on this host; for another host's write NODE/{container}; there are: dvs dc ls -a --cluster"
                ),
                None => format!("no container is called {container}; there are: dvs dc ls -a"),
            })
        })
    })
}

fn find_on(node: &str, name: &str) -> Result<(Client, ContainerDetails), Failure> {
    let named = |failure| Failure::new(format!("{node}/{name}: {failure}"));
    names::check("node", node).and_then(|()| names::check("container", name)).map_err(named)?;
    let (client, list) =
        Daemon::named(node).question(|client| of_node(client, true)).map_err(named)?;
    let matching =
        list.into_iter().filter(|found| found.info.name == name || found.info.id == name);
    match matching.max_by_key(|found| found.info.name == name) {
        Some(found) => Ok((client, found)),
        None => Err(Failure::new(format!(
            "no container is called {name} on node {node}; there are: dvs dc ls -a --cluster"
        ))),
    }
}

/// Whether this host is known to have no container with this name or id.
pub(crate) fn is_absent(name: &str) -> bool {
    matches!(find_by(|found| found.info.name == name || found.info.id == name), Err(None))
        && !of_stopped_nodes().iter().any(|stored| stored.name == name || stored.id == name)
}

/// The containers of all hosts that answer, named `NODE/NAME`.
pub(crate) fn of_cluster(all: bool) -> Vec<ContainerDetails> {
    let (mut found, failures) =
        members::collect(&members::in_scope(true), |client| of_node(client, all));
    failures.iter().for_each(|failure| print_warning(&failure.message));
    found.sort_by_key(|(node, _)| node.clone());
    for (node, container) in &mut found {
        container.info.name.insert_str(0, &format!("{node}/"));
    }
    found.into_iter().map(|(_, container)| container).collect()
}

/// The containers whose nodes do not run.
fn of_stopped_nodes() -> Vec<Kept> {
    let folders = Folders::of_process();
    let live = folders.live_nodes();
    let kept = dvs_store::record::kept(&folders.state)
        .inspect_err(|failure| print_warning(&failure.message));
    let mut kept = kept.unwrap_or_default();
    kept.retain(|kept| !live.iter().any(|folder| folder.ends_with(&kept.node)));
    kept
}

fn kept_by(node: &str) -> String {
    format!("kept by node {node}, which does not run; start it: dvs node start --name {node}")
}

/// Says which containers no list has, since their nodes do not run.
fn warn_of_stopped_nodes() {
    let mut nodes: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for Kept { node, name, .. } in of_stopped_nodes() {
        nodes.entry(node).or_default().insert(name);
    }
    for (node, names) in nodes {
        let names = Vec::from_iter(names).join(", ");
        print_warning(&format!("not listed: {names}, {}", kept_by(&node)));
    }
}

/// The same by the number of its last run.
///
/// # Errors
/// When there is none: why a daemon did not answer, if one did not.
pub(crate) fn find_run(number: &str) -> Result<(Client, ContainerDetails), Option<Failure>> {
    find_by(|found| found.info.id == number)
}

fn find_by(
    wanted: impl Fn(&ContainerDetails) -> bool,
) -> Result<(Client, ContainerDetails), Option<Failure>> {
    let (lists, failures) = by_node(true);
    for (client, mut list) in lists {
        if let Some(index) = list.iter().position(&wanted) {
            return Ok((client, list.swap_remove(index)));
        }
    }
    Err(failures.into_iter().next())
}

/// The daemon that is a container's home.
///
/// # Errors
/// When there is no such container.
pub(crate) fn home_of(container: &str) -> Result<Client, Failure> {
    find(container).map(|(client, _)| client)
}

/// The daemon that a command waited at has ended. A detached container goes on with the next one, which comes
/// within moments: a connection to that. `container` is brought up to date: another one may have its name by now.
///
/// # Errors
/// `failure`, when it is another one, or no daemon with this container has come.
pub(crate) fn home_again(
    client: &Client,
    container: &mut ContainerDetails,
    failure: Failure,
) -> Result<Client, Failure> {
    let until = Instant::now() + AGAIN;
    while client.is_gone() && Instant::now() < until {
        let known = &container.info;
        // Each run has another number.
        let is_it = |found: &ContainerDetails| found.info.id == known.id && !known.id.is_empty();
        let runs_anew = |found: &ContainerDetails| found.info.name == known.name;
        let again = match client.remote() {
            Some(node) => find_on(node, &known.id).or_else(|_| find_on(node, &known.name)).ok(),
            None => find_by(|found| is_it(found) || runs_anew(found))
                .ok()
                .map(|any| find_by(is_it).unwrap_or(any)),
        };
        if let Some((next, found)) = again {
            *container = found;
            return Ok(next);
        }
        std::thread::sleep(AGAIN_PAUSE);
    }
    Err(failure)
}

/// Asks a container's home what changes nothing; if it dies over it, the next daemon, once.
///
/// # Errors
/// The daemon's failure, or that there is no such container.
pub(crate) fn question<T>(
    container: &str,
    ask: impl Fn(&Client) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let (client, mut found) = find(container)?;
    ask(&client).or_else(|failure| ask(&home_again(&client, &mut found, failure)?))
}

/// Does something with each of some containers: the names of those where it worked are printed, and
/// what went wrong with the others is said.
///
/// # Errors
/// The last failure; those before it are warnings.
fn each(
    containers: &[String],
    list: &ListArguments,
    done: &str,
    mut act: impl FnMut(&str) -> Result<(), Failure>,
) -> Result<u8, Failure> {
    let mut worked = Vec::new();
    let mut failure: Option<Failure> = None;
    for name in containers {
        match act(name) {
            Ok(()) => {
                if !list.json {
                    output::print_line(name)?;
                }
                worked.push(name.clone());
            }
            Err(error) => {
                if let Some(earlier) = failure.replace(error) {
                    print_warning(&earlier.message);
                }
            }
        }
    }
    if list.json {
        output::print_json(&serde_json::json!({ done: worked }))?;
    }
    failure.map_or(Ok(0), Err)
}

/// Has the home of a container do something that may take long. It is asked once: nobody knows how far a
/// daemon came that died over it.
fn patiently(name: &str, request: ManageRequest) -> Result<Option<ManageResponse>, Failure> {
    let client = home_of(name)?;
    client.be_patient()?;
    ask(&client, request).map_err(|failure| {
        if !client.is_gone() {
            return failure;
        }
        Failure::new(format!(
            "the node of {name} ended before it answered, so this may be done or not; see: dvs dc ls -a"
        ))
    })
}

/// `dvs stop` and `dvs restart`.
///
/// # Errors
/// See [`each`].
pub(crate) fn stop(arguments: &StopArguments, restart: bool) -> Result<u8, Failure> {
    let signal = arguments.signal.as_deref().map(named_signals::signal).transpose()?;
    let NamesArguments { containers, list } = &arguments.names;
    let act = |name: &str| {
        let request =
            ManageRequest::Stop { name: name.to_owned(), signal, seconds: arguments.time, restart };
        patiently(name, request).map(|_| ())
    };
    // As docker has it: one after the other, so that the rest go on serving.
    if restart {
        return each(containers, list, "restarted", act);
    }
    let mut results = containers.chunks(MAX_AT_ONCE).flat_map(|names| at_once(names, &act));
    each(containers, list, "stopped", |_| results.next().unwrap_or(Ok(())))
}

/// Does something with all of some containers at the same time; the results in their order.
fn at_once(
    names: &[String],
    act: &(impl Fn(&str) -> Result<(), Failure> + Sync),
) -> Vec<Result<(), Failure>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = names.iter().map(|name| scope.spawn(|| act(name))).collect();
        let lost = |_| Err(Failure::new("a thread of this command failed"));
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(lost)).collect()
    })
}

/// `dvs kill`.
///
/// # Errors
/// See [`each`].
pub(crate) fn kill(arguments: &KillArguments) -> Result<u8, Failure> {
    let signal = named_signals::signal(&arguments.signal)?;
    each(&arguments.names.containers, &arguments.names.list, "killed", |name| {
        let name = name.to_owned();
        patiently(&name.clone(), ManageRequest::Kill { name, signal }).map(|_| ())
    })
}

/// `dvs rm`, `dvs dc rm`.
///
/// # Errors
/// See [`each`].
pub(crate) fn remove(arguments: &RemoveArguments) -> Result<u8, Failure> {
    let RemoveArguments { volumes, force, names } = arguments;
    if !volumes {
        return remove_each(&names.containers, &names.list, *force);
    }
    let state = dvs_store::folders::Folders::of_process().state;
    each(&names.containers, &names.list, "removed", |name| {
        if let Some(node) = routing::remote_node(name) {
            let words = ["rm", if *force { "-fv" } else { "-v" }, name].map(Into::into);
            return match forward::run_piped(node, &words, None, None)? {
                0 => Ok(()),
                exit => Err(Failure { exit, message: format!("{name} was not removed") }),
            };
        }
        let anonymous = find(name)?.1.options.anonymous_volumes();
        patiently(name, ManageRequest::Remove { name: name.to_owned(), force: *force })?;
        let mut left = anonymous.iter().filter(|it| volumes::exists(&state, it));
        left.try_for_each(|volume| volumes::remove(&state, volume, Default::default()))
    })
}

/// The same.
///
/// # Errors
/// See [`each`].
pub(crate) fn remove_each(
    containers: &[String],
    list: &ListArguments,
    force: bool,
) -> Result<u8, Failure> {
    each(containers, list, "removed", |name| {
        if force && crate::copies::remove_unavailable(name)? {
            return Ok(());
        }
        let name = name.to_owned();
        patiently(&name.clone(), ManageRequest::Remove { name, force }).map(|_| ())
    })
}

/// `dvs dc prune`.
///
/// # Errors
/// See [`each`].
pub(crate) fn prune(list: &ListArguments) -> Result<u8, Failure> {
    let ended = |container: &ContainerDetails| container.state == ContainerState::Exited;
    let names: Vec<String> =
        of_all(true).into_iter().filter(ended).map(|container| container.info.name).collect();
    remove_each(&names, list, false)
}

/// `dvs start`.
///
/// # Errors
/// See [`each`].
pub(crate) fn start(arguments: &NamesArguments, checkpoint: Option<&str>) -> Result<u8, Failure> {
    each(&arguments.containers, &arguments.list, "started", |name| {
        let request = match checkpoint {
            Some(checkpoint) => {
                ManageRequest::Restore { container: name.to_owned(), name: checkpoint.to_owned() }
            }
            None => ManageRequest::Start(name.to_owned()),
        };
        patiently(name, request).map(|_| ())
    })
}

/// `dvs pause` and `dvs unpause`.
///
/// # Errors
/// See [`each`].
pub(crate) fn freeze(arguments: &NamesArguments, frozen: bool) -> Result<u8, Failure> {
    let done = if frozen { "paused" } else { "unpaused" };
    each(&arguments.containers, &arguments.list, done, |name| {
        let name = name.to_owned();
        patiently(&name.clone(), ManageRequest::Freeze { name, frozen }).map(|_| ())
    })
}

/// `dvs rename`.
///
/// # Errors
/// When there is no such container, or the new name is no good or taken.
pub(crate) fn rename(from: &str, to: &str, list: &ListArguments) -> Result<u8, Failure> {
    names::check("container", to)?;
    let mut home = None;
    for (client, list) in by_node(true).0 {
        if list.iter().any(|found| found.info.name == to) {
            return Err(Failure::new(format!(
                "a container called {to} is there already; choose another name"
            )));
        }
        if list.iter().any(|found| found.info.name == from) {
            home = Some(client);
        }
    }
    let client = match home {
        Some(client) => client,
        None => home_of(from)?,
    };
    ask(&client, ManageRequest::Rename { name: from.to_owned(), to: to.to_owned() })?;
    output::done(list.json, &serde_json::json!({ "from": from, "to": to }))
}

/// `dvs wait`: prints the exit code of each.
///
/// # Errors
/// When there is no such container, or its daemon ends.
pub(crate) fn wait(arguments: &NamesArguments) -> Result<u8, Failure> {
    let mut codes = Vec::new();
    for name in &arguments.containers {
        let (mut client, mut found) = find(name)?;
        let code = loop {
            client.be_patient()?;
            match ask(&client, ManageRequest::Wait(found.info.name.clone())) {
                Ok(Some(ManageResponse::Exit(code))) => break code,
                Ok(_) => return Err(Failure::new(format!("no exit status of {name}"))),
                Err(failure) => client = home_again(&client, &mut found, failure)?,
            }
        };
        if !arguments.list.json {
            output::print_line(&code.to_string())?;
        }
        codes.push(serde_json::json!({ "container": name, "exit_code": code }));
    }
    if arguments.list.json {
        output::print_json(&codes.into())?;
    }
    Ok(0)
}

/// `dvs update`.
///
/// # Errors
/// See [`each`]; and when nothing is to be changed.
pub(crate) fn update(arguments: &UpdateArguments) -> Result<u8, Failure> {
    let UpdateArguments { cpus, memory, pids, .. } = arguments;
    let limits = NewLimits {
        millicpus: quantities::limit(cpus.as_deref(), NewLimits::NO_CPUS, quantities::millicpus)?,
        memory: quantities::limit(memory.as_deref(), NewLimits::NO_MEMORY, quantities::memory)?,
        pids: quantities::limit(pids.as_deref(), NewLimits::NO_PIDS, quantities::pids)?,
        restart: arguments.restart.as_deref().map(quantities::restart).transpose()?,
    };
    let named = |on: &Vec<String>| on.iter().filter(|name| !name.is_empty()).cloned().collect();
    let size = NewSize { nodes: arguments.nodes, on: arguments.on.as_ref().map(named) };
    let (has_limits, has_size) = (limits != NewLimits::default(), size != NewSize::default());
    if !has_limits && !has_size && !arguments.copies.is_given() {
        return Err(Failure::new(
            "nothing to change; give --cpus, --memory, --pids, --nodes, --on, --copies, --min-copies or --restart; see: dvs update --help",
        ));
    }
    each(&arguments.names.containers, &arguments.names.list, "updated", |name| {
        if arguments.copies.is_given() {
            arguments.copies.update_container(name)?;
        }
        let request = ManageRequest::Update { name: name.to_owned(), limits: limits.clone() };
        if has_limits && let Some(ManageResponse::Warnings(warnings)) = patiently(name, request)? {
            warnings.iter().for_each(|warning| print_warning(&format!("{name}: {warning}")));
        }
        if has_size {
            patiently(name, ManageRequest::Resize(name.to_owned(), size.clone()))?;
        }
        Ok(())
    })
}
