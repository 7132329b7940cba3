//! `dvs run --hosts`: nodes on hosts that are reached by the user's own ssh, with its configuration,
//! agents and jump hosts.
//!
//! Each node lives as long as its ssh connection, which also carries those links that cannot be made directly (see
//! [`dvs_daemon::tunnel`]). For direct ones the command is a certificate authority, whose key is never stored.

use crate::cluster::bootstrap::{self, Binary, Target};
use crate::failure::{Failure, print_warning};
use dvs_api::client::Client;
use dvs_api::protocol::Request;
use dvs_api::tunnel::{Begin, Begun, FarNode, hear, say};
use dvs_api::wire;
use dvs_dvk::NodeId;
use dvs_dvk::tls::{Authority, AuthorityError, CERTIFICATE_LIFE, Credentials, NodeKey};
use dvs_sys::signals;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::process::Child;
use std::time::{Duration, Instant};

/// Most hosts of one command.
const MAX_HOSTS: usize = 63;
/// How long an ssh may take to end once its node is gone.
const END_PATIENCE: Duration = Duration::from_secs(10);

/// The connections of one command. When they are dropped they are waited for; they end with their
/// nodes, and those with the home.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    ssh: Vec<Child>,
}

impl Drop for Connections {
    fn drop(&mut self) {
        let until = Instant::now() + END_PATIENCE;
        for child in &mut self.ssh {
            while Instant::now() < until && matches!(child.try_wait(), Ok(None)) {
                std::thread::sleep(Duration::from_millis(5));
            }
            // Ended already, most likely; an ssh that hangs is of no use to anybody.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Starts a node on every host, all at once, and has the home take them in. `direct`: links need not go through ssh.
///
/// # Errors
/// When one does not come up; then none is left.
pub(crate) fn connect(
    targets: &[Target],
    home: &Client,
    cluster: [u8; 16],
    direct: bool,
) -> Result<Connections, Failure> {
    let mut connections = Connections::default();
    if targets.is_empty() {
        return Ok(connections);
    }
    if targets.len() > MAX_HOSTS {
        return Err(Failure::new(format!("--hosts: at most {MAX_HOSTS}")));
    }
    let info = home.node()?;
    let begins = begins(targets, info.id, cluster);
    let binary = Binary::own()?;
    let no_key = |error: AuthorityError| Failure::new(error.to_string());
    let authority = Authority::create(cluster).map_err(no_key)?;
    let certify = |node: u16| credentials(&authority, cluster, NodeId(node)).map_err(no_key);
    let own = certify(info.id)?;
    let start = |target, begin: Begin| {
        let credentials = direct.then(|| certify(begin.id)).transpose()?;
        start(target, &binary, begin, credentials)
    };
    // A key on the terminal is for the program inside; an ssh that asks for a password heeds it.
    let quiet = Quiet::new();
    let started: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = targets
            .iter()
            .zip(begins)
            .map(|(target, begin)| scope.spawn(move || start(target, begin)))
            .collect();
        let lost = || Failure::new("starting a node over ssh failed");
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(|_| Err(lost()))).collect()
    });
    drop(quiet);
    let (mut nodes, mut streams) = (Vec::new(), Vec::new());
    let mut failed = None;
    for started in started {
        match started {
            Ok((ssh, stream, node)) => {
                connections.ssh.push(ssh);
                streams.push(stream);
                nodes.push(node);
            }
            Err(failure) => failed = failed.or(Some(failure)),
        }
    }
    if let Some(failure) = failed {
        // Those that are up end with their streams.
        drop(streams);
        return Err(failure);
    }
    for (nodes, streams) in
        nodes.chunks(wire::MAX_DESCRIPTORS).zip(streams.chunks(wire::MAX_DESCRIPTORS))
    {
        let fds: Vec<BorrowedFd<'_>> = streams.iter().map(AsFd::as_fd).collect();
        home.send(&Request::TakeIn(nodes.to_vec(), own.clone()), &fds)?;
        home.receive()?;
    }
    home.ask(&Request::Introduce(nodes))?;
    if let Some(warning) = home.node()?.warning {
        print_warning(&warning);
    }
    Ok(connections)
}

fn credentials(
    authority: &Authority,
    cluster: [u8; 16],
    node: NodeId,
) -> Result<Credentials, AuthorityError> {
    let key = NodeKey::generate()?;
    let certificate = authority.issue(node, &key.public(), CERTIFICATE_LIFE)?.certificate;
    let authority = authority.certificate().to_vec();
    Ok(Credentials { cluster, node, certificate, key: key.private(), authority })
}

/// Numbers and names of the nodes: a host may be named twice.
fn begins(targets: &[Target], home: u16, cluster: [u8; 16]) -> Vec<Begin> {
    let mut begins: Vec<Begin> = Vec::new();
    for (target, id) in targets.iter().zip(home + 1..) {
        let taken = |name: &str| begins.iter().any(|begin| begin.name == name);
        let name = if taken(&target.name) || target.name == format!("n{home}") {
            format!("{}-{id}", target.name)
        } else {
            target.name.clone()
        };
        begins.push(Begin { id, name, cluster, home, direct: None });
    }
    begins
}

/// SIGINT, SIGQUIT and SIGTSTP are ignored by what is started meanwhile.
struct Quiet(Vec<i32>);

impl Quiet {
    fn new() -> Self {
        let mut changed = Vec::new();
        for signal in [libc::SIGINT, libc::SIGQUIT, libc::SIGTSTP] {
            if matches!(signals::is_ignored(signal), Ok(false)) && signals::ignore(signal).is_ok() {
                changed.push(signal);
            }
        }
        Quiet(changed)
    }
}

impl Drop for Quiet {
    fn drop(&mut self) {
        for signal in &self.0 {
            // It was so before.
            let _ = signals::set_default(*signal);
        }
    }
}

fn start(
    target: &Target,
    binary: &Binary,
    mut begin: Begin,
    credentials: Option<Credentials>,
) -> Result<(Child, UnixStream, FarNode), Failure> {
    bootstrap::start(target, binary, "host", |mut stream, ends| {
        begin.direct = ends.server.zip(credentials);
        say(&mut stream, &begin)?;
        match hear(&mut stream)? {
            Begun::Ready(address) => Ok(FarNode { id: begin.id, name: begin.name, address }),
            Begun::Failed(failure) => Err(std::io::Error::other(failure)),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_of_one_host_have_different_names() {
        let target = |word: &str| Target::parse(word).unwrap();
        let begins = begins(&[target("b"), target("me@b"), target("n1")], 1, [0; 16]);
        let named: Vec<_> = begins.iter().map(|begin| (begin.id, begin.name.as_str())).collect();
        assert_eq!(named, [(2, "b"), (3, "b-3"), (4, "n1-4")]);
    }
}
