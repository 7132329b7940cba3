//! Links a program with WASI, runs it, and turns its end into an exit code.

use crate::failure::{EXIT_CANNOT_EXECUTE, EXIT_TRAP, Failure, cause};
use crate::module::Program;
use std::path::Path;
use wasmtime::component::{self, ResourceTable};
use wasmtime::{InstancePre, Linker, ResourceLimiter, Store, UnknownImportError};
use wasmtime_wasi::p1::WasiP1Ctx;
use wasmtime_wasi::p2::bindings::sync::CommandPre;
use wasmtime_wasi::{I32Exit, WasiCtx, WasiCtxBuilder, WasiCtxView, WasiView};

/// A program whose imports are all provided.
pub(crate) enum Linked {
    Module(InstancePre<State<WasiP1Ctx>>),
    Component(CommandPre<State<(WasiCtx, ResourceTable)>>),
}

pub(crate) struct State<Wasi> {
    wasi: Wasi,
    memory: MemoryMonitor,
}

impl WasiView for State<(WasiCtx, ResourceTable)> {
    fn ctx(&mut self) -> WasiCtxView<'_> {
        WasiCtxView { ctx: &mut self.wasi.0, table: &mut self.wasi.1 }
    }
}

/// Notes a failed `memory.grow`, to explain the failure that usually follows. The container's cgroup is the limit.
#[derive(Default)]
struct MemoryMonitor {
    size: usize,
    is_exhausted: bool,
}

impl ResourceLimiter for MemoryMonitor {
    fn memory_growing(
        &mut self,
        current: usize,
        _: usize,
        _: Option<usize>,
    ) -> wasmtime::Result<bool> {
        (self.size, self.is_exhausted) = (current, false);
        Ok(true)
    }

    fn memory_grow_failed(&mut self, _: wasmtime::Error) -> wasmtime::Result<()> {
        self.is_exhausted = true;
        Ok(())
    }

    fn table_growing(&mut self, _: usize, _: usize, _: Option<usize>) -> wasmtime::Result<bool> {
        Ok(true)
    }
}

pub(crate) fn link(program: &Program, path: &Path) -> Result<Linked, Failure> {
    let refuse = |what: String| Failure::of_module(EXIT_CANNOT_EXECUTE, path, what);
    let failed = |error: wasmtime::Error| {
        refuse(match error.downcast_ref::<UnknownImportError>() {
            Some(import) => format!(
                "it imports {}::{}, which WASI does not provide; build it as a WASI command",
                import.module(),
                import.name()
            ),
            None => format!("{error}; build it as a WASI command"),
        })
    };
    match program {
        Program::Module(module) => {
            let mut linker = Linker::new(module.engine());
            wasmtime_wasi::p1::add_to_linker_sync(&mut linker, |it: &mut State<_>| &mut it.wasi)
                .map_err(failed)?;
            // Wasmtime's own version traps on a status above 125.
            let exit = |status: i32| -> wasmtime::Result<()> { Err(I32Exit(status).into()) };
            linker
                .allow_shadowing(true)
                .func_wrap("wasi_snapshot_preview1", "proc_exit", exit)
                .map_err(failed)?;
            let linked = linker.instantiate_pre(module).map_err(failed)?;
            match module.get_export("_start") {
                Some(_) => Ok(Linked::Module(linked)),
                None => Err(refuse(
                    "it exports no _start; build it as a WASI command, not a library".into(),
                )),
            }
        }
        Program::Component(component) => {
            let mut linker = component::Linker::new(component.engine());
            wasmtime_wasi::p2::add_to_linker_sync(&mut linker).map_err(failed)?;
            let linked = linker.instantiate_pre(component).and_then(CommandPre::new);
            linked.map(Linked::Component).map_err(failed)
        }
    }
}

pub(crate) fn run(linked: Linked, mut context: WasiCtxBuilder, path: &Path) -> Result<u8, Failure> {
    match linked {
        Linked::Module(module) => {
            in_store(module.module().engine(), context.build_p1(), path, |store| {
                let start = module
                    .instantiate(&mut *store)?
                    .get_typed_func::<(), ()>(&mut *store, "_start")?;
                start.call(store, ()).map(|()| 0)
            })
        }
        Linked::Component(command) => {
            in_store(command.engine(), (context.build(), ResourceTable::new()), path, |store| {
                let result = command.instantiate(&mut *store)?.wasi_cli_run().call_run(store)?;
                Ok(result.is_err().into())
            })
        }
    }
}

fn in_store<Wasi: 'static>(
    engine: &wasmtime::Engine,
    wasi: Wasi,
    path: &Path,
    call: impl FnOnce(&mut Store<State<Wasi>>) -> wasmtime::Result<u8>,
) -> Result<u8, Failure> {
    let mut store = Store::new(engine, State { wasi, memory: MemoryMonitor::default() });
    store.limiter(|state| &mut state.memory);
    let ended = call(&mut store).or_else(|error| match error.downcast_ref::<I32Exit>() {
        Some(I32Exit(status)) => Ok(status.to_le_bytes()[0]),
        None => Err(error),
    });
    let memory = &store.data().memory;
    match ended {
        Ok(status) if status == 0 || !memory.is_exhausted => Ok(status),
        _ if memory.is_exhausted => {
            let what = format!(
                "out of memory at {} MiB; raise the module's maximum when you link it (a 32-bit module has 4 GiB at most)",
                memory.size >> 20
            );
            Err(Failure::of_module(ended.unwrap_or(EXIT_TRAP), path, what))
        }
        _ => ended.map_err(|error| Failure::of_module(EXIT_TRAP, path, cause(&error))),
    }
}
