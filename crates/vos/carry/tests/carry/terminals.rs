//! Terminals as standard output of a placed program.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::support::*;
use dvs_carry::memory::Delivery;
use dvs_carry::{DrainOutcome, TerminalHost};
use dvs_sys::pipe;
use dvs_sys::terminal::{self, WindowSize};

fn terminal() -> (OwnedFd, OwnedFd) {
    terminal::open_pair(Path::new(terminal::PTMX)).unwrap()
}

/// Reads a master until a word has been seen.
fn read_until(master: &OwnedFd, word: &str) -> String {
    let (sender, receiver) = std::sync::mpsc::channel();
    let (master, wanted) = (master.try_clone().unwrap(), word.to_owned());
    std::thread::spawn(move || {
        let mut seen = String::new();
        let mut buffer = [0; 4096];
        while !seen.contains(&wanted) {
            match dvs_sys::pipe::read(&master, &mut buffer) {
                Ok(count) if count > 0 => seen.push_str(&String::from_utf8_lossy(&buffer[..count])),
                _ => break,
            }
        }
        let _ = sender.send(seen);
    });
    soon(&receiver)
}

#[test]
fn a_program_sees_a_terminal_and_home_processes_its_output() {
    let pair = Pair::new(Delivery::Threaded);
    let (master, slave) = terminal();
    let size = WindowSize { rows: 33, columns: 99, width: 0, height: 0 };
    terminal::set_window_size(&slave, size).unwrap();
    let program = Pair::program();
    let descriptors =
        vec![inherited(1, slave.try_clone().unwrap()), inherited(2, slave.try_clone().unwrap())];
    let locals = pair.carry(program, descriptors).unwrap();
    let script = "[ -t 1 ] && [ -t 2 ] && echo terminal; stty size <&1; echo error >&2; echo end";
    let mut body = spawn(script, locals);
    assert_eq!(wait(&mut body), 0);
    assert_eq!(pair.end(program), DrainOutcome::Drained);
    assert_eq!(read_until(&master, "end\r\n"), "terminal\r\n33 99\r\nerror\r\nend\r\n");
}

#[test]
fn much_output_arrives_whole() {
    let pair = Pair::new(Delivery::Threaded);
    let (master, slave) = terminal();
    let program = Pair::program();
    let locals = pair.carry(program, vec![inherited(1, slave)]).unwrap();
    let mut body = spawn("seq 30000; echo finished", locals);
    let seen = read_until(&master, "finished\r\n");
    let expected: String = (1..=30_000).map(|n| format!("{n}\r\n")).collect();
    assert_eq!(seen, expected + "finished\r\n");
    assert_eq!(wait(&mut body), 0);
    assert_eq!(pair.end(program), DrainOutcome::Drained);
}

#[test]
fn a_child_that_stays_does_not_hold_the_drain() {
    let pair = Pair::new(Delivery::Threaded);
    let (master, slave) = terminal();
    let (input_read, input_write) = pipe();
    let program = Pair::program();
    let write_only = dvs_sys::pipe::reopen(&slave, libc::O_WRONLY).unwrap();
    let descriptors = vec![inherited(0, input_read), inherited(1, write_only)];
    let locals = pair.carry(program, descriptors).unwrap();
    let mut body = spawn("exec 3<&0; (read x <&3; echo late) & echo early; exit 0", locals);
    assert_eq!(wait(&mut body), 0);
    assert_eq!(pair.end(program), DrainOutcome::Drained);
    assert_eq!(read_until(&master, "early\r\n"), "early\r\n");
    dvs_sys::pipe::write(&input_write, b"go\n").unwrap();
    assert_eq!(read_until(&master, "late\r\n"), "late\r\n");
}

#[test]
fn a_new_size_is_told() {
    let pair = Pair::new(Delivery::Threaded);
    let (master, slave) = terminal();
    let program = Pair::program();
    let locals = pair.carry(program, vec![inherited(1, slave)]).unwrap();
    let dvs_carry::Local::Fd(stand_in) = &locals[0].what else { unreachable!() };
    let size = WindowSize { rows: 11, columns: 22, width: 0, height: 0 };
    terminal::set_window_size(&master, size).unwrap();
    pair.home.exporter().terminal_changed(program);
    until("the stand-in has it", || terminal::window_size(stand_in).unwrap() == size);
}

#[test]
fn a_terminal_that_hangs_up_ends_the_stand_in() {
    let pair = Pair::new(Delivery::Threaded);
    let (master, slave) = terminal();
    let program = Pair::program();
    let locals = pair.carry(program, vec![inherited(1, slave)]).unwrap();
    drop(master);
    let mut body = spawn("while echo x 2>/dev/null; do :; done; exit 6", locals);
    assert_eq!(wait(&mut body), 6);
    assert_eq!(pair.end(program), DrainOutcome::Drained);
}

/// Programs elsewhere wait for so many bytes.
struct Waiting(AtomicU32);

impl TerminalHost for Waiting {
    fn wanted(&self, _device: u64) -> u32 {
        self.0.load(Ordering::SeqCst)
    }
}

#[test]
fn input_that_a_program_leaves_unread_is_reported() {
    let pair = Pair::new(Delivery::Threaded);
    pair.away.watch_terminals(Arc::new(Waiting(AtomicU32::new(4096))));
    let (master, slave) = terminal();
    let program = Pair::program();
    let locals = pair.carry(program, vec![inherited(0, slave.try_clone().unwrap())]).unwrap();
    let dvs_carry::Local::Fd(stand_in) = &locals[0].what else { unreachable!() };
    pipe::write(&master, b"one\n").unwrap();
    until("the input has arrived", || terminal::has_input(stand_in).unwrap());
    drop(locals);
    assert_eq!(pair.end(program), DrainOutcome::Drained);
    assert!(read_until(&master, "again\r\n").contains("without reading 4 typed bytes"));
}

#[test]
fn what_is_typed_goes_to_who_waits_for_it_and_no_further() {
    let pair = Pair::new(Delivery::Threaded);
    let waiting = Arc::new(Waiting(AtomicU32::new(0)));
    pair.away.watch_terminals(Arc::clone(&waiting) as Arc<dyn TerminalHost>);
    let (master, slave) = terminal();
    let program = Pair::program();
    let locals = pair.carry(program, vec![inherited(0, slave.try_clone().unwrap())]).unwrap();
    let dvs_carry::Local::Fd(stand_in) = &locals[0].what else { unreachable!() };
    assert_eq!(terminal::attributes(stand_in).unwrap(), terminal::attributes(&slave).unwrap());
    let flags = dvs_sys::descriptor::status_flags(std::os::fd::AsFd::as_fd(stand_in)).unwrap();
    assert_eq!(flags & libc::O_CLOEXEC, 0, "it would be lost for the program's children");
    pipe::write(&master, b"wrong\x15one\ntwo\n").unwrap();
    std::thread::sleep(std::time::Duration::from_millis(20));
    assert!(!terminal::has_input(stand_in).unwrap(), "nobody waits");
    // As a shell reads: byte by byte.
    waiting.0.store(1, Ordering::SeqCst);
    let mut line = Vec::new();
    while line.last() != Some(&b'\n') {
        let mut byte = [0];
        pipe::read(stand_in, &mut byte).unwrap();
        line.push(byte[0]);
        if line.len() == 3 {
            waiting.0.store(4096, Ordering::SeqCst);
        }
    }
    waiting.0.store(0, Ordering::SeqCst);
    assert_eq!(line, b"one\n");
    let mut left = [0; 100];
    let mut rest = Vec::new();
    // Here, there, or on its way.
    until("the rest is found", || {
        for from in [stand_in, &slave] {
            if terminal::has_input(from).unwrap() {
                let count = pipe::read(from, &mut left).unwrap();
                rest.extend_from_slice(&left[..count]);
            }
        }
        !rest.is_empty()
    });
    assert_eq!(rest, b"two\n", "for whoever comes next");
    waiting.0.store(4096, Ordering::SeqCst);
    pipe::write(&master, b"\x04").unwrap();
    assert_eq!(pipe::read(stand_in, &mut left).unwrap(), 0, "the end");
    pipe::write(&master, b"more\n").unwrap();
    assert_eq!(pipe::read(stand_in, &mut left).unwrap(), 5, "which a terminal has often");
}

#[test]
fn attributes_are_those_of_the_real_terminal_on_both_sides() {
    let pair = Pair::new(Delivery::Inline);
    let (_master, slave) = terminal();
    let program = Pair::program();
    let locals = pair.carry(program, vec![inherited(0, slave.try_clone().unwrap())]).unwrap();
    let dvs_carry::Local::Fd(stand_in) = &locals[0].what else { unreachable!() };
    let device = dvs_sys::stat::fstat(stand_in).unwrap().rdev;
    assert!(pair.away.is_stand_in(device) && !pair.home.is_stand_in(device));
    let before = terminal::attributes(&slave).unwrap();
    let raw = terminal::raw(&before);
    let set = |to: &terminal::Attributes| {
        let attributes = dvs_carry::TerminalAttributes {
            input: to.input,
            output: to.output,
            control: to.control,
            local: to.local,
            line: to.line,
            characters: to.characters,
        };
        pair.away.set_terminal(device, attributes, false)
    };
    assert_eq!(set(&raw), Some(Ok(())));
    for terminal in [stand_in, &slave] {
        assert_eq!(terminal::attributes(terminal).unwrap(), raw);
    }
    terminal::set_attributes(&slave, &before).unwrap();
    pair.home.exporter().terminal_changed(program);
    assert_eq!(terminal::attributes(stand_in).unwrap(), before);
    assert_eq!(pair.home.set_terminal(device, Default::default(), false), None);
}

#[test]
fn a_question_that_comes_too_early_is_answered() {
    use dvs_carry::CarryMessage::{TerminalTyped, TerminalWanted};
    let (sender, answers) = std::sync::mpsc::channel();
    struct Port(std::sync::Mutex<std::sync::mpsc::Sender<dvs_carry::CarryMessage>>);
    impl dvs_carry::CarryTransport for Port {
        fn post(
            &self,
            _to: u16,
            message: dvs_carry::CarryMessage,
        ) -> Result<(), dvs_carry::NodeGone> {
            self.0.lock().unwrap().send(message).map_err(|_| dvs_carry::NodeGone(HOME))
        }
    }
    let port = Arc::new(Port(std::sync::Mutex::new(sender)));
    let config = dvs_carry::CarrierConfig::new(9);
    let away = dvs_carry::Carrier::start(config, port, Arc::new(dvs_carry::NoAttacher)).unwrap();
    let stream = dvs_carry::StreamId(7);
    away.deliver(HOME, TerminalTyped { stream, relayed: true });
    assert_eq!(soon(&answers), TerminalWanted { stream, wanted: 0, relayed: true });
}
