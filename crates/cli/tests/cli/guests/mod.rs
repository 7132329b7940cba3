//! The guest systems: what all have in common, and each one's own promises.

use crate::world::cluster::Cluster;
use crate::world::{World, eventually, finish};
use dvs_api::guest::Vos;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Skips a test if this host lacks one of the guests.
macro_rules! needs_guests {
    ($($vos:ident),*) => {
        needs_containers!();
        if let Some(missing) = $crate::guests::missing(&[$(dvs_api::guest::Vos::$vos),*]) {
            return println!("SKIPPED: {missing}");
        }
    };
}

mod instances;
mod native;
mod uml;
mod wasi;

const DVS: &str = env!("CARGO_BIN_EXE_dvs");
const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/guests");

fn missing(guests: &[Vos]) -> Option<String> {
    guests.iter().find_map(|vos| match vos {
        Vos::Wasi if !Path::new(DVS).with_file_name("dvs-wasi").exists() => {
            Some("cargo build -p dvs-wasi".into())
        }
        Vos::Wasi => None,
        _ => dvs_runtime::guest::missing(*vos),
    })
}

/// Links a native guest statically, with the SDK that was built for `dvs`.
fn build_native(source: &Path, world: &World) -> PathBuf {
    let libraries = Path::new(DVS).with_file_name("deps");
    let is_sdk = |path: &PathBuf| {
        path.file_name().unwrap().to_string_lossy().starts_with("libdvs_native-")
            && path.extension().unwrap() == "rlib"
    };
    let all = fs::read_dir(&libraries).unwrap().map(|entry| entry.unwrap().path());
    let sdk =
        all.filter(is_sdk).max_by_key(|path| path.metadata().unwrap().modified().unwrap()).unwrap();
    let program = world.work().join(source.file_stem().unwrap());
    let mut rustc = Command::new(Path::new(env!("CARGO")).with_file_name("rustc"));
    rustc
        .args(["--edition=2024", "-Ctarget-feature=+crt-static", "-Cstrip=symbols", "-L"])
        .arg(libraries);
    rustc.arg(format!("--extern=dvs_native={}", sdk.display())).arg(source).arg("-o").arg(&program);
    let built = finish(rustc);
    assert_eq!(built.code, 0, "{built:?}");
    program
}

fn write(world: &World, name: &str, content: impl AsRef<[u8]>) {
    fs::write(world.work().join(name), content).unwrap();
}

/// Checks that nothing is left but the module cache, which is meant to stay.
fn nothing_left_but_the_cache(world: &World) {
    let _ = fs::remove_dir_all(world.state_folder().join("cache"));
    world.nothing_left();
}

/// The node of each process of a container whose command contains a text.
fn nodes_of(cluster: &Cluster, container: &str, text: &str) -> Vec<String> {
    let processes = cluster.0.output(&["ps", container, "--json"]).json();
    let wanted = processes
        .as_array()
        .unwrap()
        .iter()
        .filter(|it| it["command"].as_str().unwrap().starts_with(text));
    let mut nodes: Vec<String> = wanted.map(|it| it["node"].as_str().unwrap().into()).collect();
    nodes.sort();
    nodes
}

/// Sends a request to a container's only published port, and reads until the end.
fn exchange(cluster: &Cluster, container: &str, request: &[u8]) -> std::io::Result<Vec<u8>> {
    let published = cluster.good(&["port", container]);
    exchange_at(published.split_whitespace().last().unwrap(), request)
}

fn exchange_at(address: &str, request: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(crate::world::LIMIT))?;
    stream.write_all(request)?;
    stream.shutdown(std::net::Shutdown::Write)?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).map(|_| answer)
}

/// Bytes in which a lost, doubled or reordered block shows.
fn pattern(length: u32) -> Vec<u8> {
    (0..length / 4).flat_map(u32::to_le_bytes).collect()
}

#[test]
fn an_option_that_a_guest_cannot_honour_is_refused_by_name() {
    let world = World::new();
    for (line, flag) in [
        ("--disk d:8m", "--disk"),
        ("--kernel /bin/true", "--kernel"),
        ("--instances 0", "--instances"),
        ("--instances 2 -t", "--tty"),
        ("--instances 2 --tmpfs /.dvs/x", "/.dvs/x"),
        ("--vos dos", "--vos"),
        ("--vos wasi --image /usr", "--image"),
        ("--vos wasi --layer /usr", "--layer"),
        ("--vos wasi --home rw", "--home"),
        ("--vos wasi -v .:/usr/lib", "/usr/lib"),
        ("--vos wasi -v .:/etc", "/etc"),
        ("--vos native --view dc", "--view dc"),
        ("--vos native --nodes 1:2", "--nodes MIN:MAX"),
        ("--vos native --shm-size 1m", "--shm-size"),
        ("--vos uml --network host", "--network host"),
        ("--vos uml -u 1", "--user"),
        ("--vos uml --cap-drop ALL", "--cap-drop"),
        ("--vos uml --ulimit nofile=99", "--ulimit"),
        ("--vos uml -m 20m", "--memory"),
        ("--vos uml --kernel none", "--kernel none"),
        ("--vos uml --disk d", "NAME:SIZE"),
        ("--vos uml --disk ../d:8m", "disk name"),
        ("--vos uml --disk d:1k", "1m"),
        ("--vos uml --disk d:8m --disk d:9m", "twice"),
        ("--vos uml --disk d:8m --instances 2", "--instances"),
    ] {
        world
            .run(&line.split(' ').chain(["--", "true"]).collect::<Vec<_>>())
            .complains(125, &[flag]);
    }
    world.run(&["--vos", "wasi"]).complains(125, &["no program"]);
    world.nothing_left();
}

#[test]
fn a_missing_runner_is_named_by_doctor_and_by_run() {
    needs_containers!();
    if dvs_runtime::guest::missing(Vos::Wasi).is_none() {
        return println!("SKIPPED: dvs-wasi is installed on this host");
    }
    let world = World::new();
    let alone = tempfile::tempdir_in(Path::new(DVS).parent().unwrap()).unwrap();
    fs::hard_link(DVS, alone.path().join("dvs")).unwrap();
    let output = |words: &[&str]| {
        let (model, mut command) = (world.dvs(words), Command::new(alone.path().join("dvs")));
        command.args(words).current_dir(world.work());
        command.envs(model.get_envs().filter_map(|(name, value)| Some((name, value?))));
        finish(command)
    };
    let report = output(&["doctor"]).out;
    assert!(
        report.lines().any(|it| it.starts_with("--  wasi guest") && it.contains("cargo install")),
        "{report}"
    );
    output(&["run", "--vos", "wasi", "--", "app.wasm"])
        .complains(125, &["dvs-wasi", "cargo install"]);
    world.nothing_left();
}

#[test]
fn a_compose_file_chooses_guests_that_restart_and_are_listed() {
    needs_guests!(Wasi, Uml);
    let cluster = Cluster::new("1");
    write(
        &cluster.0,
        "fail.wat",
        wasi::command("(call $print_environment) (call $proc_exit (i32.const 3))"),
    );
    write(
        &cluster.0,
        "compose.yaml",
        r#"
name: mix
services:
  module: {vos: wasi, instances: 1, command: fail.wat, environment: [A=1], restart: "on-failure:1"}
  kernel: {vos: uml, disks: ["data:8m"], command: "blockdev --getsize64 /dev/ubda", environment: [PATH=/usr/sbin]}
"#,
    );
    cluster.good(&["up", "-d"]);
    eventually("both have ended", || cluster.good(&["ls", "-q"]).is_empty());
    let table = cluster.good(&["ls", "-a"]);
    assert!(table.contains(" wasi ") && table.contains(" uml "), "{table}");
    let module = cluster.inspect("mix-module");
    assert_eq!(
        (&module["vos"], &module["exit_code"], &module["restarts"]),
        (&"wasi".into(), &3.into(), &1.into())
    );
    assert_eq!(
        cluster.good(&["logs", "mix-module"]).matches("A=1\0DVS_RANK=0\0DVS_INSTANCES=1\0").count(),
        2
    );
    assert_eq!(cluster.good(&["logs", "mix-kernel"]), "8388608\n");
    // The copy runs a Linux tool, whatever the guest.
    assert!(cluster.good(&["cp", "mix-module:/etc/hostname", "-"]).contains("mix-module"));
    cluster.good(&["down"]);
    cluster.good(&["volume", "rm", "data"]);
    cluster.good(&["node", "stop", "--all"]);
    nothing_left_but_the_cache(&cluster.0);
}

#[test]
fn the_example_runs_all_four_guests_at_once() {
    needs_guests!(Wasi, Uml);
    needs_cgroups!();
    let world = World::new();
    let mut example = Command::new(format!("{EXAMPLES}/run"));
    example.env("WEB", build_native(&Path::new(EXAMPLES).join("web.rs"), &world));
    // The example checks every step itself, and may take longer than one command.
    let ran = example.env("DVS", DVS).envs(crate::world::without_toolchains()).output().unwrap();
    let out = String::from_utf8_lossy(&ran.stdout);
    assert!(ran.status.success() && out.contains("wasi found 664579 primes"), "{ran:?}");
    assert!(out.ends_with("linux is killed; still working: native\n"), "{out}");
    world.nothing_left();
}

#[test]
fn an_ordinary_user_runs_every_guest_and_keeps_data_on_ext4() {
    needs_guests!(Wasi, Uml);
    if dvs_sys::process::effective_ids().0 != 0 {
        return println!("SKIPPED: every other test runs as an ordinary user here already");
    }
    let world = World::new();
    build_native(native::PROBE.as_ref(), &world);
    fs::copy(format!("{EXAMPLES}/cat.wat"), world.work().join("cat.wat")).unwrap();
    write(&world, "rootless.sh", include_str!("rootless.sh"));
    // The user gets the folders, the binaries and a /dev/fuse in a private mount namespace.
    let script = r#"chown -R 1234:1234 .. && mount -t tmpfs -o mode=755,dev none /mnt &&
        mknod -m 666 /mnt/fuse c 10 229 && mount --bind /mnt/fuse /dev/fuse &&
        touch /mnt/dvs /mnt/dvs-wasi && mount --bind "$0" /mnt/dvs && mount --bind "$0-wasi" /mnt/dvs-wasi &&
        HOME=$PWD PATH=/mnt:/usr/bin:/usr/sbin exec setpriv --reuid 1234 --regid 1234 --clear-groups sh rootless.sh"#;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script, DVS]).current_dir(world.work());
    command.env("DVS_RUN_DIR", world.run_folder()).env("DVS_STATE_DIR", world.state_folder());
    let ran = command.stdin(std::process::Stdio::null()).output().unwrap();
    let expected = "text\ntext\nok\nformatted\ntext\n";
    assert_eq!(
        (ran.status.code(), &*String::from_utf8_lossy(&ran.stdout)),
        (Some(0), expected),
        "{ran:?}"
    );
    nothing_left_but_the_cache(&world);
}

#[test]
fn services_run_other_guests_on_a_node_outside_a_cluster() {
    needs_python!();
    needs_guests!(Wasi, Uml);
    let cluster = Cluster::new("1");
    let dvs = |line: &str| cluster.good(&Vec::from_iter(line.split(' ')));
    write(&cluster.0, "echo.py", include_str!("echo.py"));
    write(&cluster.0, "env.wat", wasi::command("(call $print_environment)"));
    dvs("service create -d --name module --vos wasi -- env.wat");
    eventually("it has run twice", || {
        dvs("service logs module").matches("DVS_SERVICE=module").count() > 1
    });
    dvs("service rm module");

    let address = std::net::TcpListener::bind("127.0.0.43:0").unwrap().local_addr().unwrap();
    dvs(&format!("service create --name kernel --vos uml -p {address}:7 -- python3 -u echo.py"));
    assert!(exchange_at(&address.to_string(), &pattern(1 << 20)).unwrap() == pattern(1 << 20));
    let replicas = dvs("ls -q");
    dvs("node restart --all");
    eventually("it serves again", || {
        exchange_at(&address.to_string(), b"ping").is_ok_and(|it| it == b"ping")
    });
    assert_eq!(dvs("ls -q"), replicas);
    dvs("node stop --all --force");
    dvs("node start");
    eventually("it is replaced", || {
        exchange_at(&address.to_string(), b"ping").is_ok_and(|it| it == b"ping")
    });
    dvs("service rm kernel");
    eventually("the stored list is gone", || {
        !cluster.0.state_folder().join("services-1-n1").exists()
    });
    dvs("node stop --all");
    fs::remove_file(cluster.0.state_folder().join("keys-n1")).unwrap();
    nothing_left_but_the_cache(&cluster.0);
}
