//! Clusters of hosts: made by the first node, joined by a token, left, and kept clean.

use crate::arguments::{
    ListArguments, NodeJoinArguments, NodeStartArguments, NodeTokenArguments, PlaceArguments,
};
use crate::caller::engine;
use crate::cluster::nodes::print_nodes;
use crate::failure::Failure;
use crate::output;
use dvs_api::error::reason;
use dvs_api::protocol::{NodeInfo, Request, Response};
use dvs_cluster::membership::store::{Identity, Store};
use dvs_cluster::membership::token::Token;
use dvs_cluster::membership::{self, DEFAULT_PORT};
use dvs_daemon::spawn;
use dvs_engine::daemons::check_machine;
use dvs_engine::syntax::times;
use dvs_engine::text_file::read_text;
use dvs_store::folders::Folders;
use std::io::Read;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;

/// Most bytes of a file with a token.
const MAX_TOKEN_FILE: u64 = 4096;

/// Where the node is to be found, from the command line.
fn place(arguments: &PlaceArguments) -> Result<(Option<SocketAddr>, Option<SocketAddr>), Failure> {
    let read = |word: &Option<String>| {
        word.as_ref().map(|word| membership::resolve(word, DEFAULT_PORT)).transpose()
    };
    Ok((read(&arguments.listen)?, read(&arguments.advertise)?))
}

/// Starts this host's node of a cluster of hosts, if it has a place in one or is to make one; `None`:
/// nodes of this machine alone are wanted.
///
/// # Errors
/// When what is asked for does not fit what the host is.
pub(crate) fn start(
    arguments: &NodeStartArguments,
    folders: &Folders,
    running: &[NodeInfo],
) -> Result<Option<NodeInfo>, Failure> {
    let store = Store::below(&folders.state);
    let (listen, advertise) = place(&arguments.place)?;
    let known = store.identity()?;
    if known.is_none() && listen.is_none() {
        if advertise.is_some() {
            return Err(Failure::new("--advertise needs --listen"));
        }
        return Ok(None);
    }
    if arguments.count > 1 {
        return Err(Failure::new(
            "a host has one node in a cluster of hosts; omit --count, or leave the cluster: dvs node leave",
        ));
    }
    if let Some(other) = running.first() {
        return Err(Failure::new(format!(
            "node {} runs on this host already, and a host has one node in a cluster of hosts; stop it first: dvs node stop {}",
            other.name, other.name
        )));
    }
    let identity = match known {
        Some(identity) => moved(&store, identity, arguments, listen, advertise)?,
        None => {
            let listen = listen.ok_or_else(|| Failure::new("--listen is missing"))?;
            folders.prepare()?;
            membership::create(&store, arguments.name.as_deref(), listen, advertise)?
        }
    };
    let offset = arguments.clock_offset.unwrap_or(0);
    spawn::start_member(folders, &identity, offset).map(Some)
}

/// A node that starts again may do so at another address, but not under another name.
fn moved(
    store: &Store,
    identity: Identity,
    arguments: &NodeStartArguments,
    listen: Option<SocketAddr>,
    advertise: Option<SocketAddr>,
) -> Result<Identity, Failure> {
    if arguments.name.as_ref().is_some_and(|name| *name != identity.name) {
        return Err(Failure::new(format!(
            "this host is node {} of its cluster; omit --name",
            identity.name
        )));
    }
    if listen.is_none() && advertise.is_none() {
        return Ok(identity);
    }
    let mut moved = identity;
    moved.advertise = advertise.or(moved.advertise.filter(|_| listen.is_none()));
    moved.listen = listen.unwrap_or(moved.listen);
    moved.check()?;
    moved.save(store)?;
    Ok(moved)
}

/// A token for so many seconds and hosts.
pub(super) fn new_token(life: u64, uses: u32) -> Result<String, Failure> {
    let client = engine().member()?;
    match client.ask(&Request::Token { life, uses })? {
        Response::Token(word) => Ok(word),
        other => Err(client.unexpected(&other)),
    }
}

/// `dvs node token`.
///
/// # Errors
/// When the cluster has no majority.
pub(crate) fn token(arguments: &NodeTokenArguments) -> Result<u8, Failure> {
    let life = times::duration("--for", &arguments.life)?.as_secs();
    let word = new_token(life, arguments.uses)?;
    if arguments.list.json {
        let uses = arguments.uses;
        let value = serde_json::json!({ "token": word, "seconds": life, "uses": uses });
        output::print_json(&value)?;
    } else {
        output::print_line(&word)?;
    }
    Ok(0)
}

/// `dvs node join`.
///
/// # Errors
/// When the cluster does not let this host in, or it has a place already.
pub(crate) fn join(arguments: &NodeJoinArguments) -> Result<u8, Failure> {
    super::nodes::check_state_folder();
    let folders = Folders::of_process();
    folders.clean_stale();
    check_machine()?;
    let store = Store::below(&folders.state);
    if let Some(identity) = store.identity()? {
        return Err(Failure::new(format!(
            "this host is node {} of a cluster already; start it (dvs node start), or leave that cluster first (dvs node leave)",
            identity.name
        )));
    }
    check_no_node()?;
    let (listen, advertise) = place(&arguments.place)?;
    let at = arguments.address.as_ref().map(|word| membership::resolve(word, DEFAULT_PORT));
    let word = match (&arguments.token, &arguments.token_file) {
        (Some(word), _) => word.clone(),
        (None, Some(path)) => read_token(path)?,
        (None, None) => return Err(Failure::new("a token is needed: --token-file FILE")),
    };
    let token = Token::parse(&word)?;
    folders.prepare()?;
    let name = arguments.name.as_deref();
    let identity = membership::join(&store, &token, at.transpose()?, name, listen, advertise)?;
    let start = |identity: &Identity| {
        spawn::start_member(&folders, identity, arguments.clock_offset.unwrap_or(0))
    };
    let info = match start(&identity) {
        // Another node of this machine has taken the default port since the join found it free.
        Err(_) if listen.is_none() && TcpListener::bind(identity.listen).is_err() => {
            let mut identity = identity;
            identity.listen.set_port(0);
            identity.save(&store)?;
            start(&identity)?
        }
        started => started?,
    };
    await_voters();
    print_nodes(&[info], &arguments.list)?;
    Ok(0)
}

/// After a join: waits briefly, and takes the keys for secrets, so that the cluster tolerates a failure by the time
/// that the command returns.
pub(super) fn await_voters() {
    if let Err(failure) =
        engine().member().and_then(|client| crate::coordination::cluster::settled(&client))
    {
        log::debug!("waiting for the voters: {failure}");
    }
    if let Err(failure) = engine().fetch_secret_keys() {
        crate::failure::print_warning(&failure.message);
    }
}

/// A host that is to join a cluster runs no node.
pub(super) fn check_no_node() -> Result<(), Failure> {
    if let Some((_, other)) = engine().permanent_nodes()?.first() {
        return Err(Failure::new(format!(
            "node {} runs on this host already, and a host has one node in a cluster of hosts; stop it first: dvs node stop {}",
            other.name, other.name
        )));
    }
    Ok(())
}

fn read_token(path: &Path) -> Result<String, Failure> {
    let read = if path == Path::new("-") {
        read_text(std::io::stdin().lock().take(MAX_TOKEN_FILE))
    } else {
        std::fs::File::open(path).and_then(|file| read_text(file.take(MAX_TOKEN_FILE)))
    };
    read.map_err(|error| {
        Failure::new(format!("--token-file {}: {}", path.display(), reason(&error)))
    })
}

/// `dvs node rm`.
///
/// # Errors
/// When one of them is no member, or the cluster has no majority.
pub(crate) fn remove(names: &[String], list: &ListArguments) -> Result<u8, Failure> {
    let client = engine().member()?;
    crate::copies::status::warn_of_set_aside(names);
    for name in names {
        client.ask(&Request::RemoveNode(name.clone()))?;
        if !list.json {
            output::print_line(name)?;
        }
    }
    if list.json {
        output::print_json(&serde_json::json!({ "removed": names }))?;
    }
    Ok(0)
}

/// `dvs node leave`.
///
/// # Errors
/// When the node runs, or the authority would be lost.
pub(crate) fn leave(force: bool, list: &ListArguments) -> Result<u8, Failure> {
    let folders = Folders::of_process();
    let store = Store::below(&folders.state);
    let identity = store.identity();
    let name = match &identity {
        Ok(Some(identity)) => identity.name.clone(),
        Ok(None) => return Err(Failure::new("this host belongs to no cluster of hosts")),
        Err(_) if force => String::new(),
        Err(failure) => return Err(failure.clone()),
    };
    let running = engine().permanent_nodes()?;
    if running.iter().any(|(_, info)| info.address.is_some()) {
        return Err(Failure::new(format!(
            "node {name} is running; stop it first: dvs node stop {name}"
        )));
    }
    if !force && dvs_cluster::coordinator::is_only_voter(&store) {
        return Err(Failure::new(format!(
            "{name} is the only voter and holds the cluster's authority; add --force to dissolve the cluster, or to keep it, start the node and run on another member: dvs node rm {name}"
        )));
    }
    store.forget()?;
    folders.tidy();
    if list.json {
        output::print_json(&serde_json::json!({ "left": name }))?;
    } else {
        output::print_line(&name)?;
    }
    Ok(0)
}

/// `dvs node rotate`.
///
/// # Errors
/// When the node that certifies cannot be reached.
pub(crate) fn rotate(list: &ListArguments) -> Result<u8, Failure> {
    let client = engine().member()?;
    client.ask(&Request::Rotate)?;
    if list.json {
        output::print_json(&serde_json::json!({ "rotated": true }))?;
    }
    Ok(0)
}
