//! `dvs metrics`: figures of the nodes that run here, in the text format of Prometheus, printed once or
//! served over HTTP. It asks the daemons at each request and keeps nothing, so that no daemon listens
//! for anybody's HTTP. The table of names is in docs/reference/metrics.md.

use crate::arguments::containers::MetricsArguments;
use crate::caller::engine;
use crate::failure::Failure;
use crate::output;
use dvs_api::error::reason;
use dvs_engine::monitor::metrics::{collect, text};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

/// Most bytes of a request that are read.
const MAX_REQUEST: usize = 8 << 10;
/// Time for a client to say what it wants, and to take the answer.
const PATIENCE: Duration = Duration::from_secs(5);
/// The format's name and version.
const CONTENT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// `dvs metrics`.
///
/// # Errors
/// When the address cannot be listened at.
pub(crate) fn metrics(arguments: &MetricsArguments) -> Result<u8, Failure> {
    let Some(address) = arguments.listen else {
        output::print(&look())?;
        return Ok(0);
    };
    let listener = TcpListener::bind(address).map_err(|error| {
        Failure::new(format!("cannot listen at {address}: {}; choose another port", reason(&error)))
    })?;
    let address = listener.local_addr().unwrap_or(address);
    output::print_line(&format!("http://{address}/metrics"))?;
    for client in listener.incoming() {
        // One at a time: a monitor asks every few seconds, and nobody else should.
        match client.and_then(answer) {
            Ok(()) => {}
            Err(error) => log::debug!("a client of the metrics: {error}"),
        }
    }
    Ok(0)
}

/// One request and its answer.
fn answer(mut client: TcpStream) -> std::io::Result<()> {
    client.set_write_timeout(Some(PATIENCE))?;
    let end = Instant::now() + PATIENCE;
    let mut request = Vec::new();
    let mut piece = [0; 1024];
    while !request.windows(4).any(|window| window == b"\r\n\r\n") {
        let left = end.saturating_duration_since(Instant::now());
        if left.is_zero() || request.len() > MAX_REQUEST {
            return client.write_all(&response("400 Bad Request", "send GET /metrics\n"));
        }
        client.set_read_timeout(Some(left))?;
        match client.read(&mut piece)? {
            0 => return Ok(()),
            length => request.extend_from_slice(piece.get(..length).unwrap_or_default()),
        }
    }
    let (status, body) = route(&request);
    client.write_all(&response(status, &body.unwrap_or_else(look)))
}

/// What a request asks for; no text: the figures.
fn route(request: &[u8]) -> (&'static str, Option<String>) {
    let line =
        String::from_utf8_lossy(request.split(|byte| *byte == b'\r').next().unwrap_or_default());
    let mut words = line.split(' ');
    match (words.next(), words.next().map(|path| path.split('?').next().unwrap_or_default())) {
        (Some("GET"), Some("/metrics" | "/")) => ("200 OK", None),
        (Some("GET"), _) => ("404 Not Found", Some("the metrics are at /metrics\n".into())),
        _ => ("405 Method Not Allowed", Some("send GET /metrics\n".into())),
    }
}

fn response(status: &str, body: &str) -> Vec<u8> {
    format!(
        "HTTP/1.1 {status}\r\nContent-Type: {CONTENT}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
    .into_bytes()
}

fn look() -> String {
    text(&collect(engine()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_figures_are_served() {
        assert_eq!(route(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n"), ("200 OK", None));
        assert_eq!(route(b"GET /metrics?name=x HTTP/1.1\r\n\r\n").0, "200 OK");
        assert_eq!(route(b"GET /etc/passwd HTTP/1.1\r\n\r\n").0, "404 Not Found");
        assert_eq!(route(b"POST /metrics HTTP/1.1\r\n\r\n").0, "405 Method Not Allowed");
        assert_eq!(route(b"\x00\r\n\r\n").0, "405 Method Not Allowed");
    }
}
