//! Saves a container's process trees, each in a file, and starts a container from them.

use super::exports::network_error;
use super::jobs::{Job, Leaving, on_own_thread};
use super::messages::Refusal;
use super::resources;
use super::sandbox::Container;
use crate::messages::{Answer, Request};
use crate::ports::LaunchFailure;
use crate::supervisor::DEADLINE;
use crate::{Personality, ProgramRef};
use dvs_checkpoint::file::{self, Writer};
use dvs_checkpoint::image::PendingSignal;
use dvs_checkpoint::{
    Dumper, Error, External, Fingerprint, Frozen, Image, Pages, Restorer, Result, Supplied, Tracee,
};
use dvs_container::launch::LaunchSpec;
use dvs_net::member::migration::{Connection, Port, SocketSettings};
use dvs_sys::inet::{self, SocketInfo};
use dvs_sys::{listener, repair};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::fs::File;
use std::io::{BufReader, BufWriter};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a container is frozen again and again to find an instant at which it can be saved.
const FREEZE_WINDOW: Duration = Duration::from_secs(2);

/// The last entry of a process image, before the image's supplements. Its encoding is part of `dvs_checkpoint::image::VERSION`.
#[derive(Serialize, Deserialize)]
struct State {
    image: ByteBuf,
    signals: Vec<PendingSignal>,
    files: Vec<Stored>,
    mapped: Vec<Fingerprint>,
    bytes: u64,
    cpu_features: Vec<String>,
}

/// An external file in a checkpoint.
#[derive(Serialize, Deserialize)]
enum Stored {
    /// The container's standard input, output or error.
    Standard(u8),
    Port(Port),
    /// One end of a connection whose other end is in the checkpoint too.
    Connection(Box<Connection>),
    /// An unused socket, or a connection that cannot outlive the container.
    Closed(SocketSettings),
}

/// A process image that has been written, while its processes are still frozen.
#[derive(Debug)]
pub struct Saved {
    /// The pids in the image.
    pub pids: Vec<u32>,
    /// The checksum of the image.
    pub checksum: u32,
    /// The container's monotonic and boot clocks.
    pub clocks: (i64, i64),
}

/// Connections in repair mode. Dropping the list lets them go on.
struct Silenced(Vec<OwnedFd>);

impl Drop for Silenced {
    fn drop(&mut self) {
        for error in self.0.iter().filter_map(|socket| repair::resume(socket).err()) {
            log::error!("a connection did not survive a checkpoint: {error}");
        }
    }
}

fn text_of(refusal: Refusal) -> Error {
    match refusal {
        Refusal::Unsupported(reason) => Error::Unsupported(reason),
        Refusal::Failed(reason) => Error::Failed(reason),
        Refusal::NoProcess | Refusal::NoMigration => {
            Error::Failed("its first program has ended".into())
        }
    }
}

/// The file of a tree. The first program's is `path` itself.
fn image_path(path: &Path, index: usize) -> PathBuf {
    if index == 0 { path.into() } else { path.with_added_extension(index.to_string()) }
}

/// Refuses pipes that leave a tree and are not the container's standard streams.
fn check_pipes(trees: &[Vec<External>]) -> Result<()> {
    let end = |file: &External| (file.path.clone(), file.flags & libc::O_ACCMODE);
    let pipes = trees.iter().flatten().filter(|file| file.path.starts_with(b"pipe:"));
    if pipes.map(end).all(|it| trees[0].iter().any(|first| end(first) == it)) {
        return Ok(());
    }
    Err(Error::Busy("a process outside its first program's tree has a pipe to another tree, or to a dvs exec command without -d".into()))
}

/// Opens the image of a tree.
fn open_image(path: &Path) -> Result<BufReader<File>> {
    File::open(path)
        .map(BufReader::new)
        .map_err(|error| Error::Failed(format!("cannot read the process image: {error}")))
}

impl Personality {
    /// Gathers the tree of `pid` on this node and writes it to `path`. With `all_trees`, so are this node's other trees.
    ///
    /// `complete` runs while the tree is frozen and its writes have reached the file server. If it
    /// succeeds, the tree is killed unless `leave_running`. After any failure it runs on.
    ///
    /// # Errors
    /// The tree has state that cannot be saved, or a step failed.
    pub fn save_checkpoint(
        self: &Arc<Self>,
        (pid, all_trees): (u32, bool),
        path: &Path,
        leave_running: bool,
        mut complete: impl FnMut(&Saved) -> Result<()> + Send,
    ) -> Result<()> {
        let gather = |root| {
            let job = Job::default();
            self.run_job(&job, root, self.config.node, true).map_err(text_of)?;
            let process = self.process_of(root)?;
            let leaving = Leaving::new(self, process).map_err(text_of)?;
            self.gather(&job, process).map_err(text_of).map(|()| (process, leaving))
        };
        let other_roots = || {
            let roots = self.roots().into_iter().map(|(root, _)| root);
            Vec::from_iter(roots.filter(|root| all_trees && *root != pid))
        };
        // Held over all attempts, so that the tree does not spread again between them.
        let (first, _leaving) = gather(pid)?;
        // Starts at the first refusal, because gathering the processes can take longer than the whole wait.
        let mut busy_since = None;
        loop {
            self.gather(&Job::default(), first).map_err(text_of)?;
            // Another tree may end meanwhile. `complete` sees if one is left out.
            let mut others = Vec::from_iter(
                other_roots().into_iter().filter_map(|root| Some((root, gather(root).ok()?))),
            );
            // A program that was placed on this node stops being a root when its parent is gathered.
            let remaining = other_roots();
            others.retain(|(root, _)| remaining.contains(root));
            let others_processes = others.iter().map(|(_, (process, _))| *process);
            let roots = Vec::from_iter([first].into_iter().chain(others_processes));
            match on_own_thread(|| self.save_trees(&roots, path, leave_running, &mut complete)) {
                Err(Error::Busy(_))
                    if busy_since.get_or_insert_with(Instant::now).elapsed() < FREEZE_WINDOW =>
                {
                    std::thread::sleep(Duration::from_millis(20));
                }
                result => return result,
            }
        }
    }

    fn save_trees(
        &self,
        roots: &[u32],
        path: &Path,
        leave_running: bool,
        complete: &mut impl FnMut(&Saved) -> Result<()>,
    ) -> Result<()> {
        let container = Container::new(self)?.with_new_inodes();
        let (mut trees, mut externals) = (Vec::new(), Vec::new());
        for root in roots {
            let dumper = Dumper::new(&container, *root, true)?;
            let bytes = dumper.check()?.0;
            let frozen = dumper.freeze()?;
            externals.push(frozen.externals()?);
            trees.push((frozen, dumper, bytes));
        }
        check_pipes(&externals)?;
        let (mut silenced, counts) =
            (Silenced(Vec::new()), Vec::from_iter(externals.iter().map(Vec::len)));
        let mut files = self
            .store_files(&Vec::from_iter(externals.into_iter().flatten()), &mut silenced)?
            .into_iter();
        let mut saved = Vec::new();
        for (index, (frozen, dumper, bytes)) in trees.iter_mut().enumerate() {
            let files = files.by_ref().take(counts[index]).collect();
            saved.push(self.write_image(
                frozen,
                dumper,
                (files, *bytes),
                &image_path(path, index),
            )?);
        }
        // An earlier attempt may have had more trees.
        let _ = std::fs::remove_file(image_path(path, trees.len()));
        complete(&Saved {
            pids: saved.iter().flat_map(|it| it.pids.clone()).collect(),
            ..saved[0]
        })?;
        if !leave_running {
            silenced.0.clear();
            // The container ends with its first program.
            trees.into_iter().rev().try_for_each(|(frozen, ..)| frozen.retire(&[]).map(drop))?;
        }
        Ok(())
    }

    fn store_files(&self, files: &[External], silenced: &mut Silenced) -> Result<Vec<Stored>> {
        let ends = |file: &External| {
            Some((inet::local_address(&file.fd).ok()?, inet::peer_address(&file.fd).ok()?))
        };
        let canonical = |it: std::net::SocketAddr| (it.ip().to_canonical(), it.port());
        let connection = |file: &External| {
            ends(file)
                .filter(|_| listener::is_established(&file.fd))
                .map(|(own, peer)| (canonical(own), canonical(peer)))
        };
        let connections: Vec<_> = files.iter().filter_map(connection).collect();
        let mut store = |file: &External| {
            if file.path.starts_with(b"pipe:") {
                let is_input = file.flags & libc::O_ACCMODE == libc::O_RDONLY;
                return Ok(Stored::Standard(if is_input {
                    0
                } else if file.number == 2 {
                    2
                } else {
                    1
                }));
            }
            let Some(info) =
                SocketInfo::of(&file.fd).ok().filter(|info| info.family != libc::AF_UNIX)
            else {
                let path = String::from_utf8_lossy(&file.path).escape_debug().to_string();
                return Err(Error::Unsupported(format!(
                    "descriptor {} is {path}, which a checkpoint cannot hold",
                    file.number
                )));
            };
            let member = self.member()?;
            let has_port = inet::local_address(&file.fd)?.port() != 0;
            if connection(file).is_some_and(|(own, peer)| connections.contains(&(peer, own))) {
                silenced.0.push(file.fd.try_clone().map_err(network_error)?);
                Ok(Stored::Connection(Box::new(
                    Connection::dump(&file.fd).map_err(|error| Error::Busy(error.to_string()))?,
                )))
            } else if listener::listens(&file.fd) || info.protocol == libc::IPPROTO_UDP && has_port
            {
                Ok(Stored::Port(member.describe_port(&file.fd, 0)?))
            } else {
                Ok(Stored::Closed(SocketSettings::of(&file.fd)?))
            }
        };
        files.iter().map(&mut store).collect()
    }

    fn write_image(
        &self,
        frozen: &mut Frozen,
        dumper: &mut Dumper<'_>,
        (files, bytes): (Vec<Stored>, u64),
        path: &Path,
    ) -> Result<Saved> {
        let writer = Writer::new(BufWriter::new(File::create(path).map_err(network_error)?))?;
        let image = frozen.dump(dumper, &writer)?;
        let (signals, mapped) = (frozen.pending_signals()?, frozen.sync_files()?);
        let state = State {
            image: image.encode().into(),
            signals,
            files,
            mapped,
            bytes,
            cpu_features: resources::cpu_features(),
        };
        let state = postcard::to_stdvec(&state).map_err(network_error)?;
        let checksum = writer.finish([state, image.encode_supplements()].concat())?;
        let others = self.ask_each(&self.other_nodes(), &Request::Flush, DEADLINE);
        if self.files.flush().is_err()
            || others.iter().any(|(_, answer)| *answer != Ok(Answer::Done(0)))
        {
            return Err(Error::Failed("a node could not write its files back".into()));
        }
        Ok(Saved { pids: image.pids().collect(), checksum, clocks: frozen.clocks()? })
    }

    /// Starts the container's first program from a process image, instead of executing `spec`.
    ///
    /// `standard` are its standard streams. Nothing runs unless the whole image is intact and has
    /// the given checksum.
    ///
    /// # Errors
    /// The image is damaged or does not fit this node or container.
    pub fn restore_checkpoint(
        self: &Arc<Self>,
        (path, checksum): (&Path, u32),
        spec: &LaunchSpec,
        standard: &[OwnedFd],
    ) -> Result<ProgramRef> {
        let others = (1..)
            .map(|index| (image_path(path, index), None))
            .take_while(|(path, _)| path.exists());
        let start = |(path, checksum): (PathBuf, _)| {
            self.start_placeholder((&path, checksum), spec).map(|tree| (path, tree))
        };
        let trees = [(path.into(), Some(checksum))]
            .into_iter()
            .chain(others)
            .map(start)
            .collect::<Result<Vec<_>>>()?;
        let first = trees[0].1.0.clone();
        on_own_thread(|| {
            let container = Container::new(self)?.with_new_inodes();
            let mut restorers = Vec::new();
            for (path, (program, state, _)) in &trees {
                let mut restorer = Restorer::new(
                    &container,
                    Tracee::seize(program.host_pid, self.injection_cookie())?,
                    Pages::default(),
                );
                restorer.check_files(&state.mapped)?;
                file::read(open_image(path)?, |record| restorer.apply(record))?;
                restorers.push((restorer, state.signals.clone()));
            }
            let mut files = self
                .supply_files(
                    &Vec::from_iter(trees.iter().flat_map(|(_, (_, state, _))| &state.files)),
                    standard,
                )?
                .into_iter();
            for ((restorer, _), (_, (_, state, image))) in restorers.iter_mut().zip(trees) {
                let pids = image.pids().collect();
                restorer.restore(image, files.by_ref().take(state.files.len()).collect())?;
                self.reserve_pids(pids);
            }
            restorers
                .into_iter()
                .try_for_each(|(restorer, signals)| restorer.resume(&signals).map(drop))
        })?;
        Ok(first)
    }

    /// Verifies the image of a tree, and starts an idle process with the pid of its root.
    fn start_placeholder(
        self: &Arc<Self>,
        (path, checksum): (&Path, Option<u32>),
        spec: &LaunchSpec,
    ) -> Result<(ProgramRef, State, Image)> {
        let (state, found) = file::read(open_image(path)?, |_| Ok(()))?;
        let state = postcard::take_from_bytes::<State>(&state)
            .ok()
            .filter(|_| checksum.is_none_or(|it| it == found));
        let (state, supplements) = state.ok_or_else(|| {
            Error::Failed("the process image belongs to another checkpoint".into())
        })?;
        let image = Image::decode(&state.image)?.with_supplements(supplements)?;
        self.check_resources(&state.cpu_features, state.bytes)?;
        let pids: Vec<u32> = image.pids().collect();
        let ids = (spec.credentials.uids[1], spec.credentials.gids[1]);
        let placeholder = LaunchSpec {
            session: spec.session,
            no_new_privileges: spec.no_new_privileges,
            ..self.placeholder_spec(pids.first().copied().unwrap_or(0), ids, &spec.limits)?
        };
        let not_started =
            |failure: LaunchFailure| Error::Failed(format!("cannot start a process ({failure})"));
        let program = self
            .run_program(placeholder, vec![self.ghost.try_clone().map_err(network_error)?])
            .map_err(not_started)?;
        Ok((program, state, image))
    }

    fn supply_files(&self, files: &[&Stored], standard: &[OwnedFd]) -> Result<Vec<Supplied>> {
        let mut made = Vec::new();
        for file in files {
            made.push(match file {
                Stored::Standard(number) => {
                    let stream = standard
                        .get(usize::from(*number))
                        .ok_or_else(|| network_error("a standard stream is missing"))?;
                    stream.try_clone().map_err(network_error)?
                }
                Stored::Port(port) => self.adopt_port(port)?,
                Stored::Connection(connection) => self.new_socket(connection.settings())?,
                Stored::Closed(settings) => self.unbound_socket(settings)?,
            });
        }
        // Ports come first, and no end may send before its peer exists.
        let connections = || {
            files.iter().zip(&made).filter_map(|(file, socket)| {
                if let Stored::Connection(it) = file { Some((it, socket)) } else { None }
            })
        };
        connections().try_for_each(|(connection, socket)| connection.restore_silently(socket))?;
        connections().try_for_each(|(connection, socket)| connection.resume(socket))?;
        Ok(made.into_iter().map(Supplied::File).collect())
    }
}
