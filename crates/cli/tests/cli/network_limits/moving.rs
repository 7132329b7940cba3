//! Connections move between the daemons of a real container; this process is the helper that has the moving end.

use super::{spawn, with_scripts};
use crate::world::{LIMIT, World, eventually, process_with, read_until, wait};
use dvs_api::client::Client;
use dvs_api::protocol::{MoveStep, Request, Response};
use dvs_sys::{process, repair, task};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;

/// From every node to every other one, and back to the first.
const TOUR: [u16; 6] = [2, 1, 3, 2, 3, 1];
/// Bytes that are written before each move, and read after it.
const PIECE: usize = 100_000;

/// The folders of daemons below this one.
fn daemons(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let below = entries.filter(|entry| entry.path().is_dir()).map(|entry| entry.path());
    let of = |it: PathBuf| if Client::connect(&it).is_ok() { vec![it] } else { daemons(&it) };
    below.flat_map(of).collect()
}

/// The daemons, by their numbers.
struct Helper(Vec<Client>);

impl Helper {
    fn new(world: &World) -> Helper {
        let folders = daemons(&world.run_folder());
        let mut all: Vec<_> = folders.iter().map(|it| Client::connect(it).unwrap()).collect();
        all.sort_by_key(|client| client.node().unwrap().id);
        assert_eq!(all.len(), 3, "{folders:?}");
        Helper(all)
    }

    fn ask(
        &self,
        node: u16,
        step: MoveStep,
        socket: Option<&TcpStream>,
    ) -> Result<(Response, Vec<OwnedFd>), String> {
        let client = &self.0[usize::from(node) - 1];
        client
            .send(&Request::Move("web".into(), step), socket.map(AsFd::as_fd).as_slice())
            .unwrap();
        client.receive().map_err(|failure| failure.message)
    }

    /// The same end, on another node; or, if the move is cancelled at the last moment, where it was.
    fn moved(&self, old: TcpStream, (from, to): (u16, u16), cancel: bool) -> TcpStream {
        let begun = self.ask(from, MoveStep::Begin(to), Some(&old));
        let Ok((Response::Moving(step), _)) = begun else { panic!("{begun:?}") };
        let new = self.ask(to, MoveStep::Hold(step, libc::AF_INET), None).unwrap().1.remove(0);
        self.ask(from, MoveStep::Redirect(step), Some(&old)).unwrap();
        let image = repair::dump(&old).unwrap();
        if cancel {
            repair::resume(&old).unwrap();
            self.ask(from, MoveStep::Cancel(step), Some(&old)).unwrap();
            return old;
        }
        drop(old);
        let new = TcpStream::from(new);
        repair::restore(&new, &image).unwrap();
        self.ask(to, MoveStep::Release(step), Some(&new)).unwrap();
        new
    }

    /// Takes an end of node 1 on tours while what it has written is echoed, then ends the connection.
    fn tour(&self, mut end: TcpStream) {
        let mut at = 1;
        for (round, to) in TOUR.into_iter().cycle().take(62).enumerate() {
            let piece: Vec<u8> = (0..PIECE).map(|it| ((it + round) % 251) as u8).collect();
            end.set_write_timeout(Some(LIMIT)).unwrap();
            end.write_all(&piece).unwrap();
            if round % 7 == 3 {
                end = self.moved(end, (at, to), true);
            }
            (end, at) = (self.moved(end, (at, to), false), to);
            let mut echo = vec![0; PIECE];
            end.set_read_timeout(Some(LIMIT)).unwrap();
            end.read_exact(&mut echo).unwrap();
            assert!(echo == piece, "round {round}");
        }
        end.shutdown(Shutdown::Write).unwrap();
        assert_eq!(end.read(&mut [0]).unwrap(), 0);
    }
}

#[test]
fn neither_a_program_nor_a_client_outside_notices_that_the_other_end_moves() {
    let Some(world) = with_scripts() else { return };
    let name = world.work().display().to_string();
    let options = ["run", "--name", "web", "--nodes=3", "--place=home", "-p127.0.0.1::80", "--"];
    let mut command =
        world.dvs(&[&options[..], &["/usr/bin/python3", "moving.py", &name]].concat());
    command.stdin(Stdio::piped());
    let mut child = spawn(command);
    let mut take = || {
        let told = read_until(child.stdout.as_mut().unwrap(), "\n");
        let pid = process_with(&format!("{name}/program"));
        let program = process::pidfd_open(pid.unwrap().cast_unsigned()).unwrap();
        let end = task::duplicate_descriptor(&program, told.trim().parse().unwrap()).unwrap();
        child.stdin.as_ref().unwrap().write_all(b"\n").unwrap();
        eventually("it has closed it", || {
            std::fs::remove_file(world.work().join("closed")).is_ok()
        });
        TcpStream::from(end)
    };
    let end = take();
    let helper = Helper::new(&world);
    assert!(helper.ask(1, MoveStep::Begin(9), Some(&end)).unwrap_err().contains("node 9"));
    assert!(helper.ask(1, MoveStep::Begin(2), None).is_err(), "there is no socket");
    helper.tour(end);
    let client = TcpStream::connect(world.output(&["port", "web", "80"]).good().trim()).unwrap();
    let echo = std::thread::spawn(move || std::io::copy(&mut &client, &mut &client).unwrap());
    helper.tour(take());
    assert_eq!(echo.join().unwrap(), 62 * PIECE as u64);
    drop((helper, child.stdin.take()));
    wait(child).good();
    world.nothing_left();
}
