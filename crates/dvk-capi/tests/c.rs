//! The C example and a C program with everything else, built and run as a user would.

#[path = "../../dvk/tests/dvk/common/mod.rs"]
mod common;
#[path = "../../dvk/tests/dvk/common/fuzz.rs"]
mod fuzz;

use common::Cluster;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Where cargo has put the library: beside this test, or one above it.
fn library() -> PathBuf {
    let own = std::env::current_exe().unwrap();
    let mut folders = own.ancestors().skip(1);
    let found = folders.find(|folder| folder.join("libdvk.so").exists());
    found.expect("cargo has built libdvk.so").to_owned()
}

/// Installs the library below a folder, and builds a program by what pkg-config says of it.
fn build(source: &str, folder: &Path) -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let prefix = folder.join("prefix");
    if !prefix.exists() {
        let installed = Command::new(here.join("install")).arg(&prefix).arg(library()).status();
        assert!(installed.unwrap().success(), "install");
    }
    let flags = Command::new("pkg-config")
        .args(["--cflags", "--libs", concat!("dvk = ", env!("CARGO_PKG_VERSION"))])
        .env("PKG_CONFIG_PATH", prefix.join("lib/pkgconfig"))
        .output()
        .expect("pkg-config");
    assert!(flags.status.success(), "{}", String::from_utf8_lossy(&flags.stderr));
    let program = folder.join(source.trim_end_matches(".c"));
    let built = Command::new("cc")
        .args(["-std=c99", "-Wall", "-Wextra", "-Werror", "-pedantic", "-o"])
        .arg(&program)
        .arg(here.join("examples").join(source))
        // As DT_RPATH, which counts before cargo's LD_LIBRARY_PATH, where an older library may be.
        .arg(format!("-Wl,--disable-new-dtags,-rpath,{}", prefix.join("lib").display()))
        .args(String::from_utf8(flags.stdout).unwrap().split_whitespace())
        .status()
        .expect("a C compiler");
    assert!(built.success(), "{source} does not compile");
    program
}

#[test]
fn two_clients_on_two_nodes_share_a_counter() {
    let cluster = Cluster::new(2);
    let program = build("counter.c", cluster.folder.path());
    common::share_a_counter(&cluster, &program);
}

/// The two examples together: clients of the first notice nothing of the second's moves.
#[test]
fn a_counter_moves_between_two_processes_while_it_is_used() {
    let cluster = Cluster::new(2);
    let folder = cluster.folder.path();
    let (counter, moving) = (build("counter.c", folder), build("moving.c", folder));
    let start = |program: &Path, node: usize, arguments: &[&str]| {
        let socket = folder.join(format!("attach{node}"));
        if !socket.exists() {
            cluster.dc(node).listen(&socket, 0o600).unwrap();
        }
        let mut command = Command::new(program);
        common::Ended(command.arg(socket).args(arguments).stdout(Stdio::piped()).spawn().unwrap())
    };
    let mut servers =
        [start(&moving, 0, &["left", "right"]), start(&moving, 1, &["right", "left", "first"])];
    let clients = [0, 1].map(|node| start(&counter, node, &["add", "1000"]));
    let last = clients.map(|mut client| {
        let mut output = String::new();
        client.0.stdout.take().unwrap().read_to_string(&mut output).unwrap();
        assert!(client.0.wait().unwrap().success());
        output.trim().parse::<u64>().unwrap()
    });
    assert_eq!(last.into_iter().max(), Some(2000));
    for (server, first) in servers.iter_mut().zip(["200\n", "100\n"]) {
        let mut line = String::new();
        BufReader::new(server.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, first, "what it counted when it went on for the first time");
    }
}

#[test]
fn every_function_works_from_c_and_says_what_is_wrong() {
    runs_to_its_end("tour.c");
}

#[test]
fn a_server_may_fork_be_stopped_and_have_no_descriptors() {
    runs_to_its_end("mishaps.c");
}

fn runs_to_its_end(source: &str) {
    let cluster = Cluster::new(1);
    let program = build(source, cluster.folder.path());
    let socket = cluster.folder.path().join("attach");
    cluster.dc(0).listen(&socket, 0o600).unwrap();
    let output = Command::new(program).arg(&socket).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}: {text}", output.status);
    assert_eq!(String::from_utf8_lossy(&output.stdout), "done\n");
}

/// Any calls with any arguments, as `fuzz.c` says; see `common/fuzz.rs` for the search.
#[test]
fn no_call_from_c_breaks_the_library() {
    let cluster = Cluster::new(1);
    let program = build("fuzz.c", cluster.folder.path());
    let socket = cluster.folder.path().join("attach");
    cluster.dc(0).listen(&socket, 0o600).unwrap();
    let mut command = Command::new(program);
    command.arg(&socket).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut input = child.stdin.take().unwrap();
    let mut output = BufReader::new(child.stdout.take().unwrap());
    let [open, address, post, receive, reply] = [1, 2, 4, 8, 9].map(|what| [what, 0, 0, 0, 5, 0]);
    let call = [7, 0, 0, 0, 5, 0];
    let [share, place, grant, copy] = [10, 11, 12, 15].map(|what| [what, 0, 0, 0, 3, 9]);
    let [permit, forget, end] = [20, 21, 22].map(|what| [what, 0, 0, 0, 1, 0]);
    let [primary, backup] = [0, 1].map(|role| [23, role, 0, 0, role, 0]);
    let (close, promoted) = ([17, 0, 0, 0, 0, 0], [8, 1, 0, 0, 0, 1]);
    let [new, cover, cancel, free] = [24, 25, 26, 27].map(|what| [what, 0, 0, 0, 0, 0]);
    let [join, write, shut] = [28, 31, 33].map(|what| [what, 0, 0, 0, 5, 0]);
    let [read, patience, hang_up] = [30, 32, 34].map(|what| [what, 1, 2, 0, 9, 0]);
    let [movable, leave, welcome, withdraw] = [35, 36, 37, 39].map(|what| [what, 0, 1, 0, 5, 0]);
    let (arrive, accept, attach) = ([38, 1, 1, 0, 9, 0], [29, 1, 1, 0, 0, 0], [40, 48, 4, 1, 1, 0]);
    let good = [
        [join, patience, write, shut, read, read, hang_up, write].concat(),
        [welcome, movable, address, leave, arrive, accept, withdraw, attach].concat(),
        [open, address, post, receive, reply, call, receive].concat(),
        [open, address, share, place, grant, copy].concat(),
        [open, address, permit, post, forget, end, post].concat(),
        [primary, backup, close, promoted].concat(),
        [open, address, new, cover, cancel, free, call, receive].concat(),
    ];
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/corpus/calls");
    fuzz::search(&corpus, &good, 600, |script, seen| {
        let length = u16::try_from(script.len()).unwrap().to_le_bytes();
        input.write_all(&[&length, script].concat()).expect("it reads its input");
        let mut line = String::new();
        output.read_line(&mut line).unwrap();
        assert!(line.ends_with('\n'), "it ended after {line:?}");
        assert!(!line.contains(":-14 "), "a panic of the library: {line}");
        line.split(' ').for_each(|result| seen.note(result));
    });
    drop(input);
    assert!(child.wait().unwrap().success());
}
