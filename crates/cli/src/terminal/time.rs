//! Times as people type them, and as commands print them.
//!
//! Input without an offset is in the local time zone. Output is always UTC, so that it means the same when
//! it is pasted into another terminal.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use jiff::Timestamp;
use jiff::civil::{self, DateTime};
use jiff::fmt::temporal::Pieces;
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};

const EXPECTED: &str = "expected a duration ago such as 15m, a time such as 09:14, \"yesterday 23:50\" or \
                        \"2026-12-19 09:14\" with an optional Z, UTC or +01:00, RFC 3339, or Unix seconds \
                        such as @1798243260";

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

    /// `local` is the local time zone, whose error matters only if the text needs it.
    fn parse(text: &str, now: Timestamp, local: Result<TimeZone, String>) -> Result<Time, String> {
        let text = text.trim();
        let duration = text.strip_suffix("ago").unwrap_or(text).trim_end();
        // A bare number could be meant as a revision, an hour or a Unix time.
        if text.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(EXPECTED.to_string());
        }
        let timestamp = if text == "now" {
            now
        } else if let Some(seconds) = text.strip_prefix('@') {
            Timestamp::from_second(seconds.parse().map_err(|_| EXPECTED)?).map_err(|_| EXPECTED)?
        } else if pontoon_proto::duration::parse(duration).is_ok() {
            let ago = parse_age(duration)?;
            now.checked_sub(ago).map_err(|_| "the duration is too long")?
        } else if text.ends_with(']') {
            let zoned: jiff::ZonedDateTime = text.parse().map_err(|error: jiff::Error| error.to_string())?;
            zoned.timestamp()
        } else {
            let (text, offset) = split_offset(text).ok_or(EXPECTED)?;
            let zone = offset.map_or(local, |offset| Ok(offset.to_time_zone()))?;
            in_zone(
                date_and_time(text, zone.to_datetime(now).date()).ok_or(EXPECTED)?,
                &zone,
            )?
        };
        Ok(Time {
            millis: timestamp.as_millisecond(),
        })
    }
}

impl FromStr for Time {
    type Err = String;

    fn from_str(text: &str) -> Result<Time, String> {
        Time::parse(text, Timestamp::now(), local_zone())
    }
}

impl fmt::Display for Time {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&format_time(self.millis))
    }
}

/// Parses a duration that reaches into the past.
pub fn parse_age(text: &str) -> Result<Duration, String> {
    if text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        return Err("the unit M is ambiguous: use m for minutes, or months".to_string());
    }
    pontoon_proto::duration::parse(text)
        .map_err(|error| format!("{error}; expected a duration such as 15m or 7d"))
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

/// A machine without a time zone uses UTC, but a misspelled `TZ` would shift every time by hours.
fn local_zone() -> Result<TimeZone, String> {
    TimeZone::try_system().or_else(|_| match std::env::var("TZ").unwrap_or_default().as_str() {
        "" | "UTC" | "Etc/UTC" => Ok(TimeZone::UTC),
        name => Err(format!(
            "TZ={name} is not a known time zone: correct it, or add Z or an offset such as +01:00"
        )),
    })
}

/// Splits off a final `Z`, `UTC`, `+01`, `+0100` or `+01:00`. Returns `None` if the offset is invalid.
fn split_offset(text: &str) -> Option<(&str, Option<Offset>)> {
    let mut utc = ["UTC", "utc", "Z", "z"].iter();
    if let Some(rest) = utc.find_map(|suffix| text.strip_suffix(suffix)) {
        return Some((rest.trim_end(), Some(Offset::UTC)));
    }
    // The hyphens of a date precede the first colon.
    let Some(sign) = text.rfind(['+', '-']).filter(|at| text[..*at].contains(':')) else {
        return Some((text, None));
    };
    let with_offset = format!("2000-01-01T00:00{}", &text[sign..]);
    let offset = Pieces::parse(&with_offset).ok()?.to_numeric_offset()?;
    Some((text[..sign].trim_end(), Some(offset)))
}

/// Parses a date with an optional time, or a time with an optional `today` or `yesterday`.
fn date_and_time(text: &str, today: civil::Date) -> Option<DateTime> {
    if let Ok(pieces) = Pieces::parse(text) {
        let time = pieces.date().to_datetime(pieces.time().unwrap_or_default());
        return pieces.offset().is_none().then_some(time);
    }
    let (date, time) = match text.split_once(' ') {
        None => (today, text),
        Some(("today", time)) => (today, time),
        Some(("yesterday", time)) => (today.yesterday().ok()?, time),
        Some((date, time)) => (date.parse().ok()?, time),
    };
    Some(date.to_datetime(time_of_day(time.trim_start())?))
}

/// Parses `9:14`, `09:14` or `09:14:03`. Rejects an offset, which jiff would ignore.
fn time_of_day(text: &str) -> Option<civil::Time> {
    let (hour, rest) = text.split_once(':')?;
    let is_plain = text
        .bytes()
        .all(|byte| byte.is_ascii_digit() || b":.".contains(&byte));
    format!("{hour:0>2}:{rest}").parse().ok().filter(|_| is_plain)
}

/// Rejects a time that a daylight saving change repeats or skips, as a guess could be wrong by an hour.
fn in_zone(time: DateTime, zone: &TimeZone) -> Result<Timestamp, String> {
    let candidates = zone.to_ambiguous_timestamp(time);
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
    use super::*;

    fn parse(text: &str) -> Result<String, String> {
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let now: Timestamp = "2026-12-20T12:00:00Z".parse().unwrap();
        Time::parse(text, now, Ok(berlin)).map(|time| time.to_string())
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
            ("1 month", "2026-11-20T01:26:24.000Z"),
            ("yesterday 23:50", "2026-12-19T22:50:00.000Z"),
            ("yesterday 23:50Z", "2026-12-19T23:50:00.000Z"),
            ("09:14Z", "2026-12-20T09:14:00.000Z"),
            ("9:14 UTC", "2026-12-20T09:14:00.000Z"),
            ("09:14+02:00", "2026-12-20T07:14:00.000Z"),
            ("00:30 +13", "2026-12-20T11:30:00.000Z"),
            ("2026-12-19 09:14:00 -0100", "2026-12-19T10:14:00.000Z"),
            ("2026-12-19 9:14 UTC", "2026-12-19T09:14:00.000Z"),
            ("2026-12-19T09:14[+09:00]", "2026-12-19T00:14:00.000Z"),
            ("@1798243260", "2026-12-26T00:01:00.000Z"),
            ("now", "2026-12-20T12:00:00.000Z"),
        ] {
            assert_eq!(parse(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn unknown_time_zone_fails_only_local_times() {
        let parse = |text| Time::parse(text, Timestamp::UNIX_EPOCH, Err("unknown".to_string()));
        assert_eq!(parse("09:14"), Err("unknown".to_string()));
        assert!(parse("09:14Z").is_ok() && parse("15m").is_ok());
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
            "09:14+02:00Z",
            "2026-12-19T09:14+02:00Z",
            "09:14+99",
            "2026-12-19T09:14[Nowhere/Else]",
            "@",
            "15M",
            "1h 15M ago",
            "99999y",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
        for text in ["2026-10-25 02:30", "2026-03-29 02:30"] {
            assert!(parse(text).unwrap_err().contains("daylight saving"), "{text}");
        }
    }
}
