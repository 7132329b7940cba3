//! Turns the reports of one tap into the changes of a stream.

use super::paths::Paths;
use super::{Report, Snapshot};
use crate::folder::join;
use crate::stream::Stream;
use dvs_api::sync::lock;
use dvs_api::wire;
use dvs_fs::tree::host::mirror::{Edit, Mirror, Mutation};
use dvs_sys::hostfile;
use std::io::{Error, ErrorKind, Result, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;

/// Serves a connection until it closes or the snapshot is cut.
pub(super) fn serve(snapshot: &Snapshot<'_>, connection: &UnixStream) {
    while let Ok((Report::Begin, _)) = wire::receive(connection) {
        let Ok(_exclusive) = snapshot.stream.exclusive() else { return };
        if snapshot.cut_if_complete() {
            return;
        }
        // Under the lock, so that the cut cannot come first.
        if let Err(error) = serve_change(snapshot, connection) {
            return snapshot.fail(Error::other(format!("a change was not recorded: {error}")));
        }
    }
}

fn serve_change(snapshot: &Snapshot<'_>, mut connection: &UnixStream) -> Result<()> {
    connection.write_all(&[0])?;
    loop {
        let (report, fds) = wire::receive::<Report>(connection).map_err(Error::other)?;
        if matches!(report, Report::End) {
            return Ok(());
        }
        record(&snapshot.stream, &mut lock(&snapshot.paths), &report, &fds)?;
        if report.is_acknowledged() {
            connection.write_all(&[0])?;
        }
    }
}

fn record(stream: &Stream, paths: &mut Paths, report: &Report, fds: &[OwnedFd]) -> Result<()> {
    let fd = |index: usize| fds.get(index).map(AsFd::as_fd).ok_or(ErrorKind::InvalidData);
    let mut place = |index, name: &[u8]| {
        let directory = paths.of(fd(index)?, None)?.ok_or(ErrorKind::NotFound)?;
        Ok::<_, Error>(join(&directory, name))
    };
    let edit = match report {
        Report::Created(name) => {
            return place(0, name).map(|it| stream.record(Mutation::Created(&it)));
        }
        Report::Removed(name) => {
            return place(0, name).map(|it| stream.record(Mutation::Removed(&it)));
        }
        Report::Unlinking(name) => {
            // Another server may have removed the directory. Then the change is about to fail.
            if let Some(directory) = paths.of(fd(0)?, None)? {
                stream.record(Mutation::Unlinking(&join(&directory, name)));
            }
            return Ok(());
        }
        Report::Renamed(from, to, swaps) => {
            stream.record(Mutation::Renamed(&place(0, from)?, &place(1, to)?, *swaps));
            return Ok(());
        }
        Report::Linked(name) => {
            let new = place(1, name)?;
            let has_others = hostfile::status(fd(0)?)?.links > 1;
            match has_others.then(|| paths.of(fd(0)?, Some(&new))).transpose()?.flatten() {
                Some(old) => {
                    stream.record(Mutation::Edited(fd(0)?, Some(&old), Edit::Linked(&new)));
                }
                None => stream.record(Mutation::Created(&new)),
            }
            return Ok(());
        }
        Report::Attributes => Edit::Attributes,
        Report::Wrote(offset, data) => Edit::Wrote(*offset, data),
        Report::Copied(offset, length) => Edit::Copied(*offset, *length),
        Report::Allocated(mode, offset, length) => Edit::Allocated(*mode, *offset, *length),
        Report::Unknown(errno) => return Err(Error::from_raw_os_error(*errno)),
        Report::Begin | Report::End => return Err(ErrorKind::InvalidData.into()),
    };
    // An object without a name is not part of the folder.
    if let Some(path) = paths.of(fd(0)?, None)? {
        stream.record(Mutation::Edited(fd(0)?, Some(&path), edit));
    }
    Ok(())
}
