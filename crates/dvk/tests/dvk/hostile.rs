//! What a node's cores do with bytes and frames that no node sends: seeded mutations of good ones.

use dvs_dvk::core::exchange::{Command, Exchange, Key, Submission};
use dvs_dvk::core::frame::{Decoder, Frame, Header, Kind, MAX_MESSAGE};
use dvs_dvk::core::hello::{FEATURES, Hello, MAGIC, PROTOCOL};
use dvs_dvk::core::inbox::{From, MessageKind};
use dvs_dvk::core::packed;
use dvs_dvk::core::passed::{Notice, Passed};
use dvs_dvk::core::registry::{Authority, RegistryRequest, Role};
use dvs_dvk::core::relay::Relayed;
use dvs_dvk::core::rights::Permissions;
use dvs_dvk::core::stream::Signal;
use dvs_dvk::{Address, DcId, Lane, NodeId, Place};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

const DC: DcId = DcId(1);

fn place(node: u16) -> Place {
    Place { node: NodeId(node), incarnation: 1 }
}

fn address(node: u16, number: u64) -> Address {
    Address { dc: DC, node: NodeId(node), incarnation: 1, number }
}

fn frame(kind: Kind, source: u64, destination: u64, request: u64, body: Vec<u8>) -> Frame {
    let header = Header { kind, status: 0, sequence: 1, dc: DC, source, destination, request };
    Frame { header, body }
}

/// Changes, cuts or lengthens bytes.
fn mutate(bytes: &mut Vec<u8>, random: &mut StdRng) {
    for _ in 0..random.random_range(0..5) {
        if !bytes.is_empty() {
            let at = random.random_range(0..bytes.len());
            bytes[at] = if random.random_bool(0.3) { 0xff } else { random.random() };
        }
    }
    if random.random_bool(0.2) {
        bytes.truncate(random.random_range(0..=bytes.len()));
    }
    if random.random_bool(0.1) {
        bytes.extend((0..random.random_range(0..40)).map(|_| random.random::<u8>()));
    }
}

#[test]
fn no_parser_panics_or_takes_more_than_its_limit() {
    let endpoint = address(2, 2 << 48 | 7);
    let hello = Hello {
        magic: MAGIC,
        protocol: PROTOCOL,
        features: FEATURES,
        cluster: [3; 16],
        node: NodeId(2),
        incarnation: 1,
        peer: NodeId(1),
        peer_incarnation: 1,
        lane: Lane::Bulk,
        received: 5,
        proof: vec![1; 16],
    };
    let call = frame(Kind::Call, 1, 2, 3, b"a request".repeat(700));
    let passed = Passed { source: place(3), sender: place(4), frame: call.clone() }.wrap(place(1));
    let relayed = Relayed { source: 5, destination: 6, frame: call.clone() }.wrap();
    let notice = Notice::Moved { endpoint, place: place(3), epoch: 2 }.frame();
    let good = [hello.frame(), passed, relayed, notice, packed::pack(call.clone(), true), call];
    let requests = [
        RegistryRequest::Bind { name: "server".into(), address: endpoint, role: Role::Replica },
        RegistryRequest::Move { endpoint, epoch: 1, to: place(2) },
        RegistryRequest::Resolve { name: "server".into(), wait: 5 },
    ]
    .map(|request| postcard::to_stdvec(&request).unwrap());
    for seed in 0..20_000 {
        let mut random = StdRng::seed_from_u64(seed);
        let original = &good[random.random_range(0..good.len())];
        // As bytes of a link, and as a frame whose header has survived.
        let mut bytes = original.encode();
        mutate(&mut bytes, &mut random);
        let mut decoder = Decoder::default();
        let mut input = bytes.as_slice();
        while let Ok(Some(frame)) = decoder.next(&mut input) {
            assert!(frame.body.len() <= MAX_MESSAGE + 64, "seed {seed}");
        }
        let mut frame = original.clone();
        mutate(&mut frame.body, &mut random);
        let _ = Hello::parse(&frame);
        let _ = Notice::parse(&frame);
        let _ = Passed::unwrap(place(2), frame.clone());
        let _ = Relayed::unwrap(frame.clone());
        let _ = Signal::decode(frame.body.clone());
        if let Some(frame) = packed::unpack(frame) {
            assert!(frame.body.len() <= MAX_MESSAGE + 64, "seed {seed}");
        }
        let mut request = requests[random.random_range(0..requests.len())].clone();
        mutate(&mut request, &mut random);
        if let Ok(request) = postcard::from_bytes::<RegistryRequest>(&request) {
            let mut authority = Authority::default();
            authority.request(1, NodeId(2), 1, request, (), &mut Vec::new());
            assert!(authority.names().count() <= 1);
        }
    }
}

/// A frame of any kind with likely and unlikely numbers.
fn any_frame(own: &[Key], random: &mut StdRng) -> Frame {
    const KINDS: [Kind; 12] = [
        Kind::Post,
        Kind::Call,
        Kind::Send,
        Kind::Reply,
        Kind::Notify,
        Kind::Cancel,
        Kind::Credit,
        Kind::Gone,
        Kind::Passed,
        Kind::Notice,
        Kind::Relay,
        Kind::Ended,
    ];
    let number = |random: &mut StdRng| match random.random_range(0..6) {
        0 => random.random_range(0..8),
        1 => random.random(),
        2 => u64::MAX,
        _ => own[random.random_range(0..own.len())].number,
    };
    let kind = KINDS[random.random_range(0..KINDS.len())];
    let (source, destination, request) = (number(random), number(random), number(random));
    let endpoint = address(random.random_range(1..5), number(random));
    let of = place(random.random_range(1..5));
    let epoch = random.random_range(0..6);
    let mut body = match kind {
        Kind::Notice => {
            match random.random_range(0..4) {
                0 => Notice::Moved { endpoint, place: of, epoch },
                1 => Notice::Flush { endpoint: Some(endpoint), token: epoch, asker: of },
                2 => Notice::Flushed { token: epoch, lane: Lane::Bulk, epoch },
                _ => Notice::Handed { endpoint, epoch },
            }
            .frame()
            .body
        }
        Kind::Passed => {
            let inner = frame(Kind::Call, source, destination, request, vec![1; 9]);
            Passed { source: of, sender: place(3), frame: inner }.wrap(place(2)).body
        }
        _ => vec![7; random.random_range(0..50)],
    };
    if random.random_bool(0.1) {
        mutate(&mut body, random);
    }
    frame(kind, source, destination, request, body)
}

#[test]
fn an_exchange_survives_whatever_its_peers_say() {
    for seed in 0..300 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut node: Exchange<u32> = Exchange::new(NodeId(1), 1);
        let mut out = Vec::new();
        node.open_dc(DC);
        for peer in [2, 3] {
            node.peer_up(NodeId(peer), 1);
        }
        let own: Vec<Key> = (0..4).map(|_| node.bind(DC).unwrap()).collect();
        let client = node.bind(DC).unwrap();
        node.set_handler(own[1], &mut out);
        node.freeze(own[2], &mut out).unwrap();
        let guest = address(4, 4 << 48 | 9);
        node.expect(guest, place(2), 1, Permissions::default()).unwrap();
        for turn in 0..400u64 {
            let peer = NodeId(random.random_range(2..5));
            let lane = Lane::ALL[random.random_range(0..2)];
            node.remote(peer, 1, lane, any_frame(&own, &mut random), &mut out);
            match random.random_range(0..20) {
                0 => node.tick(turn * 1_000_000_000, &mut out),
                1 => {
                    node.receive(own[0], From::Any, turn + 5, 1, &mut out);
                }
                2 => {
                    let to = address(random.random_range(1..4), own[3].number);
                    let (kind, body) = (MessageKind::Call, vec![1]);
                    let lane = Lane::Small;
                    let call = Submission { source: client, to, kind, lane, body, deadline: 9 };
                    let _ = node.submit(call, Some(2), true, &mut out);
                }
                _ => {}
            }
            for command in std::mem::take(&mut out) {
                match command {
                    Command::Settle(endpoint) => node.settle(endpoint, &mut out),
                    Command::Drain(key) | Command::Handle(key, _) => {
                        while node.next_for_handler(key, &mut out).is_some() {}
                    }
                    _ => {}
                }
            }
        }
        node.peer_down(NodeId(2), 1, &mut out);
        node.peer_down(NodeId(3), 1, &mut out);
        node.tick(u64::MAX, &mut out);
        assert_eq!(node.statistics().calls, 0, "seed {seed}: every call has ended");
        // An endpoint that nobody could name still works.
        let (one, two) = (node.bind(DC).unwrap(), node.bind(DC).unwrap());
        let (to, kind, body) = (node.address(two), MessageKind::Post, vec![5]);
        let post = Submission { source: one, to, kind, lane: Lane::Small, body, deadline: 0 };
        node.submit(post, None, true, &mut Vec::new()).unwrap();
        let mut out = Vec::new();
        node.receive(two, From::Any, 1, 3, &mut out);
        assert!(matches!(&out[..], [Command::Received { result: Ok(_), .. }]), "seed {seed}");
    }
}
