//! The life of a daemon: made ready, serving, ended with all that it runs.
//!
//! One thread waits for connections, signals and the end of the lifeline; every connection has a
//! thread of its own. Nothing here polls: an idle daemon sleeps in one system call.

use crate::listener::Place;
use crate::state::Host;
use crate::tunnel::Uplink;
use crate::{control, logging};
use dvs_api::client::check_hello;
use dvs_api::error::reason;
use dvs_api::protocol::{Failure, Hello, Request, Response};
use dvs_api::wire;
use dvs_container::KeeperProgram;
pub use dvs_store::config::DaemonConfig;
use dvs_store::folders::{Folders, Session, link_socket};
use dvs_sys::descriptor::{self, Poll};
use dvs_sys::signals::{self, SignalFd};
use dvs_sys::{clock, namespace, process};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

/// What a daemon is born with.
#[derive(Debug, Default)]
pub struct Inherited {
    /// A connection to the command that started it.
    pub control: Option<OwnedFd>,
    /// Says end of file when the command is gone: the daemon ends.
    pub lifeline: Option<OwnedFd>,
    /// The binary that keepers run from, see [`dvs_container::binary`].
    pub keeper: Option<OwnedFd>,
    /// Where it is found, made by its guard.
    pub(crate) place: Option<Place>,
    /// It takes the place of one that has died.
    pub(crate) successor: bool,
}

/// Blocks of memory from this size on are mapped: the buffers of those who read file-system requests, of
/// which most never see a large one. What a request itself needs is smaller.
const MAPPED: i32 = (dvs_fs::messages::MAX_IO + 4096) as i32;
/// Descriptors that its table has room for from the beginning.
const TABLE: u64 = 4096;

/// Signals that end a daemon in order.
const ENDING: [i32; 3] = [libc::SIGTERM, libc::SIGINT, libc::SIGHUP];

/// Runs a daemon until it is told to end; returns its exit code. To be called in a new process with
/// one thread (see [`crate::spawn`]).
#[must_use]
pub fn run(config: DaemonConfig, inherited: Inherited) -> i32 {
    run_with(config, inherited, None)
}

/// The same for a node whose only way to the others is a byte stream.
pub(crate) fn run_with(config: DaemonConfig, inherited: Inherited, uplink: Option<Uplink>) -> i32 {
    let Inherited { control, lifeline, keeper, place, successor } = inherited;
    if let Some(keeper) = keeper {
        KeeperProgram::adopt(keeper);
    }
    let control = control.map(UnixStream::from);
    // A node must also start on a full disk.
    let _claim = config.session.is_none().then(|| dvs_store::machine::claim(&config.state));
    let folders = config.session.as_deref().map(|path| Folders::of_session(path, &config.state));
    match config.session.as_deref().map(Session::join).transpose() {
        Ok(session) => {
            let code = live(&config, (control, place), lifeline.as_ref(), uplink, successor);
            // By whoever ends last, also when the command was killed.
            if let (Some(session), Some(folders)) = (session, folders) {
                session.leave();
                folders.tidy();
            }
            code
        }
        Err(failure) => refuse(control, uplink, &failure),
    }
}

/// Lets a daemon have as many descriptors as it may (a container takes dozens), and makes room for them
/// while it has one thread: later the kernel waits for all processors whenever the table grows, for
/// tens of milliseconds.
fn make_room_for_descriptors() -> dvs_sys::error::Result<()> {
    let (_, most) = process::prlimit(0, libc::RLIMIT_NOFILE, None)?;
    process::prlimit(0, libc::RLIMIT_NOFILE, Some((most, most)))?;
    let last = i32::try_from(TABLE.min(most).saturating_sub(1)).unwrap_or(i32::MAX);
    descriptor::duplicate(std::io::stderr().as_fd(), last).map(drop)
}

/// The lives of a daemon, one after the other; returns its exit code.
fn live(
    config: &DaemonConfig,
    (mut control, mut place): (Option<UnixStream>, Option<Place>),
    lifeline: Option<&OwnedFd>,
    mut uplink: Option<Uplink>,
    successor: bool,
) -> i32 {
    let mut is_renewed = false;
    loop {
        match Ready::make(config.clone(), place.take()) {
            Ok(ready) => {
                if let Some(uplink) = uplink.take()
                    && let Err(error) = uplink.serve(&ready.host)
                {
                    log::error!("the stream to the command: {error}");
                    ready.host.stop();
                }
                if (successor || is_renewed) && !config.member {
                    crate::reconnect::with_all(&ready.host);
                }
                is_renewed = true;
                // A new life is like a new start, except that the command that made the first is gone.
                place = ready.serve(control.take(), lifeline);
                if place.is_none() {
                    return 0;
                }
            }
            Err(failure) => return refuse(control, uplink, &failure),
        }
    }
}

/// Tells whoever started it that it does not come up.
pub(crate) fn refuse(
    control: Option<UnixStream>,
    uplink: Option<Uplink>,
    failure: &Failure,
) -> i32 {
    log::error!("{failure}");
    if let Some(uplink) = uplink {
        uplink.fail(failure);
    }
    if let Some(control) = control {
        tell_failure(&control, failure);
    }
    1
}

struct Ready {
    host: Arc<Host>,
    place: Place,
    signals: SignalFd,
}

impl Ready {
    fn make(config: DaemonConfig, place: Option<Place>) -> Result<Self, Failure> {
        let signals =
            set_process_up(&config.name, &format!("dvs-{}", config.name), config.clock_offset)?;
        let place = match place {
            Some(place) => place,
            None => Place::make(&config)?,
        };
        let folder = &place.folder.path;
        let level =
            if config.session.is_none() { log::LevelFilter::Info } else { log::LevelFilter::Off };
        logging::start_with_default(&config.name, folder, level);
        if config.session.is_none() {
            place.sign(&config)?;
            logging::note_options(folder);
        }
        // A daemon that was killed leaves its socket.
        let old = link_socket(folder);
        if let Err(error) = std::fs::remove_file(&old) {
            log::trace!("{}: {error}", old.display());
        }
        let host = Host::make(config)?;
        Ok(Ready { host, place, signals })
    }

    /// Serves until it is told to end. Returns its place if a new life is to begin: commands wait there.
    fn serve(self, control: Option<UnixStream>, lifeline: Option<&OwnedFd>) -> Option<Place> {
        let Ready { host, place: Place { folder, listener }, signals } = self;
        host.shims().adopt(&host, || host.adopt_all());
        crate::volumes::end_interrupted_pause(&host);
        log::info!("node {} serves at {}", host.config().name, folder.path.display());
        if let Some(control) = control {
            control::start(&host, control);
        }
        crate::moving::clean(&host);
        if host.config().session.is_none() {
            host.in_background("clean-up", |host| {
                dvs_store::scratch::clean_state(&host.config().state);
            });
        }
        host.start_replication();
        host.resume_services();
        host.revive();
        loop {
            let mut waits = vec![
                Poll::readable(listener.as_fd()),
                Poll::readable(signals.as_fd()),
                Poll::readable(host.stopping()),
            ];
            waits.extend(lifeline.map(|fd| Poll::readable(fd.as_fd())));
            if let Err(error) = descriptor::poll(&mut waits, None) {
                log::error!("waiting for events: {error}");
                break;
            }
            let ready: Vec<bool> = waits.iter().map(|wait| wait.ready != 0).collect();
            let is = |index: usize| ready.get(index).copied().unwrap_or(false);
            if is(1) {
                log::info!("stopping on a signal: {:?}", signals.take());
                break;
            }
            if is(2) || is(3) {
                log::info!(
                    "stopping on request{}",
                    if is(3) { ": the command has exited" } else { "" }
                );
                break;
            }
            if is(0) {
                match listener.accept() {
                    Ok((stream, _)) => control::start(&host, stream),
                    Err(error) => {
                        // No descriptors left, most likely: who waits stays in the queue meanwhile.
                        log::warn!("accepting a connection: {error}");
                        std::thread::sleep(std::time::Duration::from_millis(100));
                    }
                }
            }
        }
        let listener = host.is_renewing().then_some(listener);
        host.end();
        control::pending::await_replies();
        log::info!("node {} ends", host.config().name);
        if listener.is_none() {
            logging::remove(&folder.path);
        }
        listener.map(|listener| Place { folder, listener })
    }
}

/// Makes this process, which has one thread, fit to serve containers; returns the signals that end it.
pub(crate) fn set_process_up(
    node: &str,
    title: &str,
    clock_offset: i64,
) -> Result<SignalFd, Failure> {
    let what = |what: &str, error: dvs_sys::error::SysError| {
        Failure::new(format!("node {node}: {what}: {error}"))
    };
    for signal in ENDING {
        signals::set_default(signal).map_err(|error| what("signals", error))?;
    }
    signals::ignore(libc::SIGPIPE).map_err(|error| what("signals", error))?;
    signals::block(&ENDING).map_err(|error| what("signals", error))?;
    // What the command blocked for its own use.
    let others = [libc::SIGQUIT, libc::SIGUSR1, libc::SIGUSR2, libc::SIGWINCH, libc::SIGTSTP];
    signals::unblock(&others).map_err(|error| what("signals", error))?;
    let signals = SignalFd::new(&ENDING).map_err(|error| what("signals", error))?;
    process::set_umask(0o077);
    dvs_sys::limits::raise_hard();
    // It writes the files of all programs, which have limits of their own.
    signals::ignore(libc::SIGXFSZ).map_err(|error| what("signals", error))?;
    process::prlimit(0, libc::RLIMIT_FSIZE, None)
        .and_then(|(_, most)| process::prlimit(0, libc::RLIMIT_FSIZE, Some((most, most))))
        .map_err(|error| what("limits", error))?;
    // Before the process becomes undumpable: then its own /proc files belong to root.
    if clock_offset != 0 {
        shift_clocks(clock_offset).map_err(|error| what("shifting its clock", error))?;
    }
    process::set_dumpable(false).map_err(|error| what("protecting the process", error))?;
    let title = std::ffi::CString::new(title).unwrap_or_default();
    process::set_name(&title).map_err(|error| what("naming the process", error))?;
    std::env::set_current_dir("/")
        .map_err(|error| Failure::new(format!("cannot change to /: {}", reason(&error))))?;
    process::map_allocations_from(MAPPED);
    if let Err(error) = make_room_for_descriptors() {
        log::warn!("room for descriptors: {error}");
    }
    Ok(signals)
}

/// Puts the whole process into a time namespace whose clocks are ahead.
fn shift_clocks(seconds: i64) -> dvs_sys::error::Result<()> {
    namespace::unshare(libc::CLONE_NEWTIME)?;
    namespace::write_time_offsets(seconds * 1_000_000_000, seconds * 1_000_000_000)?;
    namespace::enter_own_time_namespace()?;
    log::debug!("clocks shifted by {seconds} s: monotonic is {} ns", clock::monotonic());
    Ok(())
}

/// Answers the first question of the command with what went wrong.
fn tell_failure(control: &UnixStream, failure: &Failure) {
    let told = wire::receive::<Hello>(control).and_then(|(hello, _)| {
        if let Err(other) = check_hello(&hello, "the command") {
            log::debug!("{other}");
        }
        wire::send(control, &Hello::ours(), &[])?;
        wire::receive::<Request>(control)?;
        wire::send(control, &Response::Failed(failure.clone()), &[])
    });
    if let Err(error) = told {
        log::debug!("telling the command: {error}");
    }
}
