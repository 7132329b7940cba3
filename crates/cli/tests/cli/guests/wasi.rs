//! The wasi guest. `tests/foreign/wasi` runs the WASI test suite.

use super::{EXAMPLES, nothing_left_but_the_cache, write};
use crate::world::cluster::Cluster;
use crate::world::{Ran, World, eventually};
use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};

/// A preview 1 command with this body.
pub(super) fn command(body: &str) -> String {
    let import = |name: &str, signature: &str| {
        format!(r#"(import "wasi_snapshot_preview1" "{name}" (func ${name} {signature}))"#)
    };
    let imports = [
        import("proc_exit", "(param i32)"),
        import("environ_get", "(param i32 i32) (result i32)"),
        import("environ_sizes_get", "(param i32 i32) (result i32)"),
        import("fd_write", "(param i32 i32 i32 i32) (result i32)"),
        import("fd_datasync", "(param i32) (result i32)"),
        import("fd_filestat_get", "(param i32 i32) (result i32)"),
        import("path_open", "(param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)"),
    ];
    format!(
        r#"(module {} (memory (export "memory") 1 20000) (data (i32.const 0) "\00\04") (data (i32.const 32) "shared")
            (func $write_environment (param $fd i32)
              (drop (call $environ_sizes_get (i32.const 8) (i32.const 4)))
              (drop (call $environ_get (i32.const 256) (i32.const 1024)))
              (drop (call $fd_write (local.get $fd) (i32.const 0) (i32.const 1) (i32.const 8))))
            (func $print_environment (call $write_environment (i32.const 1)))
            (func (export "_start") {body}))"#,
        imports.concat()
    )
}

fn run(world: &World, options: &[&str], module: &str) -> Ran {
    write(world, "app.wat", module);
    world.run(&[&["--vos", "wasi"], options, &["--", "app.wat"]].concat())
}

#[test]
fn a_module_gets_only_its_own_variables_and_returns_its_status() {
    needs_guests!(Wasi);
    let world = World::new();
    // With a byte order mark, as some editors save it.
    let module = format!(
        "\u{feff}{}",
        command("(call $print_environment) (call $proc_exit (i32.const 200))")
    );
    let ran = run(&world, &["-e", "LD_PRELOAD=none"], &module);
    assert_eq!((ran.code, &*ran.out, &*ran.err), (200, "LD_PRELOAD=none\0", ""));
    let component = r#"(component
        (import "wasi:cli/exit@0.2.0" (instance $exit (export "exit" (func (param "status" (result))))))
        (core func $exit (canon lower (func $exit "exit")))
        (core module $main (import "wasi" "exit" (func $exit (param i32)))
          (func (export "run") (result i32) BODY))
        (core instance $main (instantiate $main (with "wasi" (instance (export "exit" (func $exit))))))
        (func $run (result (result)) (canon lift (core func $main "run")))
        (instance $run (export "run" (func $run)))
        (export "wasi:cli/run@0.2.0" (instance $run)))"#;
    for (body, code) in [("(i32.const 0)", 0), ("(call $exit (i32.const 1)) (i32.const 0)", 1)] {
        let ran = run(&world, &[], &component.replace("BODY", body));
        assert_eq!((ran.code, &*ran.err), (code, ""));
    }
    nothing_left_but_the_cache(&world);
}

#[test]
fn a_module_sees_its_working_directory_and_volumes_only() {
    needs_guests!(Wasi);
    let world = World::new();
    let volume = tempfile::tempdir().unwrap();
    fs::write(volume.path().join("in-volume"), "volume").unwrap();
    write(&world, "here", "here");
    symlink("/etc/passwd", world.work().join("link")).unwrap();
    symlink("/etc", world.work().join("folder")).unwrap();
    let (share, cat) =
        (format!("{}:/data:ro", volume.path().display()), format!("{EXAMPLES}/cat.wat"));
    let cat = |options: &[&str], path| {
        world.run(&[&["--vos", "wasi", "-v", &share], options, &["--", &cat, path]].concat())
    };
    assert_eq!(cat(&[], "here").good(), "here");
    assert_eq!(cat(&[], "in-volume").good(), "volume");
    for path in ["etc/passwd", "../../../etc/passwd", "link", ".dvs/dvs-wasi"] {
        let ran = cat(&[], path);
        assert_eq!((ran.code, &*ran.out, &*ran.err), (1, "", ""), "{path}");
    }
    cat(&["-w", "folder"], "passwd").complains(125, &["/etc is not shared"]);
    nothing_left_but_the_cache(&world);
}

#[test]
fn concurrent_appends_of_instances_all_arrive_and_sync_flags_are_refused() {
    needs_guests!(Wasi);
    let world = World::new();
    // `fdflags` 1 is `append` and 2 is `dsync`; errno 58 is `notsup`.
    let module = command(
        "(local $count i32)
         (if (i32.ne (i32.const 58) (call $path_open (i32.const 3) (i32.const 0) (i32.const 32) (i32.const 6)
           (i32.const 1) (i64.const 66) (i64.const 0) (i32.const 2) (i32.const 16))) (then unreachable))
         (drop (call $path_open (i32.const 3) (i32.const 0) (i32.const 32) (i32.const 6) (i32.const 1)
           (i64.const 66) (i64.const 0) (i32.const 1) (i32.const 16)))
         (call $write_environment (i32.load (i32.const 16)))
         (loop $wait
           (drop (call $fd_filestat_get (i32.load (i32.const 16)) (i32.const 64)))
           (br_if $wait (i32.lt_u (i32.load (i32.const 96)) (i32.const 81))))
         (loop $append
           (call $write_environment (i32.load (i32.const 16)))
           (br_if $append (i32.lt_u (local.tee $count (i32.add (local.get $count) (i32.const 1))) (i32.const 199))))
         (call $proc_exit (call $fd_datasync (i32.load (i32.const 16))))",
    );
    run(&world, &["--nodes", "3", "--instances", "3"], &module).good();
    let shared = fs::read_to_string(world.work().join("shared")).unwrap();
    let count = |rank| shared.matches(&format!("DVS_INSTANCES=3\0DVS_RANK={rank}\0")).count();
    assert_eq!(([0, 1, 2].map(count), shared.len()), ([200; 3], 600 * 27));
    nothing_left_but_the_cache(&world);
}

#[test]
fn nothing_in_a_running_container_can_write_to_the_cache() {
    needs_guests!(Wasi);
    let cluster = Cluster::new("1");
    write(&cluster.0, "app.wat", command("(call $print_environment) (loop $spin (br $spin))"));
    let check = "ls /.dvs/cache/* && ! touch /.dvs/cache/* && ! touch /etc/ld.so.preload && ! ls -l /proc/*/fd | grep socket";
    let health = ["--health-cmd", check, "--health-interval", "200ms"];
    cluster.good(
        &[&["run", "-d", "--name", "it", "--vos", "wasi"][..], &health, &["--", "app.wat"]]
            .concat(),
    );
    eventually("the check passes", || cluster.inspect("it")["health"] == "healthy");
    write(&cluster.0, "later.wat", command(""));
    cluster.good(&["exec", "it", "--", "later.wat"]);
    assert_eq!(fs::read_dir(cluster.0.state_folder().join("cache/wasi-1")).unwrap().count(), 1);
    cluster.good(&["stop", "it"]);
    assert_eq!(cluster.inspect("it")["exit_code"], 143);
    cluster.good(&["rm", "it"]);
    cluster.good(&["node", "stop", "--all"]);
    nothing_left_but_the_cache(&cluster.0);
}

#[test]
fn every_failure_is_one_line() {
    needs_guests!(Wasi);
    let world = World::new();
    let exhaust = "(loop $more (br_if $more (i32.ge_s (memory.grow (i32.const 999)) (i32.const 0)))) unreachable";
    for (module, code, words) in [
        ("", 126, "not a WebAssembly module"),
        ("\0asm\x01\0\0\0\x01\x7f", 126, "broken WebAssembly module"),
        ("(module\r\n(func oops))", 126, ":2:"),
        (r#"(module (import "env" "sql" (func)))"#, 126, "env::sql"),
        (r#"(component (import "x:y/z" (instance (export "f" (func)))))"#, 126, "x:y/z"),
        ("(module)", 126, "_start"),
        (&command("unreachable"), 134, "unreachable"),
        (&command(exhaust), 134, "out of memory"),
    ] {
        run(&world, &[], module).complains(code, &["app.wat: ", words]);
    }
    run(&world, &["--instances", "3"], "(module)").complains(126, &["_start"]);
    world.run(&["--vos", "wasi", "--", "none.wasm"]).complains(127, &["none.wasm: no such module"]);
    nothing_left_but_the_cache(&world);
}

#[test]
fn a_module_above_its_memory_limit_is_one_line() {
    needs_guests!(Wasi);
    needs_cgroups!();
    let world = World::new();
    let fill = "(drop (memory.grow (i32.const 16000))) (memory.fill (i32.const 0) (i32.const 1) (i32.const 1000000000))";
    run(&world, &["-m", "96m"], &command(fill)).complains(137, &["memory", "--memory"]);
    nothing_left_but_the_cache(&world);
}

mod claims {
    use super::*;

    #[test]
    fn instances_share_one_tree_and_one_compilation() {
        needs_guests!(Wasi);
        let world = World::new();
        // Each appends its 27 bytes of variables to a file, and waits until that has those of all three.
        let module = command(
        "(drop (call $path_open (i32.const 3) (i32.const 0) (i32.const 32) (i32.const 6) (i32.const 1)
           (i64.const 66) (i64.const 0) (i32.const 1) (i32.const 16)))
         (call $write_environment (i32.load (i32.const 16)))
         (loop $wait
           (drop (call $fd_filestat_get (i32.load (i32.const 16)) (i32.const 64)))
           (br_if $wait (i32.lt_u (i32.load (i32.const 96)) (i32.const 81))))",
    );
        let entries = || -> Vec<u64> {
            let cache = fs::read_dir(world.state_folder().join("cache/wasi-1")).unwrap();
            cache.map(|entry| entry.unwrap().metadata().unwrap().ino()).collect()
        };
        let ran = run(&world, &["--nodes", "3", "--instances", "3", "--stats"], &module);
        assert!(ran.code == 0 && ran.err.matches(": 1 programs placed").count() == 2, "{ran:?}");
        let shared = fs::read_to_string(world.work().join("shared")).unwrap();
        assert!((0..3).all(|rank| shared.contains(&format!("DVS_RANK={rank}\0"))), "{shared:?}");
        let compiled = entries();
        assert_eq!(compiled.len(), 1);
        run(&world, &[], &module).good();
        assert_eq!(entries(), compiled, "the module was compiled again");
        nothing_left_but_the_cache(&world);
    }
}
