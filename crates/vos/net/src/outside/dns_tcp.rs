//! DNS over TCP (RFC 7766): answers the same names as over UDP and forwards other queries to the host's resolver.

use super::names;
use crate::member::Member;
use std::io::{Read, Result, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// A client or resolver that is silent for this long is disconnected.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

impl Member {
    /// Starts a name server for one connection, and returns the socket to join with the program's.
    pub(super) fn serve_dns(self: &Arc<Self>, resolver: SocketAddr) -> Result<TcpStream> {
        let (ours, theirs) = UnixStream::pair()?;
        self.ask_aside(move |member| {
            if let Err(error) = serve(&ours, resolver, |name| member.known_host(name)) {
                log::debug!("DNS over TCP to {resolver}: {error}");
            }
        })?;
        Ok(OwnedFd::from(theirs).into())
    }
}

fn serve(
    client: &UnixStream,
    resolver: SocketAddr,
    find: impl Fn(&str) -> Option<Ipv4Addr>,
) -> Result<()> {
    client.set_read_timeout(Some(IDLE_TIMEOUT))?;
    client.set_write_timeout(Some(IDLE_TIMEOUT))?;
    let writer = Mutex::new(client);
    let reply =
        |message: &[u8]| send(*writer.lock().unwrap_or_else(PoisonError::into_inner), message);
    std::thread::scope(|scope| {
        let mut upstream: Option<TcpStream> = None;
        while let Ok(query) = receive(client) {
            if let Some(answer) = names::own_answer(&query, &find) {
                reply(&answer)?;
            } else if let Some(upstream) = &upstream {
                send(upstream, &query)?;
            } else {
                let stream = TcpStream::connect_timeout(&resolver, IDLE_TIMEOUT)?;
                stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
                stream.set_write_timeout(Some(IDLE_TIMEOUT))?;
                send(upstream.insert(stream.try_clone()?), &query)?;
                // Answers can come out of order, and a zone transfer has many.
                std::thread::Builder::new().name("net-dns".into()).spawn_scoped(
                    scope,
                    move || {
                        while receive(&stream).and_then(|answer| reply(&answer)).is_ok() {}
                        let _ = client.shutdown(Shutdown::Both);
                    },
                )?;
            }
        }
        upstream.map_or(Ok(()), |stream| stream.shutdown(Shutdown::Write))
    })
}

fn receive(mut stream: impl Read) -> Result<Vec<u8>> {
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut message = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut message).map(|()| message)
}

fn send(mut stream: impl Write, message: &[u8]) -> Result<()> {
    let length = u16::try_from(message.len()).map_err(std::io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat())
}
