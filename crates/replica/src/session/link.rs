//! One connection from the home to a backup, through the tunnel between their daemons.

use super::supervisor::Event;
use crate::queue::Attach;
use crate::stream::{Stream, detached};
use dvs_api::client::Client;
use dvs_api::replication::ReplicationRequest;
use dvs_api::sync::lock;
use dvs_store::replicas::Position;
use std::io::{self, Result};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::mpsc::Sender;
use std::time::Duration;

/// What the connection's thread shares with the supervisor.
#[derive(Debug, Default)]
pub(super) struct Link {
    pub(super) is_attached: AtomicBool,
    pub(super) resync_bytes: AtomicU64,
    is_cancelled: AtomicBool,
    socket: Mutex<Option<UnixStream>>,
}

impl Link {
    /// Makes [`Link::run`] return.
    pub(super) fn cancel(&self) {
        self.is_cancelled.store(true, SeqCst);
        // It may be closed already.
        let _ = lock(&self.socket).take().map(|socket| socket.shutdown(std::net::Shutdown::Both));
    }

    /// Connects, and returns the backup's position.
    pub(super) fn connect(
        &self,
        daemon: &Path,
        name: &str,
        (id, epoch): (u64, u64),
    ) -> Result<(UnixStream, Option<Position>)> {
        let client =
            Client::connect(daemon).and_then(|own| own.tunnel(name)).map_err(io::Error::other)?;
        *lock(&self.socket) = Some(client.as_fd().try_clone_to_owned()?.into());
        self.check()?;
        // The backup may have to fetch the image first.
        let request = ReplicationRequest::Receive {
            id,
            epoch,
            is_root: dvs_sys::process::effective_ids().0 == 0,
        };
        let position = client
            .be_patient()
            .and_then(|()| client.replication(request))
            .map_err(io::Error::other)?;
        Ok((client.into_stream(), position))
    }

    /// Streams to the backup until it fails or is detached.
    pub(super) fn run(
        &self,
        stream: &Stream,
        node: u16,
        (socket, position): (UnixStream, Option<Position>),
        events: &Sender<Event>,
    ) -> Result<()> {
        let notify = || drop(events.send(Event::Changed));
        // A writer that holds the lock may be waiting for this very queue.
        let mut next = if stream.update(|state| state.queues.resume(node, position)) {
            Attach::Resume
        } else {
            Attach::AwaitEviction
        };
        while next == Attach::AwaitEviction {
            let guard = stream.exclusive()?;
            next = stream
                .update(|state| self.check().map(|()| state.queues.attach(node, position)))?;
            match next {
                Attach::Resume => {}
                Attach::Resync => stream.begin_resync(node),
                Attach::AwaitEviction => {
                    drop(guard);
                    notify();
                    std::thread::sleep(Duration::from_millis(10));
                }
            }
        }
        self.is_attached.store(true, SeqCst);
        notify();
        if next == Attach::Resync {
            stream.send_with_resync(node, &socket, &self.resync_bytes, notify)
        } else {
            stream.send(node, &socket)
        }
    }

    fn check(&self) -> Result<()> {
        if self.is_cancelled.load(SeqCst) { Err(detached()) } else { Ok(()) }
    }
}
