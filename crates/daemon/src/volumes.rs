//! Answers [`VolumeRequest`]s.

use crate::control::Answers;
use crate::state::{Host, Served};
use dvs_api::protocol::{Failure, Request, Response, ShareMode, ShareOption};
use dvs_api::sync::lock;
use dvs_api::volume::VolumeRequest;
use dvs_api::wire::{self, WireError};
use dvs_api::{Error, ErrorKind};
use dvs_store::folders::Folders;
use dvs_store::volumes;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Held during a pause, so that one backup does not resume a container that another relies on.
static PAUSING: Mutex<()> = Mutex::new(());

pub(crate) fn serve(
    host: &Arc<Host>,
    request: VolumeRequest,
    stream: &UnixStream,
    answers: &Answers,
) -> Result<(), WireError> {
    match request {
        VolumeRequest::Pause(name, limit) => {
            pause(host, &writers(host, &name), limit, stream, answers)
        }
        other => answers.reply(answer(host, other)),
    }
}

fn answer(host: &Arc<Host>, request: VolumeRequest) -> Result<Response, Error> {
    Ok(match request {
        VolumeRequest::ContainerRecord(id) => {
            Response::replication(&host.coordinator()?.record(id)?)
        }
        VolumeRequest::CheckHome(id) => Response::replication(&host.check_home(id)?),
        VolumeRequest::UnreportedWriters(name) => {
            let unreported = writers(host, &name).into_iter().filter(|it| !it.reports);
            Response::replication(&Vec::from_iter(unreported.map(|it| it.container.name())))
        }
        VolumeRequest::Adopt { name, copies, folder } => {
            Response::replication(&host.adopt_volume(name, copies, &folder)?)
        }
        _ => return Err(ErrorKind::InvalidInput.error("no container is paused for a backup")),
    })
}

/// A running container that can change a volume.
struct Writer {
    container: Served,
    /// Its file server tells a backup of each change that it makes.
    reports: bool,
}

fn writers(host: &Host, volume: &str) -> Vec<Writer> {
    let folder = volumes::folder(&host.config().state, volume);
    let real = folder.canonicalize().unwrap_or_else(|_| folder.clone());
    let writer = |container: Served| {
        let mut shares = container.facts()?.options.shares;
        shares.retain(|it| {
            it.mode == ShareMode::ReadWrite && (it.host == folder || it.host.starts_with(&real))
        });
        if shares.is_empty() {
            return None;
        }
        let mounts = container.mounts();
        // A mount point that is reached through a symbolic link is listed under another path.
        let may_be_bound =
            |share: &ShareOption| match mounts.iter().find(|it| share.path == it.path) {
                Some(mount) => mount.obstacle.is_none(),
                None => mounts.iter().any(|it| it.obstacle.is_none()),
            };
        let has_taps = !matches!(&container, Served::Shim(shim) if !shim.has_taps());
        // A part of the volume that is shared by its path has no tap.
        let reports = has_taps && shares.iter().all(|it| it.host == folder && !may_be_bound(it));
        Some(Writer { container, reports })
    };
    host.running().into_iter().filter_map(writer).collect()
}

/// Resumes the containers that the previous daemon had paused for a backup.
pub(crate) fn end_interrupted_pause(host: &Host) {
    let path = Folders::of_node(host.config()).paused_for_backup(&host.config().name);
    let Ok(names) = std::fs::read_to_string(&path) else { return };
    let paused =
        host.running().into_iter().filter(|it| names.lines().any(|name| name == it.name()));
    for failure in paused.filter_map(|it| it.freeze(false).err()) {
        log::warn!("{failure}");
    }
    let _ = std::fs::remove_file(path);
}

/// The daemon ends the pause by itself, so a command that dies or is stopped cannot prolong it.
fn pause(
    host: &Host,
    writers: &[Writer],
    limit: Duration,
    stream: &UnixStream,
    answers: &Answers,
) -> Result<(), WireError> {
    let (pausing, began) = (lock(&PAUSING), Instant::now());
    let running =
        Vec::from_iter(writers.iter().map(|it| &it.container).filter(|it| !it.is_frozen()));
    let list = Folders::of_node(host.config()).paused_for_backup(&host.config().name);
    let frozen =
        std::fs::write(&list, Vec::from_iter(running.iter().map(|it| it.name())).join("\n"))
            .map_err(|error| Failure::new(format!("{}: {error}", list.display())))
            .and_then(|()| running.iter().try_for_each(|it| it.freeze(true)));
    let await_resume = || {
        answers.reply(frozen.clone().map(|()| Response::replication(&())).map_err(Error::from))?;
        let left = limit.saturating_sub(began.elapsed());
        if frozen.is_err() || left.is_zero() {
            return Ok(false);
        }
        stream.set_read_timeout(Some(left))?;
        let next = wire::receive::<Request>(stream);
        stream.set_read_timeout(None)?;
        Ok::<_, WireError>(matches!(next, Ok((Request::Volume(VolumeRequest::Resume), _))))
    };
    let in_time = await_resume();
    let has_lasted = writers.iter().all(|it| it.container.is_frozen());
    for failure in running.iter().filter_map(|it| it.freeze(false).err()) {
        log::warn!("{failure}");
    }
    let _ = std::fs::remove_file(list);
    drop(pausing);
    let in_time = in_time?;
    if frozen.is_err() {
        return Ok(());
    }
    if !in_time {
        wire::receive::<Request>(stream)?;
    }
    answers.reply(Ok(Response::replication(&(in_time && has_lasted))))
}
