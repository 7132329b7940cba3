//! What a daemon does as a member of a cluster of hosts: finds the others, keeps the links, follows
//! and spreads the roster, replaces its certificate.

use crate::state::Host;
use dvs_api::protocol::{Failure, LinkInfo, NodeInfo};
use dvs_cluster::coordinator::Daemon;
use dvs_cluster::membership::{Membership, SignedRoster};
use dvs_cluster::messages::{Answer, Call};
use dvs_dvk::core::hello::HelloError;
use dvs_dvk::tls::NodeKey;
use dvs_dvk::{ConnectError, Lane, LaneStatistics, Node, NodeId};
use dvs_pool::each;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long one attempt to connect may take.
const DIAL_PATIENCE: Duration = Duration::from_secs(5);
/// How long a question to another daemon may take.
const ASK_PATIENCE: Duration = Duration::from_secs(10);
/// How long links may take to be made anew with a new certificate.
const RELINK_PATIENCE: Duration = Duration::from_secs(15);

/// The host's place in a cluster.
///
/// # Errors
/// When it has none.
pub(crate) fn membership(host: &Host) -> Result<&Arc<Membership>, Failure> {
    host.membership().ok_or_else(|| {
        Failure::new(
            "the nodes of this host belong to no cluster of hosts; create one: dvs node start --listen IP:PORT, or join one: dvs node join",
        )
    })
}

/// Starts the thread that finds the other members.
///
/// # Errors
/// When there is no thread.
pub(crate) fn keep_linked(host: &Arc<Host>) -> Result<(), Failure> {
    let Some(membership) = host.membership() else { return Ok(()) };
    for (node, name, _) in membership.members() {
        host.name_node(node, name);
    }
    let (host, membership) = (Arc::downgrade(host), Arc::clone(membership));
    let dvk = host.upgrade().map(|host| host.dvk().clone());
    let body = move || {
        let Some(dvk) = dvk else { return };
        while let Some(due) = membership.due(&dvk) {
            let Some(host) = host.upgrade() else { return };
            dvs_pool::all(&[
                &|| drop(each(&due.dial, |(node, name, at)| dial(&host, *node, name, *at))),
                &|| drop(each(&due.ask, |(node, at)| catch_up(&host, &membership, *node, *at))),
                &|| drop(each(&due.tell, |(node, life)| tell(&host, &membership, *node, *life))),
            ]);
            if due.renew
                && let Err(failure) = replace_certificate(&host, &membership)
            {
                log::warn!("the certificate was not replaced: {failure}");
            }
        }
    };
    let spawned = std::thread::Builder::new().name("members".into()).spawn(body);
    spawned
        .map(drop)
        .map_err(|error| Failure::new(format!("no thread for the cluster's members: {error}")))
}

fn dial(host: &Host, node: u16, name: &str, address: SocketAddr) {
    match host.dvk().connect(node, address, DIAL_PATIENCE) {
        Ok(()) => match host.greet(node, name) {
            Ok(()) => log::info!("linked to node {name} at {address}"),
            Err(failure) => log::warn!("{failure}"),
        },
        Err(ConnectError::Handshake { error: HelloError::Ended { node }, .. })
            if node == NodeId(host.node()) =>
        {
            host.life_is_over();
        }
        Err(error) => {
            log::info!("node {name} is not reached: {error}");
            if let ConnectError::Handshake { error: HelloError::Revoked { node }, .. } = error
                && node == NodeId(host.node())
                && let Some(membership) = host.membership()
            {
                membership.refused();
            }
        }
    }
}

fn tell(host: &Host, membership: &Membership, node: u16, life: u64) {
    let roster = membership.roster();
    let version = roster.roster.version;
    let call = || Call::Roster(Box::new(roster.clone()));
    for (_, answer) in host.ask_all(&[node], ASK_PATIENCE, call).wait() {
        match answer {
            Ok(Answer::Done) => membership.told(node, life, version),
            other => {
                log::info!("{}", host.failure(node, &other));
                membership.not_done();
            }
        }
    }
}

fn catch_up(host: &Host, membership: &Membership, node: u16, version: u64) {
    if let Ok(Answer::Roster(roster)) = ask(host, node, || Call::RosterAfter(version)) {
        follow(host, membership, node, *roster);
    }
}

fn follow(host: &Host, membership: &Membership, from: u16, roster: SignedRoster) {
    membership.follow(from, roster, host.dvk());
    host.roster_changed();
}

/// What members ask of each other.
pub(crate) fn answer(host: &Arc<Host>, from: u16, call: Call) -> Answer {
    let done = |result: Result<(), Failure>| match result {
        Ok(()) => Answer::Done,
        Err(failure) => Answer::Failed(failure.message),
    };
    let obstacles = |result: Result<Vec<String>, Failure>| {
        result.map_or_else(|failure| Answer::Failed(failure.message), Answer::Obstacles)
    };
    match call {
        Call::Hello { name, address, standing } => {
            host.heard_standing(from, standing);
            // It is about to know better.
            host.clocks.forget(from);
            host.name_node(from, name);
            if let Some((membership, address)) = host.membership().zip(address)
                && membership.heard(from, address)
                && let Ok(coordinator) = host.coordinator()
            {
                coordinator.record_address(from, address);
            }
            Answer::Hello { clock: dvs_sys::clock::real(), standing: host.standings.own() }
        }
        Call::Drain { drained } => done(host.drain(host.node(), drained)),
        Call::Info => Answer::Info(Box::new(host.info())),
        Call::Roster(roster) => {
            done(membership(host).map(|membership| follow(host, membership, from, *roster)))
        }
        Call::RosterAfter(version) => match host.membership().map(|membership| membership.roster())
        {
            Some(signed) if signed.roster.version > version => Answer::Roster(Box::new(signed)),
            _ => Answer::Done,
        },
        Call::Renew { public } => {
            match host.coordinator().and_then(|coordinator| coordinator.certify(from, public)) {
                Ok((certificate, ends)) => Answer::Certificate { certificate, ends },
                Err(failure) => Answer::Failed(failure.message),
            }
        }
        Call::Renewed => done(host.coordinator().and_then(|coordinator| coordinator.retire(from))),
        Call::Evacuate => obstacles(host.evacuate(host.node())),
        Call::Vacate(container) => obstacles(host.vacate(container, from)),
    }
}

/// Removes a member for good.
///
/// # Errors
/// When it is none, or the cluster has no majority.
pub(crate) fn remove(host: &Arc<Host>, name: &str) -> Result<(), Failure> {
    membership(host)?;
    host.coordinator()?.remove(name)
}

/// A token for `uses` hosts, valid for `life` seconds.
pub(crate) fn token(host: &Arc<Host>, life: u64, uses: u32) -> Result<String, Failure> {
    let token = membership(host)?.token();
    host.coordinator()?.add_token(&token, life, uses)?;
    Ok(token.word())
}

/// The node to ask for certificates while the cluster's first node runs a release without consensus.
fn legacy_registrar(host: &Arc<Host>) -> Result<Option<u16>, Failure> {
    let registrar = membership(host)?.registrar();
    Ok((registrar != host.node() && !host.coordinator()?.has_log()).then_some(registrar))
}

/// Replaces the node's certificate and key, makes its links anew with them, and has the old
/// certificate revoked.
///
/// # Errors
/// When the cluster has no majority; then the old certificate is valid still.
pub(crate) fn rotate(host: &Arc<Host>) -> Result<(), Failure> {
    let membership = membership(host)?;
    replace_certificate(host, membership)?;
    relink(host.dvk());
    host.shims().relink();
    let Some(registrar) = legacy_registrar(host)? else {
        return host.coordinator()?.retire(host.node());
    };
    match ask(host, registrar, || Call::Renewed)? {
        Answer::Done => Ok(()),
        other => Err(host.failure(registrar, &Ok(other))),
    }
}

/// Asks one node; its refusal is an error.
pub(crate) fn ask(host: &Host, node: u16, call: impl Fn() -> Call) -> Result<Answer, Failure> {
    let answers = host.ask_all(&[node], ASK_PATIENCE, call).wait();
    let answer = answers.into_iter().next().map(|(_, answer)| answer);
    match answer {
        Some(Ok(Answer::Failed(sentence))) => Err(Failure::new(sentence)),
        Some(Ok(answer)) => Ok(answer),
        Some(failed) => Err(host.failure(node, &failed)),
        None => Err(Failure::new(format!("node {node} was not asked"))),
    }
}

fn replace_certificate(host: &Arc<Host>, membership: &Arc<Membership>) -> Result<(), Failure> {
    host.coordinator()?.fetch_interim_certificate()?;
    let key = NodeKey::generate().map_err(|error| Failure::new(error.to_string()))?;
    let issued = if let Some(registrar) = legacy_registrar(host)? {
        match ask(host, registrar, || Call::Renew { public: key.public() })? {
            Answer::Certificate { certificate, ends } => (certificate, ends),
            other => return Err(host.failure(registrar, &Ok(other))),
        }
    } else {
        host.coordinator()?.certify(host.node(), key.public())?
    };
    membership.replace(host.dvk(), key.private(), issued)?;
    host.shims().spread_trust(host);
    log::info!("the certificate was replaced");
    Ok(())
}

/// Cuts all connections, one after the other's return; sessions go on.
pub(crate) fn relink(dvk: &Node) {
    let counts = |node: NodeId| -> Vec<u64> {
        let lanes = Lane::ALL.iter().filter_map(|lane| dvk.link_statistics(node, *lane));
        lanes.map(|lane| lane.connections).collect()
    };
    // A peer without a connection gets the new certificate whenever it returns.
    let open =
        dvk.peers().into_iter().map(|(node, _)| node).filter(|node| is_connected(dvk, *node));
    let before: BTreeMap<NodeId, Vec<u64>> = open.map(|node| (node, counts(node))).collect();
    before.keys().for_each(|node| dvk.cut(*node));
    let until = Instant::now() + RELINK_PATIENCE;
    let waits = |node: &NodeId, before: &Vec<u64>| {
        let is_up = dvk.peers().iter().any(|(up, _)| up == node);
        is_up && counts(*node).iter().zip(before).any(|(now, before)| now <= before)
    };
    while before.iter().any(|(node, before)| waits(node, before)) && Instant::now() < until {
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Whether a link has a connection now. A link waits for some time after it has lost them.
fn is_connected(dvk: &Node, node: NodeId) -> bool {
    Lane::ALL.iter().any(|lane| dvk.link_statistics(node, *lane).is_some_and(|lane| lane.open))
}

/// Figures of all links.
pub(crate) fn links(dvk: &Node) -> Vec<LinkInfo> {
    let of = |node: NodeId| {
        let lanes: Vec<LaneStatistics> =
            Lane::ALL.iter().filter_map(|lane| dvk.link_statistics(node, *lane)).collect();
        let sum = |figure: fn(&LaneStatistics) -> u64| lanes.iter().map(figure).sum();
        LinkInfo {
            node: node.0,
            open: lanes.iter().all(|lane| lane.open) || dvk.is_suspended(node),
            connections: sum(|lane| lane.connections),
            sent: sum(|lane| lane.sent_frames - lane.resent.min(lane.sent_frames)),
            sent_bytes: sum(|lane| lane.sent_bytes),
            received: sum(|lane| lane.delivered),
            received_bytes: sum(|lane| lane.delivered_bytes),
            resent: sum(|lane| lane.resent),
            waiting_bytes: sum(|lane| lane.buffered_bytes as u64),
        }
    };
    dvk.peers().into_iter().map(|(node, _)| of(node)).collect()
}

/// All nodes of the cluster: this one, those that answer, and those that are only known.
pub(crate) fn nodes(host: &Host) -> Vec<NodeInfo> {
    let mut linked = host.linked();
    linked.retain(|node| is_connected(host.dvk(), NodeId(*node)) || host.dvk().is_suspended(*node));
    // Clocks may have been set since the links were made.
    let silent = host.greet_all(&linked);
    linked.retain(|node| !silent.contains_key(node));
    let mut found = BTreeMap::from([(host.node(), host.info())]);
    for (node, answer) in host.ask_all(&linked, ASK_PATIENCE, || Call::Info).wait() {
        match answer {
            Ok(Answer::Info(info)) => {
                found.insert(node, *info);
            }
            other => log::info!("{}", host.failure(node, &other)),
        }
    }
    for (node, name, address) in host.membership().map(|m| m.members()).unwrap_or_default() {
        found.entry(node).or_insert_with(|| unreachable(node, name, address));
    }
    found.into_values().collect()
}

fn unreachable(id: u16, name: String, address: Option<SocketAddr>) -> NodeInfo {
    let address = address.map(|address| address.to_string());
    NodeInfo { name, id, address, down: true, ..NodeInfo::default() }
}
