//! Prepares what the workloads run on.

use super::output;
use super::rows::Input;
use crate::Bench;
use anyhow::{Context, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;

/// An input that is ready to run.
pub(super) struct Prepared {
    pub(super) tree: PathBuf,
    /// What the command must begin with.
    pub(super) preamble: String,
    /// A folder outside `/usr` that a container must see.
    pub(super) toolchain: Option<String>,
}

/// # Errors
/// What is missing on this host.
pub(super) fn prepare(
    bench: &Bench,
    input: Input,
    sources: Option<&Path>,
) -> anyhow::Result<Prepared> {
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
            let tree = source_tree(bench, sources, name, &script)?;
            return Ok(Prepared { tree, preamble: String::new(), toolchain: None });
        }
        Input::Crates => {
            let toolchain = output(Command::new("rustc").args(["--print", "sysroot"]))
                .context("needs rustc and cargo")?;
            let tree = source_tree(bench, sources, "crates", &[include_str!("crates.sh"), "bash"])?;
            let preamble = format!("export PATH='{toolchain}/bin':$PATH; ");
            return Ok(Prepared { tree, preamble, toolchain: Some(toolchain) });
        }
    };
    let folder = bench.dvs.own_folder(interpreter)?;
    std::fs::write(folder.join(file), text)?;
    let loops =
        output(bench.dvs.native(interpreter).args([file, "calibrate"]).current_dir(&folder))?;
    Ok(Prepared {
        tree: folder,
        preamble: format!("export LOOPS_PER_SECOND={loops}; "),
        toolchain: None,
    })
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
