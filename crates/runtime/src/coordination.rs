//! The gateway from a container's programs to its key space. It runs at the home.
//!
//! The connection to the daemon names the key space and requests do not, so a program cannot reach another one.
//! Until the first request, the gateway is only an endpoint.

use dvs_api::coordination::{connect, read_frame, write_frame};
use dvs_api::sync::lock;
use dvs_dvk::coordination::Error;
use dvs_dvk::coordination::protocol::{ENDPOINT, MAX_KEY, MAX_VALUE, Reply};
use dvs_dvk::{Dc, Endpoint, NameError, ReplyTo};
use std::collections::BTreeMap;
use std::io::{self, BufReader};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

/// Most requests of a container that wait to be sent, and most that wait for their replies.
const MAX_PENDING: usize = 256;
const MAX_REQUEST: usize = MAX_VALUE + 2 * MAX_KEY;
/// The bytes of requests and replies that a container may cause each second. Further requests are delayed.
const RATE: f64 = (32 << 20) as f64;
/// What each request and each reply costs beyond its bytes.
const OVERHEAD: usize = 1024;
const BURST: Duration = Duration::from_millis(100);

type Call = (Vec<u8>, ReplyTo);

/// Serves a key space at [`ENDPOINT`], through the daemon with this folder.
pub(crate) fn open(dc: &Dc, daemon: PathBuf, space: u64) -> Result<Endpoint, NameError> {
    let endpoint = dc.bind(ENDPOINT)?;
    let queue: OnceLock<SyncSender<Call>> = OnceLock::new();
    endpoint.set_handler(move |mut message| {
        let Some(reply) = message.take_reply() else { return };
        if message.body.len() > MAX_REQUEST {
            return refuse(
                reply,
                Error::Invalid(format!("a request may have at most {MAX_REQUEST} bytes")),
            );
        }
        let queue = queue.get_or_init(|| start(daemon.clone(), space));
        match queue.try_send((std::mem::take(&mut message.body), reply)) {
            Ok(()) => {}
            Err(TrySendError::Full((_, reply))) => refuse(reply, busy()),
            Err(TrySendError::Disconnected((_, reply))) => {
                refuse(reply, Error::Disconnected("its gateway has no thread".into()));
            }
        }
    });
    Ok(endpoint)
}

/// The id of a container's key space. A detached container's comes from its record's folder, and so outlasts a run.
pub(crate) fn space_id(run: u64, persistent_files: Option<&Path>) -> u64 {
    persistent_files.and_then(|files| dvs_store::record::id_of(files.parent()?)).unwrap_or(run)
}

fn start(daemon: PathBuf, space: u64) -> SyncSender<Call> {
    let (queue, calls) = sync_channel(MAX_PENDING);
    if let Err(error) = std::thread::Builder::new()
        .name("keys-send".into())
        .spawn(move || forward(&daemon, space, &calls))
    {
        log::error!("no thread for a container's key space: {error}");
    }
    queue
}

/// Sends requests until the container ends, and connects again after the daemon restarts.
fn forward(daemon: &Path, space: u64, calls: &Receiver<Call>) {
    let mut current: Option<Arc<Connection>> = None;
    for (id, (request, reply)) in (0..).zip(calls) {
        let open = current.take().filter(|connection| lock(&connection.pending).is_some());
        match open.map_or_else(|| Connection::open(daemon, space), Ok) {
            Ok(connection) => current.insert(connection).send(id, &request, reply),
            Err(error) => {
                // The error names paths of the host.
                log::debug!("connecting to a container's key space: {error}");
                refuse(reply, Error::Disconnected("it is not running".into()));
            }
        }
    }
    current.inspect(|connection| connection.close());
}

struct Connection {
    stream: UnixStream,
    /// `None` after the connection has ended.
    pending: Mutex<Option<BTreeMap<u64, ReplyTo>>>,
    /// When the traffic so far will be within the rate.
    paid_until: Mutex<Instant>,
}

impl Connection {
    fn open(daemon: &Path, space: u64) -> io::Result<Arc<Connection>> {
        let stream =
            connect(daemon, Some(space)).map_err(|failure| io::Error::other(failure.message))?;
        stream.set_read_timeout(None)?;
        let pending = Mutex::new(Some(BTreeMap::new()));
        let connection =
            Arc::new(Connection { stream, pending, paid_until: Mutex::new(Instant::now()) });
        let reader = Arc::clone(&connection);
        std::thread::Builder::new()
            .name("keys-receive".into())
            .spawn(move || reader.deliver_replies())?;
        Ok(connection)
    }

    fn send(&self, id: u64, request: &[u8], reply: ReplyTo) {
        std::thread::sleep(self.charge(request));
        match &mut *lock(&self.pending) {
            Some(pending) if pending.len() < MAX_PENDING => pending.insert(id, reply),
            Some(_) => return refuse(reply, busy()),
            None => return refuse(reply, closed()),
        };
        if write_frame(&self.stream, id, request).is_err() {
            self.close();
        }
    }

    fn deliver_replies(&self) {
        let mut reader = BufReader::new(&self.stream);
        while let Ok((id, body)) = read_frame(&mut reader) {
            self.charge(&body);
            let caller = lock(&self.pending).as_mut().and_then(|pending| pending.remove(&id));
            if let Some(caller) = caller {
                caller.reply(body);
            }
        }
        let unanswered = lock(&self.pending).take().unwrap_or_default();
        unanswered.into_values().for_each(|reply| refuse(reply, closed()));
    }

    /// Counts a message against the rate, and returns how long to wait before the next request.
    fn charge(&self, message: &[u8]) -> Duration {
        let (mut paid_until, now) = (lock(&self.paid_until), Instant::now());
        *paid_until = now.max(*paid_until)
            + Duration::from_secs_f64((OVERHEAD + message.len()) as f64 / RATE);
        paid_until.saturating_duration_since(now + BURST)
    }

    fn close(&self) {
        // It may be closed already.
        let _ = self.stream.shutdown(Shutdown::Both);
    }
}

fn refuse(reply: ReplyTo, error: Error) {
    reply.reply(postcard::to_stdvec(&Err::<Reply, _>(error)).unwrap_or_default());
}

fn busy() -> Error {
    Error::Quota(format!("a container may have {MAX_PENDING} requests in progress; try again"))
}

fn closed() -> Error {
    Error::Disconnected("it closed the connection".into())
}
