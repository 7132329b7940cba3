//! The WASI guest: WebAssembly modules, run by `dvs-wasi`. That crate documents the runner's arguments.

use super::{Command, Context, Feature, Guest, find_program, instances, options};
use dvs_api::protocol::{ContainerOptions, Failure, Text};
use dvs_api::settings::Settings;
use dvs_store::folders::Folders;
use dvs_store::module_cache;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

const RUNNER: &str = "dvs-wasi";
const RUNNER_INSIDE: &str = "/.dvs/dvs-wasi";

pub(super) struct Wasi;

impl Guest for Wasi {
    fn unsupported(&self) -> &'static [(Feature, &'static str)] {
        options::WITHOUT_LINUX_TREE
    }

    fn configure(
        &self,
        options: &mut ContainerOptions,
        settings: &mut Settings,
    ) -> Result<(), Failure> {
        options::protect_runner(options, settings)
    }

    /// For nodes of older releases, which lose `RWF_APPEND`. They refuse this call, and Wasmtime then uses `O_APPEND`.
    fn extra_traps(&self) -> Vec<u32> {
        vec![libc::SYS_pwritev2 as u32]
    }

    fn runner_files(&self, _: &Settings) -> Vec<(PathBuf, String)> {
        let Some(runner) = find_program(RUNNER) else { return Vec::new() };
        let cache = module_cache::folder(&Folders::of_process().state);
        [(runner, RUNNER.into())].into_iter().chain(cache.map(|it| (it, "cache".into()))).collect()
    }

    fn launch(&self, mut command: Command, context: &Context<'_>) -> Result<Command, Failure> {
        if let Some(missing) = self.missing() {
            return Err(Failure::new(missing));
        }
        // Variables such as LD_PRELOAD must not reach the runner, which can write to the cache.
        for entry in &mut command.environment {
            entry.0.splice(..0, *b"WASI_");
        }
        command
            .environment
            .extend(context.settings.instances.map(|_| Text::from("DVS_SHOW_RANK=1")));
        let module = command.arguments.first().cloned().unwrap_or_default();
        let has_starter = context.instances().is_some();
        let mode = if context.is_first && !has_starter { "store-and-run" } else { "run" };
        let words = [RUNNER_INSIDE, mode].map(Text::from).into_iter();
        let words = words.chain(context.visible_folders()).chain([Text::from("--")]);
        let command = instances::replicate(command.prefix(words), context);
        // The home compiles once for all instances.
        let store = [Text::from(RUNNER_INSIDE), Text::from("store"), module];
        Ok(if has_starter { command.prefix(store) } else { command })
    }

    fn first_descriptor(&self, settings: &Settings) -> std::io::Result<Option<OwnedFd>> {
        let (mut ours, theirs) = UnixStream::pair()?;
        // With a writable root, an earlier run could have changed the runner's libraries.
        if settings.read_only {
            let receive = move || {
                let folder = module_cache::folder(&Folders::of_process().state);
                if let Err(error) = folder.and_then(|it| module_cache::receive(&it, &mut ours)) {
                    log::info!("a module was not cached: {error}");
                }
            };
            std::thread::Builder::new().name("module-cache".into()).spawn(receive)?;
        }
        Ok(Some(theirs.into()))
    }

    fn missing(&self) -> Option<String> {
        find_program(RUNNER).is_none().then(|| {
            format!("--vos wasi needs {RUNNER} beside dvs or in PATH; install it: cargo install --path crates/vos/wasi")
        })
    }
}
