//! Daemons and shims that were killed and cannot end.
//!
//! Where a container spans nodes or is being checkpointed, they have files open in the tree that they serve. A killed one
//! closes these, and the kernel waits for its answer to that, for ever. Its keeper cuts the tree off then; but
//! `pkill -9 dvs` or the end of a cgroup takes that along. So each such tree has a folder `RUN/trees/PID.MINOR…`,
//! by which the next command does it.
//!
//! The numbers in that name hold while the folder's lock does: it is given up before the container's mounts, and a
//! process that is stuck gives up neither.

use crate::folders::{OwnedFolder, is_live};
use dvs_container::{Container, fuse};
use dvs_sys::task::TaskStat;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// One that is not stuck has ended after so long, or hardly has anything to lose.
const GRACE: Duration = Duration::from_millis(200);
/// How long its end is waited for afterwards.
const ENDING: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(5);

/// Notes that this process may have files of a container's tree open. To be dropped before its mounts are released.
pub fn note(trees: &Path, container: &Container) -> Option<OwnedFolder> {
    let numbers = [std::process::id()].into_iter().chain(container.connections());
    let name = numbers.map(|it| it.to_string()).collect::<Vec<_>>().join(".");
    let made = OwnedFolder::make(&trees.join(name));
    made.inspect_err(|failure| log::warn!("if this process is killed it may not end: {failure}"))
        .ok()?
}

/// Lets those processes of these notes end that are stuck.
pub(crate) fn release(notes: impl Iterator<Item = PathBuf>) {
    let dying = |note: PathBuf| {
        let (pid, minors) = parse(&note)?;
        (TaskStat::read(pid).ok()?.exiting && is_live(&note)).then_some((note, pid, minors))
    };
    let dying: Vec<_> = notes.filter_map(dying).collect();
    let wait = |longest: Duration| {
        let end = Instant::now() + longest;
        while dying.iter().any(|(note, ..)| is_live(note)) && Instant::now() < end {
            std::thread::sleep(PAUSE);
        }
    };
    wait(GRACE);
    let mut are_cut = true;
    for (note, pid, minors) in &dying {
        // The first abort can free all the numbers. So open every connection first, then check that they were still held.
        let handles: Vec<_> = minors.iter().map(|minor| fuse::AbortHandle::open(*minor)).collect();
        if !is_live(note) {
            continue;
        }
        for (minor, handle) in minors.iter().zip(handles) {
            if handle.is_some_and(fuse::AbortHandle::abort) {
                continue;
            }
            are_cut = false;
            log::warn!(
                "process {pid} was killed and cannot end; as root: mount -t fusectl none {0}; echo 1 >{0}/{minor}/abort",
                fuse::CONNECTIONS
            );
        }
    }
    if are_cut {
        wait(ENDING);
    }
}

/// The pid and the connections that a note names.
fn parse(note: &Path) -> Option<(u32, Vec<u32>)> {
    let mut numbers = note.file_name()?.to_str()?.split('.').map(|it| it.parse().ok());
    Some((numbers.next()??, numbers.collect::<Option<_>>()?))
}
