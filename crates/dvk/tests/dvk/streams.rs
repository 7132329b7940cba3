//! Byte streams: what pipes and sockets promise, between all kinds of neighbours.

use crate::common::{Cluster, LONG, all_ways, process};
use dvs_dvk::{ByteStream, Dc, StreamListener};
use std::io::{ErrorKind, Read, Write};
use std::thread;
use std::time::Duration;

fn pair([one, two]: [&Dc; 2]) -> (ByteStream, ByteStream) {
    let listener = StreamListener::new(one, one.endpoint().unwrap());
    thread::scope(|scope| {
        let to = listener.address();
        let client = scope.spawn(move || ByteStream::connect(two, &to, LONG).unwrap());
        (listener.accept(LONG).unwrap(), client.join().unwrap())
    })
}

#[test]
fn bytes_arrive_in_order_both_ways_at_once_and_half_closed_ends_go_on() {
    const TOTAL: usize = 3 << 20;
    all_ways(|dcs| {
        let (mut one, mut two) = pair(dcs);
        let bytes: Vec<u8> = (0..TOTAL).map(|at| (at / 7) as u8).collect();
        thread::scope(|scope| {
            for stream in [&one, &two] {
                let bytes = &bytes;
                scope.spawn(move || {
                    let mut stream = stream;
                    for part in bytes.chunks(100_000) {
                        stream.write_all(part).unwrap();
                    }
                    stream.end();
                    let error = stream.write(&[1]).unwrap_err();
                    assert_eq!(error.kind(), ErrorKind::BrokenPipe);
                });
                scope.spawn(move || {
                    let mut stream = stream;
                    let mut seen = Vec::new();
                    stream.read_to_end(&mut seen).unwrap();
                    assert!(seen == *bytes);
                });
            }
        });
        assert_eq!(one.read(&mut [0; 9]).unwrap(), 0);
        assert_eq!(two.read(&mut [0; 9]).unwrap(), 0);
    });
}

#[test]
fn a_dropped_end_is_the_end_for_readers_and_a_broken_pipe_for_writers() {
    all_ways(|dcs| {
        let (mut one, mut two) = pair(dcs);
        one.write_all(b"last words").unwrap();
        drop(one);
        let mut seen = String::new();
        two.read_to_string(&mut seen).unwrap();
        assert_eq!(seen, "last words");
        let error = two.write(&[1]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::BrokenPipe);
    });
}

#[test]
fn a_writer_waits_for_its_reader_and_no_longer_than_it_wants() {
    all_ways(|dcs| {
        let (mut one, mut two) = pair(dcs);
        one.set_timeout(Some(Duration::from_millis(50)));
        let mut written = 0;
        let error = loop {
            match one.write(&[7; 50_000]) {
                Ok(length) => written += length,
                Err(error) => break error,
            }
            assert!(written < 64 << 20, "nothing bounds it");
        };
        assert_eq!(error.kind(), ErrorKind::TimedOut);
        one.set_timeout(None);
        thread::scope(|scope| {
            scope.spawn(|| {
                one.write_all(&[8]).unwrap();
                one.end();
            });
            let mut seen = Vec::new();
            two.read_to_end(&mut seen).unwrap();
            assert_eq!(seen.len(), written + 1);
            assert_eq!(seen.last(), Some(&8));
        });
    });
}

#[test]
fn the_death_of_a_node_is_a_reset_after_what_came() {
    let cluster = Cluster::new(2);
    let (one, two) = (process(&cluster, 0), process(&cluster, 1));
    let (mut near, mut far) = pair([&one, &two]);
    far.write_all(b"hello").unwrap();
    let mut seen = [0; 5];
    near.read_exact(&mut seen).unwrap();
    thread::scope(|scope| {
        let wait = scope.spawn(|| near.read(&mut [0; 9]));
        cluster.nodes[1].close();
        assert_eq!(wait.join().unwrap().unwrap_err().kind(), ErrorKind::ConnectionReset);
    });
    assert_eq!(near.write(&[1]).unwrap_err().kind(), ErrorKind::ConnectionReset);
}
