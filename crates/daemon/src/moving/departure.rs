//! The source's side of a move.

use super::{Part, Step, Workspace};
use crate::detached::{Entry, Phase, portable};
use crate::state::Host;
use dvs_api::error::reason;
use dvs_api::level::Level;
use dvs_api::protocol::{ContainerOptions, Failure, ImageOption};
use dvs_api::replication::{Moved, ReplicationRequest};
use dvs_api::settings::Settings;
use dvs_api::wire;
use dvs_api::{Error, ErrorKind};
use dvs_store::folders::private_folder;
use dvs_store::{checkpoints, volumes};
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long the destination may take for one step, such as restoring the processes.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);

impl Host {
    /// Moves a container to another node. An error of the kind `Unavailable` is the destination's refusal.
    pub(crate) fn move_home(
        self: &Arc<Self>,
        name: &str,
        to: &str,
        ignores_cpu: bool,
    ) -> Result<Moved, Error> {
        let (entry, from) = (self.detached_files(name)?, self.config().name.clone());
        let moved = Moved { from, ..Moved::default() };
        if to == moved.from {
            return Ok(moved);
        }
        if entry.options().0.service_replica().is_some() {
            return Err(ErrorKind::Conflict.error(format!("container {name} is placed by its service; drain its node, or use: dvs service update --constraint-add")));
        }
        let unknown = || {
            ErrorKind::InvalidInput.error(format!("no node called {to} is up; see: dvs node ls"))
        };
        let node = self
            .linked()
            .into_iter()
            .find(|it| self.name_of(*it) == to && !self.is_declared_lost(*it))
            // The link to a node of this host outlasts its daemon for a moment.
            .filter(|_| self.membership().is_some() || self.sibling(to).is_some())
            .ok_or_else(unknown)?;
        let _operation = self.replication.slot(entry.id()).begin()?;
        self.settle_departure(&entry)?;
        let refused = |kind: ErrorKind, why: &str| {
            kind.error(format!("container {name} cannot move to {to}: {why}"))
        };
        let _moving = entry.begin_move().ok_or_else(|| {
            refused(ErrorKind::Conflict, "a replacement is in progress; try again after dvs up")
        })?;
        if entry.phase() != Phase::Exited && Settings::of(&entry.options().0)?.program_is_init {
            let why = dvs_runtime::preflight::INIT_IS_NOT_SAVED;
            return Err(refused(
                ErrorKind::Conflict,
                &format!("{why}; a stopped container moves: dvs stop {name}"),
            ));
        }
        let folders = self
            .folders_to_move(&entry, self.sibling(to).is_some())
            .map_err(|failure| refused(ErrorKind::Conflict, &failure.message))?;
        if let Some(obstacle) =
            self.cpu_obstacle(node).filter(|_| !ignores_cpu && entry.phase() != Phase::Exited)
        {
            return Err(refused(
                ErrorKind::Unavailable,
                &format!(
                    "{obstacle}; stop it first, or overrule this: dvs migrate --ignore-cpu {name} --to {to}"
                ),
            ));
        }
        let connect = || {
            let client = self.connect_to(to)?;
            client
                .replication::<()>(ReplicationRequest::Arrive(
                    entry.id(),
                    portable::export(&self.config().state, &entry.record())?,
                ))
                .map(|()| client.into_stream())
        };
        let socket =
            connect().map_err(|failure| refused(ErrorKind::Unavailable, &failure.message))?;
        let workspace = Workspace::create(self, entry.id())?;
        Departure { host: self, entry, to, node, socket, folders, workspace, moved, ignores_cpu }
            .run()
    }

    /// Why the processes of this node cannot run on another one's CPU.
    fn cpu_obstacle(&self, node: u16) -> Option<String> {
        let (_, theirs) = self.cpu_features().into_iter().find(|it| it.0 == node)?;
        dvs_sys::cpu_features::obstacle(&self.standings.own().cpu_features, &theirs)
    }

    /// The unreplicated folders of a container. The error says why it cannot move.
    fn folders_to_move(
        &self,
        entry: &Entry,
        is_same_host: bool,
    ) -> Result<Vec<(Part, PathBuf)>, Failure> {
        let (options, state) = (entry.options().0, &self.config().state);
        let settings = Settings::of(&options)?;
        let loses_tmpfs = self.home(&entry.name()).is_ok_and(|home| !home.saves_tmpfs());
        if let Some(tmpfs) = settings.sandbox.tmpfs.first().filter(|_| loses_tmpfs) {
            return Err(Failure::new(format!(
                "an older dvs runs it, so its tmpfs at {} would be lost; stop it first",
                tmpfs.path.display()
            )));
        }
        if entry.is_replicated() {
            return Ok(Vec::new());
        }
        if let Some(folder) = host_folder(state, &options, &settings) {
            return Err(Failure::new(format!(
                "it uses {folder} of its home's host; create it with --image REF and volumes"
            )));
        }
        if !entry.files().join("ready").is_symlink() {
            return Err(Failure::new(if entry.is_created() {
                "it has never run; start it first"
            } else {
                "it has no persistent files; see: dvs fs check"
            }));
        }
        let mut folders = vec![(Part::Layer, entry.files().join("root"))];
        for share in options
            .shares
            .iter()
            .filter(|it| !is_same_host && !settings.replicated_volumes.contains_key(&it.host))
        {
            let name = share.host.file_name().unwrap_or_default().to_string_lossy().into_owned();
            if !options.anonymous_volumes().contains(&name) {
                return Err(Failure::new(format!(
                    "volume {name} exists on this host only; use one from: dvs volume create --copies N NAME"
                )));
            }
            folders.push((Part::Volume(name), share.host.clone()));
        }
        Ok(folders)
    }

    /// Finds out whether an interrupted move has given a container away. If it has, the container is dropped here.
    pub(crate) fn settle_departure(self: &Arc<Self>, entry: &Arc<Entry>) -> Result<(), Failure> {
        let Some(node) = entry.destination() else { return Ok(()) };
        let name = entry.name();
        let is_removed =
            self.membership().is_some_and(|it| it.members().iter().all(|member| member.1 != node));
        let answer = if is_removed {
            Ok(false)
        } else {
            self.connect_to(&node)
                .and_then(|it| it.replication(ReplicationRequest::Settle(entry.id())))
        };
        match answer {
            Ok(false) => entry.set_destination(None),
            Ok(true) => {
                self.forget_moved(entry, &node);
                Err(Failure::new(format!("container {name} has moved; it is now {node}/{name}")))
            }
            Err(_) => Err(Failure::new(format!(
                "container {name} may run on node {node}, which does not answer; bring that back or remove it (dvs node rm {node}), then: dvs start {name}"
            ))),
        }
    }

    fn forget_moved(&self, entry: &Arc<Entry>, to: &str) {
        let (state, anonymous) = (&self.config().state, entry.options().0.anonymous_volumes());
        entry.set_moved_to(to);
        self.detached().remove(entry).unwrap_or_else(|failure| log::warn!("{failure}"));
        for name in anonymous
            .iter()
            .filter(|it| self.sibling(to).is_none() && volumes::folder(state, it).exists())
        {
            volumes::remove(state, name).unwrap_or_else(|error| log::warn!("{error}"));
        }
    }
}

/// Something of the host, other than volumes and its system files, that a container depends on.
fn host_folder(state: &Path, options: &ContainerOptions, settings: &Settings) -> Option<String> {
    let (all_volumes, store, view) = (
        volumes::folder(state, ""),
        dvs_store::images::Layout::new(state).folder,
        &settings.host_view,
    );
    let is_volume = |it: &dvs_api::protocol::ShareOption| {
        it.host.parent() == Some(&all_volumes)
            && it.mode != dvs_api::protocol::ShareMode::CopyOnWrite
    };
    let shares = options.shares.iter().filter(|it| !is_volume(it)).map(|it| &it.host);
    let layers = options.image.layers().iter().filter(|it| !it.starts_with(&store));
    let folder = shares
        .chain(layers)
        .chain(&view.toolchains)
        .chain(&view.programs)
        .chain(&view.repositories)
        .next();
    let is_portable = options.image == ImageOption::Host || settings.image.is_some();
    folder
        .map(|it| it.display().to_string())
        .or_else(|| (!is_portable).then(|| options.image.to_string()))
}

struct Departure<'a> {
    host: &'a Arc<Host>,
    entry: Arc<Entry>,
    to: &'a str,
    node: u16,
    socket: UnixStream,
    folders: Vec<(Part, PathBuf)>,
    workspace: Workspace,
    moved: Moved,
    ignores_cpu: bool,
}

impl Departure<'_> {
    fn run(mut self) -> Result<Moved, Error> {
        let (name, to, bundle) = (self.entry.name(), self.to, self.workspace.path(&Part::Bundle));
        let failed = |failure: Failure| format!("container {name} did not move to {to}: {failure}");
        let volumes =
            self.precopy().map_err(|error| ErrorKind::Unavailable.error(failed(error.failure)))?;
        let was_running = self.entry.phase() != Phase::Exited;
        let (frozen, sent) =
            if was_running { self.suspend(&bundle)? } else { (Instant::now(), Ok(())) };
        // The destination fetches them when the container starts.
        drop(volumes);
        if let Err(failure) = sent.and_then(|()| self.commit(was_running)) {
            let resumed = if was_running {
                checkpoints::add_pages(&self.workspace.0, &bundle)?;
                self.entry.resume(self.host, &bundle)
            } else {
                self.host.settle_departure(&self.entry)
            };
            let outcome = resumed.map_or_else(
                |failure| failure.message,
                |()| format!("it stays on {}", self.moved.from),
            );
            return Err(Failure::new(format!("{}; {outcome}", failed(failure))).into());
        }
        let processes =
            checkpoints::describe(&bundle, checkpoints::MOVING).map_or(0, |it| it.processes);
        Ok(Moved {
            processes,
            freeze: if was_running { frozen.elapsed() } else { Duration::ZERO },
            ..self.moved
        })
    }

    /// Saves and ends the processes. Returns when they were frozen, and whether their memory has been sent.
    fn suspend(&mut self, bundle: &Path) -> Result<(Instant, Result<(), Failure>), Error> {
        let (name, to) = (self.entry.name(), self.to);
        let failed = |error| Failure::new(format!("copying its memory: {}", reason(&error)));
        // The source needs the memory too, if the destination fails.
        let copy = self.workspace.pages().map_err(failed)?;
        self.socket.set_write_timeout(Some(STEP_TIMEOUT)).map_err(failed)?;
        let forward = |piece: &[u8]| {
            super::append_pages(&copy, piece)?;
            let announced = wire::send(&self.socket, &Step::Pages(piece.len()), &[]);
            let sent = announced
                .map_err(std::io::Error::other)
                .and_then(|()| (&self.socket).write_all(piece));
            sent.inspect_err(|_| _ = self.socket.shutdown(std::net::Shutdown::Both))
        };
        let is_live = self.host.common_level() >= Level::SHARED_INIT;
        let suspend = |pages| self.entry.suspend(self.host, bundle, is_live.then_some(pages));
        let (suspended, sent) = crate::page_stream::pump(suspend, forward).map_err(failed)?;
        self.moved.bytes += sent.as_ref().unwrap_or(&0);
        match (suspended, sent.map(drop).map_err(failed)) {
            (Ok(frozen), sent) => {
                // Without processes there is no checkpoint.
                let stored = checkpoints::describe(bundle, checkpoints::MOVING)
                    .map_or(Ok(()), |_| self.entry.store_unread_input(bundle, checkpoints::MOVING));
                Ok((frozen, sent.and(stored.map_err(Failure::from))))
            }
            (Err(_), Err(failure)) => Err(ErrorKind::Unavailable
                .error(format!("container {name} did not move to {to}: {failure}"))),
            (Err(error), Ok(())) => Err(ErrorKind::Conflict.error(format!(
                "{error}; a stopped container moves without them: dvs stop {name}"
            ))),
        }
    }

    /// Copies files while the container runs. Its volumes keep a copy at the destination while the result exists.
    fn precopy(&mut self) -> Result<Vec<crate::replication::Operation>, Error> {
        let mut operations = Vec::new();
        if self.entry.phase() == Phase::Running {
            for id in Settings::of(&self.entry.options().0)?.replicated_volumes.into_values() {
                operations.push(self.host.replication.slot(id).begin()?);
                self.host.invite(id, self.node)?;
            }
            self.host.invite(self.entry.id(), self.node)?;
            let log = self.workspace.path(&Part::Log);
            private_folder(&log)?;
            self.link_log(&log, false)?;
            self.folders.push((Part::Log, log));
            self.send_folders()?;
            self.folders.pop();
        }
        Ok(operations)
    }

    fn link_log(&self, to: &Path, is_last: bool) -> Result<(), Failure> {
        let linked = self.entry.output().link(to, &self.workspace.path(&Part::Log), is_last);
        linked.map_err(|error| Failure::new(format!("its output: {}", reason(&error))))
    }

    fn send_folders(&mut self) -> Result<(), Failure> {
        for (part, path) in &self.folders {
            let send = || {
                self.socket.set_read_timeout(Some(STEP_TIMEOUT))?;
                self.socket.set_write_timeout(Some(STEP_TIMEOUT))?;
                wire::send(&self.socket, &Step::Folder(part.clone()), &[])
                    .map_err(std::io::Error::other)?;
                dvs_replica::send_folder(&self.socket, path)
            };
            self.moved.bytes += send().map_err(|error| {
                let why = match error.kind() {
                    std::io::ErrorKind::UnexpectedEof => {
                        "the other host closed the connection".into()
                    }
                    _ => reason(&error),
                };
                Failure::new(format!("copying its files: {why}"))
            })?;
        }
        Ok(())
    }

    /// Sends the rest of the stopped container, and gives it away.
    fn commit(&mut self, start: bool) -> Result<(), Failure> {
        let _reserved = self
            .entry
            .reserve()?
            .ok_or_else(|| Failure::new("another command has started or removed it"))?;
        let bundle = self.workspace.path(&Part::Bundle);
        self.link_log(&bundle, true)?;
        if self.ignores_cpu && checkpoints::describe(&bundle, checkpoints::MOVING).is_ok() {
            checkpoints::ignore_cpu(&bundle, checkpoints::MOVING)?;
        }
        self.folders.push((Part::Bundle, bundle));
        self.send_folders()?;
        let record = self.entry.record();
        let step = Step::Commit {
            from: self.host.node(),
            record: portable::export(&self.host.config().state, &record)?,
            start: start && !record.stopped,
        };
        if self.entry.is_replicated() {
            self.host.hand_over(self.entry.id(), self.node)?;
        } else {
            self.entry.set_destination(Some(self.to))?;
        }
        let reply = wire::send(&self.socket, &step, &[])
            .and_then(|()| wire::receive::<Result<(), Failure>>(&self.socket));
        // The destination must not wait for this connection while it is asked for the outcome.
        let _ = self.socket.shutdown(std::net::Shutdown::Both);
        reply.map_err(|error| Failure::new(error.to_string()))?.0?;
        self.host.forget_moved(&self.entry, self.to);
        Ok(())
    }
}
