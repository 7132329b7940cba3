//! One connection from the home to a backup, through the tunnel between their daemons.

use super::supervisor::Event;
use crate::change::Change;
use crate::dirty::regions::Regions;
use crate::queue::Attach;
use crate::stream::{Stream, detached};
use crate::tracker::Proof;
use dvs_api::client::Client;
use dvs_api::protocol::Text;
use dvs_api::replication::ReplicationRequest;
use dvs_api::sync::lock;
use dvs_store::replicas::Trust;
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
pub(crate) struct Link {
    pub(super) is_attached: AtomicBool,
    pub(super) resync_bytes: AtomicU64,
    /// The backup's copy has been compared whole since its host's last reboot.
    pub(super) is_verified: AtomicBool,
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

    /// Connects, and returns the backup's proof; `None` if it knows a newer epoch.
    ///
    /// `checkpoints` are the home's, encoded. There are none below level 3.
    pub(crate) fn connect(
        &self,
        daemon: &Path,
        name: &str,
        (id, epoch): (u64, u64),
        checkpoints: Option<Vec<u8>>,
    ) -> Result<Option<(UnixStream, Proof)>> {
        let client =
            Client::connect(daemon).and_then(|own| own.tunnel(name)).map_err(io::Error::other)?;
        *lock(&self.socket) = Some(client.as_fd().try_clone_to_owned()?.into());
        self.check()?;
        // The backup may have to fetch the image first.
        client.be_patient().map_err(io::Error::other)?;
        let is_root = dvs_sys::process::effective_ids().0 == 0;
        let proof = match checkpoints.map(Text) {
            Some(checkpoints) => client.replication(ReplicationRequest::ReceiveVerified {
                id,
                epoch,
                is_root,
                checkpoints,
            }),
            None => client
                .replication(ReplicationRequest::Receive { id, epoch, is_root })
                .map(|it| Some(Proof::of_position(it))),
        };
        Ok(proof.map_err(io::Error::other)?.map(|proof| (client.into_stream(), proof)))
    }

    /// Streams to the backup until it fails or is detached. A backup that `is_damaged` is compared whole.
    pub(super) fn run(
        &self,
        stream: &Stream,
        node: u16,
        (socket, proof): (UnixStream, Proof),
        (own, is_damaged): (Trust, bool),
        events: &Sender<Event>,
    ) -> Result<()> {
        if proof.stamp.synced > stream.state().queues.head() {
            let _ = events.send(Event::Outdated);
            return Err(detached());
        }
        let position = proof.position.filter(|_| !is_damaged);
        let mut is_whole = false;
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
                Attach::Resync => {
                    let tracking = stream.tracking.as_ref();
                    let dirty =
                        tracking.filter(|_| !is_damaged).map(|it| it.tracker.differences([&proof]));
                    let regions = dirty.unwrap_or_else(Regions::everything);
                    is_whole = tracking.is_some() && regions.is_everything();
                    stream.begin_resync_of(node, &regions);
                    // The backup may have the only intact version of a file.
                    if is_whole && (is_damaged || own != Trust::Verified) {
                        stream.push(Some(node), &Change::SetAside(true));
                    }
                }
                Attach::AwaitEviction => {
                    drop(guard);
                    notify();
                    std::thread::sleep(Duration::from_millis(10));
                }
            }
        }
        self.is_verified.store(if is_whole { own } else { proof.trust } == Trust::Verified, SeqCst);
        self.is_attached.store(true, SeqCst);
        notify();
        if next == Attach::Resync {
            stream.send_with_resync(node, &socket, &self.resync_bytes, || {
                if is_whole && own == Trust::Verified {
                    stream.push(Some(node), &Change::Trust(own));
                }
                notify();
            })
        } else {
            stream.send(node, &socket)
        }
    }

    fn check(&self) -> Result<()> {
        if self.is_cancelled.load(SeqCst) { Err(detached()) } else { Ok(()) }
    }
}
