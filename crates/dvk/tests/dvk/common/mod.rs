//! What the tests share: nodes in one process, joined by unix sockets in a temporary folder.
#![allow(dead_code)] // every test file uses a part of it

pub(crate) mod futures;

use dvs_dvk::{Attached, Dc, DcId, NameError, Node, NodeConfig, attach};
use std::io::{BufRead, BufReader, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Bound of every wait: long, because it is reached only by a failure.
pub(crate) const LONG: Duration = Duration::from_secs(30);
pub(crate) const CLUSTER: [u8; 16] = [7; 16];
pub(crate) const DC: DcId = DcId(42);

pub(crate) fn config(id: u16) -> NodeConfig {
    // A cut link must not count as a death on a machine that is busy with other tests.
    NodeConfig { reconnect: Duration::from_secs(10), ..NodeConfig::new(id, CLUSTER, 1) }
}

pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) folder: TempDir,
}

impl Cluster {
    /// Nodes 1 to `count`, each connected to each.
    pub(crate) fn new(count: u16) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let nodes: Vec<Node> = (1..=count).map(|id| Node::new(config(id))).collect();
        let cluster = Cluster { nodes, folder };
        let _ = cluster.dc(0);
        for (index, node) in cluster.nodes.iter().enumerate() {
            node.listen(cluster.path(index)).unwrap();
            for other in 0..index {
                node.connect(other as u16 + 1, cluster.path(other), LONG).unwrap();
            }
        }
        cluster
    }

    pub(crate) fn path(&self, index: usize) -> PathBuf {
        self.folder.path().join(format!("node{}", index + 1))
    }

    /// The container on a node; its home is the first one.
    pub(crate) fn dc(&self, index: usize) -> Dc {
        self.nodes[index].dc(DC, 1)
    }
}

/// Sets a flag when dropped: also when the test fails.
pub(crate) struct SetAtEnd<'a>(pub(crate) &'a AtomicBool);

impl Drop for SetAtEnd<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Waits until something is so.
pub(crate) fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let until = Instant::now() + LONG;
    while !condition() {
        assert!(Instant::now() < until, "never happened: {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Nobody has bound a name. On a busy machine the one who knows may not answer in a short time, or not have heard yet
/// that an endpoint is gone: then he is asked again.
pub(crate) fn assert_unbound(dc: &Dc, name: &str) {
    eventually("the name is not bound", || {
        matches!(dc.resolve(name, Duration::from_millis(30)), Err(NameError::NotBound { .. }))
    });
}

/// A process of the container on a node of the cluster.
pub(crate) fn process(cluster: &Cluster, index: usize) -> Attached {
    program(&cluster.dc(index))
}

fn program(dc: &Dc) -> Attached {
    let (ours, theirs) = UnixStream::pair().unwrap();
    dc.admit(theirs);
    attach(OwnedFd::from(ours)).unwrap()
}

/// The container as it is seen on each node of a cluster: by the daemon, or by a program.
pub(crate) struct Views {
    pub(crate) dcs: Vec<Dc>,
    _programs: Vec<Attached>,
}

impl Views {
    pub(crate) fn of(cluster: &Cluster, programs: bool) -> Views {
        Views::in_dc(cluster, DC, programs)
    }

    /// Of another container.
    pub(crate) fn in_dc(cluster: &Cluster, dc: DcId, programs: bool) -> Views {
        let dcs: Vec<Dc> = cluster.nodes.iter().map(|node| node.dc(dc, 1)).collect();
        if !programs {
            return Views { dcs, _programs: Vec::new() };
        }
        let programs: Vec<Attached> = dcs.iter().map(program).collect();
        let dcs = programs.iter().map(|program| Dc::clone(program)).collect();
        Views { dcs, _programs: programs }
    }
}

/// Two views of the container: a process's, and that of another process of the node, of a process of
/// another node, of the daemon, of another node's daemon, and of the same process.
pub(crate) fn all_ways(test: impl Fn([&Dc; 2])) {
    for way in 0..5 {
        let cluster = Cluster::new(2);
        let one = process(&cluster, 0);
        match way {
            0 | 1 => test([&one, &process(&cluster, way)]),
            2 | 3 => test([&one, &cluster.dc(way - 2)]),
            _ => test([&one, &one]),
        }
    }
}

/// A program that ends with its test.
pub(crate) struct Ended(pub(crate) Child);

impl Drop for Ended {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs a counter program (`SOCKET serve`, `SOCKET add TIMES`) as a server on the first node of a
/// cluster and as a client on each of the first two.
pub(crate) fn share_a_counter(cluster: &Cluster, program: &Path) {
    let start = |node: usize, arguments: &[&str]| {
        let socket = cluster.folder.path().join(format!("attach{node}"));
        if !socket.exists() {
            cluster.dc(node).listen(&socket, 0o600).unwrap();
        }
        let mut command = Command::new(program);
        command.arg(socket).args(arguments).stdout(Stdio::piped());
        Ended(command.spawn().unwrap())
    };
    let mut server = start(0, &["serve"]);
    let mut line = String::new();
    BufReader::new(server.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line, "ready\n");
    let clients = [0, 1].map(|node| start(node, &["add", "500"]));
    let mut last = 0;
    for mut client in clients {
        let mut output = String::new();
        client.0.stdout.take().unwrap().read_to_string(&mut output).unwrap();
        assert!(client.0.wait().unwrap().success());
        let seen: u64 = output.trim().parse().unwrap();
        assert!((500..=1000).contains(&seen), "{seen}");
        last = last.max(seen);
    }
    assert_eq!(last, 1000);
}

/// Takes what moves between nodes, as soon as it has arrived somewhere.
pub(crate) fn taken<T>(seat: &Mutex<Option<T>>) -> T {
    let until = Instant::now() + LONG;
    loop {
        if let Some(arrived) = seat.lock().unwrap().take() {
            return arrived;
        }
        assert!(Instant::now() < until, "it never came");
        thread::sleep(Duration::from_micros(50));
    }
}
