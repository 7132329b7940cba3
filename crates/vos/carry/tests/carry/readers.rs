//! Several readers of one pipe, at home and on other nodes.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use crate::support::*;
use dvs_carry::memory::Delivery;
use dvs_carry::{AttachRequest, Counts, DrainOutcome, ProgramKey, SharedDescription, Wake};
use dvs_sys::pipe as pipes;

const IN: u32 = libc::POLLIN as u32;

/// Places a program that has both ends of a pipe, as a make below a make: what its reads go to.
fn place(pair: &Pair, program: ProgramKey, ends: (&OwnedFd, &OwnedFd)) -> Arc<SharedDescription> {
    let (read, write) = (ends.0.try_clone().unwrap(), ends.1.try_clone().unwrap());
    let locals = pair.carry(program, vec![inherited(3, read), inherited(4, write)]).unwrap();
    assert!(matches!(locals[0].what, dvs_carry::Local::Open { .. }));
    attached(pair)
}

fn attached(pair: &Pair) -> Arc<SharedDescription> {
    let AttachRequest { description, attributes, inode, .. } =
        pair.attached.requests.lock().unwrap().pop().expect("attached");
    assert_eq!((inode, attributes.mode & libc::S_IFMT), (None, libc::S_IFREG));
    assert!(description.is_pipe());
    description
}

/// A read that waits, in a thread.
fn receive(
    from: &Arc<SharedDescription>,
    call: u64,
    length: usize,
) -> Receiver<Result<Vec<u8>, i32>> {
    let (sender, receiver) = channel();
    let from = Arc::clone(from);
    std::thread::spawn(move || sender.send(from.receive(call, length, true)));
    receiver
}

#[test]
fn a_read_takes_what_it_asks_for_and_no_more() {
    let pair = Pair::new(Delivery::Threaded);
    let (read, write) = pipe();
    let program = Pair::program();
    let shared = place(&pair, program, (&read, &write));
    assert_eq!(shared.receive(1, 1, false), Err(libc::EAGAIN));
    pipes::write(&write, b"+++").unwrap();
    assert_eq!(shared.receive(2, 1, false), Ok(b"+".to_vec()));
    assert_eq!(pipes::available(&read).unwrap(), 2, "the rest is for others");
    assert_eq!(shared.receive(3, 100, true), Ok(b"++".to_vec()));
    let waiting = receive(&shared, 4, 5);
    pipes::write(&write, b"x").unwrap();
    assert_eq!(soon(&waiting), Ok(b"x".to_vec()));
    drop(shared);
    assert_eq!(pair.end(program), DrainOutcome::Drained);
    until("nothing is kept", || pair.home.counts().descriptions == 0);
}

#[test]
fn an_interrupted_read_takes_nothing() {
    let pair = Pair::new(Delivery::Threaded);
    let (read, write) = pipe();
    let program = Pair::program();
    let shared = place(&pair, program, (&read, &write));
    let waiting = receive(&shared, 7, 5);
    shared.interrupt(7);
    assert_eq!(soon(&waiting), Err(libc::EINTR));
    pipes::write(&write, b"later").unwrap();
    assert_eq!(pipes::available(&read).unwrap(), 5);
    assert_eq!(shared.receive(8, 9, true), Ok(b"later".to_vec()));
    pair.home.exporter().abort(program);
}

#[test]
fn readiness_is_true_and_told() {
    let pair = Pair::new(Delivery::Threaded);
    let (read, write) = pipe();
    let program = Pair::program();
    let shared = place(&pair, program, (&read, &write));
    let (sender, woken) = channel();
    let wake = || {
        let sender = sender.clone();
        Some(Wake { number: 1, wake: Box::new(move || sender.send(()).unwrap()) })
    };
    assert_eq!(shared.poll(IN, None), Ok(0));
    assert_eq!(shared.poll(IN, wake()), Ok(0));
    pipes::write(&write, b"x").unwrap();
    soon(&woken);
    assert_eq!(shared.poll(IN, wake()), Ok(IN));
    // Somebody at home was faster.
    pipes::read(&read, &mut [0]).unwrap();
    assert_eq!(shared.poll(IN, wake()), Ok(0));
    pair.network.kill(HOME);
    soon(&woken);
    assert_eq!(shared.poll(IN, None), Err(libc::EIO));
    assert_eq!(shared.receive(1, 1, true), Err(libc::EIO));
}

/// Five programs on two nodes and two readers at home take bytes from one pipe: each comes once.
#[test]
fn readers_everywhere_get_each_byte_once() {
    let pair = Pair::new(Delivery::Threaded);
    let (read, write) = pipe();
    let (sender, received) = channel();
    let mut readers = Vec::new();
    for number in 0..5u64 {
        let shared = place(&pair, Pair::program(), (&read, &write));
        let sender = sender.clone();
        readers.push(std::thread::spawn(move || {
            while let Ok(data) = shared.receive(number, 3, true) {
                if data.is_empty() || data.contains(&255) {
                    break;
                }
                data.into_iter().for_each(|byte| sender.send(byte).unwrap());
            }
        }));
    }
    for _ in 0..2 {
        let (read, sender) = (read.try_clone().unwrap(), sender.clone());
        readers.push(std::thread::spawn(move || {
            let mut byte = [0];
            while pipes::read(&read, &mut byte).unwrap() == 1 && byte[0] != 255 {
                sender.send(byte[0]).unwrap();
            }
        }));
    }
    drop(sender);
    for byte in 0..250u8 {
        pipes::write(&write, &[byte]).unwrap();
    }
    let mut seen: Vec<u8> = (0..250).map(|_| soon(&received)).collect();
    seen.sort_unstable();
    assert_eq!(seen, (0..250).collect::<Vec<u8>>());
    for reader in readers {
        while !reader.is_finished() {
            // A reader of three bytes may take the word for another, too.
            let _ = pipes::write(&write, &[255]);
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        reader.join().unwrap();
    }
}

/// The first program has the pipe as an input stream and does not read; a second one wants it.
#[test]
fn what_was_sent_ahead_is_recalled_for_the_next_reader() {
    let pair = Pair::new(Delivery::Threaded);
    let (read, write) = pipe();
    let clone = || read.try_clone().unwrap();
    let (first, second) = (Pair::program(), Pair::program());
    let locals = pair.carry(first, vec![inherited(0, clone())]).unwrap();
    let dvs_carry::Local::Fd(stand_in) = &locals[0].what else { panic!("a pipe") };
    pipes::write(&write, b"one\ntwo\nthree\nfour\n").unwrap();
    until("it is sent ahead", || pipes::available(stand_in).unwrap() == 19);
    pair.carry(second, vec![inherited(0, clone())]).unwrap();
    let shared = attached(&pair);
    assert_eq!(shared.receive(1, 4, true), Ok(b"one\n".to_vec()));
    until("the rest is offered again", || pipes::available(stand_in).unwrap() == 15);
    let mut buffer = [0; 4];
    pipes::read(stand_in, &mut buffer).unwrap();
    assert_eq!(&buffer, b"two\n");
    assert_eq!(shared.receive(2, 6, false), Ok(b"three\n".to_vec()));
    drop(locals);
    assert_eq!(pair.end(first), DrainOutcome::Drained);
    drop(write);
    assert_eq!(shared.receive(3, 100, true), Ok(b"four\n".to_vec()));
    assert_eq!(shared.receive(4, 100, true), Ok(Vec::new()), "the end");
    drop(shared);
    assert_eq!(pair.end(second), DrainOutcome::Drained);
    until("nothing is kept", || pair.home.counts() == Counts::default());
}

#[test]
fn the_writer_gets_epipe_when_the_last_reader_elsewhere_is_gone() {
    let pair = Pair::new(Delivery::Threaded);
    let (read, write) = pipe();
    let (first, second) = (Pair::program(), Pair::program());
    let locals = pair.carry(first, vec![inherited(0, read.try_clone().unwrap())]).unwrap();
    pair.carry(second, vec![inherited(0, read)]).unwrap();
    let shared = attached(&pair);
    drop(locals);
    pair.end(first);
    pipes::write(&write, b"x").unwrap();
    drop(shared);
    until("nobody reads", || pipes::write(&write, b"x").is_err());
}
