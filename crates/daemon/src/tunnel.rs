//! A node that lives as long as one byte stream: the standard input and output of `ssh`.
//!
//! The command that has started it is the other end. Two such nodes, or one and the home, link by TLS where one
//! reaches the other. Else their link goes through the streams (see [`dvs_dvk::mux`]): the home daemon has one for
//! each such node and passes on what they say to each other.

use crate::lifecycle::{self, Inherited};
use crate::state::Host;
use dvs_api::error::reason;
use dvs_api::protocol::Failure;
pub use dvs_api::tunnel::{Begin, Begun, FarNode, hear, say};
use dvs_dvk::LinkAddress;
use dvs_dvk::core::mux::MuxEnd;
use dvs_dvk::mux::Mux;
use dvs_dvk::tls::Credentials;
use dvs_runtime::messages::{Answer, Call};
use dvs_store::config::DaemonConfig;
use dvs_store::folders::Folders;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

/// How long connecting through the stream may take.
const LINK_PATIENCE: Duration = Duration::from_secs(20);
/// How long a direct connection is waited for: what a firewall that drops packets adds to a start, twice.
const PROBE: Duration = Duration::from_millis(250);

/// The life of such a node, in a process of its own with one thread: until its standard input ends.
/// Nothing is left of it then. Its exit code.
#[must_use]
pub fn run(input: io::Stdin, output: io::Stdout) -> i32 {
    // Unbuffered: what follows the message belongs to the streams of the links.
    let (mut reader, mut writer) = match (duplicate(&input), duplicate(&output)) {
        (Ok(reader), Ok(writer)) => (reader, writer),
        (Err(error), _) | (_, Err(error)) => {
            log::error!("standard input or output: {error}");
            return 1;
        }
    };
    let begin: Begin = match hear(&mut reader) {
        Ok(begin) => begin,
        Err(error) => {
            log::error!("nothing was asked for: {}", reason(&error));
            return 1;
        }
    };
    if let Err(error) = let_go_of_standard() {
        log::error!("/dev/null: {error}");
        return 1;
    }
    let folders = Folders::of_process();
    folders.clean_stale();
    let code = match prepare(&folders, &begin) {
        Ok((config, inherited)) => {
            lifecycle::run_with(config, inherited, Some(Uplink { reader, writer, begin }))
        }
        Err(failure) => {
            // Nobody else hears of it.
            let _ = say(&mut writer, &Begun::Failed(failure));
            1
        }
    };
    folders.clean_stale();
    folders.tidy();
    code
}

fn duplicate(stream: &impl AsFd) -> io::Result<std::fs::File> {
    stream.as_fd().try_clone_to_owned().map(std::fs::File::from)
}

/// Nothing that is started here may write to the stream, or keep it open.
fn let_go_of_standard() -> io::Result<()> {
    let null = std::fs::File::options().read(true).write(true).open("/dev/null")?;
    for number in 0..3 {
        dvs_sys::descriptor::replace_standard(number, null.as_fd())?;
    }
    Ok(())
}

fn prepare(folders: &Folders, begin: &Begin) -> Result<(DaemonConfig, Inherited), Failure> {
    dvs_api::names::check("node", &begin.name)?;
    dvs_sys::apparmor::obstacle().map_or(Ok(()), |obstacle| Err(Failure::new(obstacle)))?;
    folders.prepare()?;
    let session = folders.new_session();
    let keeper = dvs_container::binary::own()
        .map_err(|error| Failure::new(format!("reading the dvs executable: {}", reason(&error))))?;
    let config = DaemonConfig {
        folder: session.join("nodes").join(&begin.name),
        state: folders.state.clone(),
        name: begin.name.clone(),
        id: begin.id,
        cluster: begin.cluster,
        member: false,
        session: Some(session),
        clock_offset: 0,
    };
    let inherited = Inherited { keeper: Some(keeper), ..Inherited::default() };
    Ok((config, inherited))
}

/// The stream of such a node.
#[derive(Debug)]
pub struct Uplink {
    reader: std::fs::File,
    writer: std::fs::File,
    begin: Begin,
}

impl Uplink {
    /// Says that the node does not come up.
    pub(crate) fn fail(mut self, failure: &Failure) {
        // Nobody else hears of it.
        let _ = say(&mut self.writer, &Begun::Failed(failure.clone()));
    }

    /// Says that it is up, and serves the stream. The node ends with it.
    ///
    /// # Errors
    /// When there is no thread.
    pub(crate) fn serve(mut self, host: &Arc<Host>) -> io::Result<()> {
        let address = self.begin.direct.and_then(|(ip, credentials)| {
            let unusable = |error: &dyn std::fmt::Display| log::info!("no direct links: {error}");
            host.dvk()
                .set_credentials(&credentials, None)
                .map_err(|error| unusable(&error))
                .ok()?;
            host.dvk().listen_tcp((ip, 0).into()).map_err(|error| unusable(&error)).ok()
        });
        // Held until the stream is entered: the home may ask at once.
        let mut streams = host.streams().lock();
        say(&mut self.writer, &Begun::Ready(address))?;
        let weak = Arc::downgrade(host);
        let ended = Arc::downgrade(host);
        let mux = Mux::start(
            MuxEnd::Second,
            Box::new(self.reader),
            Box::new(self.writer),
            Box::new(move |target, stream| {
                if let Some(host) = weak.upgrade().filter(|host| host.node() == target) {
                    host.dvk().adopt(stream);
                }
            }),
            Box::new(move |why| {
                log::info!("the command is gone: {}", why.unwrap_or_default());
                if let Some(host) = ended.upgrade() {
                    host.stop();
                }
            }),
        )?;
        streams.up = Some((self.begin.home, mux));
        Ok(())
    }
}

/// The byte streams of a daemon, by the node at the other end. A node at the far end of ssh has one,
/// to its home, by which it reaches every other node; the home has one to each of them.
#[derive(Default)]
pub(crate) struct Streams(Mutex<State>);

#[derive(Default)]
struct State {
    /// At home: to each node at a far end.
    down: BTreeMap<u16, Mux>,
    /// At a far end: to the home, and which node that is.
    up: Option<(u16, Mux)>,
}

impl Streams {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The stream that leads to a node.
    fn to(&self, node: u16) -> Option<Mux> {
        let state = self.lock();
        state.down.get(&node).or(state.up.as_ref().map(|(_, mux)| mux)).cloned()
    }

    /// Whether a node is the home that everything goes through.
    pub(crate) fn is_uplink(&self, node: u16) -> bool {
        self.lock().up.as_ref().is_some_and(|(home, _)| *home == node)
    }
}

/// The home takes nodes at the far ends of streams in, and links to them.
///
/// # Errors
/// When one is not linked.
pub(crate) fn take_in_all(
    host: &Arc<Host>,
    nodes: &[FarNode],
    credentials: &Credentials,
    streams: Vec<OwnedFd>,
) -> Result<(), Failure> {
    if streams.len() != nodes.len() {
        return Err(Failure::new("every node needs a stream of its own"));
    }
    host.dvk()
        .set_credentials(credentials, None)
        .map_err(|error| Failure::new(error.to_string()))?;
    for (node, stream) in nodes.iter().zip(streams) {
        take_in(host, node.id, &node.name, stream.into())?;
    }
    connect_all(host, nodes)
}

/// The home has the nodes that it has taken in link with each other.
///
/// # Errors
/// When two are not linked.
pub(crate) fn introduce(host: &Host, nodes: &[FarNode]) -> Result<(), Failure> {
    let numbers: Vec<u16> = nodes.iter().map(|node| node.id).collect();
    let answers = host.ask_all(&numbers, LINK_PATIENCE, || Call::Meet(nodes.to_vec())).wait();
    let failed = answers.iter().find(|(_, answer)| !matches!(answer, Ok(Answer::Done)));
    failed.map_or(Ok(()), |(node, answer)| Err(host.failure(*node, answer)))
}

/// The home serves the stream to a node.
fn take_in(host: &Arc<Host>, node: u16, name: &str, stream: UnixStream) -> Result<(), Failure> {
    let failed = |error: &dyn std::fmt::Display| Failure::new(format!("node {name}: {error}"));
    let reader = stream.try_clone().map_err(|error| failed(&error))?;
    let (weak, ended) = (Arc::downgrade(host), Arc::downgrade(host));
    let shown = name.to_owned();
    let mux = Mux::start(
        MuxEnd::First,
        Box::new(reader),
        Box::new(stream),
        Box::new(move |target, stream| pass_on(&weak, target, stream)),
        Box::new(move |why| {
            log::info!("the stream to node {shown} has ended: {}", why.unwrap_or_default());
            if let Some(host) = ended.upgrade() {
                host.streams().lock().down.remove(&node);
                host.dvk().give_up(node);
            }
        }),
    )
    .map_err(|error| failed(&error))?;
    host.streams().lock().down.insert(node, mux);
    Ok(())
}

/// A node at the far end wants to speak to this one, or to another one at a far end.
fn pass_on(host: &Weak<Host>, target: u16, stream: UnixStream) {
    let Some(host) = host.upgrade() else { return };
    if target == host.node() {
        host.dvk().adopt(stream);
        return;
    }
    let down = host.streams().lock().down.get(&target).cloned();
    match down {
        Some(mux) => {
            if let Err(error) = mux.carry(target, stream) {
                log::info!("nothing is passed on to node {target}: {error}");
            }
        }
        None => log::info!("a connection to node {target}, which is not known here"),
    }
}

/// Links to those of these nodes that have a higher number, so that every pair is linked once; to all at once.
///
/// # Errors
/// When there is no link within a time.
pub(crate) fn connect_all(host: &Arc<Host>, nodes: &[FarNode]) -> Result<(), Failure> {
    let later: Vec<_> = nodes.iter().filter(|node| node.id > host.node()).collect();
    dvs_pool::each(&later, |node| connect(host, node)).into_iter().collect()
}

fn connect(host: &Arc<Host>, far: &FarNode) -> Result<(), Failure> {
    let (node, name) = (far.id, &far.name);
    let weak = Arc::downgrade(host);
    let through = LinkAddress::Through(Arc::new(move || {
        let mux = weak.upgrade().and_then(|host| host.streams().to(node));
        mux.ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected))?.open(node)
    }));
    let direct = far.address.filter(|address| host.dvk().reaches(node, *address, PROBE));
    let way = direct.map_or(through, LinkAddress::Tcp);
    log::info!("linking to node {name} by {way}");
    host.dvk().connect(node, way, LINK_PATIENCE).map_err(|error| {
        Failure::new(format!("node {} cannot reach node {name}: {error}", host.config().name))
    })?;
    host.greet(node, name)
}
