//! Sends the log that a replicated container has left on a former home to its current one.

use crate::control::Answers;
use crate::detached::Entry;
use crate::state::Host;
use dvs_api::error::reason;
use dvs_api::protocol::Response;
use dvs_api::replication::{Catalog, ReplicationRequest};
use dvs_api::wire::WireError;
use dvs_api::{ErrorKind, Failure};
use dvs_store::folders::fresh_number;
use dvs_store::logs::former::{FormerLogs, STRANDED};
use dvs_store::scratch::Scratch;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

/// How long either side waits for the other.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The pause before a log that was not delivered is offered again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Host {
    fn stranded_logs(&self) -> FormerLogs {
        FormerLogs::new(&self.config().state, STRANDED, &self.config().name)
    }

    /// Keeps the log of a container that is about to be forgotten here, if it has another home.
    pub(crate) fn strand_log(&self, entry: &Entry) {
        if entry.is_replicated()
            && let Err(error) =
                self.stranded_logs().add(&format!("{:016x}", entry.id()), entry.output())
        {
            log::warn!("the log of {} is lost: {error}", entry.name());
        }
    }

    /// Offers the stranded logs to their homes in the background. Returns whether there are any.
    pub(super) fn return_logs(self: &Arc<Self>) -> bool {
        let all = self.stranded_logs().list();
        let has_logs = !all.is_empty();
        if has_logs
            && !self.lease().is_zero()
            && !self.replication.is_returning_logs.swap(true, SeqCst)
        {
            self.in_background("return-logs", move |host| {
                for (name, ..) in all {
                    match host.fresh_catalog().and_then(|it| host.return_log(&it, &name)) {
                        Ok(()) => host.stranded_logs().remove(&name),
                        Err(failure) => log::debug!("the log of container {name}: {failure}"),
                    }
                }
                std::thread::sleep(RETRY_INTERVAL);
                host.replication.is_returning_logs.store(false, SeqCst);
            });
        }
        has_logs
    }

    /// Succeeds when the log is no longer needed here.
    fn return_log(self: &Arc<Self>, catalog: &Catalog, name: &str) -> Result<(), Failure> {
        let id = u64::from_str_radix(name, 16).unwrap_or_default();
        let Ok(placement) = catalog.get(id) else { return Ok(()) };
        let (folder, failed) =
            (self.stranded_logs().folder(name), |error| Failure::new(reason(&error)));
        let no_home = || Failure::new("it has no home");
        if placement.is_orphaned {
            return Err(no_home());
        }
        if placement.home == self.node() {
            return self
                .detached()
                .by_id(id)
                .ok_or_else(no_home)?
                .output()
                .adopt(&folder)
                .map_err(failed);
        }
        let client = self.connect_to(&catalog.name_of(placement.home))?;
        client.set_patience(Some(TIMEOUT))?;
        client.replication::<()>(ReplicationRequest::ReturnLog(id))?;
        let socket = client.into_stream();
        let limited =
            socket.set_read_timeout(Some(TIMEOUT)).and(socket.set_write_timeout(Some(TIMEOUT)));
        limited.and_then(|()| dvs_replica::send_folder(&socket, &folder)).map_err(failed)?;
        // The stream reads ahead, so the home sends its result only when it is asked.
        let asked = dvs_api::wire::send(&socket, &true, &[]);
        let reply = asked.and_then(|()| dvs_api::wire::receive::<Result<(), Failure>>(&socket));
        reply.map_err(|error| Failure::new(error.to_string()))?.0
    }
}

/// Serves [`ReplicationRequest::ReturnLog`].
pub(super) fn receive(
    host: &Host,
    id: u64,
    socket: &UnixStream,
    answers: &Answers,
) -> Result<(), WireError> {
    let Some(entry) = host.detached().by_id(id) else {
        return answers.reply(Err(ErrorKind::NotFound.error("this node is not its home yet")));
    };
    let scratch = match Scratch::create(&host.config().state, &format!("log-{:x}", fresh_number(0)))
    {
        Ok(scratch) => scratch,
        Err(error) => return answers.reply(Err(Failure::new(reason(&error)).into())),
    };
    answers.reply(Ok(Response::replication(&())))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let folder = scratch.path().join("log");
    dvs_replica::backup::receive_folder(socket, &folder, &scratch.path().join("staging"))?;
    dvs_api::wire::receive::<bool>(socket)?;
    let adopted = entry.output().adopt(&folder).map_err(|error| Failure::new(reason(&error)));
    dvs_api::wire::send(socket, &adopted, &[])
}
