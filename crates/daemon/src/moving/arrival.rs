//! The destination's side of a move.

use super::{Part, Step, Workspace};
use crate::control::Answers;
use crate::detached::portable;
use crate::state::Host;
use dvs_api::error::reason;
use dvs_api::protocol::{Failure, Response, Text};
use dvs_api::settings::Settings;
use dvs_api::wire::{self, WireError};
use dvs_api::{Error, names};
use dvs_store::record::Record;
use dvs_store::volumes;
use std::fs;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

/// Receives a container. Nothing of it stays unless the source commits.
pub(crate) fn serve(
    host: &Arc<Host>,
    (id, record): (u64, &Text),
    socket: &UnixStream,
    answers: &Answers,
) -> Result<(), WireError> {
    let accept = || Ok::<_, Error>((host.replication.slot(id).begin()?, admit(host, id, record)?));
    let (operation, workspace) = match accept() {
        Ok(accepted) => accepted,
        Err(error) => return answers.reply(Err(error)),
    };
    answers.reply(Ok(Response::replication(&())))?;
    // The log stays open until after the reply, because freeing it takes long.
    let (log, mut piece) = (workspace.pages()?, Vec::new());
    loop {
        match wire::receive(socket)?.0 {
            Step::Folder(Part::Volume(name)) if names::check("volume", &name).is_err() => {
                return Err(WireError::Closed);
            }
            Step::Folder(part) => dvs_replica::backup::receive_folder(
                socket,
                &workspace.path(&part),
                &workspace.0.join("staging"),
            )?,
            Step::Pages(length) => {
                crate::page_stream::read_piece(socket, length, &mut piece)?;
                super::append_pages(&log, &piece)?;
            }
            Step::Commit { from, record, start } => {
                let arrival = Arrival { host, id, from, workspace, volumes: Vec::new() };
                let result = arrival.commit(&record, start);
                drop(operation);
                return wire::send(socket, &result, &[]);
            }
        }
    }
}

fn admit(host: &Arc<Host>, id: u64, record: &Text) -> Result<Workspace, Error> {
    if host.standings.own().drained {
        return Err(
            Failure::new(format!("it is drained: dvs node resume {}", host.config().name)).into()
        );
    }
    let record = portable::import(host, record)?;
    // The source has the container, so an entry here is left from an earlier home.
    host.detached()
        .by_id(id)
        .filter(|it| it.is_replicated() || it.destination().is_some())
        .map_or(Ok(()), |stale| host.retire(&stale))?;
    host.check_name_is_free(&record.name)?;
    host.eligible(&Settings::of(&record.options)?.on)?;
    Ok(Workspace::create(host, id)?)
}

struct Arrival<'a> {
    host: &'a Arc<Host>,
    id: u64,
    from: u16,
    workspace: Workspace,
    /// The anonymous volumes that have been put in place.
    volumes: Vec<String>,
}

impl Arrival<'_> {
    fn commit(mut self, record: &Text, start: bool) -> Result<(), Failure> {
        let result = self.install(record, start);
        if result.is_err()
            && let Err(failure) = self.undo()
        {
            log::error!("a failed move was not undone: {failure}");
        }
        result
    }

    fn install(&mut self, record: &Text, start: bool) -> Result<(), Failure> {
        let (host, record) = (self.host, portable::import(self.host, record)?);
        let is_replicated = Settings::of(&record.options)?.copies.is_some();
        if is_replicated {
            host.own_placement(self.id)?;
        } else {
            portable::adopt_files(&record, self.workspace.0.join("files"))?;
        }
        self.assemble(&record)
            .map_err(|error| Failure::new(format!("storing its files: {}", reason(&error))))?;
        let entry =
            host.detached().install(self.id, &record, Some(&self.workspace.path(&Part::Bundle)))?;
        if !is_replicated {
            self.move_keys(self.from, host.node())?;
        }
        if start {
            dvs_store::checkpoints::add_pages(&self.workspace.0, &self.workspace.0)?;
            entry.resume(host, &self.workspace.0)?;
        }
        host.events().tell(
            "move",
            &record.name,
            vec![
                ("from".into(), host.name_of(self.from)),
                ("to".into(), host.config().name.clone()),
            ],
        );
        Ok(())
    }

    /// Turns the bundle into the container's folder, and puts its volumes in place.
    fn assemble(&mut self, record: &Record) -> std::io::Result<()> {
        let (top, bundle) = (&self.workspace.0, &self.workspace.path(&Part::Bundle));
        for (name, from, to) in [("checkpoints", bundle, top), ("files", top, bundle)] {
            if from.join(name).exists() {
                fs::rename(from.join(name), to.join(name))?;
            }
        }
        dvs_store::logs::move_segments(&self.workspace.path(&Part::Log), bundle)?;
        let all = volumes::folder(&self.host.config().state, "");
        for name in record.options.anonymous_volumes() {
            let arrived = self.workspace.path(&Part::Volume(name.clone()));
            if arrived.exists() {
                fs::create_dir_all(&all)?;
                fs::rename(arrived, all.join(&name))?;
                self.volumes.push(name);
                fs::File::open(&all)?.sync_all()?;
            }
        }
        Ok(())
    }

    fn undo(&self) -> Result<(), Failure> {
        let host = self.host;
        let is_replicated = host.replication.catalog().get(self.id).is_ok();
        // Before the record goes, because a host drops the keys of containers that it lacks.
        let keys = if is_replicated { Ok(()) } else { self.move_keys(host.node(), self.from) };
        host.detached().by_id(self.id).map_or(Ok(()), |entry| host.retire(&entry))?;
        self.volumes.iter().try_for_each(|name| volumes::remove(&host.config().state, name))?;
        if is_replicated { host.hand_over(self.id, self.from) } else { keys }
    }

    fn move_keys(&self, from: u16, to: u16) -> Result<(), Failure> {
        self.host
            .membership()
            .map_or(Ok(()), |_| self.host.coordinator()?.move_keys(self.id, from, to))
    }
}
