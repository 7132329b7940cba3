//! Inputs of strangers, searched for what breaks us: the frames of a link, and what the other side of a
//! shared ring writes there. How it works is said in `common/fuzz.rs`.

#[path = "common/fuzz.rs"]
mod search;

use dvs_dvk::core::exchange::{Command, Exchange, Key};
use dvs_dvk::core::frame::{Decoder, Frame, HEADER, Header, Kind, MAX_MESSAGE};
use dvs_dvk::core::hello::{FEATURES, Hello, MAGIC, PROTOCOL};
use dvs_dvk::core::inbox::From;
use dvs_dvk::core::link::{Link, LinkConfig};
use dvs_dvk::core::packed;
use dvs_dvk::core::passed::{Notice, Passed};
use dvs_dvk::core::relay::Relayed;
use dvs_dvk::core::rights::Permissions;
use dvs_dvk::{Address, DcId, Lane, NodeId, Place};
use dvs_sys::memory::SharedMemory;
use dvs_sys::ring::{CAPACITY, Consumer, MAX_RECORD, MAX_SHORT, Producer, SIZE};
use search::{Seen, search};
use std::mem::discriminant;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const DC: DcId = DcId(1);
/// Numbers of our endpoints: they are given in order.
const OWN: u64 = 1 << 48 | 1 << 32 | 1;

fn corpus(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/corpus").join(name)
}

fn place(node: u16) -> Place {
    Place { node: NodeId(node), incarnation: 1 }
}

fn hello() -> Hello {
    Hello {
        magic: MAGIC,
        protocol: PROTOCOL,
        features: FEATURES,
        cluster: [0; 16],
        node: NodeId(2),
        incarnation: 1,
        peer: NodeId(1),
        peer_incarnation: 0,
        lane: Lane::Small,
        received: 0,
        proof: Vec::new(),
    }
}

/// Connections with a frame of every kind that a peer may send: as bytes, and as [`repaired`] has them.
fn good_frames() -> Vec<Vec<u8>> {
    let frame = |kind, destination, request, body: &[u8]| {
        let (status, sequence, source) = (0, 1, 2 << 48 | 7);
        let header = Header { kind, status, sequence, dc: DC, source, destination, request };
        Frame { header, body: body.to_vec() }
    };
    let call = frame(Kind::Call, OWN, 5, b"a request");
    let endpoint = Address { dc: DC, node: NodeId(2), incarnation: 1, number: 2 << 48 | 7 };
    let ours = Address { dc: DC, node: NodeId(1), incarnation: 1, number: OWN + 1 };
    let notices = [
        Notice::Moved { endpoint, place: place(3), epoch: 1 },
        Notice::Flush { endpoint: Some(ours), token: 1, asker: place(3) },
        Notice::Flushed { token: 1, lane: Lane::Small, epoch: 0 },
        Notice::Handed { endpoint, epoch: 1 },
    ];
    let mut frames = vec![
        frame(Kind::Post, OWN, 0, b"a post"),
        frame(Kind::Send, OWN + 2, 6, b""),
        frame(Kind::Reply, OWN, 1, b"an answer"),
        frame(Kind::Notify, OWN, 5, b""),
        frame(Kind::Cancel, OWN, 5, b""),
        frame(Kind::Credit, 3, 100, b""),
        frame(Kind::Gone, 0, 0, b""),
        frame(Kind::Ended, 0, 1 << 63, b""),
        Frame::control(Kind::Ack, 0, 1, Vec::new()),
        Frame::control(Kind::Goodbye, 1, 0, Vec::new()),
        Passed { source: place(3), sender: place(4), frame: call.clone() }.wrap(place(2)),
        Relayed { source: 1 << 63 | 1, destination: 1, frame: call.clone() }.wrap(),
        packed::pack(frame(Kind::Post, OWN, 0, &[7; 900]), true),
        call,
    ];
    frames.extend(notices.map(|notice| notice.frame()));
    let begin = hello().frame().encode();
    let mut good = Vec::new();
    for frame in frames.iter().map(Frame::encode) {
        good.push([&[0], &begin[..], &frame[..]].concat());
        let length = u16::try_from(frame.len()).unwrap().to_le_bytes();
        good.push([&[1], &length[..], &frame[..]].concat());
    }
    good
}

/// Puts right what a frame is given up for at once, so that more of them get further: the input is
/// frames with two bytes of length before each. A handshake comes first.
fn repaired(mut input: &[u8]) -> Vec<u8> {
    let (mut bytes, mut sequence) = (hello().frame().encode(), 0u64);
    while let Some((length, rest)) = input.split_first_chunk() {
        let length = usize::from(u16::from_le_bytes(*length)).min(rest.len());
        let (frame, rest) = rest.split_at(length);
        input = rest;
        let mut frame = frame.to_vec();
        frame.resize(frame.len().max(HEADER), 0);
        let body = (frame.len() - HEADER) as u32;
        frame[..4].copy_from_slice(&body.to_le_bytes());
        frame[6..8].fill(0);
        let is_control = frame[4] < Kind::Post as u8;
        sequence += u64::from(!is_control);
        frame[8..16].copy_from_slice(&if is_control { 0 } else { sequence }.to_le_bytes());
        bytes.append(&mut frame);
    }
    bytes
}

fn node() -> Exchange<u32> {
    let (mut node, mut out) = (Exchange::new(NodeId(1), 1), Vec::new());
    node.open_dc(DC);
    node.peer_up(NodeId(2), 1);
    node.peer_up(NodeId(3), 1);
    let own: Vec<Key> = (0..3).map(|_| node.bind(DC).unwrap()).collect();
    assert_eq!(own[0].number, OWN);
    node.set_handler(own[1], &mut out);
    node.freeze(own[2], &mut out).unwrap();
    let guest = Address { dc: DC, node: NodeId(3), incarnation: 1, number: 3 << 48 | 9 };
    node.expect(guest, place(2), 1, Permissions::default()).unwrap();
    node.receive(own[0], From::Any, 5, 1, &mut out);
    node
}

/// Bytes of a connection, from its first on. The input's first byte says whether they are [`repaired`].
fn connection(input: &[u8], seen: &mut Seen) {
    let Some((form, bytes)) = input.split_first() else { return };
    let better = if form & 1 == 0 { Vec::new() } else { repaired(bytes) };
    let mut bytes = if form & 1 == 0 { bytes } else { &better };
    let config = LinkConfig {
        cluster: [0; 16],
        node: NodeId(1),
        incarnation: 1,
        proof: Vec::new(),
        heartbeat: 10,
        stale: u64::MAX,
        silence: 100,
        reconnect: 50,
    };
    let mut link = Link::new(config, NodeId(2));
    let (mut node, mut out) = (node(), Vec::new());
    let (mut decoder, mut begun) = (Decoder::default(), false);
    loop {
        let frame = match decoder.next(&mut bytes) {
            Ok(Some(frame)) => frame,
            Ok(None) => break,
            Err(error) => return seen.note(("decoder", discriminant(&error))),
        };
        assert!(frame.body.len() <= MAX_MESSAGE + 64);
        let kind = frame.header.kind as u8;
        if !begun {
            begun = true;
            let hello = match Hello::parse(&frame) {
                Ok(hello) => hello,
                Err(error) => return seen.note(("hello", discriminant(&error))),
            };
            if let Err(error) = link.accepted(1, &hello, 0) {
                return seen.note(("accepted", discriminant(&error)));
            }
            continue;
        }
        let received = match link.received(Lane::Small, 1, frame, 1) {
            Ok(received) => received,
            Err(error) => return seen.note(("link", kind, discriminant(&error))),
        };
        let Some(frame) = received.frame else { continue };
        if let Some(relayed) = Relayed::unwrap(frame.clone()) {
            seen.note(("relayed", relayed.frame.header.kind as u8));
        }
        node.remote(NodeId(2), 1, Lane::Small, frame, &mut out);
        for _ in 0..100 {
            for command in std::mem::take(&mut out) {
                seen.note((kind, discriminant(&command)));
                match command {
                    Command::Settle(endpoint) => node.settle(endpoint, &mut out),
                    Command::Drain(key) | Command::Handle(key, _) => {
                        while node.next_for_handler(key, &mut out).is_some() {}
                    }
                    Command::Transmit { frame, .. } => {
                        seen.note((kind, frame.header.kind as u8, frame.header.status));
                    }
                    _ => {}
                }
            }
            if out.is_empty() {
                break;
            }
        }
        assert!(out.is_empty(), "it never comes to rest");
    }
    node.peer_down(NodeId(2), 1, &mut out);
    node.tick(u64::MAX, &mut out);
    assert_eq!(node.statistics().calls, 0);
}

#[test]
fn frames() {
    search(&corpus("frames"), &good_frames(), 100_000, connection);
}

/// Steps of six bytes: what is done, where, and a number. The other side writes any word of the memory
/// at any time; both of our ends have to bear it.
fn script(input: &[u8], seen: &mut Seen) {
    let (memory, _fd) = SharedMemory::create(c"fuzz", SIZE).unwrap();
    let memory = Arc::new(memory);
    // It is its own opposite direction, and so gets the receipts for its mailbox.
    let mut producer = Producer::new(Arc::clone(&memory), 0).unwrap().answering(0).unwrap();
    let mut consumer = Consumer::new(Arc::clone(&memory), 0).unwrap();
    let (mut read, mut body) = (0u64, Vec::new());
    for step in input.chunks_exact(6).take(300) {
        let at = usize::from(u16::from_le_bytes([step[1], step[2]]));
        let value = u32::from_le_bytes([step[3], step[4], step[5], step[2]]);
        match step[0] % 6 {
            0 => assert!(memory.write(at % 128 * 4, &value.to_le_bytes())),
            // The lengths of records, most of all the first ones.
            1 => assert!(memory.write(512 + at * 8 % (CAPACITY - 8), &value.to_le_bytes())),
            3 if step[1] % 2 == 1 => {
                seen.note(("short", producer.push_short(&[3; 8], &vec![3; usize::from(step[3])])));
            }
            4 if step[1] % 2 == 1 => {
                let peeked = consumer.peek_short::<8>();
                seen.note(("peek", peeked.is_some()));
                body.clear();
                if let Some((_, rest)) = peeked {
                    assert!(consumer.take_short::<8>(&mut body));
                    assert!(body.len() == rest && 8 + rest <= MAX_SHORT);
                }
            }
            2 | 3 => {
                let pushed = producer.push(&[&vec![step[0]; value as usize % (MAX_RECORD + 1)]]);
                seen.note(("push", pushed.is_err(), pushed.unwrap_or(false)));
                if pushed.is_err() {
                    return;
                }
            }
            4 => {
                let begun = consumer.begin();
                seen.note(("begin", begun.is_err(), begun.is_ok_and(|length| length.is_some())));
                let Ok(begun) = begun else { return };
                let Some(length) = begun else { continue };
                assert!(length <= MAX_RECORD);
                let mut head = [0; 8];
                seen.note(("read", consumer.read(&mut head)));
                body.clear();
                consumer.append(&mut body);
                assert!(body.len() <= length);
                consumer.end();
                read += 1;
                seen.note(("records", read.ilog2()));
            }
            _ => {
                seen.note(("ready", consumer.ready(), consumer.sleep()));
                consumer.awake();
                let room = producer.sleep();
                seen.note(("room", room.is_err(), room.unwrap_or(false)));
            }
        }
    }
}

#[test]
fn ring() {
    let push = |length: u32| [&[2, 0, 0], &length.to_le_bytes()[..3]].concat();
    let (take, wait) = ([4, 0, 0, 0, 0, 0], [5, 0, 0, 0, 0, 0]);
    let (short, peek) = ([3, 1, 0, 64, 0, 0], [4, 1, 0, 0, 0, 0]);
    let good = [
        [short, peek, [2, 0, 0, 1, 0, 0], take, short, take].concat(),
        [push(64), take.to_vec(), push(0), wait.to_vec(), take.to_vec()].concat(),
        [push(60_000), push(60_000), push(60_000), push(60_000), wait.to_vec()].concat(),
        [push(10), vec![0, 0, 0, 64, 0, 0], take.to_vec(), vec![0, 32, 0, 8, 0, 0], push(9)]
            .concat(),
    ];
    search(&corpus("ring"), &good, 5_000, script);
}
