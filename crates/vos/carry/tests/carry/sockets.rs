//! Inherited sockets where something goes wrong or is held back; what programs see is in `tests/cases`.

use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use crate::support::{AWAY, HOME, PATIENCE, Pair, inherited, soon, until};
use dvs_carry::memory::Delivery;
use dvs_carry::*;

/// Makes pairs in this process, and passes nothing.
struct Host;

impl SocketHost for Host {
    fn pair(&self, _: Maker) -> Result<(OwnedFd, OwnedFd), i32> {
        let (one, two) = UnixStream::pair().unwrap();
        Ok((one.into(), two.into()))
    }

    fn reaper(&self) -> u32 {
        // Nobody: among the descriptors of this process the carrier would find its own.
        0
    }

    fn pack(&self, _: u16, _: Vec<OwnedFd>) -> Result<Vec<u8>, String> {
        unreachable!("nothing is passed")
    }

    fn unpack(&self, _: u16, _: &[u8]) -> Result<Vec<OwnedFd>, i32> {
        unreachable!("nothing is passed")
    }

    fn returned(&self, _: u16, _: &[u8]) {}

    fn refused(&self, _: u32, _: &str) {}
}

fn nodes() -> Pair {
    let pair = Pair::new(Delivery::Threaded);
    pair.home.carry_sockets(Arc::new(Host));
    pair.away.carry_sockets(Arc::new(Host));
    pair
}

/// The parent's end, and the child's.
fn ends() -> (UnixStream, UnixStream) {
    let (parent, child) = UnixStream::pair().unwrap();
    parent.set_read_timeout(Some(PATIENCE)).unwrap();
    (parent, child)
}

fn place(pair: &Pair, child: &UnixStream) -> (ProgramKey, UnixStream) {
    let program = Pair::program();
    let mut locals = pair.carry(program, vec![inherited(0, child.try_clone().unwrap())]).unwrap();
    let Local::Fd(fd) = locals.remove(0).what else { panic!("a socket") };
    let stand_in = UnixStream::from(fd);
    stand_in.set_read_timeout(Some(PATIENCE)).unwrap();
    (program, stand_in)
}

fn rest(mut socket: &UnixStream) -> String {
    let mut all = String::new();
    socket.read_to_string(&mut all).unwrap();
    all
}

fn waiting(socket: &UnixStream) -> usize {
    dvs_sys::pipe::available(socket).unwrap()
}

fn nothing_left(pair: &Pair) {
    until("all is gone", || {
        [&pair.home, &pair.away].map(|it| it.counts()) == [Counts::default(); 2]
    });
}

#[test]
fn a_program_that_is_not_placed_leaves_the_socket_as_it_was() {
    let (pair, (mut parent, mut child)) = (nodes(), ends());
    parent.write_all(b"input").unwrap();
    let (program, stand_in) = place(&pair, &child);
    until("the copy is there", || waiting(&stand_in) == 5);
    pair.away.importer().abort(program);
    pair.home.exporter().abort(program);
    nothing_left(&pair);
    assert_eq!(waiting(&child), 5);
    child.write_all(b"output").unwrap();
    assert_eq!(waiting(&parent), 6);
}

#[test]
fn a_lost_node_closes_its_sockets_and_takes_no_input_along() {
    let (pair, (mut parent, child)) = (nodes(), ends());
    parent.write_all(b"input").unwrap();
    let (program, mut stand_in) = place(&pair, &child);
    stand_in.write_all(b"output").unwrap();
    until("both have arrived", || (waiting(&stand_in), waiting(&parent)) == (5, 6));
    let drained = pair.drain(program);
    pair.network.kill(AWAY);
    pair.away.node_gone(HOME);
    assert_eq!(soon(&drained), DrainOutcome::Lost);
    nothing_left(&pair);
    assert_eq!((waiting(&child), rest(&stand_in).as_str()), (5, "input"));
}

#[test]
fn output_and_end_are_held_back() {
    let (pair, (parent, child)) = (nodes(), ends());
    let (program, mut stand_in) = place(&pair, &child);
    drop(child);
    pair.home.exporter().hold(program);
    stand_in.write_all(b"output").unwrap();
    drop(stand_in);
    pair.away.importer().body_ended(program, || ());
    until("it is sent", || pair.away.counts().imported == 0);
    // What a later program writes goes the same way.
    let (mut later, child) = ends();
    place(&pair, &child).1.write_all(b".").unwrap();
    later.read_exact(&mut [0]).unwrap();
    assert_eq!(waiting(&parent), 0);
    let drained = pair.drain(program);
    pair.home.exporter().release(program);
    assert_eq!((soon(&drained), rest(&parent).as_str()), (DrainOutcome::Drained, "output"));
}

#[test]
fn a_writer_runs_ahead_of_its_reader_by_a_bounded_amount() {
    let (pair, (mut parent, child)) = (nodes(), ends());
    let (program, mut stand_in) = place(&pair, &child);
    let room = usize::try_from(dvs_sys::socket::buffers(&child).unwrap()[0]).unwrap();
    drop(child);
    stand_in.set_write_timeout(Some(std::time::Duration::from_millis(200))).unwrap();
    let mut written = 0;
    while let Ok(more) = stand_in.write(&[7; 4096]) {
        written += more;
        assert!(written <= 2 * room + (128 << 10), "nothing holds it up");
    }
    drop(stand_in);
    let drained = pair.drain(program);
    pair.away.importer().body_ended(program, || ());
    assert_eq!(parent.read_to_end(&mut Vec::new()).unwrap(), written);
    assert_eq!(soon(&drained), DrainOutcome::Drained);
    nothing_left(&pair);
}

#[test]
fn home_keeps_the_rest_of_an_ended_program_and_ends_the_connection_beyond_that() {
    // The window, a piece that began within it, and `MAX_REST`.
    const MOST: usize = (64 << 10) + MAX_SOCKET_DATA + (16 << 20);
    for (more, kept) in [(0, MOST), (1, 0)] {
        let (pair, (mut parent, child), program) = (nodes(), ends(), Pair::program());
        let carried = pair.home.exporter().export(AWAY, program, vec![inherited(0, child)]);
        let Carried::Socket { stream, .. } = carried.unwrap()[0].what else { panic!("a socket") };
        pair.home.exporter().hold(program);
        let all = vec![7; MOST + more];
        let data = |bytes: &[u8]| SocketNote::Data { bytes: bytes.to_vec(), parcel: None };
        for note in all.chunks(MAX_SOCKET_DATA).map(data).chain([SocketNote::Closed]) {
            pair.home.deliver(AWAY, CarryMessage::Socket { stream, note });
        }
        pair.home.exporter().release(program);
        assert_eq!(parent.read_to_end(&mut Vec::new()).unwrap(), kept);
    }
}

#[test]
fn the_sockets_of_a_node_are_bounded() {
    let limits = dvs_sys::task::limits(std::process::id()).unwrap();
    let files = limits.iter().find(|limit| limit.0 == libc::RLIMIT_NOFILE);
    if files.is_some_and(|&(_, soft, _)| soft < 2 * MAX_SOCKETS as u64) {
        println!("SKIPPED: needs more open files");
        return;
    }
    let (pair, (_parent, child)) = (nodes(), ends());
    let export = || {
        let descriptors = vec![inherited(0, child.try_clone().unwrap())];
        pair.home.exporter().export(AWAY, Pair::program(), descriptors).map(drop)
    };
    (0..MAX_SOCKETS).for_each(|_| export().unwrap());
    assert_eq!(export(), Err(Refusal::TooMany));
}
