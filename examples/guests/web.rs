//! A web server as a native guest: `web [PORT]` serves the files of its working directory.
//!
//! With `--instances`, each instance listens on `PORT` plus its rank. Rank 0 counts the requests of all instances, which
//! reach it as DVK messages, and every response shows the count in `X-Requests`.

use dvs_native::dvk::{Address, Endpoint};
use dvs_native::{Stream, System};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Most bytes of a request's head.
const MAX_HEAD: u64 = 16 << 10;
/// Connections that are served at once.
const WORKERS: usize = 32;
const TIMEOUT: Duration = Duration::from_secs(30);

struct Server {
    system: System,
    endpoint: Endpoint,
    counter: Address,
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let first_port: u16 = std::env::args().nth(1).map_or(Ok(8080), |port| port.parse())?;
    let rank: u16 = std::env::var("DVS_RANK").map_or(Ok(0), |rank| rank.parse())?;
    let system = System::attach()?;

    let own_counter = (rank == 0).then(|| system.dvk().bind("counter")).transpose()?;
    if let Some(counter) = &own_counter {
        let requests = AtomicU64::new(0);
        counter.set_handler(move |message| {
            message.reply((requests.fetch_add(1, Ordering::Relaxed) + 1).to_string().into());
        });
    }
    let counter = system.dvk().resolve("counter", TIMEOUT)?;

    let port = first_port.checked_add(rank).ok_or("the port is too high")?;
    let listener = system.listen(port)?;
    let server = Server { endpoint: system.dvk().endpoint()?, system, counter };
    println!("listening on port {port}");
    std::thread::scope(|scope| {
        for _ in 0..WORKERS {
            scope.spawn(|| {
                loop {
                    let stream = listener.accept().unwrap_or_else(|error| {
                        eprintln!("web: cannot accept connections: {error}");
                        std::process::exit(1)
                    });
                    if let Err(error) = server.respond(&stream) {
                        eprintln!("web: {error}");
                    }
                }
            });
        }
    });
    Ok(())
}

impl Server {
    /// Answers one request and closes the connection.
    fn respond(&self, mut stream: &Stream) -> io::Result<()> {
        let mut head = BufReader::new(stream.take(MAX_HEAD)).lines();
        let Some(request) = head.next().transpose()? else { return Ok(()) };
        while head.next().transpose()?.is_some_and(|line| !line.is_empty()) {}

        let found = match request.split(' ').collect::<Vec<_>>()[..] {
            ["GET", target, _] => self.open(target).map_err(|error| match error.kind() {
                ErrorKind::PermissionDenied => "403 Forbidden",
                _ => "404 Not Found",
            }),
            _ => Err("400 Bad Request"),
        };
        let (status, length) =
            found.as_ref().map_or_else(|status| (*status, 0), |it| ("200 OK", it.1));
        let requests =
            self.endpoint.call(&self.counter, Vec::new(), TIMEOUT).map_err(io::Error::other)?;
        let requests = String::from_utf8_lossy(&requests);
        let head = format!(
            "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nX-Requests: {requests}\r\nConnection: close\r\n\r\n"
        );
        stream.write_all(head.as_bytes())?;
        found.map_or(Ok(()), |(file, _)| stream.send_file(&file, length).map(drop))
    }

    /// The file that a request names, and its length. The gateway refuses paths that leave the shared folders.
    fn open(&self, target: &str) -> io::Result<(dvs_native::File, u64)> {
        let name = target.split('?').next().unwrap_or_default().trim_start_matches('/');
        let mut path = Path::new(".").join(name);
        if self.system.metadata(&path)?.is_directory {
            path.push("index.html");
        }
        Ok((self.system.open(&path)?, self.system.metadata(&path)?.length))
    }
}
