//! The labels of volumes and networks, as a JSON object in a file beside or in their folders.

use dvs_api::error::reason;
use dvs_api::service::Labels;
use dvs_api::{Error, ErrorKind, Failure};
use std::path::Path;

/// Most bytes of all names and values of one volume or network.
const MAX_BYTES: usize = 8 << 10;

/// Refuses labels beyond the limit, and those without a name.
pub fn check(labels: &Labels) -> Result<(), Error> {
    let bytes: usize = labels.iter().map(|(name, value)| name.len() + value.len()).sum();
    Err(ErrorKind::InvalidInput.error(match () {
        () if bytes > MAX_BYTES => {
            format!("the labels exceed {} KiB; remove some", MAX_BYTES >> 10)
        }
        () if labels.keys().any(|it| it.is_empty() || it.contains('=')) => {
            "a label's name is empty or contains =".into()
        }
        () => return Ok(()),
    }))
}

pub(crate) fn read(path: &Path) -> Labels {
    std::fs::read(path).ok().and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default()
}

/// Without labels, the file is removed.
pub(crate) fn write(folder: &Path, name: &str, labels: &Labels) -> Result<(), Failure> {
    let written = if labels.is_empty() {
        crate::durable::remove(folder, name)
    } else {
        serde_json::to_vec(labels)
            .map_err(Into::into)
            .and_then(|it| crate::durable::replace(folder, name, &it))
    };
    written.map_err(|error| {
        Failure::new(format!("{}: {}", folder.join(name).display(), reason(&error)))
    })
}
