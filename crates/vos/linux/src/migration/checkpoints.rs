//! Saves a container's process trees, each in a file, and starts a container from them.

use super::exports::network_error;
use super::history::StartTimes;
use super::jobs::{Job, Leaving, on_own_thread};
use super::messages::Refusal;
use super::sandbox::Container;
use super::stored_files::{Silenced, Stored};
use super::tmpfs;
use crate::core::migration::wants_another_round;
use crate::messages::{Answer, Request};
use crate::ports::LaunchFailure;
use crate::supervisor::DEADLINE;
use crate::{Personality, ProgramRef};
use dvs_checkpoint::file::{self, Writer};
use dvs_checkpoint::image::PendingSignal;
use dvs_checkpoint::{
    Archive, Clients, Dumper, Error, Fingerprint, Frozen, Image, PageLog, Pages, Progress, Queues,
    Record, Restorer, Result, Tracee,
};
use dvs_container::launch::LaunchSpec;
use dvs_net::handover::Token;
use dvs_sys::cpu_features;
use dvs_sys::task::TaskStatus;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::collections::{BTreeSet, HashMap};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufReader, BufWriter};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long a container is frozen again and again to find an instant at which it can be saved.
const FREEZE_WINDOW: Duration = Duration::from_secs(5);

const SHARED_MEMORY: &[u8] = b"/dev/shm";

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

/// The mounts whose files others can lock and change while a saved container does not run.
#[derive(Debug, Default)]
pub struct SharedMounts {
    /// Their paths in the container.
    pub paths: Vec<PathBuf>,
    /// The files there that the frozen processes have locked.
    pub locked: Mutex<BTreeSet<PathBuf>>,
}

impl SharedMounts {
    fn add_locks(&self, frozen: &Frozen, image: &Image) -> Result<()> {
        let as_path = |path: &[u8]| PathBuf::from(OsStr::from_bytes(path));
        let is_shared = |path: &[u8]| self.paths.iter().any(|it| as_path(path).starts_with(it));
        let locked = frozen.locked_files(image, is_shared)?;
        self.locked.lock().unwrap().extend(locked.iter().map(|it| as_path(it)));
        Ok(())
    }
}

/// What each tree has written to a [`PageLog`], by its root. It keeps their writes tracked.
#[derive(Default)]
pub struct Copied(HashMap<u32, Progress>);

/// Takes sockets with their tokens.
pub type Park<'a> = dyn Fn(Vec<(Token, OwnedFd)>) + Sync + 'a;

/// Makes a checkpoint by pre-copy, for a moving home or a backup.
pub struct PreCopy<'a> {
    /// Takes the memory, most of it before the freeze.
    pub pages: PageLog,
    /// What earlier checkpoints have written there.
    pub copied: Mutex<Copied>,
    /// Most rounds before the freeze.
    pub max_rounds: usize,
    /// Gets the sockets of the outside connections, once it is certain that the processes end.
    pub park: Option<&'a Park<'a>>,
    /// The caller saves what the standard input holds once the processes have ended, so that is not refused.
    pub carries_input: bool,
    /// When the last freeze began.
    pub frozen: Mutex<Instant>,
}

/// Where and how a checkpoint is saved.
#[derive(Clone, Copy)]
pub struct Target<'a> {
    /// The file of the first tree.
    pub path: &'a Path,
    /// See there.
    pub shared: &'a SharedMounts,
    /// See there.
    pub pre_copy: Option<&'a PreCopy<'a>>,
}

/// What the caller knows about a checkpoint that it restores.
#[derive(Clone, Copy, Default)]
pub struct Expected<'a> {
    /// The number of processes in all its images.
    pub processes: Option<usize>,
    /// The CPUs are not compared.
    pub ignores_cpu: bool,
    /// Runs once the processes have their locks again, and can still refuse the restore.
    pub check: Option<&'a (dyn Fn() -> Result<()> + Sync)>,
    /// The file that [`PreCopy::pages`] has been written to.
    pub pages: Option<&'a Path>,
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

/// The files of all trees that exist.
fn image_paths(path: &Path) -> impl Iterator<Item = PathBuf> {
    (0..).map(|index| image_path(path, index)).take_while(|it| it.exists())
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
        trees: (u32, bool),
        path: &Path,
        leave_running: bool,
        complete: impl FnMut(&Saved) -> Result<()> + Send,
    ) -> Result<()> {
        self.save_checkpoint_with(
            trees,
            Target { path, shared: &SharedMounts::default(), pre_copy: None },
            leave_running,
            complete,
        )
    }

    /// Like [`Personality::save_checkpoint`].
    ///
    /// # Errors
    /// See there.
    pub fn save_checkpoint_with(
        self: &Arc<Self>,
        (pid, all_trees): (u32, bool),
        target: Target<'_>,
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
            let fetched = if all_trees { self.fetch_orphans() } else { Ok(()) };
            // Another tree may end meanwhile. `complete` sees if one is left out.
            let mut others = Vec::from_iter(
                other_roots().into_iter().filter_map(|root| Some((root, gather(root).ok()?))),
            );
            // A program that was placed on this node stops being a root when its parent is gathered.
            let remaining = other_roots();
            others.retain(|(root, _)| remaining.contains(root));
            let others_processes = others.iter().map(|(_, (process, _))| *process);
            let roots = Vec::from_iter([first].into_iter().chain(others_processes));
            let save = || {
                self.save_trees(
                    (&roots, busy_since.is_some()),
                    target,
                    leave_running,
                    &mut complete,
                )
            };
            match fetched.and_then(|()| on_own_thread(save)) {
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
        (roots, is_retry): (&[u32], bool),
        target: Target<'_>,
        leave_running: bool,
        complete: &mut impl FnMut(&Saved) -> Result<()>,
    ) -> Result<()> {
        let mut container =
            Container::new(self)?.with_new_inodes().with_user_of(&TaskStatus::read(roots[0])?);
        let mounts = dvs_sys::guest_file::read(roots[0], "mountinfo");
        let mounts = mounts.map_err(|_| Error::Busy("the process has ended".into()))?;
        container.archived = tmpfs::mount_points(&mounts);
        // A socket of the host may be in one of the host's tmpfs mounts.
        container.archived.retain(|path| !self.is_host_mount(path));
        if container.archived.iter().all(|path| path != SHARED_MEMORY) {
            container.archived.push(SHARED_MEMORY.into());
        }
        if self.has_semaphores_or_queues() != Some(false) {
            return Err(Error::Unsupported("it uses System V semaphores or message queues".into()));
        }
        let dumpers = roots.iter().map(|root| Dumper::new(&container, *root, true));
        let mut dumpers = dumpers.collect::<Result<Vec<_>>>()?;
        // The next attempt goes on with the pages that this one has copied.
        let swap = |dumpers: &mut [Dumper<'_>]| {
            let Some(mut copied) = target.pre_copy.map(|it| it.copied.lock().unwrap()) else {
                return;
            };
            copied.0.retain(|root, _| roots.contains(root));
            for (root, dumper) in roots.iter().zip(dumpers) {
                dumper.swap_progress(copied.0.entry(*root).or_default());
            }
        };
        swap(&mut dumpers);
        let trees = (roots, &mut dumpers[..]);
        let result =
            self.dump_trees((&container, is_retry), trees, target, leave_running, complete);
        swap(&mut dumpers);
        result
    }

    fn dump_trees(
        &self,
        (container, is_retry): (&Container<'_>, bool),
        (roots, dumpers): (&[u32], &mut [Dumper<'_>]),
        Target { path, shared, pre_copy }: Target<'_>,
        leave_running: bool,
        complete: &mut impl FnMut(&Saved) -> Result<()>,
    ) -> Result<()> {
        let check = |(root, dumper): (&u32, &Dumper<'_>)| {
            let mut start_times = StartTimes::new();
            self.read_start_times(*root, &mut start_times);
            Ok((dumper.check()?.0, start_times))
        };
        let checked = roots.iter().zip(&*dumpers).map(check).collect::<Result<Vec<_>>>()?;
        self.check_restorable(checked.iter().map(|(bytes, _)| bytes).sum())?;
        if let Some(PreCopy { pages, frozen, max_rounds, .. }) = pre_copy {
            let mut rounds = Vec::new();
            while rounds.len() < *max_rounds && wants_another_round(&rounds) {
                rounds.push(dumpers.iter_mut().map(|it| it.copy_round(pages)).sum::<Result<_>>()?);
            }
            *frozen.lock().unwrap() = Instant::now();
        }
        let mut clients =
            if is_retry { Clients::stop(container, roots) } else { Clients::default() };
        // Connections that wait for a server are cut if they come from the outside, and refused otherwise.
        let freeze = |dumper: &Dumper<'_>| dumper.freeze_with(&mut clients, Queues::Internet);
        let mut trees = dumpers.iter().map(freeze).collect::<Result<Vec<_>>>()?;
        let orphans = self.orphans(roots)?;
        let mut silenced = Silenced::default();
        let park = pre_copy.and_then(|it| it.park);
        let mut outside = park.map(|_| Vec::new());
        let carries_input = pre_copy.is_some_and(|it| it.carries_input);
        let frozen = Vec::from_iter(&trees);
        let files =
            self.store_files(roots[0], &frozen, &mut silenced, outside.as_mut(), carries_input)?;
        let mapped = trees.iter().map(|frozen| frozen.sync_files()).collect::<Result<Vec<_>>>()?;
        shared.locked.lock().unwrap().clear();
        let (mut archive, mut pids, mut checksums) = (None, Vec::new(), Vec::new());
        for (index, (((bytes, start_times), files), mapped)) in
            checked.into_iter().zip(files).zip(mapped).enumerate()
        {
            let file = File::create(image_path(path, index)).map_err(network_error)?;
            let (writer, frozen) = (Writer::new(BufWriter::new(&file))?, &mut trees[index]);
            if index == 0 {
                archive = Some(Archive::save(container, &container.archived, &writer)?);
            }
            let dumper = &mut dumpers[index];
            dumper.refer_to(archive.clone().unwrap_or_default());
            let mut image = match pre_copy {
                Some(it) => frozen.dump_logged(dumper, &it.pages, &writer)?,
                None => frozen.dump(dumper, &writer)?,
            };
            shared.add_locks(frozen, &image)?;
            self.save_history(roots[index], start_times, &mut image);
            orphans[index].into_iter().for_each(|orphan| image.set_orphan(orphan));
            let (signals, cpu_features) = (frozen.pending_signals()?, cpu_features::needed());
            let state =
                State { image: image.encode().into(), signals, files, mapped, bytes, cpu_features };
            let state = postcard::to_stdvec(&state).map_err(network_error)?;
            checksums.push(writer.finish([state, image.encode_supplements()].concat())?);
            // The caller syncs the first file.
            if index > 0 {
                file.sync_all().map_err(network_error)?;
            }
            pids.extend(image.pids());
        }
        // An earlier attempt may have had more trees.
        for stale in image_paths(path).skip(trees.len()).collect::<Vec<_>>() {
            std::fs::remove_file(stale).map_err(network_error)?;
        }
        let others = self.ask_each(&self.other_nodes(), &Request::Flush, DEADLINE);
        if self.files.flush().is_err()
            || others.iter().any(|(_, answer)| *answer != Ok(Answer::Done(0)))
        {
            return Err(Error::Failed("a node could not write its files back".into()));
        }
        complete(&Saved { pids, checksum: checksums[0], clocks: trees[0].clocks()? })?;
        if !leave_running {
            silenced.0.clear();
            park.into_iter().zip(outside).for_each(|(park, sockets)| park(sockets));
            // The container ends with its first program.
            trees.into_iter().rev().try_for_each(|frozen| frozen.retire(&[]).map(drop))?;
        }
        Ok(())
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
        let restored =
            self.restore_checkpoint_with((path, checksum), spec, standard, Expected::default());
        restored.map(|(program, _)| program)
    }

    /// Like [`Personality::restore_checkpoint`]. Also returns the new peers of the sockets for [`PreCopy::park`].
    ///
    /// # Errors
    /// See there.
    pub fn restore_checkpoint_with(
        self: &Arc<Self>,
        (path, checksum): (&Path, u32),
        spec: &LaunchSpec,
        standard: &[OwnedFd],
        expected: Expected<'_>,
    ) -> Result<(ProgramRef, Vec<(Token, OwnedFd)>)> {
        let paths = Vec::from_iter([path.into()].into_iter().chain(image_paths(path).skip(1)));
        let read = |(index, path): (usize, &PathBuf)| {
            self.read_state(path, (index == 0).then_some(checksum), expected.ignores_cpu)
        };
        let trees = paths.iter().enumerate().map(read).collect::<Result<Vec<_>>>()?;
        if expected
            .processes
            .is_some_and(|count| count != trees.iter().flat_map(|it| it.1.pids()).count())
        {
            return Err(Error::Failed("one of its process images is missing".into()));
        }
        let root = |image: &Image| image.pids().next().unwrap_or(0);
        let inconsistent = || Error::Failed("the process image is inconsistent".into());
        let programs = trees.iter().filter(|(_, image)| image.orphan().is_none());
        let programs = programs.map(|(_, image)| self.start_placeholder(root(image), spec));
        let programs = programs.collect::<Result<Vec<_>>>()?;
        let first = programs.first().ok_or_else(inconsistent)?.clone();
        let mut outside = Vec::new();
        on_own_thread(|| {
            let user = (spec.credentials.uids[1], spec.credentials.gids[1]);
            let container = Container::new(self)?.with_new_inodes().with_user(user);
            let seize = |it: &ProgramRef| {
                let mut placeholder = Tracee::seize(it.host_pid, self.injection_cookie())?;
                placeholder.condemn();
                Ok((it.pid, placeholder))
            };
            let mut placeholders = programs.iter().map(seize).collect::<Result<_>>()?;
            let orphans = trees.iter().filter_map(|(_, image)| image.orphan()).collect();
            self.create_orphans(&container, orphans, &mut placeholders, (first.pid, spec))?;
            let mut restorers = Vec::new();
            for (path, (state, image)) in paths.iter().zip(&trees) {
                let placeholder = placeholders.remove(&root(image)).ok_or_else(inconsistent)?;
                let pages = Pages::default();
                let mut restorer = Restorer::new(&container, placeholder, pages.clone());
                file::read(open_image(path)?, |record| {
                    // The files of a tmpfs exist by now.
                    if matches!(record, Record::Layout(_)) {
                        restorer.check_files(&state.mapped)?;
                    }
                    restorer.apply(record)
                })?;
                pages.fill(image, expected.pages.unwrap_or(Path::new("")))?;
                restorers.push((restorer, state.signals.clone()));
            }
            let files = Vec::from_iter(trees.iter().flat_map(|(state, _)| &state.files));
            let images = || trees.iter().map(|(_, image)| image);
            let (pids, ids) =
                (images().flat_map(Image::pids).collect(), images().flat_map(Image::ids).collect());
            let mut all = Vec::from_iter(restorers.iter_mut().map(|(restorer, _)| restorer));
            Restorer::connect_within(&mut all, &Vec::from_iter(images()))?;
            let all = Vec::from_iter(restorers.iter().map(|(restorer, _)| restorer));
            let mut files = self.supply_files(&all, &files, standard, &mut outside)?.into_iter();
            for ((restorer, _), (state, image)) in restorers.iter_mut().zip(trees) {
                let keys = Vec::from_iter(image.segment_keys());
                let history = image.annotation().unwrap_or_default().to_vec();
                restorer.restore(image, files.by_ref().take(state.files.len()).collect())?;
                let process = restorer.root().process();
                self.restore_history(process, &history);
                self.announce_segments(self.config.node, process, &keys);
            }
            expected.check.map_or(Ok(()), |check| check())?;
            self.reserve_pids(pids, ids);
            restorers.iter().for_each(|(restorer, _)| restorer.bind_names());
            restorers
                .into_iter()
                .try_for_each(|(restorer, signals)| restorer.resume(&signals).map(drop))
        })?;
        Ok((first, outside))
    }

    /// Verifies the image of a tree, and that this node can run it.
    fn read_state(
        &self,
        path: &Path,
        checksum: Option<u32>,
        ignores_cpu: bool,
    ) -> Result<(State, Image)> {
        let (state, found) = file::read(open_image(path)?, |_| Ok(()))?;
        let state = postcard::take_from_bytes::<State>(&state)
            .ok()
            .filter(|_| checksum.is_none_or(|it| it == found));
        let (state, supplements) = state.ok_or_else(|| {
            Error::Failed("the process image belongs to another checkpoint".into())
        })?;
        let image = Image::decode(&state.image)?.with_supplements(supplements)?;
        self.check_resources(if ignores_cpu { &[] } else { &state.cpu_features }, state.bytes)?;
        Ok((state, image))
    }

    /// Starts an idle process with the pid of a tree's root.
    fn start_placeholder(self: &Arc<Self>, pid: u32, spec: &LaunchSpec) -> Result<ProgramRef> {
        let ids = (spec.credentials.uids[1], spec.credentials.gids[1]);
        let placeholder = LaunchSpec {
            session: spec.session,
            no_new_privileges: spec.no_new_privileges,
            ..self.placeholder_spec(pid, ids, &spec.limits)?
        };
        let not_started =
            |failure: LaunchFailure| Error::Failed(format!("cannot start a process ({failure})"));
        self.run_program(placeholder, vec![self.ghost.try_clone().map_err(network_error)?])
            .map_err(not_started)
    }
}
