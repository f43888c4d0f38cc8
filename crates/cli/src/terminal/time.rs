//! Times as people type them, and as commands print them.
//!
//! Input without an offset is in the local time zone. Output is always UTC, so that it means the same when
//! it is pasted into another terminal.

use std::fmt;
use std::str::FromStr;

use jiff::civil::{self, DateTime};
use jiff::fmt::temporal::Pieces;
use jiff::tz::AmbiguousOffset;
use jiff::{Timestamp, Zoned};

const EXPECTED: &str = "expected a duration ago such as 15m, a time today such as 09:14, a local date and \
                        time such as \"2026-12-19 09:14\", or RFC 3339 such as 2026-12-19T09:14:00Z";

/// A point in time, as the value of an option such as `--at`. It is displayed by [`format_time`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time {
    /// Milliseconds since the Unix epoch.
    pub millis: i64,
}

impl Time {
    /// The current time by this machine's clock.
    pub fn now() -> Time {
        Time {
            millis: Timestamp::now().as_millisecond(),
        }
    }

    fn parse(text: &str, now: &Zoned) -> Result<Time, String> {
        let text = text.trim();
        let duration = text.strip_suffix("ago").unwrap_or(text).trim_end();
        // A bare number could be meant as a revision, an hour or a Unix time.
        if text.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(EXPECTED.to_string());
        }
        let timestamp = if text == "now" {
            now.timestamp()
        } else if let Ok(ago) = humantime::parse_duration(duration) {
            let then = now.timestamp().checked_sub(ago);
            then.map_err(|_| "the duration is too long")?
        } else if let Ok(pieces) = Pieces::parse(text) {
            match pieces.offset() {
                Some(_) => text.parse().map_err(|_| EXPECTED)?,
                None => local(pieces.date().to_datetime(pieces.time().unwrap_or_default()), now)?,
            }
        } else {
            local(now.date().to_datetime(time_of_day(text).ok_or(EXPECTED)?), now)?
        };
        Ok(Time {
            millis: timestamp.as_millisecond(),
        })
    }
}

impl FromStr for Time {
    type Err = String;

    fn from_str(text: &str) -> Result<Time, String> {
        Time::parse(text, &Zoned::now())
    }
}

impl fmt::Display for Time {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&format_time(self.millis))
    }
}

/// Formats milliseconds since the Unix epoch as RFC 3339, such as `2026-12-20T09:14:03.120Z`.
///
/// The milliseconds are included so that passing a version's time to `--at` selects that version.
pub fn format_time(millis: i64) -> String {
    match Timestamp::from_millisecond(millis) {
        Ok(timestamp) => format!("{timestamp:.3}"),
        Err(_) => format!("{millis} ms after 1970"),
    }
}

/// Parses `9:14`, `09:14` or `09:14:03`. Rejects an offset, which jiff would ignore.
fn time_of_day(text: &str) -> Option<civil::Time> {
    let (hour, rest) = text.split_once(':')?;
    let is_plain = rest
        .bytes()
        .all(|byte| byte.is_ascii_digit() || b":.".contains(&byte));
    format!("{hour:0>2}:{rest}").parse().ok().filter(|_| is_plain)
}

/// Rejects a time that a daylight saving change repeats or skips, as a guess could be wrong by an hour.
fn local(time: DateTime, now: &Zoned) -> Result<Timestamp, String> {
    let candidates = now.time_zone().to_ambiguous_timestamp(time);
    match candidates.offset() {
        AmbiguousOffset::Unambiguous { .. } => candidates.unambiguous().map_err(|error| error.to_string()),
        AmbiguousOffset::Gap { .. } | AmbiguousOffset::Fold { .. } => Err(format!(
            "a daylight saving change repeats or skips {time} in the local time zone; add a UTC offset such \
             as +01:00"
        )),
    }
}

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;

    use super::*;

    fn parse(text: &str) -> Result<String, String> {
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let now: Timestamp = "2026-12-20T12:00:00Z".parse().unwrap();
        Time::parse(text, &now.to_zoned(berlin)).map(|time| time.to_string())
    }

    #[test]
    fn every_form_is_parsed() {
        for (text, expected) in [
            ("2026-12-19T09:14:03Z", "2026-12-19T09:14:03.000Z"),
            ("2026-12-19T09:14:03.12-05:00", "2026-12-19T14:14:03.120Z"),
            ("2026-12-19T09:14:03", "2026-12-19T08:14:03.000Z"),
            ("2026-07-19 09:14", "2026-07-19T07:14:00.000Z"),
            ("2026-12-19", "2026-12-18T23:00:00.000Z"),
            ("9:14", "2026-12-20T08:14:00.000Z"),
            ("09:14:03", "2026-12-20T08:14:03.000Z"),
            ("15m", "2026-12-20T11:45:00.000Z"),
            ("1h30m ago", "2026-12-20T10:30:00.000Z"),
            ("2 days ago", "2026-12-18T12:00:00.000Z"),
            ("now", "2026-12-20T12:00:00.000Z"),
        ] {
            assert_eq!(parse(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn unclear_times_are_rejected() {
        for text in [
            "",
            "0",
            "15",
            "20261219",
            "yesterday",
            "25:00",
            "09:14+02:00",
            "99999y",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
        for text in ["2026-10-25 02:30", "2026-03-29 02:30"] {
            assert!(parse(text).unwrap_err().contains("daylight saving"), "{text}");
        }
    }
}
