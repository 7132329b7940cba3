//! The runner of the WASI guest. The daemon starts it inside a container, in one of three ways:
//!
//! | Arguments | Action |
//! |---|---|
//! | `run FOLDER... -- MODULE ARGUMENT...` | Runs a module that may use these folders |
//! | `store-and-run FOLDER... -- MODULE ARGUMENT...` | The same, after caching the compiled module |
//! | `store MODULE COMMAND...` | Caches the module, then executes the command that starts the instances |
//!
//! The module's environment is the runner's variables that start with `WASI_`, without that prefix. With
//! `DVS_SHOW_RANK` set, it also has the rank and the number of instances.

#![deny(unsafe_code)]

mod cache;
mod execute;
mod failure;
mod module;
#[allow(unsafe_code)]
mod sys;
mod view;

use failure::{EXIT_DVS, Failure};
use module::Program;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};

const USAGE: &str = "dvs-wasi is started by dvs; run a module with: dvs run --vos wasi -- app.wasm";

fn main() -> ExitCode {
    let words: Vec<OsString> = std::env::args_os().skip(1).collect();
    ExitCode::from(run(&words).unwrap_or_else(Failure::report))
}

fn run(words: &[OsString]) -> Result<u8, Failure> {
    let usage = || Failure::new(EXIT_DVS, USAGE);
    let (mode, words) = words.split_first().ok_or_else(usage)?;
    match (mode.to_str(), words) {
        (Some("--version"), []) => {
            println!("dvs-wasi {}", env!("CARGO_PKG_VERSION"));
            Ok(0)
        }
        (Some("store"), [module, program, arguments @ ..]) => {
            let module = Path::new(module);
            execute::link(&Program::load(module, cache::Writer::take())?, module)?;
            let error = Command::new(program).args(arguments).exec();
            Err(Failure::new(EXIT_DVS, format!("cannot start the instances: {error}")))
        }
        (Some(mode @ ("run" | "store-and-run")), _) => {
            let writer = (mode != "run").then(cache::Writer::take).flatten();
            let end = words.iter().position(|word| word == "--").ok_or_else(usage)?;
            let (folders, command) = (&words[..end], &words[end + 1..]);
            let module = Path::new(command.first().ok_or_else(usage)?);
            // `load` closes the writer, so no guest code runs while it is open.
            let program = Program::load(module, writer)?;
            let linked = execute::link(&program, module)?;
            let mut context = view::context(command)?;
            if program.uses_folders() {
                view::open_folders(&mut context, folders)?;
            }
            execute::run(linked, context, module)
        }
        _ => Err(usage()),
    }
}
