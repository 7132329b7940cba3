//! Following one program: its terminal or standard streams, signals to it, its end.

use crate::failure::{Failure, print_warning};
use crate::output::unless_unheard;
use crate::streams::copier::{Broken, Copier};
use crate::streams::detach::Typing;
use crate::streams::redirects::Redirects;
use crate::streams::stdio::{self, Stdio, Target};
use crate::streams::terminal::{self, Raw};
use dvs_api::protocol::{Ended, EndedHow, Request, Response, WindowSize};
use dvs_engine::line::Line;
use dvs_engine::syntax::detach_keys::DetachKeys;
use dvs_sys::descriptor::{self, Poll};
use dvs_sys::poll::EventFd;
use dvs_sys::signals::{self, SignalFd};
use std::io::IsTerminal;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Signals that this command does not act on itself but hands to the program.
const FORWARDED: [i32; 6] =
    [libc::SIGINT, libc::SIGTERM, libc::SIGHUP, libc::SIGQUIT, libc::SIGUSR1, libc::SIGUSR2];
/// `SIGRTMAX`.
const LAST_SIGNAL: i32 = 64;
/// Signals about this command's own terminal.
const OWN: [i32; 3] = [libc::SIGWINCH, libc::SIGTSTP, libc::SIGCONT];
/// A second ^C within this time ends the program by force.
const INSISTING: Duration = Duration::from_secs(1);
/// How long a program that is being started may take to come and hear of a signal that ends it.
const STARTING: Duration = Duration::from_secs(1);
/// How long a program may outlive the terminal that it was connected to.
const HUNG_UP: Duration = Duration::from_secs(3);
/// How long more output is waited for after the program's end: what it has left running may have its descriptors.
const DRAIN_PATIENCE: Duration = Duration::from_secs(10);
/// How often signals are looked at meanwhile.
const DRAIN_STEP: Duration = Duration::from_millis(50);

/// The signals that this command takes, held back until they are read. To be made while the process
/// has one thread, so that no thread is interrupted by them.
pub(crate) struct Signals {
    fd: SignalFd,
    /// Those that the caller ignores (`nohup`): the program shall, too.
    ignored: u64,
}

impl Signals {
    /// Holds them back from now on.
    ///
    /// # Errors
    /// When there are no descriptors left.
    pub(crate) fn take() -> Result<Signals, Failure> {
        let failed = |error: dvs_sys::error::SysError| Failure::new(format!("signals: {error}"));
        let mut taken = OWN.to_vec();
        let mut ignored = 0;
        for signal in FORWARDED {
            if signals::is_ignored(signal).map_err(failed)? {
                ignored |= 1 << (signal - 1);
            } else {
                taken.push(signal);
            }
        }
        // What else it ignores. SIGPIPE is ignored here in any case: by whom cannot be told.
        let others = (1..=LAST_SIGNAL).filter(|signal| {
            !FORWARDED.contains(signal)
                && ![libc::SIGPIPE, libc::SIGKILL, libc::SIGSTOP].contains(signal)
        });
        for signal in others {
            if signals::is_ignored(signal).map_err(failed)? {
                ignored |= 1 << (signal - 1);
            }
        }
        signals::block(&taken).map_err(failed)?;
        Ok(Signals { fd: SignalFd::new(&taken).map_err(failed)?, ignored })
    }

    /// Those that have come, in order.
    ///
    /// # Errors
    /// When they cannot be read.
    pub(crate) fn taken(&self) -> Result<Vec<signals::Taken>, Failure> {
        let mut all = Vec::new();
        loop {
            match self.fd.take() {
                Ok(Some(taken)) => all.push(taken),
                Ok(None) => return Ok(all),
                Err(error) => return Err(Failure::new(format!("signals: {error}"))),
            }
        }
    }

    /// Bit n-1 for every ignored signal n.
    pub(crate) fn ignored(&self) -> u64 {
        self.ignored
    }
}

impl AsFd for Signals {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// What a program gets as standard streams.
pub(crate) enum Streams {
    /// Descriptors.
    Plain(Stdio),
    /// A terminal of its own, connected to ours or only shown.
    Terminal {
        /// Our input goes to it.
        interactive: bool,
        /// Those that leave the program, if it can be left.
        keys: Option<DetachKeys>,
    },
}

impl Streams {
    /// As the command line asks for.
    ///
    /// # Errors
    /// Where they cannot be had.
    pub(crate) fn arrange(
        interactive: bool,
        tty: bool,
        keys: Option<DetachKeys>,
    ) -> Result<Streams, Failure> {
        if tty {
            // What comes from a pipe is data, whatever is in it.
            Ok(Streams::Terminal {
                interactive,
                keys: keys.filter(|_| std::io::stdin().is_terminal()),
            })
        } else {
            stdio::arrange(interactive).map(Streams::Plain)
        }
    }

    /// Size of the program's terminal, if it has one.
    pub(crate) fn terminal(&self) -> Option<WindowSize> {
        match self {
            Streams::Plain(_) => None,
            Streams::Terminal { .. } => {
                Some(terminal::size().unwrap_or(WindowSize { rows: 24, columns: 80 }))
            }
        }
    }

    /// The descriptors that go with the request.
    pub(crate) fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        match self {
            Streams::Plain(stdio) => stdio.program.iter().map(AsFd::as_fd).collect(),
            Streams::Terminal { .. } => Vec::new(),
        }
    }
}

/// Sends the request and follows the program to its end; does something short once it runs.
///
/// # Errors
/// When it did not start, or it has ended with its daemon.
pub(crate) fn follow(
    line: &mut Line,
    request: Request,
    mut streams: Streams,
    signals: &Signals,
    meanwhile: impl FnOnce(),
) -> Result<Ended, Failure> {
    let failed =
        |error| Failure::new(format!("a redirected stream: {}", dvs_api::error::reason(&error)));
    let redirects = match (&mut streams, &request) {
        (Streams::Plain(stdio), Request::Run(_, program) | Request::Exec(_, program, _)) => {
            let has_image = matches!(&request, Request::Run(options, _) if dvs_api::settings::Settings::of(options).is_ok_and(|it| it.image.is_some()));
            Redirects::substitute(&mut stdio.program, &program.arguments, has_image)
                .map_err(failed)?
        }
        _ => Redirects::default(),
    };
    line.ask(request, &streams.descriptors())?;
    let mut following = Following {
        line,
        signals: &signals.fd,
        streams: Some(streams),
        started: false,
        copiers: Vec::new(),
        offer: None,
        broken: None,
        terminal: None,
        raw: None,
        typing: None,
        leaves: false,
        interrupted: None,
        early: None,
        last_moment: None,
    };
    // One that has hung up says EIO, and is none any more.
    let is_terminal = std::io::stdout().is_terminal();
    let result = following.follow(meanwhile);
    let broken = following.broken.take().filter(|_| !is_terminal);
    following.finish();
    redirects.finish().map_err(failed)?;
    broken.iter().filter_map(|broken| broken.error.get()).try_for_each(unless_unheard)?;
    result
}

struct Following<'a> {
    line: &'a mut Line,
    signals: &'a SignalFd,
    streams: Option<Streams>,
    started: bool,
    copiers: Vec<Copier>,
    /// Of input that comes from a socket.
    offer: Option<Copier>,
    terminal: Option<OwnedFd>,
    broken: Option<Arc<Broken>>,
    raw: Option<Raw>,
    typing: Option<Typing>,
    /// The keys were typed, and the node was told.
    leaves: bool,
    /// When ^C came last.
    interrupted: Option<Instant>,
    /// A signal that ends programs came before the program was known to run, and when.
    early: Option<(i32, Instant)>,
    /// Our terminal is gone: when the program is ended by force.
    last_moment: Option<Instant>,
}

impl Following<'_> {
    fn follow(&mut self, meanwhile: impl FnOnce()) -> Result<Ended, Failure> {
        let mut meanwhile = Some(meanwhile);
        loop {
            let mut limit = self.end_if_overdue()?;
            if let Some((signal, came)) = self.early.filter(|_| !self.started) {
                let rest = STARTING.saturating_sub(came.elapsed());
                if rest.is_zero() {
                    let signal = u8::try_from(signal).unwrap_or(0);
                    return Ok(Ended { how: EndedHow::Signalled(signal), statistics: None });
                }
                limit = Some(u32::try_from(rest.as_millis()).unwrap_or(u32::MAX).max(1));
            }
            let input = std::io::stdin();
            let mut waits =
                vec![Poll::readable(self.line.as_fd()), Poll::readable(self.signals.as_fd())];
            let mut add = |wait| {
                waits.push(wait);
                waits.len() - 1
            };
            let hang_up = self.raw.as_ref().map(|_| add(terminal::hang_up(&input)));
            let broken = self.broken.as_ref().map(|it| add(Poll::readable(it.event.as_fd())));
            let keys = self.typing.as_ref().map(|typing| add(Poll::readable(typing.as_fd())));
            descriptor::poll(&mut waits, limit)
                .map_err(|error| Failure::new(format!("waiting for the program: {error}")))?;
            let [answer, signal, hung_up, broken, typed] =
                [Some(0), Some(1), hang_up, broken, keys].map(|index| {
                    index.and_then(|it| waits.get(it)).is_some_and(|it| it.ready != 0)
                });
            if typed {
                (self.typing, self.leaves) = (None, true);
                self.line.signal(Request::Detach)?;
            }
            if let Some(it) = self.broken.as_ref().filter(|_| broken) {
                let _ = it.event.clear();
            }
            if (hung_up || broken) && self.last_moment.is_none() {
                self.raw = None;
                self.last_moment = Some(Instant::now() + HUNG_UP);
                self.send(libc::SIGHUP, true)?;
            }
            if signal {
                self.take_signals()?;
            }
            if answer {
                let ours = self.streams.as_ref().map(Streams::descriptors).unwrap_or_default();
                let Some((response, descriptors)) = self.line.receive(&ours)? else {
                    if self.leaves && self.line.is_heard() {
                        // The output goes on, and is not waited for.
                        self.copiers.clear();
                        return Ok(Ended { how: EndedHow::Exited(0), statistics: None });
                    }
                    continue;
                };
                match response {
                    // By another daemon, which goes on with it.
                    Response::Started { .. } if self.started => {}
                    Response::Started { container, pid, warnings } => {
                        log::debug!("pid {pid} runs in {container}");
                        for warning in &warnings {
                            print_warning(warning);
                        }
                        self.start(descriptors)?;
                        // Not earlier: the daemon would wait for this process's CPU.
                        if let Some(work) = meanwhile.take() {
                            work();
                        }
                    }
                    Response::Notice(text) => print_warning(&text),
                    Response::Ended(ended) => return Ok(ended),
                    other => return Err(self.line.unexpected(&other)),
                }
            }
        }
    }

    /// Ends a program that has outlived our terminal for too long; else the milliseconds that it has left.
    fn end_if_overdue(&mut self) -> Result<Option<u32>, Failure> {
        let now = Instant::now();
        if self.last_moment.take_if(|last| *last <= now).is_some() {
            self.line.signal(Request::EndNow)?;
        }
        Ok(self
            .last_moment
            .map(|last| u32::try_from((last - now).as_millis() + 1).unwrap_or(u32::MAX)))
    }

    /// The program runs: its streams are connected.
    fn start(&mut self, descriptors: Vec<OwnedFd>) -> Result<(), Failure> {
        self.started = true;
        let (input, output, error) = (std::io::stdin(), std::io::stdout(), std::io::stderr());
        match self.streams.take() {
            Some(Streams::Plain(stdio)) => {
                // Our copies of the program's ends go, or its readers would never see an end.
                drop(stdio.program);
                for (from, target) in stdio.outputs {
                    let to = if target == Target::Output { output.as_fd() } else { error.as_fd() };
                    self.copiers.push(Copier::start(from.as_fd(), to)?);
                }
                match stdio.input {
                    Some(to) if input.is_terminal() => {
                        drop(Copier::start(input.as_fd(), to.as_fd())?);
                    }
                    Some(to) => self.offer = Some(Copier::offer(input.as_fd(), to.as_fd())?),
                    None => {}
                }
            }
            Some(Streams::Terminal { interactive, keys }) => {
                let master = descriptors.into_iter().next().ok_or_else(|| {
                    Failure::new("the node sent no terminal; check that it runs the same version of dvs as this command")
                })?;
                terminal::follow_size(&master);
                let event = EventFd::new()
                    .map_err(|error| Failure::new(format!("the terminal: {error}")))?;
                let broken = self.broken.insert(Arc::new(Broken { event, error: OnceLock::new() }));
                self.copiers.push(Copier::show(
                    master.as_fd(),
                    output.as_fd(),
                    Arc::clone(broken),
                )?);
                if interactive {
                    self.raw = Some(Raw::enter()?);
                    match keys {
                        Some(keys) => self.typing = Some(Typing::start(master.as_fd(), keys)?),
                        None => drop(Copier::start(input.as_fd(), master.as_fd())?),
                    }
                }
                self.terminal = Some(master);
            }
            None => return Err(Failure::new("the node started the program twice")),
        }
        Ok(())
    }

    /// Hands on what arrived. The node reads it when the program runs, which may be so before this
    /// command has heard of it.
    fn take_signals(&mut self) -> Result<(), Failure> {
        let failed = |error| Failure::new(format!("signals: {error}"));
        while let Some(taken) = self.signals.take().map_err(failed)? {
            log::debug!("signal {} (code {:#x}) from {}", taken.signal, taken.code, taken.pid);
            match taken.signal {
                libc::SIGWINCH => {
                    if let Some(master) = &self.terminal {
                        terminal::follow_size(master);
                    }
                }
                libc::SIGTSTP => {
                    // In a session of its own the program's group is an orphaned one, which the
                    // kernel does not stop by SIGTSTP.
                    self.send(libc::SIGSTOP, true)?;
                    dvs_sys::process::kill(own_pid(), libc::SIGSTOP).map_err(failed)?;
                }
                libc::SIGCONT => self.send(libc::SIGCONT, true)?,
                signal if !self.started => {
                    if !matches!(signal, libc::SIGUSR1 | libc::SIGUSR2) {
                        self.early.get_or_insert((signal, Instant::now()));
                    }
                    self.send(signal, taken.code == SI_KERNEL)?;
                }
                libc::SIGINT if self.insists() => self.line.signal(Request::EndNow)?,
                // The terminal sends to the whole group in the foreground, people to one process.
                signal => self.send(signal, taken.code == SI_KERNEL)?,
            }
        }
        Ok(())
    }

    fn send(&mut self, signal: i32, group: bool) -> Result<(), Failure> {
        self.line.signal(Request::Signal { signal, group })
    }

    /// Whether this ^C is the second one in a short time.
    fn insists(&mut self) -> bool {
        let now = Instant::now();
        let before = self.interrupted.replace(now);
        before.is_some_and(|before| now.duration_since(before) < INSISTING)
    }

    /// Waits for the last output, however slowly that is read, unless a signal says not to; and puts the terminal back.
    fn finish(mut self) {
        // Without programs the other side of the terminal says EIO, so copying ends.
        self.terminal.take();
        self.streams.take();
        let end = Instant::now() + DRAIN_PATIENCE;
        // It has yet to take what the program has read.
        while self
            .offer
            .as_ref()
            .is_some_and(|it| !it.waits_for_more() && !it.ends_within(DRAIN_STEP))
            && Instant::now() < end
        {}
        let is_told_to_end = || {
            std::iter::from_fn(|| self.signals.take().ok()?)
                .any(|taken| FORWARDED.contains(&taken.signal))
        };
        'all: for copier in &self.copiers {
            let is_given_up = || Instant::now() > end && copier.waits_for_more();
            while !copier.ends_within(DRAIN_STEP) && !is_given_up() {
                if is_told_to_end() {
                    log::warn!("the program's output is still blocked; the rest is discarded");
                    break 'all;
                }
            }
        }
        self.raw.take();
    }
}

/// `si_code` of signals that the kernel sends, such as a terminal's.
const SI_KERNEL: i32 = 0x80;

fn own_pid() -> i32 {
    i32::try_from(std::process::id()).unwrap_or(0)
}
