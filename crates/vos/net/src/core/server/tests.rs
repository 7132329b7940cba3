use super::*;
use crate::messages::Holding;

fn claim(protocol: Protocol, text: &str) -> Binding {
    Binding {
        protocol,
        address: text.parse().unwrap(),
        only_v6: false,
        reuse_address: false,
        reuse_port: false,
        user: 0,
    }
}

/// Asks, and confirms all that is told; notices of existence with this.
fn ask(server: &mut Server, from: u16, number: u64, ask: Ask, exists: bool) -> Option<Answer> {
    let mut commands = server.step(Event::Ask { from, number, ask });
    let mut answer = None;
    while let Some(command) = commands.pop() {
        match command {
            Command::Answer { number: which, answer: given } => {
                assert_eq!((which, answer), (number, None));
                answer = Some(given);
            }
            Command::Tell { ticket, notice, .. } => {
                let verify = matches!(notice, Notice::Verify { .. });
                let confirmation =
                    if verify && !exists { Confirmation::Gone } else { Confirmation::Yes };
                let confirmation = Some(confirmation);
                commands.extend(server.step(Event::Confirmed { ticket, confirmation }));
            }
        }
    }
    answer
}

fn find(server: &mut Server, from: u16, target: &str) -> Option<u16> {
    let ask_ = Ask::Find { protocol: Protocol::Tcp, target: target.parse().unwrap() };
    match ask(server, from, 999, ask_, true) {
        Some(Answer::At(place)) => place,
        Some(Answer::Stays(node)) => Some(node),
        other => panic!("{other:?}"),
    }
}

#[test]
fn listeners_are_found_until_they_go() {
    let mut server = Server::new([1, 2, 3]);
    let binding = claim(Protocol::Tcp, "0.0.0.0:80");
    let bind = Ask::Bind { socket: 7, binding };
    assert_eq!(ask(&mut server, 1, 1, bind, true), Some(Answer::Done));
    assert_eq!(find(&mut server, 2, "127.0.0.1:80"), None, "not before it listens");
    let listen = Ask::Listen { socket: 7, binding };
    assert_eq!(ask(&mut server, 1, 2, listen, true), Some(Answer::Done));
    assert_eq!(ask(&mut server, 1, 3, listen, true), Some(Answer::Done), "again");
    assert_eq!(find(&mut server, 2, "127.0.0.1:80"), Some(1));
    assert_eq!(find(&mut server, 2, "127.0.0.1:81"), None);
    // Another node's claim: refused while the socket exists, granted when it is gone after all.
    let rival = Ask::Bind { socket: 8, binding };
    assert_eq!(ask(&mut server, 2, 4, rival, true), Some(Answer::InUse));
    assert_eq!(ask(&mut server, 2, 5, rival, false), Some(Answer::Done));
    assert_eq!(find(&mut server, 3, "127.0.0.1:80"), None);
    assert_eq!(ask(&mut server, 2, 6, Ask::Release { socket: 8 }, true), None);
    assert_eq!(server.sockets(), 0);
    // Strangers are not heard.
    assert_eq!(ask(&mut server, 9, 7, bind, true), None);
}

#[test]
fn a_node_that_joins_gets_all_routes_and_gives_its_block_back() {
    let mut server = Server::new([1, 2]);
    let bind = Ask::Bind { socket: 7, binding: claim(Protocol::Udp, "0.0.0.0:53") };
    assert_eq!(ask(&mut server, 1, 1, bind, true), Some(Answer::Done));
    for node in 3..=103 {
        assert_eq!(server.step(Event::NodeJoined(node)), []);
        let told = server.clone().step(Event::Ask { from: node, number: 2, ask: Ask::Routes });
        let is_route = |command: &Command| {
            matches!(command, Command::Tell { notice: Notice::Route { node: Some(1), .. }, .. })
        };
        assert!(told.len() == 1 && told.iter().all(is_route), "{told:?}");
        assert_eq!(ask(&mut server, node, 2, Ask::Routes, true), Some(Answer::Done));
        assert_eq!(ask(&mut server, node, 3, Ask::Lease(BLOCKS - 1), true), Some(Answer::Done));
        // It has no share, so a port in the first founder's needs a route.
        let bind = Ask::Bind { socket: 7, binding: claim(Protocol::Udp, "0.0.0.0:32768") };
        assert_eq!(ask(&mut server, node, 4, bind, true), Some(Answer::Done));
        assert_eq!(server.routes.values().filter(|to| **to == node).count(), 2);
        for command in server.step(Event::NodeLost(node)) {
            let Command::Tell { ticket, .. } = command else { panic!("{command:?}") };
            server.step(Event::Confirmed { ticket, confirmation: Some(Confirmation::Yes) });
        }
    }
    assert!(server.leases.is_empty() && server.tickets.is_empty());
}

#[test]
fn the_own_node_comes_first_among_equals() {
    let mut server = Server::new([1, 2, 3]);
    let binding = Binding { reuse_port: true, ..claim(Protocol::Tcp, "0.0.0.0:80") };
    for node in [1, 2] {
        let listen = Ask::Listen { socket: 7, binding };
        let number = u64::from(node);
        assert_eq!(ask(&mut server, node, number, listen, true), Some(Answer::Done));
    }
    assert_eq!(find(&mut server, 1, "127.0.0.1:80"), Some(1));
    assert_eq!(find(&mut server, 2, "127.0.0.1:80"), Some(2));
    let turns: BTreeSet<_> = (0..4).map(|_| find(&mut server, 3, "127.0.0.1:80")).collect();
    assert_eq!(turns, [Some(1), Some(2)].into(), "in turns for all others");
    server.step(Event::NodeLost(1));
    assert_eq!(find(&mut server, 3, "127.0.0.1:80"), Some(2));
}

#[test]
fn clients_from_outside_are_spread() {
    let mut server = Server::new([1, 2, 3]);
    let target = "10.77.0.1:80".parse().unwrap();
    let spread = Ask::Spread { protocol: Protocol::Tcp, target };
    let next = |server: &mut Server| match ask(server, 1, 99, spread, true) {
        Some(Answer::At(place)) => place,
        other => panic!("{other:?}"),
    };
    assert_eq!(next(&mut server), None);
    let binding = Binding { reuse_port: true, ..claim(Protocol::Tcp, "0.0.0.0:80") };
    for node in [1, 2, 3] {
        // Two sockets of one node are one turn.
        for socket in [7, 8] {
            let number = u64::from(node) * 2 + socket;
            let listen = Ask::Listen { socket, binding };
            assert_eq!(ask(&mut server, node, number, listen, true), Some(Answer::Done));
        }
    }
    let mut turns: Vec<_> = (0..6).map(|_| next(&mut server)).collect();
    turns.sort_unstable();
    assert_eq!(turns, [1, 1, 2, 2, 3, 3].map(Some));
    server.step(Event::NodeLost(2));
    assert!((0..6).all(|_| next(&mut server) != Some(2)));
    let localhost = Binding { address: "127.0.0.1:81".parse().unwrap(), ..binding };
    ask(&mut server, 1, 50, Ask::Listen { socket: 9, binding: localhost }, true);
    let target = "10.77.0.1:81".parse().unwrap();
    let outside = Ask::Spread { protocol: Protocol::Tcp, target };
    assert_eq!(ask(&mut server, 1, 51, outside, true), Some(Answer::At(None)));
}

#[test]
fn a_udp_port_is_granted_when_all_know_the_way() {
    let mut server = Server::new([1, 2, 3]);
    let binding = claim(Protocol::Udp, "127.0.0.1:53");
    let bind = Ask::Bind { socket: 7, binding };
    let commands = server.step(Event::Ask { from: 2, number: 1, ask: bind });
    let tickets: Vec<u64> = commands
        .iter()
        .filter_map(|command| match command {
            Command::Tell { ticket, notice: Notice::Route { node: Some(2), .. }, .. } => {
                Some(*ticket)
            }
            _ => None,
        })
        .collect();
    assert_eq!((commands.len(), tickets.len()), (3, 3));
    let yes = Some(Confirmation::Yes);
    for ticket in &tickets[..2] {
        let event = Event::Confirmed { ticket: *ticket, confirmation: yes };
        assert_eq!(server.step(event), []);
    }
    // The third node is lost instead of confirming.
    let done = [Command::Answer { number: 1, answer: Answer::Done }];
    assert_eq!(server.step(Event::NodeLost(3)), done);
    // Release takes the way back.
    let commands = server.step(Event::Ask { from: 2, number: 2, ask: Ask::Release { socket: 7 } });
    assert_eq!(commands.len(), 2);
}

#[test]
fn tables_are_bounded() {
    let mut server = Server::new([1]);
    for port in 1..=MAX_ROUTES as u16 + 1 {
        let binding = claim(Protocol::Udp, &format!("0.0.0.0:{port}"));
        let bind = Ask::Bind { socket: u64::from(port), binding };
        let expected = if usize::from(port) > MAX_ROUTES { Answer::Full } else { Answer::Done };
        let answer = ask(&mut server, 1, u64::from(port), bind, true);
        assert_eq!(answer, Some(expected), "{port}");
    }
    assert_eq!(server.sockets(), MAX_ROUTES);
    let mut server = Server::new([1]);
    let binding = claim(Protocol::Tcp, "0.0.0.0:80");
    for socket in 0..MAX_SOCKETS as u64 + 1 {
        let answer = ask(&mut server, 1, socket, Ask::Bind { socket, binding }, true);
        let full = socket == MAX_SOCKETS as u64;
        assert_eq!(answer, Some(if full { Answer::Full } else { Answer::Done }));
    }
    // Requests that wait for a rival's node.
    let mut server = Server::new([1, 2]);
    ask(&mut server, 1, 0, Ask::Listen { socket: 0, binding }, true);
    for number in 1..=MAX_PENDING as u64 + 1 {
        let bind = Ask::Bind { socket: number, binding };
        let commands = server.step(Event::Ask { from: 2, number, ask: bind });
        let full = Command::Answer { number, answer: Answer::Full };
        assert_eq!(commands == [full], number > MAX_PENDING as u64);
    }
}

#[test]
fn a_block_has_one_holder_until_it_is_returned_or_its_node_dies() {
    let mut server = Server::new([1, 2, 3]);
    assert_eq!(ask(&mut server, 1, 1, Ask::Lease(0), true), Some(Answer::Done));
    assert_eq!(ask(&mut server, 1, 2, Ask::Lease(0), true), Some(Answer::Done), "again");
    assert_eq!(ask(&mut server, 2, 3, Ask::Lease(BLOCKS), true), Some(Answer::InUse));
    ask(&mut server, 2, 4, Ask::Return(0), true);
    assert_eq!(ask(&mut server, 2, 5, Ask::Lease(0), true), Some(Answer::InUse));
    // A port in it needs a way of its own only when the block is returned.
    let binding = claim(Protocol::Udp, &format!("0.0.0.0:{}", ports_of(0).0));
    ask(&mut server, 1, 6, Ask::Bind { socket: 7, binding }, true);
    assert_eq!(server.routes, [(RouteKey::Block(0), 1)].into());
    ask(&mut server, 1, 7, Ask::Return(0), true);
    assert_eq!(server.routes, [(route_keys(&binding)[0], 1)].into());
    assert_eq!(ask(&mut server, 2, 8, Ask::Lease(0), true), Some(Answer::Done));
    server.step(Event::NodeLost(2));
    assert_eq!(ask(&mut server, 3, 9, Ask::Lease(0), true), Some(Answer::Done));
}

#[test]
fn a_listen_is_granted_when_old_answers_about_its_port_are_forgotten() {
    let mut server = Server::new([1, 2, 3]);
    let binding = claim(Protocol::Tcp, "0.0.0.0:80");
    let listen = Ask::Listen { socket: 7, binding };
    let find = Ask::Find { protocol: Protocol::Tcp, target: "127.0.0.1:80".parse().unwrap() };
    ask(&mut server, 1, 1, listen, true);
    assert_eq!(ask(&mut server, 3, 2, find, true), Some(Answer::Stays(1)));
    let told = server.step(Event::Ask { from: 1, number: 3, ask: Ask::Release { socket: 7 } });
    let [Command::Tell { node: 3, ticket, notice: Notice::Forget(80) }] = told[..] else {
        panic!("{told:?}")
    };
    assert_eq!(server.step(Event::Ask { from: 2, number: 4, ask: listen }), []);
    let confirmed = Event::Confirmed { ticket, confirmation: Some(Confirmation::Yes) };
    assert_eq!(server.step(confirmed), [Command::Answer { number: 4, answer: Answer::Done }]);
    server.keepers.extend((0..MAX_KEEPERS).map(|port| (port as u16, 1)));
    assert_eq!(ask(&mut server, 3, 5, find, true), Some(Answer::At(Some(2))), "too many");
}

#[test]
fn a_restarted_server_waits_within_bounds_for_every_member() {
    let (mut server, mut told) = Server::restarted([1, 2, 3], &[3].into(), 5);
    assert_eq!(told.len(), 2);
    let mut announcements = 0;
    while let Some(Command::Tell { node: 2, ticket, notice: Notice::Register(5) }) = told.pop() {
        announcements += 1;
        told = server.step(Event::Confirmed { ticket, confirmation: None });
    }
    assert_eq!(announcements, restart::MAX_ANNOUNCEMENTS);
    for (from, incarnation) in [(1, 5), (2, 4)] {
        ask(&mut server, from, 0, Ask::Register(incarnation, Holding::End), true);
    }
    for number in 0..=MAX_PENDING as u64 {
        let full = (number == MAX_PENDING as u64).then_some(Answer::Full);
        assert_eq!(ask(&mut server, 1, number, Ask::Lease(BLOCKS), true), full);
    }
    assert_eq!(server.step(Event::NodeLost(2)).len(), MAX_PENDING);
}

#[test]
fn a_shared_port_keeps_its_way_through_a_restart() {
    let binding = Binding { reuse_address: true, ..claim(Protocol::Udp, "0.0.0.0:53") };
    let key = route_keys(&binding)[0];
    for taker in [1, 2] {
        let mut server = Server::restarted([1, 2], &BTreeSet::new(), 1).0;
        for node in [1, 2] {
            let socket = Holding::Socket { socket: 7, binding, listens: false };
            for holding in [socket, Holding::Route(key, taker), Holding::End] {
                ask(&mut server, node, 0, Ask::Register(1, holding), true);
            }
        }
        assert_eq!(server.routes, [(key, taker)].into());
    }
}

#[test]
fn twins_share_a_port_and_get_its_datagrams_in_turn() {
    let mut server = Server::new([1, 2, 3]);
    let (socket, binding) = (7, claim(Protocol::Udp, "0.0.0.0:53"));
    let (bind, share) = (Ask::Bind { socket, binding }, Ask::Share { socket, binding });
    assert_eq!(ask(&mut server, 1, 1, bind, true), Some(Answer::Done));
    assert_eq!(ask(&mut server, 1, 2, Ask::GiveWay { socket }, true), Some(Answer::At(None)));
    assert_eq!(ask(&mut server, 2, 3, share, true), Some(Answer::Done));
    assert_eq!(ask(&mut server, 3, 4, bind, true), Some(Answer::InUse));
    assert_eq!(ask(&mut server, 3, 5, share, true), Some(Answer::Done));
    for (from, next) in [(3, 2), (2, 1), (1, 3), (3, 2)] {
        let answer = ask(&mut server, from, 6, Ask::GiveWay { socket }, true);
        assert_eq!(answer, Some(Answer::At(Some(next))));
        assert!(server.routes.values().eq([&next]));
    }
    server.step(Event::NodeLost(2));
    assert!(server.routes.values().eq([&1]));
    let binding = claim(Protocol::Tcp, "0.0.0.0:53");
    let share = Ask::Share { socket: 8, binding };
    assert_eq!(ask(&mut server, 1, 7, share, true), Some(Answer::InUse), "TCP has no twins");
}
