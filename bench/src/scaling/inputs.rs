//! Prepares what the workloads run on.

use super::output;
use super::rows::Input;
use crate::Bench;
use anyhow::{Context, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The folder of an input, and what its command must begin with.
///
/// # Errors
/// What is missing on this host.
pub(super) fn prepare(
    bench: &Bench,
    input: Input,
    sources: Option<&Path>,
) -> anyhow::Result<(PathBuf, String)> {
    let works = |words: &[&str]| output(bench.dvs.native("env").args(words)).is_ok();
    let (interpreter, file, text) = match input {
        Input::Python(module) => {
            let found = works(&["python3", "-c", &format!("import {module}")]);
            ensure!(found, "needs python3 with the module {module}");
            ("python3", "tasks.py", include_str!("tasks.py"))
        }
        Input::Perl => {
            ensure!(works(&["perl", "-v"]), "needs perl");
            ("perl", "tasks.pl", include_str!("tasks.pl"))
        }
        Input::Source(name, package) => {
            ensure!(works(&["gcc", "-v"]) && works(&["make", "-v"]), "needs gcc and make");
            let script = [include_str!("sources.sh"), "bash", package];
            return Ok((source_tree(bench, sources, name, &script)?, String::new()));
        }
        Input::Crates => {
            let cargo = output(Command::new("rustc").args(["--print", "sysroot"]));
            let preamble =
                format!("export PATH='{}/bin':$PATH; ", cargo.context("needs rustc and cargo")?);
            return Ok((
                source_tree(bench, sources, "crates", &[include_str!("crates.sh"), "bash"])?,
                preamble,
            ));
        }
    };
    let folder = bench.dvs.own_folder(interpreter)?;
    std::fs::write(folder.join(file), text)?;
    let loops =
        output(bench.dvs.native(interpreter).args([file, "calibrate"]).current_dir(&folder))?;
    Ok((folder, format!("export LOOPS_PER_SECOND={loops}; ")))
}

/// `script` are the arguments of `bash -c` that download the tree.
fn source_tree(
    bench: &Bench,
    sources: Option<&Path>,
    name: &str,
    script: &[&str],
) -> anyhow::Result<PathBuf> {
    let default = std::env::current_exe()?.with_file_name("sources");
    let tree = std::path::absolute(sources.unwrap_or(&default))?.join(name);
    if !tree.is_dir() {
        // With the caller's environment, which may name a proxy.
        let mut download = Command::new("bash");
        download.arg("-c").args(script).arg(&tree);
        if let Err(error) = output(download.current_dir(bench.dvs.own_folder("apt")?)) {
            eprintln!("dvs-bench: downloading {name}: {error:#}");
            anyhow::bail!("needs the sources of {name} in {}", tree.display());
        }
    }
    Ok(tree)
}
