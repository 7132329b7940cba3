//! `dvs node add`: makes hosts members of this cluster over ssh, running this very dvs.
//!
//! For a host that is a member already this means starting its node, or restarting it: so the same command brings a
//! host back after a reboot, and upgrades it.

use crate::arguments::ListArguments;
use crate::cluster::bootstrap::{self, Binary, Target};
use crate::cluster::{hosts, nodes};
use crate::failure::{Failure, print_warning};
use dvs_api::protocol::NodeInfo;
use dvs_api::tunnel::{hear, say};
use dvs_cluster::membership::store::Store;
use dvs_cluster::membership::token::Token;
use dvs_cluster::membership::{self, DEFAULT_PORT};
use dvs_daemon::spawn;
use dvs_store::folders::Folders;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::Path;

/// Seconds for which the token of one host is valid.
const TOKEN_LIFE: u64 = 60;

/// Arguments of `dvs node add`.
#[derive(Debug, clap::Args)]
pub(crate) struct AddArguments {
    /// The hosts, as ssh destinations. Nothing has to be installed there.
    #[arg(required = true, value_name = "[USER@]HOST")]
    hosts: Vec<String>,
    /// Name of the node, for a single host [default: the host's].
    #[arg(long)]
    name: Option<String>,
    /// Restart a node that is running there even if that kills its containers.
    #[arg(short, long)]
    force: bool,
    #[command(flatten)]
    list: ListArguments,
}

/// What the far host is told.
#[derive(Serialize, Deserialize)]
struct Invitation {
    token: String,
    name: String,
    force: bool,
}

/// `dvs node add`: one host after the other.
///
/// # Errors
/// At the first host that is not added; those before it stay.
pub(crate) fn add(arguments: &AddArguments) -> Result<u8, Failure> {
    let targets: Vec<Target> =
        arguments.hosts.iter().map(|word| Target::parse(word)).collect::<Result<_, _>>()?;
    if arguments.name.is_some() && targets.len() > 1 {
        return Err(Failure::new("--name is for a single host; add them one by one"));
    }
    let binary = Binary::own()?;
    let mut added = Vec::new();
    for target in &targets {
        let (mut ssh, stream, info) =
            bootstrap::start(target, &binary, "member", |mut stream, ends| {
                let token =
                    ensure_cluster(ends.client).and_then(|()| hosts::new_token(TOKEN_LIFE, 1));
                let name = arguments.name.as_ref().unwrap_or(&target.name).clone();
                say(
                    &mut stream,
                    &Invitation {
                        token: token.map_err(io::Error::other)?,
                        name,
                        force: arguments.force,
                    },
                )?;
                hear::<Result<NodeInfo, Failure>>(&mut stream)?.map_err(io::Error::other)
            })?;
        drop(stream);
        // The node runs, however ssh ends.
        let _ = super::login_shell::reap(&mut ssh);
        added.push(info);
    }
    hosts::await_voters();
    nodes::print_nodes(&added, &arguments.list).map(|()| 0)
}

/// Starts this host's node, and makes a cluster if it has none. `seen_as`: where the far host saw our ssh come from.
fn ensure_cluster(seen_as: Option<IpAddr>) -> Result<(), Failure> {
    let folders = Folders::of_process();
    folders.clean_stale();
    if !folders.live_nodes().is_empty() {
        return Ok(());
    }
    dvs_engine::daemons::check_machine()?;
    let store = Store::below(&folders.state);
    let identity = match store.identity()? {
        Some(identity) => identity,
        None => {
            let listen = seen_as.map(|ip| SocketAddr::new(ip, DEFAULT_PORT));
            let listen = listen.filter(|at| TcpListener::bind(at).is_ok()).ok_or_else(|| {
                Failure::new("cannot determine an address at which it can reach this host; create the cluster first: dvs node start --listen IP:PORT")
            })?;
            let identity = membership::create(&store, None, listen, None)?;
            print_warning(&format!(
                "created a cluster; its first node runs on this host and listens at {listen}"
            ));
            identity
        }
    };
    spawn::start_member(&folders, &identity, 0).map(drop)
}

/// `dvs internal member`: the far host's side. Its exit code; failures are told by the other side.
pub(crate) fn be_added() -> u8 {
    bootstrap::prune_cache();
    let told = hear(&mut io::stdin()).and_then(|it| say(&mut io::stdout(), &accept(&it)));
    u8::from(told.is_err())
}

fn accept(invitation: &Invitation) -> Result<NodeInfo, Failure> {
    let folders = Folders::of_process();
    folders.clean_stale();
    dvs_engine::daemons::check_machine()?;
    check_lingering(&folders)?;
    let token = Token::parse(&invitation.token)?;
    let store = Store::below(&folders.state);
    let identity = match store.identity()? {
        Some(identity) if identity.cluster == token.cluster => identity,
        Some(_) => {
            return Err(Failure::new(
                "it belongs to another cluster; first run on that host: dvs node stop --all; dvs node leave",
            ));
        }
        None => {
            hosts::check_no_node()?;
            membership::join(&store, &token, None, Some(&invitation.name), None, None)?
        }
    };
    match nodes::replace(None, invitation.force)?.pop() {
        Some(info) => Ok(info),
        None => spawn::start_member(&folders, &identity, 0),
    }
}

/// systemd removes a user's run folder, and the node's sockets in it, at the last logout: which is in a moment.
fn check_lingering(folders: &Folders) -> Result<(), Failure> {
    let user = std::env::var("USER").unwrap_or_default();
    if folders.run.starts_with("/run/user")
        && !Path::new("/var/lib/systemd/linger").join(&user).exists()
    {
        return Err(Failure::new(format!(
            "a node would not outlive the login; allow that there: loginctl enable-linger {user}"
        )));
    }
    Ok(())
}
