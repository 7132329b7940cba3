//! Reads the guest's socket tables (proc_net(5)).

use crate::line::GuestSender;
use crate::protocol::{FromGuest, Ports};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How often the tables are read. A new listener is reachable from outside after at most this long.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the guest's end waits for peers that take none of its data.
const LINGER: Duration = Duration::from_secs(10);
const TCP_LISTEN: u8 = 10;
/// The state of a UDP socket that is not connected.
const TCP_CLOSE: u8 = 7;

#[derive(Debug, PartialEq, Eq)]
struct Socket {
    is_loopback: bool,
    port: u16,
    state: u8,
    unsent: u64,
}

/// Tells the runner whenever the set of listening ports changes.
pub(super) fn report(runner: &GuestSender) {
    let listening = |protocol, state| -> BTreeSet<u16> {
        sockets(protocol).iter().filter(|it| it.state == state).map(|it| it.port).collect()
    };
    let mut known = Ports::default();
    loop {
        std::thread::sleep(POLL_INTERVAL);
        let ports = Ports { tcp: listening("tcp", TCP_LISTEN), udp: listening("udp", TCP_CLOSE) };
        if ports != known {
            known.clone_from(&ports);
            runner.send(&FromGuest::Listening(ports));
        }
    }
}

/// Waits until the runner has acknowledged what the guest's programs wrote to their connections.
pub(super) fn wait_until_sent() {
    let unsent = || {
        sockets("tcp").iter().filter(|it| it.state != TCP_LISTEN).map(|it| it.unsent).sum::<u64>()
    };
    let (mut least, mut progress) = (u64::MAX, Instant::now());
    while let now @ 1.. = unsent()
        && progress.elapsed() < LINGER
    {
        if now < least {
            (least, progress) = (now, Instant::now());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// The sockets of a protocol that the outside can reach.
fn sockets(protocol: &str) -> Vec<Socket> {
    let table = |suffix| {
        std::fs::read_to_string(format!("/proc/net/{protocol}{suffix}")).unwrap_or_default()
    };
    (table("") + &table("6"))
        .lines()
        .filter_map(parse)
        .filter(|socket| !socket.is_loopback)
        .collect()
}

fn parse(line: &str) -> Option<Socket> {
    let mut fields = line.split_whitespace().skip(1);
    let (address, port) = fields.next()?.split_once(':')?;
    Some(Socket {
        // Addresses are words in the host's byte order.
        is_loopback: address.ends_with("7F") || address == "00000000000000000000000001000000",
        port: u16::from_str_radix(port, 16).ok()?,
        state: u8::from_str_radix(fields.nth(1)?, 16).ok()?,
        unsent: u64::from_str_radix(fields.next()?.split_once(':')?.0, 16).ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hosts_own_table_shows_a_loopback_listener() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
        let wanted = Socket { is_loopback: true, port, state: TCP_LISTEN, unsent: 0 };
        assert!(table.lines().filter_map(parse).any(|socket| socket == wanted), "{table}");
    }
}
