//! Connections within a node, between nodes and with the outside. `network.sh` sets the ways up and runs the
//! two programs below over each.

use crate::Bench;
use crate::figures::{Compare, Report, Series, series_of};
use crate::programs::measurer;
use anyhow::ensure;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::time::Instant;

const SCRIPT: &str = concat!(crate::hosts_script!(), include_str!("network.sh"));
/// Bytes of a question and of its answer.
const SMALL: usize = 64;
/// Round trips of one measurement.
const TRIPS: usize = 2000;
/// Connections of one measurement.
const CONNECTIONS: usize = 300;
/// Bytes moved in one measurement.
const BULK: usize = 256 << 20;
const BLOCK: usize = 64 << 10;

/// What is measured: its key in the programs' output, title and unit.
const FIGURES: [(&str, &str, &str); 6] = [
    ("trip", "64 bytes there and back", "µs"),
    ("connection", "connect, one byte, close", "µs"),
    ("bulk", "one MiB of a stream", "µs"),
    ("cpu", "CPU time of the whole machine for one GB", "ms"),
    ("redis", "a GET of redis-benchmark, 50 clients", "µs"),
    ("trap", "connect alone, to a listener of the same process", "µs"),
];

fn goal(figure: &str, way: &str) -> Option<&'static str> {
    match (figure, way) {
        ("trip" | "connection" | "bulk", "dvs, one node") => Some("×1.1"),
        ("trip" | "connection", "dvs, two hosts, TLS") => Some("×3"),
        ("bulk", "dvs, two hosts, TLS") => Some("×1.67 of bare rustls"),
        ("trap", "dvs, within one node of two") => Some("+15 µs"),
        _ => None,
    }
}

/// Runs the comparison.
pub(crate) fn measure(bench: &Bench, rounds: u32, report: &mut Report) -> anyhow::Result<()> {
    let folder = measurer(bench)?;
    let root = dvs_sys::process::effective_ids().0 == 0;
    let mut text = String::new();
    for _ in 0..rounds {
        let mut command = bench.dvs.native("unshare");
        command.args(if root { &["--net", "--mount"][..] } else { &[] });
        command.args(["bash", "-c", SCRIPT]).arg(bench.dvs.dvs().get_program());
        command.current_dir(&folder);
        let output = bench.pinned(command).stdin(Stdio::null()).output()?;
        ensure!(
            output.status.success(),
            "measuring failed: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        text += &String::from_utf8_lossy(&output.stdout);
        text += &format!("bare rustls\tbulk\t{}\n", crate::link::bare_mebibyte(bench)?);
    }
    for (figure, title, unit) in FIGURES {
        let lines = series_of(&text, figure, |way| goal(figure, way))?;
        report.group(
            title,
            unit,
            if figure == "trap" { Compare::Difference } else { Compare::Ratio },
            lines,
        );
    }
    report.note("Hosts, the outside and the peers need root; redis and slirp4netns are measured where installed.");
    Ok(())
}

/// The client: prints a line for each figure. Without an address it starts its server as a program of its own,
/// which may be placed.
pub(crate) fn client(to: Option<SocketAddr>) -> std::io::Result<()> {
    if let Some(to) = to {
        return speak(to);
    }
    let mut server = Command::new(std::env::current_exe()?)
        .args(["inner", "answers", "127.0.0.1:0"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut line = String::new();
    if let Some(told) = server.stdout.take() {
        BufReader::new(told).read_line(&mut line)?;
    }
    speak(line.trim().parse().map_err(std::io::Error::other)?)?;
    server.wait()?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let (own, mut times) = (listener.local_addr()?, Series::default());
    for _ in 0..CONNECTIONS {
        let started = Instant::now();
        let _stream = TcpStream::connect(own)?;
        times.0.push(started.elapsed().as_secs_f64() * 1e6);
        listener.accept()?;
    }
    println!("trap\t{:.1}", times.median());
    Ok(())
}

/// Milliseconds in which the machine's CPUs have worked so far.
fn busy() -> std::io::Result<f64> {
    let text = std::fs::read_to_string("/proc/stat")?;
    // user, nice, system, idle, iowait, irq, softirq: hundredths of a second.
    let ticks = text.split_whitespace().skip(1).zip([true, true, true, false, false, true, true]);
    Ok(ticks.filter_map(|(count, works)| count.parse::<f64>().ok().filter(|_| works)).sum::<f64>()
        * 10.0)
}

fn speak(to: SocketAddr) -> std::io::Result<()> {
    let connect = |what: u8| -> std::io::Result<TcpStream> {
        let mut stream = TcpStream::connect(to)?;
        stream.set_nodelay(true)?;
        stream.write_all(&[what])?;
        Ok(stream)
    };
    // Links would compress anything else.
    let mut block = crate::link::noise();
    let mut times = Series::default();
    let mut stream = connect(b'e')?;
    for trip in 0..TRIPS + TRIPS / 10 {
        let started = Instant::now();
        stream.write_all(&block[..SMALL])?;
        stream.read_exact(&mut block[..SMALL])?;
        if trip >= TRIPS / 10 {
            times.0.push(started.elapsed().as_secs_f64() * 1e6);
        }
    }
    println!("trip\t{:.1}", times.median());
    drop(stream);
    times = Series::default();
    for _ in 0..CONNECTIONS {
        let started = Instant::now();
        let mut stream = connect(b'c')?;
        stream.read_exact(&mut block[..1])?;
        drop(stream);
        times.0.push(started.elapsed().as_secs_f64() * 1e6);
    }
    println!("connection\t{:.1}", times.median());
    let mut stream = connect(b'b')?;
    let worked = busy()?;
    let started = Instant::now();
    for _ in 0..BULK / BLOCK {
        stream.write_all(&block)?;
    }
    stream.shutdown(std::net::Shutdown::Write)?;
    stream.read_exact(&mut block[..1])?;
    let each = started.elapsed().as_secs_f64() * 1e6 / (BULK >> 20) as f64;
    println!("bulk\t{each:.1}\ncpu\t{:.0}", (busy()? - worked) * 1e9 / BULK as f64);
    // Until the server has heard it, however it ends.
    let _ = connect(b'q')?.read(&mut block);
    Ok(())
}

/// The server: tells its address, and does what the first byte of each connection says.
pub(crate) fn server(at: SocketAddr) -> std::io::Result<()> {
    let listener = TcpListener::bind(at)?;
    println!("{}", listener.local_addr()?);
    std::io::stdout().flush()?;
    let mut block = vec![0; BLOCK];
    loop {
        let mut stream = listener.accept()?.0;
        stream.set_nodelay(true)?;
        stream.read_exact(&mut block[..1])?;
        match block[0] {
            b'e' => {
                while stream.read_exact(&mut block[..SMALL]).is_ok() {
                    stream.write_all(&block[..SMALL])?;
                }
            }
            b'b' => {
                while stream.read(&mut block)? > 0 {}
                stream.write_all(b"x")?;
            }
            b'c' => stream.write_all(b"x")?,
            _ => return Ok(()),
        }
    }
}
