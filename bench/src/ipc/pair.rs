//! The two processes: a client that measures, and the server that it starts.

use super::ring::Bare;
use anyhow::{Context, Result, ensure};
use dvs_dvk::{Access, Address, Attached, Endpoint, Region, RegionAddress, attach};
use dvs_sys::descriptor;
use dvs_sys::process::set_affinity;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const LONG: Duration = Duration::from_secs(60);
const SMALL: usize = 64;
const BLOCK: usize = 64 << 10;
/// Bytes through which cold copies wander: more than any cache has.
const COLD: usize = 256 << 20;
/// So long each thing is measured, in batches of [`BATCH`].
const TIME: Duration = Duration::from_millis(60);
const BATCH: u32 = 200;
/// Before that both sides learn how long to wait: after other work they try spinning again only every 64 ms.
const WARM_UP: Duration = Duration::from_millis(100);

/// Puts this process on a CPU, before it has threads.
fn pin(cpu: &str) -> Result<()> {
    if let Ok(cpu) = cpu.parse::<u32>() {
        set_affinity(0, 1 << cpu)?;
    }
    Ok(())
}

/// Prints the microseconds of one call.
fn timed(name: &str, mut call: impl FnMut() -> Result<()>) -> Result<()> {
    let start = Instant::now();
    while start.elapsed() < WARM_UP {
        call()?;
    }
    let start = Instant::now();
    let mut count = 0;
    while start.elapsed() < TIME {
        for _ in 0..BATCH {
            call()?;
        }
        count += BATCH;
    }
    println!("{name}\t{}", start.elapsed().as_secs_f64() * 1e6 / f64::from(count));
    Ok(())
}

struct Server {
    child: Child,
    unix: UnixStream,
    ring: Bare,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts the server, and connects to it by everything but the DVK.
fn start(dc: &Attached, socket: &Path, cpu: &str) -> Result<(Server, Address)> {
    let name = format!("echo{}", std::process::id());
    let path = socket.with_file_name(&name);
    let listener = UnixListener::bind(&path)?;
    let child = Command::new(std::env::current_exe()?)
        .args(["inner", "ipc-server"])
        .args([socket, &path])
        .args([&name, cpu])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let (unix, _) = listener.accept()?;
    std::fs::remove_file(&path)?;
    let (ring, memory) = Bare::make()?;
    descriptor::send(unix.as_fd(), &[1], &[memory.as_fd()], 0)?;
    let server = Server { child, unix, ring };
    Ok((server, dc.resolve(&name, LONG)?))
}

pub(crate) fn client(socket: &Path, what: &str, own: &str, servers: &str) -> Result<()> {
    pin(own)?;
    let dc = attach(socket)?;
    let (mut server, to) = start(&dc, socket, servers)?;
    let endpoint = dc.endpoint()?;
    if what == "crowd" {
        return crowd(&endpoint, &to);
    }
    trips(&mut server, &endpoint, &to)?;
    if what == "trips" {
        return Ok(());
    }
    let message = [7; SMALL];
    // Shorter ones are not answered.
    timed("one way ring", || server.ring.send(&message[1..]))?;
    timed("one way dvk", || {
        let body = message[1..].to_vec();
        Ok(endpoint.post_within(dvs_dvk::Lane::Small, &to, body, LONG)?)
    })?;
    timed("rendezvous", || Ok(endpoint.send(&to, message.to_vec(), LONG)?))?;
    copies(&endpoint, &to)
}

fn trips(server: &mut Server, endpoint: &Endpoint, to: &Address) -> Result<()> {
    let message = [7; SMALL];
    let mut answer = Vec::new();
    timed("bare ring", || {
        server.ring.send(&message)?;
        server.ring.receive(&mut answer)
    })?;
    // Both keep their buffers.
    timed("endpoints", || {
        answer = endpoint.call(to, std::mem::take(&mut answer), LONG)?;
        Ok(())
    })?;
    let mut answer = [0; SMALL];
    let mut input = server.child.stdin.take().context("its input")?;
    let mut output = server.child.stdout.take().context("its output")?;
    timed("pipe", || {
        input.write_all(&message)?;
        Ok(output.read_exact(&mut answer)?)
    })?;
    timed("unix socket", || {
        server.unix.write_all(&message)?;
        Ok(server.unix.read_exact(&mut answer)?)
    })
}

fn copies(endpoint: &Endpoint, to: &Address) -> Result<()> {
    let length = COLD / 2;
    let ours = endpoint.share(length)?;
    let request = [&[0xff; 9][..], &(length as u64).to_le_bytes()].concat();
    let target = endpoint.call(to, request, LONG)?;
    let numbers: Vec<u64> = target
        .chunks_exact(8)
        .map(|bytes| bytes.try_into().map(u64::from_le_bytes))
        .collect::<Result<_, _>>()?;
    ensure!(numbers.len() == 1, "the server's region");
    let theirs = RegionAddress { endpoint: *to, region: numbers[0], offset: 0 };
    // Every page once, so that none is made while it is timed.
    for at in (0..length).step_by(1 << 20) {
        ours.write(at, &[1; 1 << 20]);
        endpoint.copy(&ours.address().at(at as u64), &theirs.at(at as u64), 1 << 20, LONG)?;
    }
    // Whole pages apart, as regions are: a few bytes off, some CPUs take twenty times as long.
    let mut both = vec![1u8; 2 * BLOCK];
    let (from, into) = both.split_at_mut(BLOCK);
    timed("memcpy", || {
        into.copy_from_slice(std::hint::black_box(from));
        std::hint::black_box(&mut *into);
        Ok(())
    })?;
    for way in ["copy", "mapped copy"] {
        if way == "mapped copy" {
            endpoint.call(to, vec![0xfe], LONG)?;
            // The pages are there, but not yet in our own mapping.
            for at in (0..length as u64).step_by(BLOCK) {
                endpoint.copy(&ours.address().at(at), &theirs.at(at), BLOCK, LONG)?;
            }
        }
        timed(&format!("{way} hot"), || {
            Ok(endpoint.copy(&ours.address(), &theirs, BLOCK, LONG)?)
        })?;
        let mut at = 0;
        timed(&format!("{way} cold"), || {
            at = (at + BLOCK as u64) % length as u64;
            Ok(endpoint.copy(&ours.address().at(at), &theirs.at(at), BLOCK, LONG)?)
        })?;
    }
    Ok(())
}

/// Round trips for a second, and the time that 99 of 100 took at most.
fn crowd(endpoint: &Endpoint, to: &Address) -> Result<()> {
    let start = Instant::now();
    let mut times = Vec::new();
    while start.elapsed() < Duration::from_secs(1) {
        let before = Instant::now();
        endpoint.call(to, vec![7; SMALL], LONG)?;
        times.push(before.elapsed().as_secs_f64() * 1e6);
    }
    println!("endpoints\t{}", start.elapsed().as_secs_f64() * 1e6 / times.len() as f64);
    times.sort_by(f64::total_cmp);
    let p99 = times.get(times.len() * 99 / 100).context("no round trip")?;
    println!("p99\t{p99}");
    Ok(())
}

/// Echoes by everything, each on a thread of its own that sleeps while it has nothing to do.
pub(crate) fn server(socket: &Path, path: &Path, name: &str, cpu: &str) -> Result<()> {
    pin(cpu)?;
    let unix = UnixStream::connect(path)?;
    let received = descriptor::receive(unix.as_fd(), &mut [0], 1, 0)?;
    let mut ring = Bare::join(received.descriptors.first().context("the ring")?.as_fd())?;
    std::thread::spawn(move || -> Result<()> {
        let mut message = Vec::new();
        loop {
            ring.receive(&mut message)?;
            if message.len() == SMALL {
                ring.send(&message)?;
            }
        }
    });
    std::thread::spawn(move || echo(&unix, &unix));
    std::thread::spawn(|| {
        echo(std::io::stdin(), std::fs::File::from(std::io::stdout().as_fd().try_clone_to_owned()?))
    });
    let dc = attach(socket)?;
    let endpoint = dc.bind(name)?;
    let mut regions: Vec<Region> = Vec::new();
    while let Ok(mut message) = endpoint.receive(Duration::MAX) {
        if let ([0xfe], Some(region)) = (&message.body[..], regions.last()) {
            region.grant(&message.source, Access::MAPPED)?;
            message.reply(Vec::new());
            continue;
        }
        if message.body.first() != Some(&0xff) {
            let body = std::mem::take(&mut message.body);
            message.reply(body);
            continue;
        }
        let length = message.body.get(9..17).context("a length")?.try_into()?;
        let region = endpoint.share(usize::try_from(u64::from_le_bytes(length))?)?;
        region.grant(&message.source, Access::BOTH)?;
        message.reply(region.address().region.to_le_bytes().to_vec());
        regions.push(region);
    }
    Ok(())
}

fn echo(mut input: impl Read, mut output: impl Write) -> Result<()> {
    let mut message = [0; SMALL];
    loop {
        input.read_exact(&mut message)?;
        output.write_all(&message)?;
    }
}
