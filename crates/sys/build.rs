//! Builds the ghost and the reaper: static programs without any library, embedded in this crate.

use std::path::PathBuf;
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let target = ["ARCH", "OS"]
        .map(|it| std::env::var(format!("CARGO_CFG_TARGET_{it}")).unwrap_or_default());
    if target != ["x86_64", "linux"] {
        // All other crates of DVS depend on this one, so Cargo reports no further error.
        return println!("cargo::error=DVS runs only on x86-64 Linux, not on {}", target.join(" "));
    }
    compile("ghost");
    compile("reaper");
}

fn compile(name: &str) {
    let source = format!("{name}/{name}.rs");
    println!("cargo:rerun-if-changed={source}");
    let out = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets OUT_DIR")).join(name);
    let target = std::env::var("TARGET").expect("cargo sets TARGET");
    let compiler = std::env::var_os("RUSTC").expect("cargo sets RUSTC");
    // One segment instead of two, where the linker knows how: each costs a mapping whenever a ghost begins.
    let build = |more: &[&str]| {
        Command::new(&compiler)
            .args(["--edition", "2024", "--crate-type", "bin", "--crate-name", name, "--target"])
            .arg(&target)
            .args(["-C", "panic=abort", "-C", "opt-level=s", "-C", "relocation-model=static"])
            .args(["-C", "strip=symbols", "-C", "force-unwind-tables=no"])
            .args(["-C", "link-arg=-nostdlib", "-C", "link-arg=-nostartfiles"])
            .args(["-C", "link-arg=-static", "-C", "link-arg=-no-pie"])
            .arg("-Clink-arg=-Wl,--build-id=none,-z,noseparate-code,-z,norelro,-z,max-page-size=4096")
            .args(more)
            .arg("-o")
            .arg(&out)
            .arg(&source)
            .output()
            .expect("start the Rust compiler")
    };
    let mut built = build(&["-Clink-arg=-Wl,--no-rosegment"]);
    if !built.status.success() {
        built = build(&[]);
    }
    assert!(
        built.status.success(),
        "crates/sys/{source} does not compile: {}",
        String::from_utf8_lossy(&built.stderr)
    );
}
