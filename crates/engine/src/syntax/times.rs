//! Times on the command line and in lists: durations, moments, ages. Times are shown in UTC.

use dvs_api::Failure;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use std::time::Duration;

/// Longest duration that is taken.
const MAX_SECONDS: f64 = 1e9;

/// `500ms`, `30s`, `1m30s`, `2h`, `1.5s`; digits alone are seconds.
///
/// # Errors
/// A sentence that begins with `option`.
pub fn duration(option: &str, word: &str) -> Result<Duration, Failure> {
    parse_duration(word).ok_or_else(|| {
        Failure::new(format!("{option} {word}: give a time such as 500ms, 30s, 15m or 1h30m"))
    })
}

fn parse_duration(word: &str) -> Option<Duration> {
    let mut rest = word;
    let mut seconds = 0.0;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, behind) = rest.split_at(digits);
        let number: f64 = number.parse().ok()?;
        let unit = behind.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(behind.len());
        let (unit, behind) = behind.split_at(unit);
        seconds += number
            * match unit {
                "ns" => 1e-9,
                "us" | "µs" => 1e-6,
                "ms" => 1e-3,
                "s" => 1.0,
                "m" => 60.0,
                "h" => 3600.0,
                "d" => 86_400.0,
                "" if word.bytes().all(|byte| byte.is_ascii_digit()) => 1.0,
                _ => return None,
            };
        rest = behind;
    }
    (!word.is_empty() && seconds <= MAX_SECONDS).then(|| Duration::from_secs_f64(seconds))
}

/// A moment, nanoseconds since 1970: RFC 3339 (local time without a zone), seconds since 1970, or so long before `now`.
///
/// # Errors
/// A sentence that begins with `option`.
pub fn moment(option: &str, word: &str, now: i64) -> Result<i64, Failure> {
    let number = |word: &str| -> Option<i64> {
        let seconds: f64 = word.parse().ok().filter(|seconds| (0.0..1e10).contains(seconds))?;
        // Exact to a microsecond.
        ((seconds * 1e6).round() as i64).checked_mul(1000)
    };
    let plain = word.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let found = if plain {
        number(word)
    } else {
        let before = |duration: Duration| now - i64::try_from(duration.as_nanos()).unwrap_or(now);
        parse_duration(word).map(before).or_else(|| date(word, TimeZone::system))
    };
    found.ok_or_else(|| {
        Failure::new(format!(
            "{option} {word}: give a time such as 2026-01-31T10:00:00Z, seconds since 1970, or how long ago, such as 10m"
        ))
    })
}

/// A date with an optional time and offset. Without an offset it is in `zone`.
fn date(word: &str, zone: impl FnOnce() -> TimeZone) -> Option<i64> {
    // ISO 8601 wants two digits in each field; people also write 2026-1-5 9:30.
    let pad = |part: &str| {
        let is_short = part.bytes().take_while(u8::is_ascii_digit).count() == 1;
        if is_short { format!("0{part}") } else { part.to_owned() }
    };
    let mut word: String = word.split_inclusive(['-', '+', ':', 'T', 't', ' ']).map(pad).collect();
    if word.get(10..).is_some_and(|rest| rest.starts_with(['Z', '+', '-'])) {
        word.insert_str(10, "T00:00");
    }
    let local = || zone().to_timestamp(word.parse::<DateTime>()?);
    word.parse::<Timestamp>().or_else(|_| local()).ok()?.as_nanosecond().try_into().ok()
}

/// `2026-01-31T10:00:00.123456789Z`.
pub fn shown(nanoseconds: i64) -> String {
    format!(
        "{:.9}",
        Timestamp::from_nanosecond(nanoseconds.into()).unwrap_or(Timestamp::UNIX_EPOCH)
    )
}

/// `2026-01-31T10:00:00Z`.
pub fn shown_seconds(seconds: u64) -> String {
    Timestamp::from_second(seconds.cast_signed()).unwrap_or(Timestamp::UNIX_EPOCH).to_string()
}

/// `5 s`, `3 min`, `2 h`, `4 d`: how long something lasted or is ago.
pub fn age(seconds: u64) -> String {
    match seconds {
        0..=119 => format!("{seconds} s"),
        120..=7199 => format!("{} min", seconds / 60),
        7200..=172_799 => format!("{} h", seconds / 3600),
        _ => format!("{} d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000_000;

    #[test]
    fn durations_are_parsed() {
        let parse = |word: &str| duration("--since", word).unwrap().as_millis();
        assert_eq!((parse("500ms"), parse("30s"), parse("1m30s")), (500, 30_000, 90_000));
        assert_eq!(
            (parse("2h"), parse("1.5s"), parse("7"), parse("0s")),
            (7_200_000, 1500, 7000, 0)
        );
        for wrong in ["", "s", "-1s", "1x", "1m30", "99999999999999h", "1..2s", "nan", "inf"] {
            let message = duration("--since", wrong).unwrap_err().message;
            assert!(message.starts_with(&format!("--since {wrong}:")), "{message}");
        }
    }

    #[test]
    fn moments_are_parsed_and_shown() {
        let now = 2_000_000_000 * SECOND;
        let parse = |word: &str| moment("--since", word, now).unwrap();
        assert_eq!(parse("10m"), now - 600 * SECOND);
        assert_eq!(parse("1700000000"), 1_700_000_000 * SECOND);
        assert_eq!(parse("1700000000.5"), 1_700_000_000 * SECOND + SECOND / 2);
        assert_eq!(parse("1970-01-01T00:00:01Z"), SECOND);
        assert_eq!(parse("2024-02-29Z"), 1_709_164_800 * SECOND);
        assert_eq!(parse("2024-02-29T01:00:00+01:00"), 1_709_164_800 * SECOND);
        assert_eq!(parse("2024-02-29T00:00:00.25Z"), 1_709_164_800 * SECOND + SECOND / 4);
        for seconds in [0, 951_782_400, 1_709_164_800, 1_735_689_599, 4_102_444_800_u64] {
            let text = shown_seconds(seconds);
            assert_eq!(parse(&text), i64::try_from(seconds).unwrap() * SECOND, "{text}");
        }
        assert_eq!(shown(1_709_164_800 * SECOND + 5), "2024-02-29T00:00:00.000000005Z");
        for wrong in
            ["", "x", "2024-13-01", "2024-01-01T25:00:00Z", "2023-02-31", "9999999999", "1e30"]
        {
            assert!(moment("--since", wrong, now).is_err(), "{wrong}");
        }
    }

    #[test]
    fn ages_are_short() {
        assert_eq!((age(5), age(180), age(7200)), ("5 s".into(), "3 min".into(), "2 h".into()));
        assert_eq!(age(400_000), "4 d");
    }

    #[test]
    fn a_time_without_an_offset_is_local() {
        let berlin = || TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        for (word, utc) in [
            ("2024-01-05", "2024-01-04T23:00:00"),
            ("2024-7-5 9:30", "2024-07-05T07:30:00"),
            ("2024-07-05T09", "2024-07-05T07:00:00"),
            ("2024-07-05-05:00", "2024-07-05T05:00:00"),
        ] {
            assert_eq!(shown(date(word, berlin).expect(word)), format!("{utc}.000000000Z"));
        }
    }
}
