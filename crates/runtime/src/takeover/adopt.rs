//! Resumes a journaled container after the death of its daemon.

use super::{Found, KeptStreams, Lasting, exec};
use crate::context::NodeContext;
use crate::handle::Started;
use crate::home::{Follower, Home, Plan, Running};
use crate::prewarm::tree::PlannedFolder;
use dvs_api::protocol::Failure;
use dvs_container::succession::take_over;
use dvs_store::folders::{DOOR, OwnedFolder};
use std::path::PathBuf;
use std::sync::Arc;

/// Takes a container over from its keeper. Returns it with its first program and that program's streams.
///
/// # Errors
/// The keeper is gone or the journal is unusable; the container ends then.
pub fn adopt(
    host: &Arc<dyn NodeContext>,
    id: u64,
    name: &str,
    folder: PathBuf,
) -> Result<(Arc<Home>, Started, KeptStreams), Failure> {
    let orphan = take_over(&folder.join(DOOR)).map_err(|error| Failure::new(error.to_string()))?;
    let mut found = Lasting::find(orphan).map_err(Failure::new)?;
    let streams = std::mem::take(&mut found.streams);
    let Found { saved, lasting, lock, .. } = found;
    let home = Home::make(
        host,
        Plan {
            id,
            name: name.to_owned(),
            options: saved.options,
            members: vec![(host.node(), host.config().name.clone())],
            folder: PlannedFolder::New(OwnedFolder::inherit(folder, lock)),
            command: saved.command,
            defaults: saved.defaults,
            notify: Box::new(|text| log::warn!("{text}")),
            lasting: Some(lasting),
            kept: saved.kept,
        },
    )?;
    home.set_created(saved.created);
    let Some(lasting) = home.lasting() else {
        return Err(Failure::new("a container that was taken over does not last"));
    };
    let program = lasting.first().cloned();
    let program = program.ok_or_else(|| Failure::new("its first program is not known"))?;
    home.set_first(program.clone());
    if lasting.was_paused() {
        // Once more: the daemon before may not have got to it.
        home.freeze(true)?;
    }
    home.seal(&Vec::new());
    home.part().personality.find_watchers();
    exec::look_after(&home);
    let running = Arc::new(Running::new(&home, program, Follower::First, None));
    let started = Started {
        container: name.to_owned(),
        pid: running.pid(),
        warnings: Vec::new(),
        terminal: None,
        program: running,
    };
    Ok((home, started, streams))
}
