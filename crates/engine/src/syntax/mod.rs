//! The text forms of options, which flags, compose files and the HTTP API share.

pub mod capabilities;
pub mod detach_keys;
pub mod hosts;
pub mod log_options;
pub mod mounts;
pub mod named_signals;
pub mod node_range;
pub mod ports;
pub mod quantities;
pub mod secrets;
pub mod times;

use dvs_api::guest::{Disk, Vos};
use dvs_api::service::{FailureAction, Order};
use dvs_pm::placement::Policy;

/// The smallest and the largest size of a disk.
const DISK_SIZES: std::ops::RangeInclusive<u64> = 1 << 20..=8 << 40;

/// A value from a short list.
pub trait Choice: Copy + PartialEq + 'static {
    /// Each value with its name and its help, which may be empty.
    const ALL: &[(Self, &'static str, &'static str)];

    /// Finds a value by its name.
    fn named(name: &str) -> Result<Self, String> {
        let found = <Self as Choice>::ALL.iter().find(|it| it.1 == name).map(|it| it.0);
        found.ok_or_else(|| {
            let names = Vec::from_iter(<Self as Choice>::ALL.iter().map(|it| it.1));
            format!("write one of {}", names.join(", "))
        })
    }

    /// The name of this value.
    fn word(self) -> &'static str {
        <Self as Choice>::ALL.iter().find(|it| it.0 == self).map_or("", |it| it.1)
    }
}

impl Choice for Policy {
    const ALL: &[(Self, &str, &str)] = &[
        (Policy::Home, "home", "Everything stays on the first node"),
        (Policy::Spread, "spread", "Every program goes to another node, in turn"),
        (Policy::Load, "load", "To the least loaded node; an idle node keeps its work"),
    ];
}

impl Choice for Vos {
    const ALL: &[(Self, &str, &str)] = &[
        (Vos::Linux, "linux", ""),
        (Vos::Wasi, "wasi", ""),
        (Vos::Uml, "uml", ""),
        (Vos::Native, "native", ""),
    ];
}

impl Choice for Order {
    const ALL: &[(Self, &str, &str)] =
        &[(Order::StartFirst, "start-first", ""), (Order::StopFirst, "stop-first", "")];
}

impl Choice for FailureAction {
    const ALL: &[(Self, &str, &str)] = &[
        (FailureAction::Rollback, "rollback", ""),
        (FailureAction::Pause, "pause", ""),
        (FailureAction::Continue, "continue", ""),
    ];
}

/// Parses `NAME:SIZE`.
pub fn disk(word: &str) -> Result<Disk, String> {
    let (name, size) = word.split_once(':').ok_or("write NAME:SIZE, such as data:1g")?;
    dvs_api::names::check("disk", name).map_err(|failure| failure.message)?;
    let bytes = quantities::size(size).filter(|bytes| DISK_SIZES.contains(bytes));
    let bytes = bytes.ok_or("give a size from 1m to 8t, such as data:1g")?;
    Ok(Disk { name: name.to_owned(), bytes: bytes.next_multiple_of(4096) })
}

/// Parses a number of copies.
pub fn copies(word: &str) -> Result<u8, String> {
    use dvs_api::replication::MAX_COPIES;
    let count = word.parse().ok().filter(|count| (1..=MAX_COPIES).contains(count));
    count.ok_or(format!("give a number from 1 to {MAX_COPIES}"))
}

/// Parses `NAME[=VALUE]`.
pub fn label(word: &str) -> Result<(String, String), dvs_api::Failure> {
    match word.split_once('=').unwrap_or((word, "")) {
        ("", _) => Err(dvs_api::Failure::new(format!("--label {word}: write NAME or NAME=VALUE"))),
        (name, value) => Ok((name.to_owned(), value.to_owned())),
    }
}
