//! Amounts on the command line: CPUs, memory, restarts.

use dvs_api::Failure;
use dvs_api::manage::RestartPolicy;
use std::ops::RangeInclusive;

/// Most CPUs that can be asked for.
const MAX_CPUS: f64 = 4096.0;
/// Least memory a container can start in.
const MIN_MEMORY: u64 = 4 << 20;

/// `0.5`, `2`: thousandths of a CPU.
///
/// # Errors
/// A sentence that quotes the word.
pub fn millicpus(word: &str) -> Result<u32, Failure> {
    millicpus_of("--cpus", word)
}

/// The same for any flag.
pub fn millicpus_of(flag: &str, word: &str) -> Result<u32, Failure> {
    let cpus: Option<f64> = word.parse().ok().filter(|cpus| (0.01..=MAX_CPUS).contains(cpus));
    let cpus = cpus.ok_or_else(|| {
        Failure::new(format!(
            "{flag} {word}: give a number of CPUs between 0.01 and {MAX_CPUS}, such as 0.5 or 2"
        ))
    })?;
    // In range by the filter above.
    Ok((cpus * 1000.0).round() as u32)
}

/// A number of processes.
///
/// # Errors
/// A sentence that quotes the word.
pub fn pids(word: &str) -> Result<u32, Failure> {
    let count = word.parse().ok().filter(|count| *count > 0);
    count.ok_or_else(|| Failure::new(format!("--pids {word}: give a number above 0, or -1")))
}

/// A limit, if one is given; `none` for `-1`.
///
/// # Errors
/// Those of `parse`.
pub fn limit<T>(
    word: Option<&str>,
    none: T,
    parse: impl Fn(&str) -> Result<T, Failure>,
) -> Result<Option<T>, Failure> {
    word.map(|word| if word == "-1" { Ok(none) } else { parse(word) }).transpose()
}

/// `512m`, `2g`, `1048576`: bytes.
///
/// # Errors
/// A sentence that quotes the word.
pub fn memory(word: &str) -> Result<u64, Failure> {
    memory_of("--memory", word)
}

/// The same for any flag.
pub fn memory_of(flag: &str, word: &str) -> Result<u64, Failure> {
    size(word).filter(|bytes| *bytes >= MIN_MEMORY).ok_or_else(|| {
        Failure::new(format!(
            "{flag} {word}: give bytes, or a number with k, m, g or t, at least 4m"
        ))
    })
}

/// A size in bytes as docker reads it: `512m`, `1.5g`, `2 GiB`. Units are powers of 1024.
pub fn size(word: &str) -> Option<u64> {
    let lower = word.to_ascii_lowercase();
    let number = lower.trim_end_matches(|character: char| character.is_ascii_alphabetic());
    let factor: u64 = match &lower[number.len()..] {
        "" | "b" => 1,
        "k" | "kb" | "ki" | "kib" => 1 << 10,
        "m" | "mb" | "mi" | "mib" => 1 << 20,
        "g" | "gb" | "gi" | "gib" => 1 << 30,
        "t" | "tb" | "ti" | "tib" => 1 << 40,
        _ => return None,
    };
    let bytes = number.trim_end().parse::<f64>().ok()? * factor as f64;
    (0.0..u64::MAX as f64).contains(&bytes).then_some(bytes as u64)
}

/// A limit of a new container. As in docker, zero and `-1` mean none.
pub fn initial_limit<T>(
    word: Option<&str>,
    parse: impl Fn(&str) -> Result<T, Failure>,
) -> Result<Option<T>, Failure> {
    let is_zero =
        |word: &str| size(word) == Some(0) && !word.contains(|it| matches!(it, '1'..='9'));
    word.filter(|word| *word != "-1" && !is_zero(word)).map(parse).transpose()
}

/// The value of `--total-pids`, in the range that the kernel accepts.
pub fn total_pids(word: &str) -> Result<u32, Failure> {
    number("--total-pids", word, 1..=1 << 22)
}

/// A CPU weight, in the range that the kernel accepts.
pub fn cpu_shares(word: &str) -> Result<u32, Failure> {
    number("--cpu-shares", word, 2..=1 << 18)
}

fn number(flag: &str, word: &str, range: RangeInclusive<u32>) -> Result<u32, Failure> {
    word.parse().ok().filter(|number| range.contains(number)).ok_or_else(|| {
        Failure::new(format!(
            "{flag} {word}: give a number from {} to {}",
            range.start(),
            range.end()
        ))
    })
}

/// `no`, `on-failure:3`, `always`, `unless-stopped`.
///
/// # Errors
/// A sentence that quotes the word.
pub fn restart(word: &str) -> Result<RestartPolicy, Failure> {
    word.parse().map_err(|what| Failure::new(format!("--restart {word}: {what}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_are_parsed() {
        assert_eq!(millicpus("0.5").unwrap(), 500);
        assert_eq!(millicpus("2").unwrap(), 2000);
        assert_eq!(memory("512m").unwrap(), 512 << 20);
        assert_eq!(memory("2G").unwrap(), 2 << 30);
        assert_eq!(memory("8388608").unwrap(), 8 << 20);
        for word in ["", "0", "-1", "nan", "inf", "x", "1e9"] {
            assert!(millicpus(word).unwrap_err().message.contains(&format!("--cpus {word}:")));
        }
        for word in ["", "m", "1", "1,5g", "-1g", "99999999999t", "5x"] {
            assert!(memory(word).unwrap_err().message.contains(&format!("--memory {word}:")));
        }
    }

    #[test]
    fn sizes_may_have_fractions_and_zero_is_no_limit() {
        assert_eq!(["1.5g", "0.5 MiB", "64k"].map(size), [3 << 29, 1 << 19, 1 << 16].map(Some));
        for word in ["0", "0.0", "0m", "-1"] {
            assert_eq!(initial_limit(Some(word), memory), Ok(None), "{word}");
        }
        assert_eq!(initial_limit(Some("0.5"), millicpus), Ok(Some(500)));
    }
}
