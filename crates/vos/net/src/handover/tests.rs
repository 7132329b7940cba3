use super::*;
use crate::outside::relay::Relays;
use crate::streams::tcp_pair;
use rand::{Rng, SeedableRng, rngs::StdRng};
use std::io::{Read, Write};
use std::net::Shutdown;
use std::sync::Arc;

struct Local(Arc<Parking>);

impl Daemon for Local {
    fn park(&self, token: Token, outer: OwnedFd, rest: Option<OwnedFd>) -> Outcome {
        if self.0.park(token, outer, rest) { Outcome::Parked(1) } else { Outcome::Lost }
    }

    fn divert(&self, _: Token, _: SocketKey) -> Outcome {
        Outcome::Unknown
    }

    fn resume(&self, _: u16, token: Token) -> std::io::Result<TcpStream> {
        self.0.take(token).map(TcpStream::from).map_err(std::io::Error::from_raw_os_error)
    }
}

/// An echo server is moved at random instants, also with full buffers and after either side's last byte.
#[test]
fn an_echo_is_complete_after_any_number_of_moves() {
    for seed in 0..12 {
        let mut random = StdRng::seed_from_u64(seed);
        let sent = Vec::from_iter((0..1 << random.random_range(4..24)).map(|it| (it % 251) as u8));
        let (daemon, relays) = (Local(Arc::default()), Arc::<Relays>::default());
        let connect = |outer: TcpStream, unread| {
            let (program, inner) = tcp_pair().unwrap();
            relays.start_after(unread, [inner.into(), outer], true).unwrap();
            TcpStream::from(program)
        };
        let (client, outer) = tcp_pair().unwrap();
        let (client, mut program) = (&TcpStream::from(client), connect(outer.into(), Vec::new()));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                { client }
                    .write_all(&sent)
                    .and_then(|()| client.shutdown(Shutdown::Write))
                    .unwrap();
            });
            // The client reads nothing yet, so the server must not wait for it.
            let mut echo = Vec::new();
            for token in 0..4 {
                let mut buffer = vec![0; random.random_range(1..4 << 20)];
                program.set_nonblocking(true).unwrap();
                let length = program.read(&mut buffer).unwrap_or(0);
                echo.extend(&buffer[..length]);
                echo.drain(..program.write(&echo).unwrap_or(0));
                let key = SocketKey::of(&program).unwrap();
                let relay = relays.facing(&key).unwrap();
                assert_eq!(relay.park(token, &daemon), Outcome::Parked(1));
                let unread = drain(&[&program.into()]).remove(0).unwrap();
                program = connect(daemon.resume(1, token).unwrap(), unread);
            }
            scope.spawn(move || {
                program.write_all(&echo).unwrap();
                std::io::copy(&mut &program, &mut &program).unwrap();
                socket::finish_at_close(&program);
            });
            let mut received = Vec::new();
            { client }.read_to_end(&mut received).unwrap();
            assert!(received == sent, "seed {seed}: {} of {}", received.len(), sent.len());
        });
        assert_eq!(daemon.0.count(), 0);
    }
}

/// A fast transfer makes the kernel grow unbounded buffers. A few such pairs would exceed `MAX_TRANSIT`.
#[test]
fn a_relay_pair_buffers_little_after_a_fast_transfer() {
    let (writer, reader) = tcp_pair().unwrap();
    let (mut writer, reader, block) =
        (TcpStream::from(writer), TcpStream::from(reader), vec![0; 1 << 20]);
    std::thread::scope(|scope| {
        scope.spawn(|| std::io::copy(&mut (&reader).take(64 << 20), &mut std::io::sink()).unwrap());
        (0..64).for_each(|_| writer.write_all(&block).unwrap());
    });
    writer.set_nonblocking(true).unwrap();
    let buffered: usize = std::iter::from_fn(|| writer.write(&block).ok()).sum();
    assert!((1..3 << 20).contains(&buffered), "{buffered} bytes");
}
