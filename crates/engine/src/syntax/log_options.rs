//! `--log-opt`, with the names of Docker's drivers.

use super::quantities;
use dvs_store::logs::DEFAULT_LIMIT;
use serde::{Deserialize, Serialize};

/// `max-size` is this if only `max-file` is given.
const DEFAULT_SIZE: u64 = DEFAULT_LIMIT / 5;

/// One option of a container's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogOption {
    /// Bytes for each file.
    MaxSize(u64),
    /// The number of files.
    MaxFile(u32),
}

impl LogOption {
    /// The names of the options.
    pub const NAMES: [&str; 2] = ["max-size", "max-file"];

    /// Its name.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::NAMES[usize::from(matches!(self, LogOption::MaxFile(_)))]
    }
}

impl std::str::FromStr for LogOption {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<LogOption, Self::Err> {
        match text.split_once('=') {
            Some(("max-size", "-1")) => Ok(LogOption::MaxSize(u64::MAX)),
            Some(("max-size", size)) => {
                let size = quantities::size(size).filter(|it| *it > 0);
                size.map(LogOption::MaxSize).ok_or("give a size such as 20m, or -1 for no limit")
            }
            Some(("max-file", count)) => {
                let count = count.parse().ok().filter(|it| *it > 0);
                count.map(LogOption::MaxFile).ok_or("give a number of files from 1 up")
            }
            _ => Err("write max-size=SIZE or max-file=N"),
        }
    }
}

/// The bytes that a log with these options holds. Of two options with one name, the later one counts.
#[must_use]
pub fn limit(options: &[LogOption]) -> Option<u64> {
    let (mut size, mut count) = (DEFAULT_SIZE, 1);
    for option in options {
        match *option {
            LogOption::MaxSize(bytes) => size = bytes,
            LogOption::MaxFile(files) => count = files,
        }
    }
    (!options.is_empty()).then(|| size.saturating_mul(count.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_the_product_of_both_options() {
        let of =
            |words: &[&str]| limit(&Vec::from_iter(words.iter().map(|it| it.parse().unwrap())));
        assert_eq!(of(&[]), None);
        assert_eq!(of(&["max-size=1m"]), Some(1 << 20));
        assert_eq!(of(&["max-file=3"]), Some(60 << 20));
        assert_eq!(of(&["max-size=9g", "max-file=2", "max-size=1k"]), Some(2048));
        assert_eq!(of(&["max-size=-1", "max-file=2"]), Some(u64::MAX));
        for wrong in ["max-size", "max-size=0", "max-size=big", "max-file=0", "tag=x"] {
            assert!(wrong.parse::<LogOption>().is_err(), "{wrong}");
        }
    }
}
