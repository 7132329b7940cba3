//! `dvs node logs`.

use super::forward::{self, Invocation};
use crate::caller::engine;
use crate::failure::{Failure, of_file};
use crate::output;
use dvs_daemon::logging::OLDER;
use dvs_engine::daemons::Daemon;
use dvs_store::folders::{Folders, LOG_FILE, is_at};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Arguments of `dvs node logs`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dvs node logs
  dvs node logs -f -n 20 n2
  DVS_LOG=debug dvs node restart --all    log more

A node keeps the last 4 to 8 MiB of its log, also after a crash. dvs node stop removes it.")]
pub(crate) struct LogsArguments {
    /// Keep printing new lines until the node stops.
    #[arg(short, long)]
    follow: bool,
    /// Print only the last N lines.
    #[arg(short = 'n', long, value_name = "N")]
    tail: Option<usize>,
    /// A node of this host, or another member of the cluster [default: this host's only node].
    node: Option<String>,
}

pub(super) fn logs(arguments: &LogsArguments) -> Result<u8, Failure> {
    let nodes = Folders::of_process().nodes();
    let folder = match &arguments.node {
        None => only_node(&nodes)?,
        Some(node) if engine().other_members().iter().any(|it| it.name() == *node) => {
            let words = std::env::args_os().skip(1).collect();
            return forward::run_attached(node, &Invocation { words, ..Invocation::default() });
        }
        Some(node) => dvs_api::names::check("node", node).map(|()| nodes.join(node))?,
    };
    let path = folder.join(LOG_FILE);
    let mut file = File::open(&path).map_err(|_| {
        let name = Daemon::Local(folder.clone()).name();
        Failure::new(if folder.exists() {
            format!("node {name} has no log; turn it on: DVS_LOG=info dvs node restart --all")
        } else {
            format!("no running node is called {name}; see: dvs node ls")
        })
    })?;
    let mut text = std::fs::read(folder.join(OLDER)).unwrap_or_default();
    file.read_to_end(&mut text).map_err(of_file(&path))?;
    let mut is_read = output::put(std::io::stdout(), last_lines(&text, arguments.tail))?;
    while is_read && arguments.follow {
        std::thread::sleep(POLL_INTERVAL);
        // Checked first, so that the rest of a rotated or removed log is printed.
        let is_current = is_at(&file, &path);
        text.clear();
        file.read_to_end(&mut text).map_err(of_file(&path))?;
        is_read = output::put(std::io::stdout(), &text)?;
        if !is_current {
            // A rotation creates the new file an instant after the rename.
            std::thread::sleep(POLL_INTERVAL);
            let Ok(next) = File::open(&path) else { break };
            file = next;
        }
    }
    Ok(0)
}

fn only_node(nodes: &Path) -> Result<PathBuf, Failure> {
    let folders = std::fs::read_dir(nodes).into_iter().flatten().flatten().map(|it| it.path());
    let mut folders = Vec::from_iter(folders.filter(|it| it.join(LOG_FILE).exists()));
    folders.sort();
    if folders.len() > 1 {
        let names = Vec::from_iter(folders.into_iter().map(|it| Daemon::Local(it).name()));
        return Err(Failure::new(format!(
            "this host has several nodes; name one: {}",
            names.join(", ")
        )));
    }
    folders.pop().ok_or_else(|| Failure::new("no node of this host has a log; see: dvs node ls"))
}

fn last_lines(text: &[u8], count: Option<usize>) -> &[u8] {
    let lines = text.split_inclusive(|byte| *byte == b'\n').rev().take(count.unwrap_or(usize::MAX));
    &text[text.len() - lines.map(<[u8]>::len).sum::<usize>()..]
}
