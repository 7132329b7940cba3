//! Endpoints that move between nodes while they are used.

use crate::common::{Cluster, DC, LONG, Views, config, eventually, process, taken};
use dvs_dvk::{Address, CallError, Endpoint, Lane, MoveError, Node, ReceiveError, Ticket};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

const SHORT: Duration = Duration::from_millis(50);

/// Where a service's endpoint is at present, for the one who moves it.
type Seat = Arc<Mutex<Option<Endpoint>>>;

#[test]
fn an_echo_server_moves_a_thousand_times_under_busy_clients() {
    move_echo(false);
}

#[test]
fn an_echo_server_of_programs_moves_a_thousand_times_under_busy_clients() {
    move_echo(true);
}

fn move_echo(programs: bool) {
    const CLIENTS: usize = 64;
    const MOVES: u64 = 1000;
    let cluster = Cluster::new(3);
    let views = Views::of(&cluster, programs);
    let seat = Seat::default();
    // Calls of each source that were executed, wherever. Who is given one twice answers the wrong number.
    let executed = Arc::new(Mutex::new(HashMap::<Address, u64>::new()));
    let serve = {
        let (seat, executed) = (Arc::clone(&seat), Arc::clone(&executed));
        move |endpoint: Endpoint| {
            let executed = Arc::clone(&executed);
            endpoint.set_handler(move |message| {
                let mut executed = executed.lock().unwrap();
                let next = executed.entry(message.source).or_default();
                let answer = [&message.body[..], &next.to_le_bytes()].concat();
                *next += 1;
                drop(executed);
                message.reply(answer);
            });
            *seat.lock().unwrap() = Some(endpoint);
        }
    };
    for dc in &views.dcs {
        let serve = serve.clone();
        dc.welcome("echo", move |_| Ok(serve.clone())).unwrap();
    }
    serve(views.dcs[1].movable(Some("echo")).unwrap());
    let to = cluster.dc(0).resolve("echo", LONG).unwrap();
    let done = AtomicBool::new(false);
    let longest = AtomicU64::new(0);
    let calls = AtomicU64::new(0);
    thread::scope(|scope| {
        for client in 0..CLIENTS {
            let dc = if client % 2 == 0 { &cluster.dc(client % 3) } else { &views.dcs[client % 3] };
            let endpoint = dc.endpoint().unwrap();
            let (done, longest, calls) = (&done, &longest, &calls);
            scope.spawn(move || {
                let mut number = 0u64;
                while !done.load(Ordering::Relaxed) {
                    let start = Instant::now();
                    let body = number.to_le_bytes().to_vec();
                    let lane = Lane::ALL[number as usize % 2];
                    assert_eq!(endpoint.call_on(lane, &to, body.clone(), LONG), Ok(body.repeat(2)));
                    number += 1;
                    calls.fetch_add(1, Ordering::Relaxed);
                    longest.fetch_max(start.elapsed().as_micros() as u64, Ordering::Relaxed);
                }
            });
        }
        let mover = scope.spawn(|| {
            let _done = crate::common::SetAtEnd(&done);
            for turn in 0..MOVES {
                let next = (turn % 3) as u16 + 1;
                taken(&seat).move_to(next, "echo", LONG, Vec::new).unwrap();
            }
        });
        mover.join().unwrap();
    });
    let (calls, longest) = (calls.into_inner(), longest.into_inner());
    println!("{calls} calls during {MOVES} moves, the longest took {longest} us");
    assert!(calls > 1000);
    assert_eq!(executed.lock().unwrap().values().sum::<u64>(), calls);
}

#[test]
fn an_endpoint_moves_while_programs_post_to_it_and_close_their_endpoints() {
    let cluster = Cluster::new(3);
    let programs = Views::of(&cluster, true);
    let (seat, received) = (Seat::default(), Arc::new(AtomicU64::new(0)));
    let serve = {
        let (seat, received) = (Arc::clone(&seat), Arc::clone(&received));
        move |endpoint: Endpoint| {
            let received = Arc::clone(&received);
            endpoint.set_handler(move |message| {
                received.fetch_add(1, Ordering::Relaxed);
                message.reply(Vec::new());
            });
            *seat.lock().unwrap() = Some(endpoint);
        }
    };
    for node in 0..3 {
        let serve = serve.clone();
        cluster.dc(node).welcome("sink", move |_| Ok(serve.clone())).unwrap();
    }
    let server = cluster.dc(1).endpoint().unwrap();
    let to = server.address();
    serve(server);
    let (done, sent) = (AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        for (node, program) in programs.dcs.iter().enumerate() {
            let (client, done, sent) = (cluster.dc(node).endpoint().unwrap(), &done, &sent);
            scope.spawn(move || {
                while !done.load(Ordering::Relaxed) {
                    let poster = program.endpoint().unwrap();
                    poster.post_within(Lane::Small, &to, Vec::new(), LONG).unwrap();
                    poster.close();
                    client.call(&to, Vec::new(), LONG).unwrap();
                    sent.fetch_add(2, Ordering::Relaxed);
                }
            });
        }
        let _done = crate::common::SetAtEnd(&done);
        for turn in 0..500 {
            taken(&seat).move_to(turn % 3 + 1, "sink", LONG, Vec::new).unwrap();
        }
    });
    let sent = sent.into_inner();
    eventually("every message has arrived", || received.load(Ordering::Relaxed) == sent);
}

/// Counts, and answers every tenth request later, from wherever it is by then.
#[derive(Default)]
struct Counter {
    /// The next number of each poster.
    posts: HashMap<Address, u64>,
    waiting: Vec<Ticket>,
    calls: u64,
}

type State = (Vec<(Address, u64)>, Vec<Ticket>, u64);

impl Counter {
    fn take_state(&mut self) -> Vec<u8> {
        let posts: Vec<_> = self.posts.drain().collect();
        let state: State = (posts, std::mem::take(&mut self.waiting), self.calls);
        postcard::to_stdvec(&state).unwrap()
    }

    fn from_bytes(state: &[u8]) -> Result<Counter, String> {
        let (posts, waiting, calls): State =
            postcard::from_bytes(state).map_err(|error| error.to_string())?;
        Ok(Counter { posts: posts.into_iter().collect(), waiting, calls })
    }
}

type Served = Arc<Mutex<Option<(Endpoint, Arc<Mutex<Counter>>)>>>;

fn count(endpoint: Endpoint, counter: Counter, served: &Served) {
    let counter = Arc::new(Mutex::new(counter));
    let (state, own) = (Arc::clone(&counter), endpoint.clone());
    endpoint.set_handler(move |mut message| {
        let mut counter = state.lock().unwrap();
        let Some(ticket) = message.take_ticket() else {
            let number = u64::from_le_bytes(message.body[..8].try_into().unwrap());
            let next = counter.posts.entry(message.source).or_default();
            assert_eq!(number, *next, "posts of {}", message.source);
            *next += 1;
            return;
        };
        counter.calls += 1;
        counter.waiting.push(ticket);
        if counter.waiting.len() < 3 {
            return;
        }
        let calls = counter.calls;
        let waiting = std::mem::take(&mut counter.waiting);
        drop(counter);
        for ticket in waiting {
            own.redeem(ticket).unwrap().reply(calls.to_le_bytes().to_vec());
        }
    });
    *served.lock().unwrap() = Some((endpoint, counter));
}

#[test]
fn a_server_takes_its_state_and_unanswered_calls_along() {
    move_counter(false);
}

#[test]
fn a_server_of_programs_takes_its_state_and_unanswered_calls_along() {
    move_counter(true);
}

fn move_counter(programs: bool) {
    const MOVES: usize = 100;
    const POSTS: u64 = 3000;
    let cluster = Cluster::new(3);
    let views = Views::of(&cluster, programs);
    let served = Served::default();
    for dc in &views.dcs {
        let served = Arc::clone(&served);
        dc.welcome("counter", move |state| {
            let (counter, served) = (Counter::from_bytes(&state)?, Arc::clone(&served));
            Ok(move |endpoint| count(endpoint, counter, &served))
        })
        .unwrap();
    }
    count(views.dcs[0].movable(Some("counter")).unwrap(), Counter::default(), &served);
    let to = cluster.dc(2).resolve("counter", LONG).unwrap();
    let callers: Vec<Endpoint> = (0..9).map(|i| cluster.dc(i % 3).endpoint().unwrap()).collect();
    let posters: Vec<Endpoint> = (0..3).map(|i| cluster.dc(i).endpoint().unwrap()).collect();
    let done = AtomicBool::new(false);
    let answered = AtomicU64::new(0);
    let counter = thread::scope(|scope| {
        let mut posting = Vec::new();
        for poster in &posters {
            posting.push(scope.spawn(move || {
                for number in 0..POSTS {
                    let mut body = number.to_le_bytes().to_vec();
                    body.resize(8 + number as usize % 500, 0);
                    poster.post_within(Lane::Small, &to, body, LONG).unwrap();
                }
            }));
        }
        let mut calling = Vec::new();
        for caller in &callers {
            let (done, answered) = (&done, &answered);
            calling.push(scope.spawn(move || {
                while !done.load(Ordering::Relaxed) {
                    caller.call(&to, Vec::new(), LONG).unwrap();
                    answered.fetch_add(1, Ordering::Relaxed);
                }
            }));
        }
        let mut last = None;
        {
            let _done = crate::common::SetAtEnd(&done);
            let mut moves = 0;
            while moves < MOVES || posting.iter().any(|thread| !thread.is_finished()) {
                let Some((endpoint, counter)) = served.lock().unwrap().take() else {
                    thread::sleep(Duration::from_micros(50));
                    continue;
                };
                if moves >= MOVES {
                    *served.lock().unwrap() = Some((endpoint, counter));
                    thread::sleep(Duration::from_millis(1));
                    continue;
                }
                moves += 1;
                let node = moves as u16 % 3 + 1;
                let state = || counter.lock().unwrap().take_state();
                endpoint.move_to(node, "counter", LONG, state).unwrap();
            }
            eventually("it has all posts", || {
                let served = served.lock().unwrap();
                let Some((_, counter)) = &*served else { return false };
                let counter = counter.lock().unwrap();
                counter.posts.values().sum::<u64>() == POSTS * posters.len() as u64
            });
            last.replace(served.lock().unwrap().take().unwrap());
        }
        // The last ones wait for others that do not come.
        let (endpoint, counter) = last.unwrap();
        eventually("all callers are answered", || {
            let waiting = std::mem::take(&mut counter.lock().unwrap().waiting);
            for ticket in waiting {
                endpoint.redeem(ticket).unwrap().reply(Vec::new());
            }
            calling.iter().all(thread::ScopedJoinHandle::is_finished)
        });
        counter
    });
    let (calls, answered) = (counter.lock().unwrap().calls, answered.into_inner());
    assert_eq!(calls, answered, "executed and answered");
    assert!(answered > 0);
}

#[test]
fn a_move_that_is_refused_leaves_the_endpoint_where_it_was() {
    let cluster = Cluster::new(2);
    let server = cluster.dc(0).bind("server").unwrap();
    let client = cluster.dc(1).endpoint().unwrap();
    let to = server.address();
    client.post(&to, vec![1]).unwrap();
    let error = server.move_to(2, "nothing", LONG, Vec::new).unwrap_err();
    assert!(matches!(&error, MoveError::Refused { .. }), "{error}");
    assert!(error.to_string().contains("takes a \"nothing\""), "{error}");
    cluster
        .dc(1)
        .welcome("bad", |_| Err::<fn(Endpoint), _>("the state is not mine".into()))
        .unwrap();
    let error = server.move_to(2, "bad", LONG, Vec::new).unwrap_err();
    assert!(error.to_string().contains("the state is not mine"), "{error}");
    let error = server.move_to(1, "bad", LONG, Vec::new).unwrap_err();
    assert!(error.to_string().contains("is there already"), "{error}");
    assert!(matches!(server.move_to(9, "bad", LONG, Vec::new), Err(MoveError::Unreachable { .. })));
    // Rolled back by hand; messages wait meanwhile.
    let moving = server.start_move(LONG).unwrap();
    client.post(&to, vec![2]).unwrap();
    assert!(matches!(server.start_move(LONG), Err(MoveError::NotMovable)));
    assert_eq!(server.receive(SHORT).unwrap_err(), ReceiveError::TimedOut);
    moving.rollback();
    assert_eq!(server.receive(LONG).unwrap().body, [1]);
    assert_eq!(server.receive(LONG).unwrap().body, [2]);
}

#[test]
fn names_rights_and_waiting_messages_go_along_and_the_old_node_may_end() {
    let mut cluster = Cluster::new(3);
    let (sender, came) = std::sync::mpsc::channel();
    cluster
        .dc(2)
        .welcome("server", move |state| {
            let sender = sender.clone();
            Ok(move |endpoint| sender.send((endpoint, state)).unwrap())
        })
        .unwrap();
    let server = cluster.dc(1).bind("server").unwrap();
    let address = server.address();
    let client = cluster.dc(0).endpoint().unwrap();
    let stranger = cluster.dc(0).endpoint().unwrap();
    server.grant(&stranger.address(), dvs_dvk::Rights::NONE).unwrap();
    client.post(&address, vec![1]).unwrap();
    client.notify(&address, 5).unwrap();
    eventually("both wait", || server.statistics().unwrap().waiting == 1);
    let big = vec![7; 3 << 20];
    server.move_to(3, "server", LONG, || big.clone()).unwrap();
    assert_eq!(server.receive(LONG).unwrap_err(), ReceiveError::Closed);
    let (moved, state) = came.recv_timeout(LONG).unwrap();
    assert_eq!((moved.address(), state.len()), (address, big.len()));
    // The end of the old handle, and of its node, is not the end of the endpoint.
    drop(server);
    let gone = cluster.nodes[1].clone();
    gone.close();
    cluster.nodes[1] = Node::new(config(9));
    assert_eq!(moved.receive(LONG).unwrap().bits, 5);
    assert_eq!(moved.receive(LONG).unwrap().body, [1]);
    eventually("the node is gone", || cluster.nodes[0].peers().len() == 1);
    assert_eq!(cluster.dc(0).resolve("server", LONG), Ok(address));
    thread::scope(|scope| {
        let call = scope.spawn(|| client.call(&address, vec![2], LONG));
        moved.receive(LONG).unwrap().reply(vec![3]);
        assert_eq!(call.join().unwrap(), Ok(vec![3]));
    });
    let denied = stranger.call(&address, vec![], LONG);
    assert!(matches!(denied, Err(CallError::Denied { .. })), "{denied:?}");
    // And when it ends, everybody hears so, and its name is free.
    drop(moved);
    eventually("it is gone", || {
        matches!(
            client.call(&address, vec![], LONG),
            Err(CallError::NoEndpoint { .. } | CallError::NodeGone { .. })
        )
    });
    eventually("its name is free", || cluster.dc(0).bind("server").is_ok());
    assert_eq!(DC, address.dc);
}

#[test]
fn an_endpoint_of_a_program_moves_to_another_one_and_ends_with_it() {
    let cluster = Cluster::new(2);
    let programs = [0, 0, 1].map(|node| process(&cluster, node));
    let (sender, came) = std::sync::mpsc::channel();
    for program in &programs[1..] {
        let sender = sender.clone();
        program
            .welcome("server", move |state| {
                let sender = sender.clone();
                Ok(move |endpoint| sender.send((endpoint, state)).unwrap())
            })
            .unwrap();
    }
    let server = programs[0].movable(Some("server")).unwrap();
    let (address, client) = (server.address(), cluster.dc(1).endpoint().unwrap());
    assert!(matches!(programs[1].movable(Some("server")), Err(dvs_dvk::NameError::Taken { .. })));
    assert_eq!(server.share(1).err(), Some(CallError::NotForMovable { address }));
    let error = programs[0].endpoint().unwrap().move_to(2, "server", LONG, Vec::new).unwrap_err();
    assert_eq!(error, MoveError::NotMovable);
    let error = server.move_to(2, "nothing", LONG, Vec::new).unwrap_err();
    assert!(error.to_string().contains("takes a \"nothing\""), "{error}");
    let error = server.move_to(2, "server", LONG, || vec![0; 3 << 20]).unwrap_err();
    assert!(matches!(error, MoveError::TooLarge { .. }), "{error}");
    for number in 0..3 {
        client.post(&address, vec![number]).unwrap();
    }
    // On its own node, where only another program can take it; then over to the other.
    assert_eq!(server.receive(LONG).unwrap().body, [0]);
    server.move_to(1, "server", LONG, || vec![7]).unwrap();
    assert_eq!(server.receive(LONG).unwrap_err(), ReceiveError::Closed);
    let (second, state) = came.recv_timeout(LONG).unwrap();
    assert_eq!((second.address(), state), (address, vec![7]));
    assert_eq!(second.receive(LONG).unwrap().body, [1]);
    second.move_to(2, "server", LONG, || vec![8]).unwrap();
    let (third, state) = came.recv_timeout(LONG).unwrap();
    assert_eq!((third.address(), state), (address, vec![8]));
    assert_eq!(third.receive(LONG).unwrap().body, [2]);
    let big = vec![5; dvs_dvk::MAX_MESSAGE];
    thread::scope(|scope| {
        let call = scope.spawn(|| client.call(&address, big.clone(), LONG));
        let message = third.receive(LONG).unwrap();
        let body = message.body.clone();
        message.reply(body);
        assert!(call.join().unwrap() == Ok(big.clone()));
        // A request that its program has taken and not answered ends with it.
        let call = scope.spawn(|| client.call(&address, vec![1], LONG));
        std::mem::forget(third.receive(LONG).unwrap());
        let [_, _, program] = programs;
        drop(program);
        assert_eq!(call.join().unwrap(), Err(CallError::Dropped { address }));
    });
    let free = || cluster.dc(0).bind("server").is_ok();
    eventually("its name is free", free);
}

#[test]
fn a_program_does_nothing_with_endpoints_of_others() {
    // What is checked is checked by the daemon, whatever a program's library says: an endpoint that was
    // handed over is the new program's, and the old handle gets nothing more of it.
    let cluster = Cluster::new(1);
    let (one, two) = (process(&cluster, 0), process(&cluster, 0));
    let (sender, came) = std::sync::mpsc::channel();
    two.welcome("server", move |_| {
        let sender = sender.clone();
        Ok(move |endpoint: Endpoint| sender.send(endpoint).unwrap())
    })
    .unwrap();
    let server = one.movable(None).unwrap();
    let receiver = server.clone();
    let waiting = thread::spawn(move || receiver.receive(LONG).map(|message| message.body));
    server.move_to(1, "server", LONG, Vec::new).unwrap();
    assert_eq!(waiting.join().unwrap(), Err(ReceiveError::Closed));
    let moved = came.recv_timeout(LONG).unwrap();
    server.close();
    drop((server, one));
    let client = cluster.dc(0).endpoint().unwrap();
    client.post(&moved.address(), vec![3]).unwrap();
    assert_eq!(moved.receive(LONG).unwrap().body, [3]);
    for _ in 0..300 {
        std::mem::forget(two.movable(None));
    }
    assert!(matches!(two.movable(None), Err(dvs_dvk::NameError::Full)));
}

#[test]
fn programs_find_an_endpoint_whose_birthplace_is_gone() {
    let mut cluster = Cluster::new(3);
    let (sender, came) = std::sync::mpsc::channel();
    cluster
        .dc(2)
        .welcome("server", move |_| {
            let sender = sender.clone();
            Ok(move |endpoint: Endpoint| sender.send(endpoint).unwrap())
        })
        .unwrap();
    let server = cluster.dc(1).bind("server").unwrap();
    let address = server.address();
    server.move_to(3, "server", LONG, Vec::new).unwrap();
    let moved = came.recv_timeout(LONG).unwrap();
    moved.set_handler(|message| message.reply(vec![7]));
    let gone = cluster.nodes[1].clone();
    gone.close();
    cluster.nodes[1] = Node::new(config(9));
    for node in [0, 2] {
        let program = process(&cluster, node);
        assert_eq!(program.resolve("server", LONG), Ok(address));
        let client = program.endpoint().unwrap();
        for _ in 0..3 {
            assert_eq!(client.call(&address, vec![1], LONG), Ok(vec![7]));
        }
    }
    // When it is gone itself, they hear so.
    let program = process(&cluster, 0);
    let client = program.endpoint().unwrap();
    moved.close();
    eventually("it is gone", || client.call(&address, vec![1], LONG).is_err());
}

#[test]
fn so_many_endpoints_of_programs_move_at_a_time() {
    let cluster = Cluster::new(1);
    let programs = [process(&cluster, 0), process(&cluster, 0)];
    let endpoints: Vec<Endpoint> =
        (0..40).map(|turn| programs[turn % 2].movable(None).unwrap()).collect();
    let moving: Vec<_> = endpoints.iter().filter_map(|one| one.start_move(LONG).ok()).collect();
    assert_eq!(moving.len(), 32);
    assert_eq!(endpoints[39].start_move(LONG).unwrap_err(), MoveError::NotMovable);
    drop(moving);
    eventually("there is room again", || endpoints[39].start_move(LONG).is_ok());
}

#[test]
fn a_program_can_begin_a_move_as_soon_as_it_has_taken_one_back() {
    let cluster = Cluster::new(1);
    let program = process(&cluster, 0);
    let server = program.movable(None).unwrap();
    for _ in 0..500 {
        server.start_move(LONG).unwrap().rollback();
    }
}

#[test]
fn an_answer_waits_for_the_link_to_its_caller() {
    let cluster = Cluster::new(2);
    let late = Node::new(config(3));
    let (seat, dc) = (Seat::default(), late.dc(DC, 1));
    late.connect(1, cluster.path(0), LONG).unwrap();
    let place = Arc::clone(&seat);
    let welcome = move |_| {
        let place = Arc::clone(&place);
        Ok(move |endpoint| *place.lock().unwrap() = Some(endpoint))
    };
    dc.welcome("server", welcome).unwrap();
    let (server, program) = (cluster.dc(0).endpoint().unwrap(), process(&cluster, 1));
    let (answered, answers) = std::sync::mpsc::channel();
    let clients = [cluster.dc(1).endpoint().unwrap(), program.endpoint().unwrap()];
    for client in &clients {
        let answered = answered.clone();
        client.call_with(Lane::Small, &server.address(), vec![], LONG, move |it| {
            answered.send(it).unwrap();
        });
    }
    eventually("both calls wait", || server.statistics().unwrap().waiting == 2);
    server.move_to(3, "server", LONG, Vec::new).unwrap();
    let moved = taken(&seat);
    (0..2).for_each(|_| moved.receive(LONG).unwrap().reply(vec![7]));
    late.connect(2, cluster.path(1), LONG).unwrap();
    assert!(answers.iter().take(2).eq([Ok(vec![7]), Ok(vec![7])]));
}
