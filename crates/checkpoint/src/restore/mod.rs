//! The destination side: turns a placeholder process into the dumped process tree.

mod files;
mod memory;
mod objects;
mod orphans;
mod process;
mod terminals;

use crate::connection::Connector;
use crate::error::{Error, Result, busy, failed, shown};
use crate::extension::{Instruction, Storage};
use crate::file_ids::Translation;
use crate::image::{DELETED, Identity, Image, NamedFile, PendingSignal, Record, Space};
use crate::supplement::Supplement;
use crate::tracee::{self, DATA, Tracee, syscall};
use crate::{Sandbox, Segment, StreamEnd, archive, content, proc};
use dvs_sys::task::TaskStatus;
use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, RwLock};

pub use orphans::Orphan;
pub(crate) use process::arm_timer;

/// The replacement for an [`crate::External`] file.
#[derive(Debug)]
pub enum Supplied {
    /// An open file.
    File(OwnedFd),
    /// A file that the restored process opens.
    Path {
        /// The path inside the sandbox.
        path: Vec<u8>,
        /// `O_*` flags.
        flags: i32,
        /// The offset to seek to.
        offset: u64,
    },
    /// The same open file as an earlier replacement, by its index.
    SameAs(usize),
    /// An open file whose flags stay as they are, because other processes use it.
    Shared(OwnedFd),
}

/// Writes page contents into the restored processes, from any thread.
#[derive(Debug, Clone, Default)]
pub struct Pages(Arc<RwLock<HashMap<u32, (u32, File)>>>);

impl Pages {
    /// Applies the fields of a [`Record::Pages`].
    ///
    /// # Errors
    /// The record does not fit the layout, or the node is out of memory.
    pub fn write(&self, pid: u32, runs: &[Range<u64>], mut bytes: &[u8]) -> Result<()> {
        let processes = self.0.read().unwrap();
        let (process, memory) = processes.get(&pid).ok_or_else(malformed)?;
        for run in runs {
            let length = run.end.checked_sub(run.start).ok_or_else(malformed)? as usize;
            let (content, rest) = bytes.split_at_checked(length).ok_or_else(malformed)?;
            tracee::write_memory(*process, memory, run.start, content)?;
            bytes = rest;
        }
        Ok(())
    }
}

fn malformed() -> Error {
    failed("the process image is inconsistent")
}

/// A process under construction.
struct Target {
    tracee: Tracee,
    /// `None` until the process has executed its program.
    space: Option<Space>,
}

impl Target {
    fn identity(&self) -> Option<&Identity> {
        self.space.as_ref().map(|space| &space.identity)
    }
}

/// Builds a process tree and holds it stopped. Dropping it kills the tree.
pub struct Restorer<'a> {
    sandbox: &'a dyn Sandbox,
    /// Parents first.
    targets: Vec<Target>,
    pages: Pages,
    image: Option<Image>,
    terminals: terminals::Terminals,
    /// The objects that were streamed, by their index in the image.
    objects: HashMap<usize, OwnedFd>,
    /// The segments that were created. They go with a tree that never runs.
    segments: Vec<Segment>,
    translation: Translation,
    connections: Option<files::Connections>,
}

impl<'a> Restorer<'a> {
    /// Starts from a stopped process that has the root's pid.
    ///
    /// The process needs the privileges to open the image's files and to take on its credentials.
    #[must_use]
    pub fn new(sandbox: &'a dyn Sandbox, mut placeholder: Tracee, pages: Pages) -> Self {
        placeholder.condemn();
        Restorer {
            sandbox,
            targets: vec![Target { tracee: placeholder, space: None }],
            pages,
            image: None,
            terminals: terminals::Terminals::default(),
            objects: HashMap::new(),
            segments: Vec::new(),
            translation: Translation::default(),
            connections: None,
        }
    }

    /// The root process.
    #[must_use]
    pub fn root(&self) -> &Tracee {
        &self.targets[0].tracee
    }

    /// Applies one record.
    ///
    /// # Errors
    /// A file or pid is not available here, or the record is inconsistent.
    pub fn apply(&mut self, record: Record) -> Result<()> {
        match record {
            Record::Layout(spaces) => {
                let result = self.lay_out(spaces);
                self.sandbox.finish_choosing_pids();
                result
            }
            Record::Pages { pid, runs, bytes } => self.pages.write(pid, &runs, &bytes),
            Record::Discard { pid, runs } => {
                memory::discard(&self.targets[self.index_of(pid)?].tracee, &runs)
            }
            Record::Extension(extension) => self.extend(extension.0),
        }
    }

    fn extend(&mut self, instruction: Instruction) -> Result<()> {
        let root = &self.targets[0].tracee;
        match instruction {
            Instruction::Terminals(leaders) => {
                self.terminals.leaders = leaders;
                self.remove_descendants(&[])
            }
            Instruction::CreateSegment(segment) => {
                segment.create(self.sandbox, root).map(|()| self.segments.push(segment))
            }
            Instruction::Write(Storage::Segment(segment), pieces) => segment.write(root, &pieces),
            Instruction::CreateObject { index, name, size, location } => {
                let fd = root.take(objects::create_empty(root, &name, size, location.as_ref())?)?;
                self.objects.insert(index, fd);
                Ok(())
            }
            Instruction::Write(Storage::Object(index), pieces) => {
                let number = root.give(self.objects.get(&index).ok_or_else(malformed)?.as_fd())?;
                pieces
                    .iter()
                    .try_for_each(|(offset, bytes)| content::write(root, number, *offset, bytes))?;
                Ok(syscall!(root, SYS_close, number).map(drop)?)
            }
            Instruction::CreateName(path, kind) => {
                archive::create(root, &path, &kind).map_err(|error| archive::about(&path, error))
            }
            Instruction::Write(Storage::File(path), pieces) => {
                archive::write(root, &path, &pieces).map_err(|error| archive::about(&path, error))
            }
            Instruction::SetAttributes { path, attributes, is_link } => {
                archive::set_attributes(root, &path, &attributes, is_link)
                    .map_err(|error| archive::about(&path, error))
            }
        }
    }

    /// Recreates a connection between two of these trees, before [`Restorer::restore`].
    ///
    /// # Errors
    /// Its unread data does not fit, or its name is in use.
    pub fn connect(trees: &[&Restorer<'_>], ends: [&StreamEnd; 2]) -> Result<[OwnedFd; 2]> {
        let sockets = Restorer::connector(trees)?
            .connect(libc::SOCK_STREAM, &ends.map(|it| it.endpoint.clone()))?;
        files::fill_sockets(sockets, &ends.map(|it| it.end.clone()))
    }

    /// Recreates the connections inside each of these trees, before [`Restorer::restore`]. A process of another tree
    /// can have made them.
    ///
    /// # Errors
    /// See [`Restorer::connect`].
    pub fn connect_within(trees: &mut [&mut Restorer<'_>], images: &[&Image]) -> Result<()> {
        let all = Vec::from_iter(trees.iter().map(|it| &**it));
        let mut connector = Restorer::connector(&all)?;
        let made = images.iter().map(|image| files::connections(&mut connector, image));
        let made = made.collect::<Result<Vec<_>>>()?;
        trees.iter_mut().zip(made).for_each(|(tree, made)| tree.connections = Some(made));
        Ok(())
    }

    fn connector<'b>(trees: &[&'b Restorer<'_>]) -> Result<Connector<'b>> {
        let targets = trees.iter().flat_map(|tree| &tree.targets);
        let processes = targets.filter_map(|it| Some((it.identity()?.pid, &it.tracee))).collect();
        Ok(Connector::new(trees.first().ok_or_else(malformed)?.sandbox, processes))
    }

    fn index_of(&self, pid: u32) -> Result<usize> {
        self.targets
            .iter()
            .position(|it| it.identity().is_some_and(|it| it.pid == pid))
            .ok_or_else(malformed)
    }

    fn lay_out(&mut self, spaces: Vec<Space>) -> Result<()> {
        let mut kept: Vec<u32> = Vec::new();
        for Identity { pid, parent, .. } in self
            .targets
            .iter()
            .filter_map(Target::identity)
            .filter(|it| spaces.iter().any(|space| space.identity == **it))
        {
            kept.extend(parent.is_none_or(|parent| kept.contains(&parent)).then_some(*pid));
        }
        self.remove_descendants(&kept)?;
        for space in spaces {
            let Identity { pid, parent, .. } = space.identity;
            let index = match parent {
                None => 0,
                Some(_) if kept.contains(&pid) => self.index_of(pid)?,
                Some(parent) => {
                    let tracee = self.fork(self.index_of(parent)?, pid)?;
                    self.targets.push(Target { tracee, space: None });
                    self.targets.len() - 1
                }
            };
            let Target { tracee, space: old } = &mut self.targets[index];
            let old = old.replace(space.clone()).filter(|_| kept.contains(&pid));
            if old.is_none() {
                memory::reset(tracee, &space.identity, &mut self.terminals)?;
                self.pages
                    .0
                    .write()
                    .unwrap()
                    .insert(pid, (tracee.pid, tracee::open_memory(tracee.pid)?));
            }
            memory::update(
                self.sandbox,
                tracee,
                old.as_ref().map_or(&[], |old| &old.mappings),
                &space.mappings,
            )?;
        }
        Ok(())
    }

    /// Kills and reaps all descendants whose pids are not in `kept`.
    fn remove_descendants(&mut self, kept: &[u32]) -> Result<()> {
        for index in (1..self.targets.len()).rev() {
            let identity = self.targets[index].identity().map(|it| (it.pid, it.parent));
            if identity.is_some_and(|(pid, _)| kept.contains(&pid)) {
                continue;
            }
            self.targets.remove(index);
            if let Some((pid, Some(parent))) = identity {
                self.pages.0.write().unwrap().remove(&pid);
                let parent = &self.targets[self.index_of(parent)?].tracee;
                // A parent that ignores SIGCHLD has nothing to reap.
                let _ = syscall!(parent, SYS_wait4, pid, 0, libc::__WALL, 0);
                parent.take_signal(libc::SIGCHLD as u64)?;
            }
        }
        Ok(())
    }

    fn fork(&self, parent: usize, pid: u32) -> Result<Tracee> {
        create_child(self.sandbox, &self.targets[parent].tracee, 0, pid)
    }

    /// Restores all other state. The tree stays stopped, and nothing outside it has changed yet,
    /// except that it holds its file locks too.
    ///
    /// # Errors
    /// Some state cannot be recreated here.
    pub fn restore(&mut self, image: Image, supplied: Vec<Supplied>) -> Result<()> {
        let order = image.pids().map(|pid| self.index_of(pid)).collect::<Result<Vec<_>>>()?;
        if order.len() != self.targets.len() {
            return Err(malformed());
        }
        let position = |target: &Target| {
            image.pids().position(|pid| target.identity().is_some_and(|it| it.pid == pid))
        };
        self.targets.sort_by_key(position);
        let connections = match self.connections.take() {
            Some(made) => made,
            None => files::connections(&mut Restorer::connector(&[self])?, &image)?,
        };
        let image = &*self.image.insert(image);
        let created =
            self.targets.iter_mut().zip(&image.processes).try_for_each(|(target, process)| {
                process::create_tasks(self.sandbox, &mut target.tracee, process)
            });
        self.sandbox.finish_choosing_pids();
        created?;
        for (index, (target, process)) in self.targets.iter().zip(&image.processes).enumerate() {
            let old = &target.identity().ok_or_else(malformed)?.vdso;
            crate::vdso::restore(&target.tracee, old, process, image.clocks(index))?;
        }
        let mut tracees: Vec<&mut Tracee> =
            self.targets.iter_mut().map(|it| &mut it.tracee).collect();
        process::join_groups(&tracees, &image.processes)?;
        let made = (std::mem::take(&mut self.objects), connections, &mut self.terminals);
        files::restore(self.sandbox, &mut tracees, image, supplied, made)?;
        std::mem::take(&mut self.terminals).finish(&tracees, image)?;
        let tracees = Vec::from_iter(tracees.iter().map(|it| &**it));
        self.translation = Translation::read(&tracees, image)?;
        for (index, (tracee, process)) in tracees.iter().zip(&image.processes).enumerate() {
            image.protection_keys(index).map_or(Ok(()), |keys| keys.restore(tracee))?;
            process::restore(self.sandbox, tracee, process, image.register_layout())?;
        }
        let image = self.image.as_mut().ok_or_else(malformed)?;
        self.translation.install(&tracees, image)
    }

    /// The first process that has the replacement for an external file, and the number there.
    #[must_use]
    pub fn external(&self, index: usize) -> Option<(&Tracee, i32)> {
        let image = self.image.as_ref()?;
        let file =
            image.files.iter().position(|it| it.kind == crate::image::FileKind::External(index))?;
        self.targets.iter().zip(&image.processes).find_map(|(target, process)| {
            Some((&target.tracee, process.descriptors.iter().find(|it| it.file == file)?.number))
        })
    }

    /// The descriptors of the external files that were shared with processes outside the tree; see
    /// [`crate::Frozen::sharers`]. Each is a pid in the caller's namespace and a number.
    #[must_use]
    pub fn shared_descriptors(&self) -> Vec<(u32, i32)> {
        let supplements = self.image.iter().flat_map(|image| &image.supplements);
        let shared = supplements.filter_map(|it| match it {
            Supplement::SharedExternal(index) => self.external(*index),
            _ => None,
        });
        shared.map(|(tracee, number)| (tracee.pid, number)).collect()
    }

    /// Makes a terminal that the root has open its controlling terminal. The root must lead a session.
    ///
    /// # Errors
    /// The descriptor is no terminal.
    pub fn control_terminal(&self, number: i32) -> Result<()> {
        syscall!(self.root(), SYS_ioctl, number, libc::TIOCSCTTY, 0)?;
        Ok(())
    }

    /// Binds the tree's socket names before [`Restorer::resume`] does, for clients in other trees that resume earlier.
    pub fn bind_names(&self) {
        let Some(image) = &self.image else { return };
        for (target, process) in self.targets.iter().zip(&image.processes) {
            files::bind_names(&target.tracee, process, image);
        }
    }

    /// Lets the tree run, after the commit. Binds socket names, starts timers and queues `signals`.
    ///
    /// # Errors
    /// A process was killed, or [`Restorer::restore`] has not succeeded. The tree is killed.
    pub fn resume(mut self, signals: &[PendingSignal]) -> Result<()> {
        self.bind_names();
        let image = self.image.take().ok_or_else(malformed)?;
        let tracees = Vec::from_iter(self.targets.iter().map(|it| &it.tracee));
        if let Err(error) = self.translation.add_socket_files(&tracees) {
            log::error!("the file of a moved Unix socket has a new inode number: {error}");
        }
        for (Target { tracee, .. }, process) in self.targets.iter_mut().zip(&image.processes) {
            process::finish(tracee, (&image, process), signals)?;
        }
        self.segments.clear();
        // Children first, so that no parent finds a child that is still traced.
        std::mem::take(&mut self.targets)
            .into_iter()
            .rev()
            .try_for_each(|target| target.tracee.release())
    }

    /// Removes everything except the root, and returns that. Its program must be replaced.
    ///
    /// # Errors
    /// The root was killed.
    pub fn abandon(mut self) -> Result<Tracee> {
        self.remove_descendants(&[])?;
        let root = self.targets.remove(0).tracee;
        while syscall!(root, SYS_wait4, -1_i64, 0, libc::__WALL | libc::WNOHANG, 0)
            .is_ok_and(|pid| pid != 0)
        {}
        Ok(root)
    }
}

impl Drop for Restorer<'_> {
    fn drop(&mut self) {
        self.pages.0.write().unwrap().clear();
        // Reaping frees the pids. If the root is dead, the sandbox's init does it.
        let _ = self.remove_descendants(&[]);
        if !self.segments.is_empty()
            && let Ok(helper) = self.sandbox.helper()
        {
            // One that was marked for removal may be gone.
            self.segments.iter().for_each(|segment| _ = segment.remove(&helper));
        }
    }
}

/// Creates a stopped child that has the wanted pid. It is killed when it is dropped.
pub(crate) fn create_child(
    sandbox: &dyn Sandbox,
    parent: &Tracee,
    flags: i32,
    pid: u32,
) -> Result<Tracee> {
    clone(sandbox, parent, flags, pid)?;
    let child = parent.adopt_child()?;
    check_pid(child.pid, pid).map(|()| child)
}

/// Creates a process or, with `flags`, a thread that has the wanted pid.
fn clone(sandbox: &dyn Sandbox, tracee: &Tracee, flags: i32, pid: u32) -> Result<()> {
    let exit_signal = if flags == 0 { libc::SIGCHLD as u64 } else { 0 };
    // struct clone_args, followed by the pid.
    let call = |pids: u64| -> Result<_> {
        let list = if pids == 0 { 0 } else { DATA + 80 };
        let arguments =
            tracee.put(&[flags as u64, 0, 0, 0, exit_signal, 0, 0, 0, list, pids, pid.into()])?;
        Ok(syscall!(tracee, SYS_clone3, arguments, 80))
    };
    sandbox.free_pid(pid);
    let mut result = call(1)?;
    if result.is_err_and(|error| error.errno == libc::EPERM) {
        sandbox.choose_pid(Some(pid))?;
        let second = call(0);
        sandbox.choose_pid(None)?;
        result = second?;
    }
    match result {
        Err(error) if error.errno == libc::EEXIST => pid_is_taken(pid),
        other => Ok(other.map(drop)?),
    }
}

fn check_pid(task: u32, wanted: u32) -> Result<()> {
    if TaskStatus::read(task)?.ns_thread.last() == Some(&wanted) {
        Ok(())
    } else {
        pid_is_taken(wanted)
    }
}

fn pid_is_taken(pid: u32) -> Result<()> {
    busy(format!("pid {pid} is in use on the destination"))
}

/// Opens a file in the tracee and checks that it is the dumped one.
fn open(sandbox: &dyn Sandbox, tracee: &Tracee, file: &NamedFile, flags: i32) -> Result<u64> {
    let flags = flags & !(libc::O_CREAT | libc::O_EXCL | libc::O_TRUNC) | libc::O_NOCTTY;
    if let Some(inode) = file.inode.filter(|_| file.path.is_empty()) {
        // `O_TMPFILE` stays among the flags of a file that was created with it.
        return tracee.give(sandbox.open_unnamed(inode, flags & !libc::O_TMPFILE)?.as_fd());
    }
    if let Some(inode) = file.inode.filter(|_| file.path == DELETED) {
        return tracee.give(sandbox.open_deleted(inode, flags)?.as_fd());
    }
    let (path, is_tmpfile) =
        (tracee.put_string(&file.path)?, flags & libc::O_TMPFILE == libc::O_TMPFILE);
    if is_tmpfile {
        sandbox.reuse_tmpfile(tracee.pid, file.inode);
    }
    let opened = syscall!(tracee, SYS_openat, libc::AT_FDCWD, path, flags, 0);
    if is_tmpfile {
        sandbox.reuse_tmpfile(tracee.pid, None);
    }
    // A ghost has given up the privileges with which its program opened the file.
    if opened.is_err_and(|error| error.errno == libc::EACCES)
        && let Some(fd) =
            file.inode.and_then(|inode| sandbox.open_as_root(&file.path, flags, inode))
    {
        return tracee.give(fd.as_fd());
    }
    let number = opened.map_err(|error| {
        let text = format!("the destination cannot open {}: {error}", shown(&file.path));
        // The file may have been renamed or removed since it was listed.
        if error.errno == libc::ENOENT { Error::Busy(text) } else { Error::Failed(text) }
    })?;
    if let Some(inode) = file.inode.filter(|_| sandbox.keeps_inodes())
        && proc::number(&proc::text(tracee.pid, &format!("fdinfo/{number}"))?, "ino:", 10)? != inode
    {
        return busy(format!("{} is another file on the destination", shown(&file.path)));
    }
    Ok(number)
}
