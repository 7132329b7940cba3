//! Records the commit that `dvs version` prints. `DVS_COMMIT` supplies it where the source has no repository.

use std::process::Command;

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn checked_out_commit() -> Option<String> {
    // Source that was unpacked inside another repository must not report that one's commit.
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    for name in ["HEAD", "logs/HEAD"] {
        let path = git(&["rev-parse", "--git-path", name])?;
        // Cargo would rebuild every time for a missing file.
        if std::path::Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=8", "HEAD"])
}

fn main() {
    println!("cargo::rerun-if-env-changed=DVS_COMMIT");
    if let Some(commit) = std::env::var("DVS_COMMIT").ok().or_else(checked_out_commit) {
        println!("cargo::rustc-env=DVS_COMMIT={commit}");
    }
}
