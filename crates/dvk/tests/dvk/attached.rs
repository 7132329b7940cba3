//! Processes attached to daemons: every primitive, between all kinds of neighbours, and deaths.
//!
//! Most of them attach several times within this process, which to the daemons and to each other is
//! the same as several processes; where one has to die, it is a child.

use crate::common::{Cluster, DC, LONG, eventually, process};
use dvs_dvk::{
    CallError, DcId, Endpoint, Lane, MAX_MESSAGE, Manage, MessageKind, NameError, ReceiveError,
    Rights, Role, attach,
};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

const SHORT: Duration = Duration::from_millis(30);

/// A server and a client in all places, and the other way round.
fn all_ways(test: impl Fn(&Endpoint, &Endpoint)) {
    crate::common::all_ways(|dcs| {
        let server = dcs[0].bind("server").unwrap();
        let client = dcs[1].endpoint().unwrap();
        assert_eq!(dcs[1].resolve("server", LONG).unwrap(), server.address());
        test(&server, &client);
        test(&client, &server);
    });
}

#[test]
fn calls_sends_posts_and_notifications_reach_processes_from_everywhere() {
    all_ways(|server, client| {
        let to = server.address();
        thread::scope(|scope| {
            scope.spawn(|| {
                for _ in 0..100 {
                    let message = server.receive(LONG).unwrap();
                    assert_eq!(message.source, client.address());
                    let body = message.body.clone();
                    message.reply(body);
                }
            });
            for number in 0..100u8 {
                assert_eq!(client.call(&to, vec![number; 64], LONG).unwrap(), [number; 64]);
            }
        });
        for number in 0..500u32 {
            client.post(&to, number.to_le_bytes().to_vec()).unwrap();
        }
        for number in 0..500u32 {
            assert_eq!(server.receive(LONG).unwrap().body, number.to_le_bytes());
        }
        thread::scope(|scope| {
            let sender = scope.spawn(|| client.send(&to, vec![2], LONG));
            assert_eq!(server.receive(LONG).unwrap().kind, MessageKind::Send);
            assert_eq!(sender.join().unwrap(), Ok(()));
        });
        client.notify(&to, 1).unwrap();
        client.notify(&to, 4).unwrap();
        let mut bits = 0;
        while bits != 5 {
            bits |= server.receive_from(&client.address(), LONG).unwrap().bits;
        }
        let error = client.call(&to, vec![], SHORT).unwrap_err();
        assert!(matches!(error, CallError::TimedOut { .. }), "{error}");
        eventually("it is taken back", || server.statistics().unwrap().waiting == 0);
    });
}

/// Between nodes these go by different threads of the daemons: calls that come one at a time, and all else.
#[test]
fn posts_keep_their_places_in_a_long_row_of_calls() {
    const MESSAGES: u32 = 3000;
    all_ways(|client, server| {
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for number in 0..MESSAGES {
                    let message = server.receive(LONG).unwrap();
                    assert_eq!(message.body, number.to_le_bytes());
                    message.reply(vec![number as u8]);
                }
            });
            for number in 0..MESSAGES {
                let (to, body) = (server.address(), number.to_le_bytes().to_vec());
                if number % 17 == 0 {
                    client.post(&to, body).unwrap();
                } else {
                    assert_eq!(client.call(&to, body, LONG).unwrap(), [number as u8]);
                }
            }
        });
    });
}

#[test]
fn long_messages_and_handlers() {
    all_ways(|server, client| {
        let echo = server.clone();
        thread::scope(|scope| {
            scope.spawn(move || {
                for _ in 0..6 {
                    let message = echo.receive(LONG).unwrap();
                    let body = message.body.clone();
                    message.reply(body);
                }
            });
            for lane in Lane::ALL {
                for size in [0, 300_000, MAX_MESSAGE] {
                    let body = vec![size as u8 ^ 5; size];
                    let answer =
                        client.call_on(lane, &server.address(), body.clone(), LONG).unwrap();
                    assert!(answer == body, "{size} bytes on {lane:?}");
                }
            }
        });
    });
    let cluster = Cluster::new(2);
    let server = process(&cluster, 0).bind("gone with its process");
    assert_eq!(server.unwrap().receive(LONG).unwrap_err(), ReceiveError::Closed);
    let (one, two) = (process(&cluster, 0), process(&cluster, 1));
    let handled = one.bind("handler").unwrap();
    handled.set_handler(|message| {
        let body = message.body.iter().rev().copied().collect();
        message.reply(body);
    });
    for process in [&one, &two, &process(&cluster, 0)] {
        let client = process.endpoint().unwrap();
        let to = process.resolve("handler", LONG).unwrap();
        for _ in 0..50 {
            assert_eq!(client.call(&to, vec![1, 2, 3], LONG).unwrap(), [3, 2, 1]);
        }
    }
}

#[test]
fn many_threads_of_one_process_wait_at_the_same_time() {
    let cluster = Cluster::new(1);
    let (one, two) = (process(&cluster, 0), process(&cluster, 0));
    let server = one.bind("server").unwrap();
    let served = AtomicU64::new(0);
    thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                while let Ok(message) = server.receive(LONG) {
                    served.fetch_add(1, Ordering::Relaxed);
                    let body = message.body.clone();
                    message.reply(body);
                }
            });
        }
        let clients: Vec<_> = (0..6u8)
            .map(|number| {
                let (two, to) = (&two, server.address());
                scope.spawn(move || {
                    let client = two.endpoint().unwrap();
                    for _ in 0..300 {
                        assert_eq!(client.call(&to, vec![number], LONG).unwrap(), [number]);
                    }
                })
            })
            .collect();
        for client in clients {
            client.join().unwrap();
        }
        server.close();
    });
    assert_eq!(served.load(Ordering::Relaxed), 1800);
}

#[test]
fn names_rights_and_standing_by_work_from_processes() {
    let cluster = Cluster::new(2);
    // The names are kept by the first node.
    let (one, two) = (process(&cluster, 0), process(&cluster, 1));
    let primary = two.bind("service").unwrap();
    assert!(matches!(one.bind("service").unwrap_err(), NameError::Taken { .. }));
    let (backup, holder) = one.bind_as("service", Role::Backup).unwrap();
    assert_eq!(holder, primary.address());
    primary.permit_everybody(Rights::NONE).unwrap();
    let denied = CallError::Denied { address: holder };
    assert_eq!(backup.call(&holder, vec![], LONG), Err(denied.clone()));
    assert_eq!(backup.manage(&holder, Manage::Close), Err(denied));
    primary.grant(&backup.address(), Rights::MANAGE).unwrap();
    backup.manage(&holder, Manage::Close).unwrap();
    assert_eq!(primary.receive(LONG).unwrap_err(), ReceiveError::Closed);
    drop(primary);
    assert!(backup.receive(LONG).unwrap().is_promotion());
    assert_eq!(two.resolve("service", LONG).unwrap(), backup.address());
}

#[test]
fn processes_of_two_containers_do_not_reach_each_other() {
    let cluster = Cluster::new(2);
    let ours = process(&cluster, 0);
    let server = ours.bind("server").unwrap();
    for index in [0, 1] {
        let other = cluster.nodes[index].dc(DcId(77), 1);
        let (near, far) = UnixStream::pair().unwrap();
        other.admit(far);
        let stranger = attach(OwnedFd::from(near)).unwrap();
        assert!(stranger.resolve("server", SHORT).is_err());
        let endpoint = stranger.endpoint().unwrap();
        let to = server.address();
        let other_dc = CallError::OtherDc { from: DcId(77), to: DC };
        assert_eq!(endpoint.call(&to, vec![], LONG), Err(other_dc.clone()));
        assert_eq!(endpoint.post(&to, vec![]), Err(other_dc.clone()));
        assert_eq!(endpoint.notify(&to, 1), Err(other_dc));
        // Nor by an address that it made up.
        let guess = dvs_dvk::Address { dc: DcId(77), ..to };
        let called = endpoint.call(&guess, vec![], LONG).unwrap_err();
        assert!(matches!(called, CallError::NoEndpoint { .. } | CallError::ProcessGone { .. }));
    }
    assert_eq!(server.receive(SHORT).unwrap_err(), ReceiveError::TimedOut);
}

#[test]
fn async_calls_and_callbacks_end_without_a_thread_that_waits() {
    let cluster = Cluster::new(1);
    let (one, two) = (process(&cluster, 0), process(&cluster, 0));
    let server = one.endpoint().unwrap();
    server.set_handler(|message| message.reply(vec![7]));
    let client = two.endpoint().unwrap();
    let answers = Arc::new(AtomicU64::new(0));
    for _ in 0..500 {
        let answers = Arc::clone(&answers);
        client.call_with(Lane::Small, &server.address(), vec![], LONG, move |answer| {
            answers.fetch_add(u64::from(answer == Ok(vec![7])), Ordering::Relaxed);
        });
    }
    eventually("all are answered", || answers.load(Ordering::Relaxed) == 500);
}

#[test]
fn what_was_posted_right_before_detaching_arrives() {
    let cluster = Cluster::new(1);
    let reader = process(&cluster, 0);
    let server = reader.endpoint().unwrap();
    for number in 0..100 {
        let client = process(&cluster, 0);
        client.endpoint().unwrap().post(&server.address(), vec![number]).unwrap();
        drop(client);
        assert_eq!(server.receive(LONG).unwrap().body, [number]);
    }
}

#[test]
fn a_last_post_that_is_larger_than_a_ring_arrives() {
    let cluster = Cluster::new(2);
    let reader = process(&cluster, 0);
    let server = reader.endpoint().unwrap();
    for node in [0, 1].repeat(5) {
        let client = process(&cluster, node);
        client.endpoint().unwrap().post(&server.address(), vec![7; MAX_MESSAGE]).unwrap();
        drop(client);
        assert_eq!(server.receive(LONG).unwrap().body.len(), MAX_MESSAGE);
    }
}

const CHILD: &str = "DVK_TEST_ATTACHED";

/// A process of its own: serves `victim`, and tells when it does.
#[test]
fn child() {
    let Ok(path) = std::env::var(CHILD) else { return };
    let dc = attach(&path).unwrap();
    let server = dc.bind("victim").unwrap();
    println!("ready");
    std::io::stdout().flush().unwrap();
    thread::spawn(move || {
        while let Ok(message) = server.receive(Duration::from_secs(600)) {
            if message.body != b"silence" {
                message.reply(b"here".to_vec());
            } else {
                std::mem::forget(message);
            }
        }
    });
    let _ = std::io::stdin().read_to_end(&mut Vec::new());
}

/// Another one: posts to `listener`, and exits without detaching.
#[test]
fn hasty_child() {
    let Ok(path) = std::env::var(CHILD) else { return };
    let dc = attach(&path).unwrap();
    let (endpoint, to) = (dc.endpoint().unwrap(), dc.resolve("listener", LONG).unwrap());
    endpoint.post(&to, vec![1]).unwrap();
    std::process::exit(0);
}

#[test]
fn a_first_post_outlives_its_process() {
    let (cluster, folder) = (Cluster::new(1), tempfile::tempdir().unwrap());
    let (own, path) = (process(&cluster, 0), folder.path().join("dvk"));
    cluster.dc(0).listen(&path, 0o600).unwrap();
    let listener = own.bind("listener").unwrap();
    for _ in 0..30 {
        let mut child = Command::new(std::env::current_exe().unwrap());
        assert!(
            child
                .args(["--exact", "attached::hasty_child"])
                .env(CHILD, &path)
                .output()
                .unwrap()
                .status
                .success()
        );
        assert_eq!(listener.receive(LONG).unwrap().body, [1]);
    }
}

struct Victim(Child);

impl Victim {
    fn start(path: &str) -> Self {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "attached::child", "--nocapture"])
            .env(CHILD, path)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap());
        let mut line = String::new();
        while !line.ends_with("ready\n") {
            line.clear();
            assert!(output.read_line(&mut line).unwrap() > 0, "the child ended");
        }
        Victim(child)
    }
}

impl Drop for Victim {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_killed_process_fails_its_callers_everywhere_and_frees_its_names() {
    let cluster = Cluster::new(2);
    let path = cluster.folder.path().join("attach");
    cluster.dc(0).listen(&path, 0o600).unwrap();
    let neighbours = [process(&cluster, 0), process(&cluster, 1)];
    for _ in 0..3 {
        let victim = Victim::start(path.to_str().unwrap());
        let clients = [
            (neighbours[0].endpoint().unwrap(), neighbours[0].resolve("victim", LONG).unwrap()),
            (neighbours[1].endpoint().unwrap(), neighbours[1].resolve("victim", LONG).unwrap()),
            (cluster.dc(0).endpoint().unwrap(), cluster.dc(0).resolve("victim", LONG).unwrap()),
            (cluster.dc(1).endpoint().unwrap(), cluster.dc(1).resolve("victim", LONG).unwrap()),
        ];
        thread::scope(|scope| {
            let waits: Vec<_> = clients
                .iter()
                .map(|(client, to)| {
                    assert_eq!(client.call(to, vec![], LONG).unwrap(), b"here");
                    let call = scope.spawn(|| client.call(to, b"silence".to_vec(), LONG));
                    (call, scope.spawn(|| client.receive_from(to, LONG)), *to)
                })
                .collect();
            thread::sleep(SHORT);
            drop(victim);
            for (call, receive, to) in waits {
                let gone = CallError::ProcessGone { address: to };
                assert_eq!(call.join().unwrap(), Err(gone));
                let error = receive.join().unwrap().unwrap_err();
                assert_eq!(error, ReceiveError::Gone { address: to });
            }
        });
        for index in [0, 1] {
            let dc = cluster.dc(index);
            eventually("its name is free", || dc.resolve("victim", Duration::ZERO).is_err());
        }
    }
}

#[test]
fn a_process_hears_when_its_daemon_ends() {
    let cluster = Cluster::new(1);
    let process = process(&cluster, 0);
    let endpoint = process.endpoint().unwrap();
    thread::scope(|scope| {
        let wait = scope.spawn(|| endpoint.receive(LONG));
        thread::sleep(SHORT);
        cluster.nodes[0].close();
        assert_eq!(wait.join().unwrap().unwrap_err(), ReceiveError::Closed);
    });
    assert!(process.endpoint().is_err());
}

#[test]
fn a_process_that_is_busy_with_its_own_messages_still_hears_others() {
    let cluster = Cluster::new(1);
    let (busy, other) = (process(&cluster, 0), process(&cluster, 0));
    let (server, worker) = (busy.endpoint().unwrap(), busy.endpoint().unwrap());
    server.set_handler(|message| message.reply(vec![7]));
    let (done, rounds) = (std::sync::atomic::AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        let _done = crate::common::SetAtEnd(&done);
        scope.spawn(|| {
            // A wait takes the rings from the process's own thread; none of what follows looks at them.
            worker.receive(SHORT).unwrap_err();
            while !done.load(Ordering::Relaxed) {
                worker.post(&worker.address(), vec![]).unwrap();
                worker.receive(LONG).unwrap();
                worker.call(&server.address(), vec![], LONG).unwrap();
                rounds.fetch_add(1, Ordering::Relaxed);
            }
        });
        eventually("it is busy", || rounds.load(Ordering::Relaxed) > 0);
        assert_eq!(other.endpoint().unwrap().call(&server.address(), vec![], LONG), Ok(vec![7]));
    });
}
