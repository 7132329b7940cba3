//! A backup's side.

use super::{BackupState, Step};
use crate::control::Answers;
use crate::page_stream::read_piece;
use crate::state::Host;
use dvs_api::error::reason;
use dvs_api::protocol::{Failure, Response};
use dvs_api::replication::PeriodicOffer;
use dvs_api::wire::{self, WireError};
use dvs_store::periodic::Periodic;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;

/// Receives one checkpoint. Unless the home commits it, the previous one stays.
pub(crate) fn serve(
    host: &Host,
    offer: &PeriodicOffer,
    socket: &UnixStream,
    answers: &Answers,
) -> Result<(), WireError> {
    let state = &host.config().state;
    let periodic = Periodic::of(state, offer.id);
    let current = periodic.current().filter(|it| it.epoch == offer.epoch).map(|it| it.number);
    let obstacle = |id: &u64| {
        dvs_replica::undo::obstacle(
            &dvs_store::replicas::folder(state, *id),
            current?,
            offer.may_roll_back,
        )
    };
    let (log_length, obstacle) =
        (periodic.log_length(offer.log), offer.folders.iter().find_map(obstacle));
    answers.reply(Ok(Response::replication(&BackupState { log_length, current, obstacle })))?;
    let Step::Begin(stamp, mut offset) = wire::receive(socket)?.0 else {
        return Err(WireError::Closed);
    };
    let (log, mut piece) = (periodic.begin(stamp)?, Vec::new());
    loop {
        match wire::receive(socket)?.0 {
            Step::Pages(length) => {
                read_piece(socket, length, &mut piece)?;
                log.write_all_at(&piece, offset)?;
                offset += piece.len() as u64;
            }
            Step::File(name, length) if dvs_api::names::check("file", &name).is_ok() => {
                read_piece(socket, length, &mut piece)?;
                let path = periodic.draft_files(stamp.number).join(name);
                File::options().create(true).append(true).open(path)?.write_all(&piece)?;
            }
            Step::Commit => {
                let result = periodic.commit(stamp).map_err(|error| Failure::new(reason(&error)));
                return wire::send(socket, &result, &[]);
            }
            Step::Begin(..) | Step::File(..) => return Err(WireError::Closed),
        }
    }
}
