//! The launcher: a process outside the guest's pid namespace and inside its others, which makes the
//! guest's programs, holds and releases them, and reports how they end.
//!
//! One thread. Guests cannot address it (it has no pid in their namespace), trace it or read it (it
//! is non-dumpable and was forked outside their user namespace). Requests may be malformed: each is
//! checked before anything happens, and a bad one is answered and forgotten.

pub mod core;
mod datagrams;
pub mod inside;
mod looking;
pub mod plan;
pub mod repeat;
pub mod script;
mod sockets;
pub(crate) mod spawner;
pub mod view;

use self::core::{Command, Core, Made, Told, Usage};
use self::plan::Plan;
use self::script::Base;
use self::spawner::Spawner;
use self::view::View;
use crate::frame::{self, FrameError};
use crate::init::Init;
use crate::launch::{
    Bytes, LaunchId, LaunchSpec, LaunchStep, LauncherEvent, LauncherRequest, OPEN_FLAGS,
    SignalSender,
};
use dvs_sys::birth::{Birth, Script};
use dvs_sys::descriptor::{self, Poll};
use dvs_sys::process::{self, SingleThreaded, WaitState, Waited};
use dvs_sys::ptrace;
use dvs_sys::signals::SignalFd;
use std::collections::{HashMap, HashSet, VecDeque};
use std::fs::File;
use std::io::Write;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;

/// Most changes of children looked at before requests get their turn.
const MAX_CHANGES: usize = 256;

/// What a launcher works with.
#[derive(Debug)]
pub struct Launcher {
    alone: SingleThreaded,
    base: Base,
    socket: OwnedFd,
    children: SignalFd,
    last_pid: File,
    core: Core,
    /// Children that may not have got to their exec, by pid outside. `None` for those of the spawner.
    births: HashMap<u32, Option<Birth>>,
    spawner: Option<Spawner>,
    /// Pid 1, if it is kept for a launch.
    init: Option<Init>,
    /// Pid 1 has ended, so the kernel creates no more processes in the container.
    is_init_gone: bool,
    /// The launches that the spawner is to do.
    trapping_seeks: HashSet<LaunchId>,
    sockets: sockets::Sockets,
    view: View,
    /// Pipes that are closed by the exec of programs that are not traced.
    pipes: HashMap<u32, OwnedFd>,
    /// The last ends that were reported.
    ended: VecDeque<LauncherEvent>,
    /// The highest number of a program.
    last: LaunchId,
}

/// Most ends that are remembered for the successor of a daemon: more than a daemon has commands that it may not
/// have told of them.
const MAX_ENDED: usize = 1024;

/// The daemon has gone.
struct Gone;

/// The answer to a request for whose descriptors there was no room.
fn without_descriptors(request: &LauncherRequest) -> LauncherEvent {
    let errno = libc::EMFILE;
    match *request {
        LauncherRequest::Launch { id, .. } => {
            LauncherEvent::Failed { id, errno, step: LaunchStep::Request }
        }
        LauncherRequest::Socket { request, .. }
        | LauncherRequest::Say { request, .. }
        | LauncherRequest::SeekListener { request }
        | LauncherRequest::SenderOf { request } => LauncherEvent::Opened { request, errno },
        _ => LauncherEvent::Rejected,
    }
}

impl Launcher {
    /// A launcher that takes requests from `socket`. All signals must be blocked.
    ///
    /// # Errors
    /// What making the descriptor for `SIGCHLD` says.
    pub fn new(
        alone: SingleThreaded,
        base: Base,
        socket: OwnedFd,
        last_pid: File,
        view: View,
    ) -> dvs_sys::error::Result<Launcher> {
        let children = SignalFd::new(&[libc::SIGCHLD])?;
        let core = Core::default();
        Ok(Launcher {
            alone,
            base,
            socket,
            children,
            last_pid,
            core,
            births: HashMap::new(),
            spawner: None,
            init: None,
            is_init_gone: false,
            trapping_seeks: HashSet::new(),
            sockets: sockets::Sockets::default(),
            view,
            pipes: HashMap::new(),
            ended: VecDeque::new(),
            last: LaunchId(0),
        })
    }

    pub(crate) fn with_helpers(self, spawner: Option<Spawner>, init: Option<Init>) -> Launcher {
        Launcher { spawner, init, ..self }
    }

    /// Works for the successor of a daemon that is gone, until it is gone, too.
    pub fn serve(&mut self, socket: OwnedFd) {
        self.socket = socket;
        // Nobody knows of them, or whether they should run.
        for id in self.core.unfinished() {
            let commands = self.core.abort(id);
            let _ = self.perform(commands);
        }
        let resumed = LauncherEvent::Resumed {
            last: self.last,
            running: self.core.all_running(),
            ended: self.ended.iter().cloned().collect(),
        };
        if self.report(&resumed).is_ok() {
            self.run();
        }
    }

    /// Works until the daemon is gone.
    pub fn run(&mut self) {
        // What has changed while there was no daemon.
        let mut more = true;
        while self.turn(&mut more).is_ok() {}
    }

    fn turn(&mut self, more: &mut bool) -> Result<(), Gone> {
        let waiting: Vec<u32> = self.pipes.keys().copied().collect();
        let mut entries =
            vec![Poll::readable(self.socket.as_fd()), Poll::readable(self.children.as_fd())];
        let pipes = waiting.iter().filter_map(|pid| self.pipes.get(pid));
        entries.extend(pipes.map(|pipe| Poll::readable(pipe.as_fd())));
        let timeout = if *more { Some(0) } else { None };
        descriptor::poll(&mut entries, timeout).map_err(|_| Gone)?;
        let mut ready = entries.iter().map(|entry| entry.ready != 0);
        let (request, children) = (ready.next() == Some(true), ready.next() == Some(true));
        let reported: Vec<u32> =
            waiting.iter().zip(ready).filter(|(_, ready)| *ready).map(|(pid, _)| *pid).collect();
        for pid in reported {
            self.executed(pid)?;
        }
        if children || *more {
            *more = self.look_at_children()?;
        }
        if request { self.answer() } else { Ok(()) }
    }

    /// The pipe of a child has been closed, by its exec or its end.
    fn executed(&mut self, host_pid: u32) -> Result<(), Gone> {
        self.pipes.remove(&host_pid);
        let told = self.told(host_pid);
        let commands = self.core.executed(host_pid, told);
        if !self.core.is_starting(host_pid) {
            self.forget_birth(host_pid);
        }
        self.perform(commands)
    }

    fn told(&self, host_pid: u32) -> Told {
        if let Some(init) = self.init.as_ref().filter(|init| init.host_pid == host_pid) {
            return init.told();
        }
        match (self.births.get(&host_pid), &self.spawner) {
            (Some(Some(birth)), _) => script::told(birth),
            (Some(None), Some(spawner)) => spawner.told(host_pid),
            _ => Told::default(),
        }
    }

    fn forget_birth(&mut self, host_pid: u32) {
        if let (Some(None), Some(spawner)) = (self.births.remove(&host_pid), &self.spawner) {
            spawner.forget(host_pid);
        }
    }

    /// Looks at children that have changed; whether there may be more.
    fn look_at_children(&mut self) -> Result<bool, Gone> {
        while self.children.take().map_err(|_| Gone)?.is_some() {}
        let flags = libc::WNOHANG | libc::WUNTRACED | libc::WCONTINUED | libc::__WALL;
        for _ in 0..MAX_CHANGES {
            match process::wait(-1, flags, self.base.calls.cookie) {
                Ok(Some(waited)) => self.child_changed(&waited)?,
                // Nothing more, or no children at all.
                Ok(None) | Err(_) => return Ok(false),
            }
        }
        Ok(true)
    }

    fn child_changed(&mut self, waited: &Waited) -> Result<(), Gone> {
        let commands = match waited.state {
            WaitState::Exited(_) | WaitState::Killed(..) => {
                let told = self.told(waited.pid);
                self.forget_birth(waited.pid);
                self.pipes.remove(&waited.pid);
                self.view.ended(waited.pid);
                self.is_init_gone |=
                    self.init.take_if(|init| init.host_pid == waited.pid).is_some();
                self.core.ended(waited.pid, usage(waited), told)
            }
            WaitState::Stopped(_, ptrace::EVENT_EXEC) if self.core.is_starting(waited.pid) => {
                let told = self.told(waited.pid);
                self.forget_birth(waited.pid);
                self.core.stopped(waited.pid, waited.state, told)
            }
            state => self.core.stopped(waited.pid, state, Told::default()),
        };
        self.perform(commands)
    }

    fn answer(&mut self) -> Result<(), Gone> {
        let (request, passed) = match frame::receive_anyway(self.socket.as_fd()) {
            Ok((request, Ok(passed))) => (request, passed),
            Ok((request, Err(_))) => return self.report(&without_descriptors(&request)),
            Err(error) if error.recoverable() => return self.report(&LauncherEvent::Rejected),
            Err(_) => return Err(Gone),
        };
        self.view.make_room(&self.base, &request);
        match request {
            LauncherRequest::Launch { id, spec } => self.launch(id, *spec, &passed),
            LauncherRequest::Release { id } => {
                let commands = self.core.release(id);
                self.perform(commands)
            }
            LauncherRequest::Abort { id } => {
                let commands = self.core.abort(id);
                self.perform(commands)
            }
            LauncherRequest::Signal { request, target, signal, sender } => {
                let errno = self.signal(target, signal, sender).err().unwrap_or(0);
                if (target, signal) == (-1, libc::SIGCONT) {
                    // A stop that was not looked at yet is older, too.
                    self.core.starting().into_iter().try_for_each(|pid| self.look_at(pid))?;
                    self.core.all_continued();
                }
                self.report(&LauncherEvent::Signalled { request, errno })
            }
            LauncherRequest::Open { request, path, flags } => {
                const LOOKUP: i32 = libc::O_PATH | libc::O_NOFOLLOW;
                let file = open(&path, flags);
                // A lookup alone leaves expired attributes in the kernel.
                file.iter().filter(|_| flags & LOOKUP == LOOKUP).for_each(|it| drop(it.metadata()));
                self.opened(request, file.map(|file| vec![OwnedFd::from(file)]))
            }
            LauncherRequest::Socket { request, socket } => {
                let made = self.sockets.make(self.alone, self.base.calls, &socket, &passed);
                self.opened(request, made)
            }
            LauncherRequest::Say { request, to, sender, hidden, name } => {
                let (alone, calls) = (self.alone, self.base.calls);
                let from = match passed.get(2) {
                    Some(_) => Ok(None),
                    None => self.sockets.sender(alone, calls, &name.0).map(Some),
                };
                let whom = (to.0.as_slice(), hidden);
                let said = from.and_then(|from| {
                    datagrams::say(alone, calls, whom, &sender, (&passed, from.as_ref()))
                });
                // Whoever closes one of these wants it to be gone.
                drop(passed);
                let errno = said.err().unwrap_or(0);
                self.report(&LauncherEvent::Signalled { request, errno })
            }
            LauncherRequest::SenderOf { request } => {
                let last = datagrams::sender_of(self.alone, self.base.calls, &passed);
                self.report(&LauncherEvent::Pids { request, last })
            }
            LauncherRequest::Repeat { request, repetition } => {
                let errno = repeat::repeat(&repetition).err().unwrap_or(0);
                self.report(&LauncherEvent::Repeated { request, errno })
            }
            LauncherRequest::View { request, view } => {
                let (seen, device) = match self.view.answer(&self.base, view) {
                    Ok((seen, device)) => (Ok(seen), device),
                    Err(errno) => (Err(errno), None),
                };
                let device = device.as_ref().map(AsFd::as_fd);
                self.report_with(&LauncherEvent::Viewed { request, seen }, device.as_slice())
            }
            LauncherRequest::SeekListener { request } => {
                let spawner = self.spawner.as_mut().ok_or(libc::ENOSYS);
                let listener = spawner.and_then(|spawner| spawner.listener(&self.base));
                self.opened(request, listener.map(|listener| vec![listener]))
            }
            LauncherRequest::TrapSeeks { id } => {
                self.trapping_seeks.insert(id);
                Ok(())
            }
            LauncherRequest::ChooseSegmentId { request, id } => {
                let errno =
                    inside::choose_segment_id(self.alone, self.base.calls, id).err().unwrap_or(0);
                self.report(&LauncherEvent::Signalled { request, errno })
            }
            LauncherRequest::Barrier { request } => {
                self.report(&LauncherEvent::Signalled { request, errno: 0 })
            }
            LauncherRequest::Order { id, number, signal, sender } => {
                self.order(id, number, signal, sender)
            }
            LauncherRequest::AimPids { request, next } => {
                let last = inside::aim_pids(self.alone, self.base.calls, &self.last_pid, next);
                self.report(&LauncherEvent::Pids { request, last })
            }
        }
    }

    fn opened(&self, request: u64, opened: Result<Vec<OwnedFd>, i32>) -> Result<(), Gone> {
        let errno = opened.as_ref().err().map_or(0, |errno| *errno);
        let fds: Vec<_> = opened.iter().flatten().map(AsFd::as_fd).collect();
        self.report_with(&LauncherEvent::Opened { request, errno }, &fds)
    }

    fn signal(&self, target: i32, signal: i32, sender: Option<SignalSender>) -> Result<(), i32> {
        if self.is_init_gone {
            return Err(libc::ESRCH);
        }
        let result = inside::signal(self.base.calls, target, signal, sender);
        // No room for the process that would send it: a known program can be reached from here; its
        // sender then shows as 0. From here the kernel would not shield pid 1 from these two.
        let is_shielded = target == 1 && matches!(signal, libc::SIGKILL | libc::SIGSTOP);
        if let (Err(libc::EAGAIN), Some(host_pid)) = (result, self.core.host_pid(target))
            && !is_shielded
        {
            let sent = self.base.calls.kill(host_pid as i32, signal);
            return sent.map_err(|error| error.errno);
        }
        result
    }

    /// Carries an order out. The kernel changes a process's state at once when it sends `SIGCONT`, so
    /// looking before and after tells the order's effect from what the program did by itself.
    fn order(
        &mut self,
        id: LaunchId,
        number: u32,
        signal: i32,
        sender: SignalSender,
    ) -> Result<(), Gone> {
        if let Some((host_pid, _)) = self.core.running(id) {
            self.look_at(host_pid)?;
        }
        let Some((host_pid, pid)) = self.core.running(id) else { return Ok(()) };
        self.core.ordered(id, number, signal);
        if signal == libc::SIGSTOP {
            let _ = self.base.calls.kill(host_pid as i32, signal);
        } else if let Some(pid) = pid {
            let _ = self.signal(pid as i32, signal, Some(sender));
            self.look_at(host_pid)?;
        }
        self.core.order_done(id);
        Ok(())
    }

    /// Looks at one child.
    fn look_at(&mut self, host_pid: u32) -> Result<(), Gone> {
        let flags = libc::WNOHANG | libc::WUNTRACED | libc::WCONTINUED | libc::__WALL;
        match process::wait(host_pid as i32, flags, self.base.calls.cookie) {
            Ok(Some(waited)) => self.child_changed(&waited),
            Ok(None) | Err(_) => Ok(()),
        }
    }

    fn launch(&mut self, id: LaunchId, spec: LaunchSpec, passed: &[OwnedFd]) -> Result<(), Gone> {
        match self.make(id, spec, passed) {
            // It stops itself at once, so that it can be bound: quicker than waiting to be told.
            Ok(Some(traced)) => {
                let flags = libc::WUNTRACED | libc::__WALL;
                match process::wait(traced as i32, flags, self.base.calls.cookie) {
                    Ok(Some(waited)) => self.child_changed(&waited),
                    Ok(None) | Err(_) => Ok(()),
                }
            }
            Ok(None) => Ok(()),
            Err((step, errno)) => self.report(&LauncherEvent::Failed { id, errno, step }),
        }
    }

    /// Makes a program; the answer is its pid outside if it is traced.
    fn make(
        &mut self,
        id: LaunchId,
        mut spec: LaunchSpec,
        passed: &[OwnedFd],
    ) -> Result<Option<u32>, (LaunchStep, i32)> {
        let request = |errno| (LaunchStep::Request, errno);
        let for_spawner = self.trapping_seeks.remove(&id).then(|| spec.clone());
        if self.is_init_gone {
            return Err(request(libc::ESHUTDOWN));
        }
        let pid = spec.pid;
        let for_init =
            spec.pid.take_if(|pid| *pid == 1 && self.init.is_some()).map(|_| spec.clone());
        self.core.admit(id).map_err(request)?;
        let plan = Plan::new(spec, passed.len()).map_err(request)?;
        let cloned = |error: dvs_sys::error::SysError| (LaunchStep::Clone, error.errno);
        let (hold, traced) = (plan.hold, plan.traced());
        let (blocked_signals, oom_score) = (plan.blocked_signals, plan.oom_score);
        let pipe = if traced { None } else { Some(descriptor::pipe().map_err(cloned)?) };
        let writer = pipe.as_ref().map(|(_, writer)| writer);
        let host_pid = if let Some((spec, init)) = for_init.zip(self.init.as_mut()) {
            init.launch(&self.base, spec, passed, writer)?
        } else if let Some(spec) = for_spawner {
            let spawner = self.spawner.as_ref().ok_or(request(libc::ENOSYS))?;
            let child = spawner.spawn(spec, passed, writer)?;
            self.births.insert(child, None);
            child
        } else {
            let birth = script::start(&self.base, plan, passed.iter().chain(writer), Script::run)?;
            let child = birth.child();
            self.births.insert(child, Some(birth));
            child
        };
        self.last = self.last.max(id);
        if let Some((reader, _writer)) = pipe {
            self.pipes.insert(host_pid, reader);
        }
        self.core.made(Made { id, host_pid, pid, hold, traced, blocked_signals, oom_score });
        Ok(traced.then_some(host_pid))
    }

    fn perform(&mut self, commands: Vec<Command>) -> Result<(), Gone> {
        let mut told = Ok(());
        for command in commands {
            // Requests to a process that has died meanwhile fail with ESRCH; its end follows.
            match command {
                Command::Bind(pid) => {
                    let options = ptrace::OPTION_EXIT_KILL | ptrace::OPTION_EXEC;
                    if ptrace::set_options(pid, options).is_err() {
                        // Unbound it might run twice after a crash: rather not at all.
                        let _ = self.base.calls.kill(pid as i32, libc::SIGKILL);
                    }
                }
                Command::Continue(pid, signal) => {
                    let _ = ptrace::cont(pid, signal);
                }
                Command::SetMask(pid, mask) => {
                    let _ = ptrace::set_signal_mask(pid, mask);
                }
                Command::SetOomScore(pid, score) => {
                    // The guest's own /proc: the launcher sees its mounts.
                    let file = std::fs::OpenOptions::new()
                        .write(true)
                        .open(format!("/proc/{pid}/oom_score_adj"));
                    let _ = file.and_then(|mut file| file.write_all(score.to_string().as_bytes()));
                }
                Command::Detach(pid) => {
                    let _ = ptrace::detach(pid, 0);
                }
                Command::Kill(pid, signal) => {
                    let _ = self.base.calls.kill(pid as i32, signal);
                }
                Command::Report(event) => {
                    if matches!(event, LauncherEvent::Exited { .. }) {
                        self.ended.push_back(event.clone());
                        if self.ended.len() > MAX_ENDED {
                            self.ended.pop_front();
                        }
                    }
                    // What follows is to be done all the same, or a program would stay stopped.
                    told = told.and(self.report(&event));
                }
            }
        }
        told
    }

    fn report(&self, event: &LauncherEvent) -> Result<(), Gone> {
        self.report_with(event, &[])
    }

    fn report_with(&self, event: &LauncherEvent, fds: &[BorrowedFd<'_>]) -> Result<(), Gone> {
        match frame::send(self.socket.as_fd(), event, fds) {
            Ok(()) => Ok(()),
            Err(FrameError::Closed | FrameError::Socket(_)) => Err(Gone),
            // Events fit into a frame and carry two descriptors at most.
            Err(_) => Ok(()),
        }
    }
}

/// Opens a file of the guest's tree without waiting for anything but the tree itself.
fn open(path: &Bytes, flags: i32) -> Result<File, i32> {
    if flags & OPEN_FLAGS != OPEN_FLAGS || path.0.first() != Some(&b'/') {
        return Err(libc::EINVAL);
    }
    let access = flags & libc::O_ACCMODE;
    let mut options = std::fs::OpenOptions::new();
    options.read(access != libc::O_WRONLY).write(access != libc::O_RDONLY);
    let kind = libc::O_NOFOLLOW | libc::O_PATH | libc::O_DIRECTORY;
    options.custom_flags(flags & (OPEN_FLAGS | kind));
    let opened = options.open(std::ffi::OsStr::from_bytes(&path.0));
    opened.map_err(|error| error.raw_os_error().unwrap_or(libc::EIO))
}

fn usage(waited: &Waited) -> Usage {
    Usage { status: waited.status, cpu: waited.cpu, max_resident: waited.max_resident }
}
