//! `dvs system`: the caches of this host.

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
    /// Empty the caches of this host. Containers, images and volumes stay.
    #[command(after_help = "Examples:\n  dvs system prune")]
    Prune {
        /// Accepted for Docker's scripts; nothing is asked.
        #[arg(short, long)]
        force: bool,
        #[command(flatten)]
        list: ListArguments,
    },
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
    let before = usage(&state)?;
    match command {
        SystemCommand::Df(list) if list.json => {
            output::print_json(&before.map(|(cache, bytes, limit)| json!({ "cache": cache, "bytes": bytes, "limit": limit })).into())?;
        }
        SystemCommand::Df(_) => {
            let mut table = Table::new(&["CACHE", "SIZE", "LIMIT"]);
            for (name, bytes, limit) in before {
                table.row(vec![
                    name.into(),
                    output::bytes(bytes),
                    limit.map_or("none".into(), output::bytes),
                ]);
            }
            table.print()?;
        }
        SystemCommand::Prune { list, .. } => {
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
