//! The receiving end of a stream.

use crate::apply::Applier;
use crate::change::{Change, Inspection, Reply, encode};
use dvs_api::coordination::{read_frame, write_frame};
use dvs_api::error::reason;
use dvs_store::replicas::LocalCopy;
use std::io::{self, BufReader, Result};
use std::os::unix::net::UnixStream;
use std::path::Path;

/// Keeps a copy up to date until the home ends the stream.
pub fn receive(socket: &UnixStream, copy: &mut LocalCopy) -> Result<()> {
    dvs_fs::tree::host::snapshot::drop_checksums(&copy.folder.join("files"))?;
    serve(socket, Applier::open(&copy.root(), &copy.staging())?, Some(copy))
}

/// Receives what [`crate::send_folder`] sends. `staging` is a free path on the same file system.
pub fn receive_folder(socket: &UnixStream, root: &Path, staging: &Path) -> Result<()> {
    std::fs::create_dir_all(root)?;
    serve(socket, Applier::open(root, staging)?, None).and(dvs_store::folders::remove_tree(staging))
}

fn serve(
    socket: &UnixStream,
    mut applier: Applier,
    mut copy: Option<&mut LocalCopy>,
) -> Result<()> {
    // The home sends nothing until it has the reply, so the buffer never reads past the stream's end.
    let mut reader = BufReader::with_capacity(64 << 10, socket);
    loop {
        let (_, frame) = read_frame(&mut reader)?;
        let reply: Reply =
            apply(&frame, &mut applier, copy.as_deref_mut()).map_err(|error| reason(&error));
        write_frame(socket, 0, &encode(&reply))?;
        if reply.is_err() || frame.is_empty() {
            return reply.map(drop).map_err(io::Error::other);
        }
    }
}

pub(crate) fn apply(
    mut frame: &[u8],
    applier: &mut Applier,
    mut copy: Option<&mut LocalCopy>,
) -> Result<Vec<Inspection>> {
    let mut answers = Vec::new();
    if let Some(copy) = copy.as_ref().filter(|_| !frame.is_empty()) {
        copy.set_position(None)?;
    }
    while !frame.is_empty() {
        let change: Change<'_>;
        (change, frame) = postcard::take_from_bytes(frame)
            .map_err(|_| io::Error::other("unreadable changes, perhaps from a newer dvs"))?;
        applier.apply(&change, &mut answers)?;
        match (change, &mut copy) {
            (Change::BeginResync, Some(copy)) => copy.update(|it| it.is_complete = false)?,
            (Change::EndResync, Some(copy)) => copy.update(|it| it.is_complete = true)?,
            (Change::Reached(position), Some(copy)) => copy.set_position(Some(position))?,
            _ => {}
        }
    }
    Ok(answers)
}
