//! Migration requests from users: node names in, sentences out.

use super::Home;
use dvs_api::migration::{Migration, MigrationRequest};
use dvs_api::{Error, ErrorKind};
use dvs_linux::migration::{self, Refusal};

impl Home {
    /// Starts a migration, or reports its progress.
    ///
    /// # Errors
    /// The process or node is unknown, the process cannot move, or the migration failed.
    pub fn migrate(&self, request: &MigrationRequest) -> Result<Migration, Error> {
        let name = self.name();
        let request = match request {
            MigrationRequest::Poll(id) => migration::MigrationRequest::Poll(*id),
            _ if self.is_frozen() => {
                return Err(ErrorKind::Conflict
                    .error(format!("container {name} is paused; first: dvs unpause {name}")));
            }
            MigrationRequest::Start { pid, to, tree } => migration::MigrationRequest::Start {
                pid: *pid,
                to: self.member_named(to)?,
                tree: *tree,
            },
            MigrationRequest::StartOnAnyCpu { pid, to, tree } => {
                migration::MigrationRequest::StartOnAnyCpu {
                    pid: *pid,
                    to: self.member_named(to)?,
                    tree: *tree,
                }
            }
        };
        let status = self.part.personality.migrate(request);
        if matches!(status.outcome, None | Some(Ok(()))) {
            self.part.personality.exempt_from_balancing(status.pid);
        }
        if status.outcome == Some(Ok(())) && status.from != status.to {
            self.report_migration(status.pid, (status.from, status.to), "requested");
        }
        let (pid, to) = (status.pid, self.name_of(status.to));
        match status.outcome {
            Some(Err(Refusal::NoProcess)) => Err(ErrorKind::NotFound
                .error(format!("container {name} has no process {pid}; see: dvs ps {name}"))),
            Some(Err(Refusal::NoMigration)) => Err(ErrorKind::NotFound
                .error(format!("container {name} has no such migration; see: dvs ps {name}"))),
            Some(Err(Refusal::Unsupported(reason))) => {
                Err(ErrorKind::Conflict
                    .error(format!("process {pid} cannot move to {to}: {reason}")))
            }
            Some(Err(Refusal::Failed(reason))) => Err(ErrorKind::Unavailable.error(format!(
                "process {pid} did not move to {to}: {reason}; see: dvs ps {name}"
            ))),
            outcome => Ok(Migration {
                id: status.id,
                pid,
                from: self.name_of(status.from),
                to,
                processes: status.processes,
                bytes: status.bytes,
                total_bytes: status.total_bytes,
                rounds: status.rounds,
                freeze_microseconds: status.freeze_microseconds,
                done: outcome.is_some(),
            }),
        }
    }

    /// Records a completed migration for `dvs events`, `dvs top` and `--stats`.
    pub(super) fn report_migration(&self, pid: u32, (from, to): (u16, u16), reason: &str) {
        self.report_move("migrate", pid, (from, to), reason);
    }

    /// Records a move, or with `migrate_refused` one that the balancer could not make.
    pub(super) fn report_move(&self, action: &str, pid: u32, (from, to): (u16, u16), reason: &str) {
        let attributes = [
            ("pid", pid.to_string()),
            ("from", self.name_of(from)),
            ("to", self.name_of(to)),
            ("reason", reason.to_owned()),
        ];
        let attributes = attributes.map(|(name, value)| (name.to_owned(), value));
        self.host.report_event(&self.name(), action, attributes.into());
    }

    fn member_named(&self, node: &str) -> Result<u16, Error> {
        let (name, members) = (self.name(), self.members());
        if members.len() == 1 {
            return Err(ErrorKind::Conflict
                .error(format!("container {name} has one node; run it with --nodes 2 or more")));
        }
        members.iter().find(|member| member.1 == node).map(|member| member.0).ok_or_else(|| {
            let names: Vec<&str> = members.iter().map(|member| member.1.as_str()).collect();
            ErrorKind::InvalidInput.error(format!(
                "container {name} has no node {node}; its nodes are {}",
                names.join(", ")
            ))
        })
    }
}
