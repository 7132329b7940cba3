//! `dvs system`: the caches of this host, and its Docker API.

use crate::arguments::ListArguments;
use crate::caller::engine;
use crate::failure::Failure;
use crate::output::{self, Table};
use clap::Subcommand;
use dvs_store::content_cache::ContentCache;
use dvs_store::usage::disk_usage;
use serde_json::json;
use std::path::{Path, PathBuf};

/// The commands of `dvs system`.
#[derive(Debug, Subcommand)]
pub(crate) enum SystemCommand {
    /// Show the disk space that the caches of this host use.
    #[command(after_help = "Examples:\n  dvs system df\n  dvs system df --json")]
    Df(ListArguments),
    /// Empty the caches of this host. Containers, images and volumes are not removed.
    #[command(after_help = "Examples:\n  dvs system prune")]
    Prune {
        /// Accepted for compatibility with Docker; there is no prompt.
        #[arg(short, long)]
        force: bool,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Serve Docker's API, for the docker command, Compose and other tools.
    #[command(after_help = "Examples:
  dvs system service unix://$XDG_RUNTIME_DIR/dvs-docker.sock &
  export DOCKER_HOST=unix://$XDG_RUNTIME_DIR/dvs-docker.sock
  docker run --rm -l dvs.nodes=3 -v $PWD:/src -w /src gcc make -j6

Only you can reach the socket. Whoever reaches it has all your rights on this host.")]
    Service {
        /// The socket to create.
        #[arg(value_name = "unix://PATH", value_parser = socket_path)]
        socket: PathBuf,
    },
}

fn socket_path(address: &str) -> Result<PathBuf, &'static str> {
    let path = address.strip_prefix("unix://").map(Path::new).filter(|it| it.is_absolute());
    path.map(Into::into).ok_or(
        "write unix:// and an absolute path; for another host, forward the socket with ssh -L",
    )
}

fn serve(socket: &Path) -> Result<(), Failure> {
    let server = dvs_docker::Server::bind(socket, engine().clone())?;
    // Daemons are forked, so they must be started before any thread.
    engine().ensure_nodes(1, &[])?;
    output::print_line(&format!("DOCKER_HOST=unix://{}", socket.display()))?;
    server.run()
}

/// The name of a cache, its bytes, and its limit.
type Usage = (&'static str, u64, Option<u64>);

fn usage(state: &Path) -> Result<[Usage; 3], Failure> {
    let build = engine().images().build_cache_paths()?;
    let [content, modules] = folders(state).map(|it| disk_usage(&it));
    Ok([
        ("content", content, Some(dvs_store::content_cache::MAX_BYTES)),
        ("modules", modules, Some(dvs_store::module_cache::MAX_BYTES)),
        ("build", build.iter().map(|it| disk_usage(it)).sum(), None),
    ])
}

/// The folders of the content cache and the module cache.
fn folders(state: &Path) -> [PathBuf; 2] {
    [ContentCache::new(state).folder().to_owned(), state.join(dvs_store::module_cache::FOLDER)]
}

/// Keeps the folder itself, which running containers have mounted.
fn empty(folder: &Path) -> Result<(), Failure> {
    for path in folder.read_dir().into_iter().flatten().flatten().map(|it| it.path()) {
        let removed = if path.is_dir() {
            std::fs::remove_dir_all(&path)
        } else {
            std::fs::remove_file(&path)
        };
        // A running container may be adding or evicting entries.
        let is_race = |kind| {
            matches!(kind, std::io::ErrorKind::NotFound | std::io::ErrorKind::DirectoryNotEmpty)
        };
        if let Some(error) = removed.err().filter(|it| !is_race(it.kind())) {
            return Err(Failure::new(format!("cannot remove {}: {error}", path.display())));
        }
    }
    Ok(())
}

pub(crate) fn execute(command: &SystemCommand) -> Result<u8, Failure> {
    let state = dvs_store::folders::Folders::of_process().state;
    match command {
        SystemCommand::Service { socket } => serve(socket)?,
        SystemCommand::Df(list) if list.json => {
            output::print_json(&usage(&state)?.map(|(cache, bytes, limit)| json!({ "cache": cache, "bytes": bytes, "limit": limit })).into())?;
        }
        SystemCommand::Df(_) => {
            let mut table = Table::new(&["CACHE", "SIZE", "LIMIT"]);
            for (name, bytes, limit) in usage(&state)? {
                table.row(vec![
                    name.into(),
                    output::bytes(bytes),
                    limit.map_or("none".into(), output::bytes),
                ]);
            }
            table.print()?;
        }
        SystemCommand::Prune { list, .. } => {
            let before = usage(&state)?;
            folders(&state).iter().try_for_each(|it| empty(it))?;
            if !engine().images().prune_build_cache()? {
                return Err(Failure::new(
                    "the build cache is in use by a pull or build; try again when that has ended",
                ));
            }
            let bytes: u64 = before
                .iter()
                .zip(usage(&state)?)
                .map(|(old, new)| old.1.saturating_sub(new.1))
                .sum();
            if list.json {
                output::print_json(&json!({ "reclaimed_bytes": bytes }))?;
            } else {
                output::print_line(&format!("reclaimed {}", output::bytes(bytes)))?;
            }
        }
    }
    Ok(0)
}
