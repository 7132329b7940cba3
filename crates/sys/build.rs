//! Builds the binaries that this crate embeds: the ghost, the reaper and the XSAVE library for User-Mode Linux.

use std::path::PathBuf;
use std::process::{Command, Output};

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let target = ["ARCH", "OS"]
        .map(|it| std::env::var(format!("CARGO_CFG_TARGET_{it}")).unwrap_or_default());
    if target != ["x86_64", "linux"] {
        // All other crates of DVS depend on this one, so Cargo reports no further error.
        return println!("cargo::error=DVS runs only on x86-64 Linux, not on {}", target.join(" "));
    }
    compile_program("ghost");
    compile_program("reaper");
    // Without LTO, the library would import the unwinder of `core`.
    let library =
        ["--crate-type=cdylib", "-Clto", "-Ctarget-feature=-crt-static", "-Clink-arg=-Wl,-z,now"];
    assert_built("xstate", &compile("xstate", &library));
}

fn compile_program(name: &str) {
    let program = [
        "--crate-type=bin",
        "-Crelocation-model=static",
        "-Clink-arg=-static",
        "-Clink-arg=-no-pie",
        "-Clink-arg=-Wl,-z,noseparate-code,-z,norelro,-z,max-page-size=4096",
    ];
    // One segment instead of two, where the linker knows how: each costs a mapping whenever a ghost begins.
    let mut built = compile(name, &[&program[..], &["-Clink-arg=-Wl,--no-rosegment"]].concat());
    if !built.status.success() {
        built = compile(name, &program);
    }
    assert_built(name, &built);
}

fn compile(name: &str, options: &[&str]) -> Output {
    let source = format!("{name}/{name}.rs");
    println!("cargo:rerun-if-changed={name}");
    let out = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets OUT_DIR")).join(name);
    Command::new(std::env::var_os("RUSTC").expect("cargo sets RUSTC"))
        .args(["--edition", "2024", "--crate-name", name, "--target"])
        .arg(std::env::var("TARGET").expect("cargo sets TARGET"))
        .args(["-C", "panic=abort", "-C", "opt-level=s"])
        .args(["-C", "strip=symbols", "-C", "force-unwind-tables=no"])
        .args(["-C", "link-arg=-nostdlib", "-C", "link-arg=-nostartfiles"])
        .arg("-Clink-arg=-Wl,--build-id=none")
        .args(options)
        .arg("-o")
        .arg(&out)
        .arg(&source)
        .output()
        .expect("start the Rust compiler")
}

fn assert_built(name: &str, built: &Output) {
    assert!(
        built.status.success(),
        "crates/sys/{name}/{name}.rs does not compile: {}",
        String::from_utf8_lossy(&built.stderr)
    );
}
