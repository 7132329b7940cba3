//! Gives up this host's lease while the disk with its copies hangs or fails.
//!
//! The host is then fenced and declared lost like any other, so its containers fail over and its backups are replaced.

use crate::state::Host;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(2);
/// A disk that takes longer for one block hangs. A longer lease extends this.
const TIMEOUT: Duration = Duration::from_secs(15);
/// In the folder of the copies, while there are any.
const PROBE: &str = "replicas/.probe";

pub(super) fn watch(host: &Arc<Host>) {
    let (path, mut has_failed) = (host.config().state.join(PROBE), false);
    while let Ok(coordinator) = host.coordinator() {
        let has_copies =
            host.replication.catalog().existing().any(|it| it.holders.contains(&host.node()));
        // A failed host stays out even after its copies have been replaced.
        if has_copies || has_failed {
            let (began, timeout) = (Instant::now(), TIMEOUT.max(2 * host.lease()));
            if !has_failed {
                coordinator.withhold_heartbeats(Some(began + timeout));
            }
            let result = probe(&path);
            match &result {
                Err(error) if !has_failed => {
                    log::error!("{}: {error}; this host gives up its lease", path.display());
                }
                Ok(()) if has_failed || began.elapsed() > timeout => {
                    log::warn!("the disk with the copies works again");
                }
                _ => {}
            }
            has_failed = result.is_err();
            coordinator.withhold_heartbeats(has_failed.then_some(began));
        } else if path.exists() {
            let _ = std::fs::remove_file(&path);
        }
        drop(coordinator);
        std::thread::sleep(INTERVAL);
    }
}

/// Overwrites one block durably. Only errors of the disk count: a full one is reported to whoever writes.
fn probe(path: &Path) -> io::Result<()> {
    let file = File::options().write(true).create(true).truncate(false).open(path);
    match file.and_then(|it| it.write_all_at(b"probe\n", 0).and_then(|()| it.sync_data())) {
        Err(error)
            if matches!(error.raw_os_error(), Some(libc::EIO | libc::EROFS | libc::EUCLEAN)) =>
        {
            Err(error)
        }
        _ => Ok(()),
    }
}
