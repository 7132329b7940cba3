//! Names, streams and typed clients for async code. Both sides run on one thread wherever they can: a future
//! that blocked would never end.

use crate::common::futures::{Task, at_once, begun, run, run_all, run_both};
use crate::common::{Cluster, DC, LONG, all_ways, assert_unbound, config, eventually, process};
use dvs_dvk::core::inbox::WINDOW_MESSAGES;
use dvs_dvk::core::registry::MAX_WAITING;
use dvs_dvk::core::stream::{BLOCK, LEAST, Signal, WINDOW};
use dvs_dvk::typed::{Caller, serve};
use dvs_dvk::{
    ByteStream, CallError, Cancellation, Dc, Lane, NameError, Node, Role, StreamListener,
};
use std::io::{ErrorKind, Read, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const SHORT: Duration = Duration::from_millis(20);

/// The container as the home's daemon, another daemon, and a process of each see it.
fn all_views(test: impl Fn(&Cluster, &Dc)) {
    for way in 0..4 {
        let cluster = Cluster::new(2);
        match way {
            0 | 1 => test(&cluster, &cluster.dc(way)),
            _ => test(&cluster, &process(&cluster, way - 2)),
        }
    }
}

#[test]
fn names_are_waited_for_bound_and_stood_by_for() {
    all_views(|_, dc| {
        let (found, bound) = run_both(dc.resolve_async("a", Duration::MAX), dc.bind_async("a"));
        let first = bound.unwrap();
        assert_eq!(found, Ok(first.address()));
        assert_eq!(dc.resolve("a", Duration::MAX), Ok(first.address()));
        let taken = NameError::Taken { name: "a".into(), holder: first.address() };
        assert_eq!(run(dc.bind_async("a")).unwrap_err(), taken);
        assert_eq!(run(dc.bind_async("")).unwrap_err(), NameError::BadName);
        assert_eq!(
            run(dc.resolve_async("b", SHORT)),
            Err(NameError::NotBound { name: "b".into() })
        );
        let (backup, holder) = run(dc.bind_as_async("a", Role::Backup)).unwrap();
        assert_eq!(holder, first.address());
        drop(first);
        assert!(run(backup.receive_async(LONG)).unwrap().is_promotion());
    });
}

#[test]
fn a_home_that_comes_late_is_waited_for_until_the_own_node_is_closed() {
    let cluster = Cluster::new(1);
    let server = cluster.dc(0).bind("a").unwrap();
    let (late, never) = (Node::new(config(2)), Node::new(config(3)));
    let connect = async { late.connect(1, cluster.path(0), LONG).unwrap() };
    assert_eq!(run_both(late.dc(DC, 1).resolve_async("a", LONG), connect).0, Ok(server.address()));
    let dc = never.dc(DC, 1);
    let apart = NameError::Registry(CallError::NotConnected { node: 1.into() });
    assert_eq!(run(dc.resolve_async("a", SHORT)), Err(apart));
    let cancellation = Cancellation::new();
    cancellation.cancel();
    assert_eq!(cancellation.cover(|| dc.resolve("a", LONG)), Err(NameError::Cancelled));
    let (found, ()) = run_both(dc.resolve_async("a", Duration::MAX), async { never.close() });
    assert_eq!(found, Err(NameError::Registry(CallError::Closed)));
}

#[test]
fn a_wait_for_a_name_that_is_given_up_leaves_the_registry() {
    all_views(|cluster, dc| {
        let home = cluster.dc(0);
        let wait = || begun(home.resolve_async("others", Duration::MAX));
        let _others: Vec<_> = (1..MAX_WAITING).map(|_| wait()).collect();
        // Takes the last place for a moment, if that is free.
        let is_full = || at_once(home.resolve_async("x", LONG)) == Some(Err(NameError::Full));
        let mut future = begun(dc.resolve_async("a", Duration::MAX));
        eventually("it waits in the last place", || {
            if let Some(refused) = at_once(&mut future) {
                assert_eq!(refused, Err(NameError::Full));
                future = begun(dc.resolve_async("a", Duration::MAX));
            }
            is_full()
        });
        drop(future);
        eventually("the future has left", || !is_full());
        let cancellation = Cancellation::new();
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                let resolve = || cancellation.cover(|| dc.resolve("a", LONG));
                std::iter::repeat_with(resolve).find(|result| *result != Err(NameError::Full))
            });
            eventually("a thread waits in the last place", is_full);
            cancellation.cancel();
            assert_eq!(thread.join().unwrap(), Some(Err(NameError::Cancelled)));
        });
        eventually("the thread has left", || !is_full());
    });
}

#[test]
fn a_dropped_bind_gives_the_name_back() {
    let cluster = Cluster::new(2);
    // A process asks the registry each time; a node would remember.
    let (home, other) = (process(&cluster, 0), cluster.dc(1));
    // The answer may be there at once; the endpoint is dropped then.
    for name in ["a", "b", "c"] {
        let mut bind = Box::pin(other.bind_async(name));
        let made = at_once(&mut bind);
        home.resolve(name, LONG).unwrap();
        drop((bind, made));
        assert_unbound(&home, name);
    }
}

fn pair([one, two]: [&Dc; 2]) -> (ByteStream, ByteStream) {
    let listener = StreamListener::new(one, one.endpoint().unwrap());
    assert_eq!(run(listener.accept_async(SHORT)).unwrap_err().kind(), ErrorKind::TimedOut);
    let to = listener.address();
    let ends = run_both(listener.accept_async(LONG), ByteStream::connect_async(two, &to, LONG));
    (ends.0.unwrap(), ends.1.unwrap())
}

async fn read_to_end(stream: &ByteStream) -> Vec<u8> {
    let (mut seen, mut buffer) = (Vec::new(), vec![0; 70_000]);
    loop {
        match stream.read_async(&mut buffer).await.unwrap() {
            0 => return seen,
            length => seen.extend(&buffer[..length]),
        }
    }
}

#[test]
fn one_thread_carries_both_directions_of_a_stream() {
    let bytes: Vec<u8> = (0..3 * WINDOW).map(|at| (at / 7) as u8).collect();
    all_ways(|dcs| {
        let (one, two) = pair(dcs);
        let mut tasks: Vec<Task<'_, ()>> = Vec::new();
        for stream in [&one, &two] {
            tasks.push(Box::pin(async {
                assert_eq!(stream.write_async(&[]).await.unwrap(), 0);
                stream.write_all_async(&bytes).await.unwrap();
                stream.end_async().await;
                let error = stream.write_async(&[1]).await.unwrap_err();
                assert_eq!(error.kind(), ErrorKind::BrokenPipe);
            }));
            tasks.push(Box::pin(async { assert!(read_to_end(stream).await == bytes) }));
        }
        run_all(tasks);
    });
}

#[test]
fn a_stream_is_stopped_closed_and_refused() {
    all_ways(|dcs| {
        let (one, two) = pair(dcs);
        // More than the window: it waits until it hears.
        let (written, ()) = run_both(one.write_all_async(&vec![1; 2 * WINDOW]), two.stop_async());
        assert_eq!(written.unwrap_err().kind(), ErrorKind::BrokenPipe);
        run(two.write_all_async(b"last words")).unwrap();
        assert_eq!(run_both(read_to_end(&one), two.close_async()).0, b"last words");
        let gone = dcs[0].endpoint().unwrap().address();
        let error = run(ByteStream::connect_async(dcs[1], &gone, LONG)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    });
}

#[test]
fn dropped_reads_and_writes_lose_nothing_and_leave_nothing() {
    all_ways(|dcs| {
        let (one, two) = pair(dcs);
        // More than may wait at one end.
        for _ in 0..200 {
            drop(begun(two.read_async(&mut [0; 9])));
        }
        two.set_timeout(Some(SHORT));
        assert_eq!(run(two.read_async(&mut [0; 9])).unwrap_err().kind(), ErrorKind::TimedOut);
        two.set_timeout(None);
        let mut buffer = [0; 9];
        let read = begun(two.read_async(&mut buffer));
        run(one.write_all_async(&vec![1; WINDOW])).unwrap();
        drop(read);
        drop(begun(one.write_async(&[2])));
        let write = async {
            one.write_all_async(&[3]).await.unwrap();
            one.end_async().await;
        };
        assert!(run_both(write, read_to_end(&two)).1 == [vec![1; WINDOW], vec![3]].concat());
    });
}

/// A stream to a bare endpoint, which receives nothing until it wants to: so the way there can be filled.
#[test]
fn a_stream_whose_way_is_full_blocks_nobody_and_says_all_later() {
    let cluster = Cluster::new(1);
    let dc = cluster.dc(0);
    let (far, filler) = (dc.endpoint().unwrap(), dc.endpoint().unwrap());
    let to = far.address();
    let accept = async {
        let hello = far.receive_async(LONG).await.unwrap();
        let near = hello.source;
        hello.reply(postcard::to_stdvec(&to).unwrap());
        near
    };
    let (stream, near) = run_both(ByteStream::connect_async(&dc, &to, LONG), accept);
    let (stream, _watch) = (stream.unwrap(), far.receive(LONG).unwrap());
    stream.set_timeout(Some(LONG));
    while filler.post(&to, Vec::new()).is_ok() {}
    let busy = Err(CallError::Busy { address: to });
    assert_eq!(run(filler.post_async(Lane::Small, &to, Vec::new(), SHORT)), busy);
    // Each takes a part of the window, and gives it back.
    for _ in 0..2 * WINDOW / LEAST {
        drop(begun(stream.write_async(&[1])));
    }
    for _ in 0..2 {
        far.post(&near, Signal::Data(vec![1; BLOCK]).encode()).unwrap();
    }
    assert_eq!(at_once(stream.read_async(&mut vec![0; 2 * BLOCK])).unwrap().unwrap(), 2 * BLOCK);
    let heard = async || loop {
        let message = far.receive_async(LONG).await.unwrap();
        if message.source == near {
            return Signal::decode(message.body).unwrap();
        }
    };
    assert_eq!(run(heard()), Signal::Read(2 * BLOCK));
    assert_eq!(at_once(stream.write_async(&[2])).unwrap().unwrap(), 1);
    while filler.post(&to, Vec::new()).is_ok() {}
    drop(begun(stream.end_async()));
    let all = async { [heard().await, heard().await, heard().await] };
    let ((), said) = run_both(begun(stream.close_async()), all);
    assert_eq!(said, [Signal::Data(vec![2]), Signal::End, Signal::Stop]);
}

#[test]
fn a_cancelled_stream_is_not_tried_again() {
    let cluster = Cluster::new(1);
    let (mut one, _two) = pair([&cluster.dc(0), &cluster.dc(0)]);
    let cancellation = Cancellation::new();
    cancellation.cancel();
    cancellation.cover(|| {
        assert_eq!(one.read(&mut [0]).unwrap_err().kind(), ErrorKind::Other);
        let error = one.write_all(&vec![0; 2 * WINDOW]).unwrap_err();
        assert!(matches!(error.downcast(), Ok(CallError::Cancelled { .. })));
    });
}

#[test]
fn a_typed_client_has_more_calls_under_way_than_there_is_room_for() {
    all_ways(|[one, two]| {
        let server = one.endpoint().unwrap();
        let client: Caller<u64, u64> = Caller::new(two.endpoint().unwrap(), server.address());
        let numbers: Vec<u64> = (0..WINDOW_MESSAGES as u64 + 200).collect();
        let mut calls: Vec<_> =
            numbers.iter().map(|it| begun(client.call_async(it, LONG))).collect();
        serve(&server, 0, |_, request: u64| request + 1).unwrap();
        // Those that found no room go on in another order.
        calls.reverse();
        let wanted: Vec<_> = numbers.iter().rev().map(|number| Ok(number + 1)).collect();
        assert!(run_all(calls) == wanted);
    });
}

#[test]
fn a_typed_future_repeats_its_request_and_takes_it_back() {
    all_ways(|[one, two]| {
        let server = one.endpoint().unwrap();
        let client: Caller<u64, u64> = Caller::new(two.endpoint().unwrap(), server.address());
        let call = begun(client.call_async(&1, LONG));
        eventually("it waits", || server.statistics().unwrap().waiting == 1);
        drop(call);
        eventually("it is taken back", || server.statistics().unwrap().waiting == 0);
        let late = Err(CallError::TimedOut { address: server.address() });
        assert_eq!(run(client.call_async(&2, SHORT)), late);
        eventually("that is taken back, too", || server.statistics().unwrap().waiting == 0);
        let (executed, gate) = (Arc::new(AtomicU64::new(0)), Arc::new(Mutex::new(())));
        let (count, passed) = (Arc::clone(&executed), Arc::clone(&gate));
        let answer = move |_, request: u64| {
            drop(passed.lock());
            count.fetch_add(request, Ordering::Relaxed) + request
        };
        serve(&server, 1, answer).unwrap();
        std::thread::scope(|scope| {
            let closed = gate.lock().unwrap();
            let call = scope.spawn(|| run(client.call_repeating_async(&10, SHORT, Duration::MAX)));
            eventually("it is repeated", || server.statistics().unwrap().received >= 3);
            drop(closed);
            assert_eq!(call.join().unwrap(), Ok(10));
        });
        // The one worker has done all that came before this.
        assert_eq!(run(client.call_async(&100, LONG)), Ok(110));
    });
}

#[test]
fn movable_endpoints_are_made_and_a_dropped_future_leaves_none() {
    all_views(|_, dc| {
        let made = run(dc.movable_async(Some("a"))).unwrap();
        assert_eq!(dc.resolve("a", LONG), Ok(made.address()));
        assert!(matches!(run(dc.movable_async(Some("a"))), Err(NameError::Taken { .. })));
        drop(at_once(dc.movable_async(Some("b"))));
        // Its answer comes behind the other one's.
        run(dc.movable_async(Some("c"))).unwrap();
        eventually("the name is free", || dc.bind("b").is_ok());
    });
}

#[test]
fn readers_that_wait_at_a_stream_are_bounded_and_keep_their_time() {
    let cluster = Cluster::new(1);
    let dc = cluster.dc(0);
    let listener = StreamListener::new(&dc, dc.endpoint().unwrap());
    let to = listener.address();
    let (one, two) =
        run_both(listener.accept_async(LONG), ByteStream::connect_async(&dc, &to, LONG));
    let (one, mut two) = (one.unwrap(), two.unwrap());
    let read = || async { one.read_async(&mut [0]).await.map_err(|error| error.kind()) };
    let mut waiting: Vec<_> = (0..63).map(|_| begun(read())).collect();
    // Those that were given up take nobody's place.
    for _ in 0..200 {
        assert_eq!(at_once(read()), None);
    }
    one.set_timeout(Some(SHORT));
    assert_eq!(run(read()), Err(ErrorKind::TimedOut));
    one.set_timeout(None);
    waiting.push(begun(read()));
    assert_eq!(at_once(read()), Some(Err(ErrorKind::ResourceBusy)));
    two.write_all(&[7; 64]).unwrap();
    assert_eq!(run_all(waiting), [Ok(1); 64]);
}
