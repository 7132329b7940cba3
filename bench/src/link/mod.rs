//! Links between hosts: endpoints of two processes over TLS, beside bare tokio-rustls, blocking rustls, plain TCP and
//! the unix socket of one machine, all in the same two processes and over the loopback; endpoints of two more that are
//! attached to these; and gRPC between two of its own.

mod bare;
mod certificates;
pub(crate) mod ours;
mod regions;

use crate::Bench;
use crate::figures::{Compare, Report, Series};
use crate::peers::{self, Grpc, Talking};
use anyhow::Result;
use bare::Way;
use certificates::{load, store};
use dvs_dvk::tls::{Authority, node_name};
use dvs_dvk::{DcId, Lane, Node, NodeConfig, NodeId};
use ours::Ours;
use regions::Regions;
use std::io::Read;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const CLUSTER: [u8; 16] = [1; 16];
const DC: DcId = DcId(1 << 40);
const LONG: Duration = Duration::from_secs(60);
/// Bytes of a short message.
const SMALL: usize = 64;
/// Bytes of a block.
const BLOCK: usize = 64 << 10;
/// Round trips, calls and blocks of one round.
const TRIPS: usize = 3000;
const CALLS: usize = 60_000;
const BLOCKS: usize = 3000;
/// Calls of one round of gRPC, which takes longer for each.
const GRPC_CALLS: usize = 6400;
/// Calls under way at a time.
const OUTSTANDING: usize = 64;
/// Blocks under way at a time.
const BLOCKS_OUTSTANDING: usize = 16;

pub(crate) fn measure(bench: &Bench, rounds: u32, report: &mut Report) -> Result<()> {
    let program = peers::program("gRPC", report);
    with_peer(bench, |folder, ports| {
        let start = |it| Grpc::start(bench, it, folder, &node_name(&CLUSTER, NodeId(2)));
        let grpc = program.as_deref().map(start).transpose()?;
        compare(rounds, folder, ports, grpc, report)
    })?;
    if bench.pin.is_some() {
        report.note("Only the other node is pinned; start this with taskset to pin both.");
    }
    Ok(())
}

/// Microseconds in which blocking rustls moves one MiB.
pub(crate) fn bare_mebibyte(bench: &Bench) -> Result<f64> {
    let block =
        with_peer(bench, |folder, [_, _, port, _]| Way::Blocking.connect(folder, port)?.blocks())?;
    Ok(block * ((1 << 20) / BLOCK) as f64)
}

/// Runs `body` with the certificates' folder and the other process's ports: that of links, and one for each [`Way`].
fn with_peer<T>(
    bench: &Bench,
    body: impl FnOnce(&Path, [SocketAddr; 4]) -> Result<T>,
) -> Result<T> {
    let authority = Authority::create(CLUSTER)?;
    let folder = tempfile::tempdir()?;
    for id in [1, 2] {
        store(&authority, id, folder.path())?;
    }
    let mut peer = Talking::start(&mut bench.pinned(inner("link-peer", folder.path())?))?;
    let mut port = || -> Result<SocketAddr> { Ok(peer.line()?.parse()?) };
    body(folder.path(), [port()?, port()?, port()?, port()?])
}

fn inner(what: &str, path: &Path) -> Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["inner", what]).arg(path);
    Ok(command)
}

/// Starts an ordinary process that attaches to a node of this one.
fn attach(node: &Node, what: &str, folder: &Path) -> Result<Talking> {
    let socket = folder.join(what);
    node.dc(DC, 2).listen(&socket, 0o600)?;
    Talking::start(&mut inner(what, &socket)?)
}

/// The lines of one table; the first is its reference.
#[derive(Default)]
struct Lines(Vec<(String, Series, Option<&'static str>)>);

impl Lines {
    fn add(&mut self, what: &str, goal: Option<&'static str>, figure: f64) {
        match self.0.iter_mut().find(|line| line.0 == what) {
            Some(line) => line.1.0.push(figure),
            None => self.0.push((what.to_owned(), Series(vec![figure]), goal)),
        }
    }
}

fn compare(
    rounds: u32,
    folder: &Path,
    [link, tokio, blocking, plain]: [SocketAddr; 4],
    mut grpc: Option<Grpc>,
    report: &mut Report,
) -> Result<()> {
    const OURS: &str = "endpoints over TLS";
    const OVER_UNIX: &str = "endpoints over a unix socket";
    const GRPC: &str = "gRPC (tonic) over TLS";
    let hosts = Node::new(NodeConfig::new(1, CLUSTER, 1));
    hosts.set_credentials(&load(1, folder)?, None)?;
    hosts.connect(2, link, LONG)?;
    let machine = Node::new(NodeConfig::new(3, CLUSTER, 1));
    machine.connect(2, folder.join("link"), LONG)?;
    let over_tls = Ours::new(&hosts.dc(DC, 2), "echo")?;
    let regions = Regions::new(&hosts.dc(DC, 2))?;
    let mut attached = attach(&hosts, "link-client", folder)?;
    let over_unix = Ours::new(&machine.dc(DC, 2), "echo")?;
    let mut bare = [
        ("bare tokio-rustls", Way::Tokio.connect(folder, tokio)?),
        ("bare rustls, blocking", Way::Blocking.connect(folder, blocking)?),
        ("plain TCP, blocking", Way::Plain.connect(folder, plain)?),
    ];
    let (small, noise, zeros) = (vec![7; SMALL], noise(), vec![0; BLOCK]);
    let [mut trips, mut blocks, mut rate]: [Lines; 3] = Default::default();
    for _ in 0..rounds {
        for (what, client) in &mut bare {
            trips.add(what, None, client.trips()?);
        }
        trips.add(OURS, Some("×1.2"), over_tls.trips()?);
        trips.add("attached at both ends, over TLS", Some("×2.2"), attached.ask("")?);
        trips.add(OVER_UNIX, None, over_unix.trips()?);
        for (what, client) in &mut bare {
            blocks.add(what, None, client.blocks()?);
        }
        let block = |body| over_tls.many(Lane::Bulk, body, BLOCKS, BLOCKS_OUTSTANDING);
        blocks.add(OURS, Some("×1.25"), block(&noise)?);
        blocks.add("endpoints over TLS, only zeros", None, block(&zeros)?);
        blocks.add("copy between regions, 16 MiB at a time", Some("×1.25"), regions.copies()?);
        let calls = |ours: &Ours| ours.many(Lane::Small, &small, CALLS, OUTSTANDING);
        for (what, client) in &mut bare {
            rate.add(what, None, client.calls()?);
        }
        rate.add(OURS, Some("2 us: 500 k/s"), calls(&over_tls)?);
        rate.add(OVER_UNIX, None, calls(&over_unix)?);
        if let Some(grpc) = &mut grpc {
            trips.add(GRPC, None, grpc.calls(TRIPS, 1)?);
            rate.add(GRPC, None, grpc.calls(GRPC_CALLS, OUTSTANDING)?);
        }
    }
    report.group("round trip of 64 bytes between two nodes", "us", Compare::Ratio, trips.0);
    report.group("a block of 64 KiB, many under way, each", "us", Compare::Ratio, blocks.0);
    report.group("a call of 64 bytes, 64 under way, each", "us", Compare::Ratio, rate.0);
    Ok(())
}

/// The other node: serves until its standard input ends.
pub(crate) fn peer(folder: &Path) -> Result<()> {
    let node = Node::new(NodeConfig::new(2, CLUSTER, 1));
    node.set_credentials(&load(2, folder)?, None)?;
    node.listen(folder.join("link"))?;
    let echo = node.dc(DC, 2).bind("echo")?;
    echo.set_handler(|mut message| {
        let body = std::mem::take(&mut message.body);
        // Blocks go one way.
        message.reply(if body.len() == SMALL { body } else { Vec::new() });
    });
    let _offered = regions::offer(&node.dc(DC, 2))?;
    let _attached = attach(&node, "link-server", folder)?;
    println!("{}", node.listen_tcp("127.0.0.1:0".parse()?)?);
    for way in Way::ALL {
        println!("{}", way.serve(folder)?);
    }
    std::io::stdin().read_to_end(&mut Vec::new())?;
    Ok(())
}

fn each(start: Instant, count: usize) -> f64 {
    start.elapsed().as_secs_f64() * 1e6 / count as f64
}

/// A block that cannot be made shorter.
pub(crate) fn noise() -> Vec<u8> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    };
    (0..BLOCK / 8).flat_map(|_| next()).collect()
}
