//! Reads a module and compiles it, or finds it in the cache.

use crate::failure::{EXIT_CANNOT_EXECUTE, EXIT_DVS, EXIT_NOT_FOUND, Failure, cause};
use crate::{cache, sys};
use std::io::{ErrorKind, IsTerminal};
use std::path::Path;
use wasmtime::component::Component;
use wasmtime::{Config, Engine, Module};

/// Most bytes of a module.
const MAX_MODULE: u64 = 1 << 30;
/// A larger module takes seconds to compile, which is worth a notice.
const SLOW_TO_COMPILE: usize = 2 << 20;
/// The first bytes of the binary format.
const MAGIC: &[u8] = b"\0asm";

/// Compiled code.
pub(crate) enum Program {
    /// WASI preview 1.
    Module(Module),
    /// WASI preview 2.
    Component(Component),
}

impl Program {
    /// Loads the program at `path`. With a writer, a newly compiled one is cached.
    pub(crate) fn load(path: &Path, writer: Option<cache::Writer>) -> Result<Program, Failure> {
        let bytes = read(path)?;
        let engine = Engine::new(Config::new().wasm_exceptions(true)).map_err(|error| {
            Failure::new(EXIT_DVS, format!("cannot start Wasmtime: {}", cause(&error)))
        })?;
        let hash = blake3::hash(&bytes);
        if let Some(program) = sys::load_cached(&engine, &hash) {
            writer.into_iter().for_each(|writer| writer.touch(&hash));
            return Ok(program);
        }
        if bytes.len() > SLOW_TO_COMPILE && std::io::stderr().is_terminal() {
            eprintln!("dvs: compiling {}; later runs use the cache", path.display());
        }
        let program = compile(&engine, &bytes)
            .map_err(|what| Failure::of_module(EXIT_CANNOT_EXECUTE, path, what))?;
        if let Some(writer) = writer
            && let Ok(compiled) = program.serialize()
        {
            writer.store(&hash, &compiled);
        }
        Ok(program)
    }

    /// Whether it imports a function that finds or uses a folder. If not, it gets none.
    pub(crate) fn uses_folders(&self) -> bool {
        let Program::Module(module) = self else { return true };
        let is_for_folders = |name: &str| {
            ["path_", "fd_prestat_", "fd_readdir"].iter().any(|it| name.starts_with(it))
        };
        module.imports().any(|import| is_for_folders(import.name()))
    }

    fn serialize(&self) -> wasmtime::Result<Vec<u8>> {
        match self {
            Program::Module(module) => module.serialize(),
            Program::Component(component) => component.serialize(),
        }
    }
}

fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    let refuse = |what: &str| Failure::of_module(EXIT_CANNOT_EXECUTE, path, what);
    let failed = |error: std::io::Error| match error.kind() {
        ErrorKind::NotFound => Failure::of_module(
            EXIT_NOT_FOUND,
            path,
            "no such module; give the path of a .wasm file",
        ),
        kind => refuse(&kind.to_string()),
    };
    let metadata = path.metadata().map_err(failed)?;
    if !metadata.is_file() {
        return Err(refuse("not a file; give the path of a .wasm file"));
    }
    if metadata.len() > MAX_MODULE {
        return Err(refuse("a module has at most 1 GiB"));
    }
    std::fs::read(path).map_err(failed)
}

fn compile(engine: &Engine, bytes: &[u8]) -> Result<Program, String> {
    let text = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    if !bytes.starts_with(MAGIC) && !matches!(text.trim_ascii_start().first(), Some(b'(' | b';')) {
        return Err(
            "not a WebAssembly module; build it for WASI, or run it with --vos linux".into()
        );
    }
    let broken =
        |what: String| format!("broken WebAssembly module ({what}); build or download it again");
    let binary = wat::parse_bytes(text).map_err(|error| {
        // The first two lines hold the reason and the position.
        broken(error.to_string().lines().take(2).map(str::trim).collect::<Vec<_>>().join(" "))
    })?;
    // Bytes 6 and 7 hold the layer: 0 for a module, 1 for a component.
    let compiled = match binary.get(6) {
        Some(1) => Component::from_binary(engine, &binary).map(Program::Component),
        _ => Module::from_binary(engine, &binary).map(Program::Module),
    };
    compiled.map_err(|error| broken(cause(&error)))
}
