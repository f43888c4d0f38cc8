//! Durations as users write and read them, such as `1h30m` or `2days 4h`.
//!
//! A duration is a sum of terms in any order, each a decimal number with a unit. jiff's format is not used,
//! because it rejects some of these (`30m1h`, `1.5d`, `1M`), and has no fixed length for months and years.

use std::fmt;
use std::time::Duration;

const SECOND: u128 = 1_000_000_000;
const DAY: u128 = 86_400 * SECOND;

struct Unit {
    nanos: u128,
    /// [`format()`] uses the first name.
    names: &'static [&'static str],
}

/// From the longest to the shortest. A year has 365.25 days, and a month 30.44.
#[rustfmt::skip]
const UNITS: [Unit; 10] = [
    Unit { nanos: DAY * 36_525 / 100, names: &["year", "years", "yr", "yrs", "y"] },
    Unit { nanos: DAY * 3_044 / 100, names: &["month", "months", "M"] },
    Unit { nanos: 7 * DAY, names: &["week", "weeks", "wk", "wks", "w"] },
    Unit { nanos: DAY, names: &["day", "days", "d"] },
    Unit { nanos: 3_600 * SECOND, names: &["h", "hr", "hrs", "hour", "hours"] },
    Unit { nanos: 60 * SECOND, names: &["m", "min", "mins", "minute", "minutes"] },
    Unit { nanos: SECOND, names: &["s", "sec", "secs", "second", "seconds"] },
    Unit { nanos: 1_000_000, names: &["ms", "msec", "millis"] },
    Unit { nanos: 1_000, names: &["us", "µs", "usec"] },
    Unit { nanos: 1, names: &["ns", "nsec", "nanos"] },
];

/// The reason why a text is not a duration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidDuration(&'static str);

const BAD_NUMBER: InvalidDuration = InvalidDuration("expected a number");
const NO_UNIT: InvalidDuration = InvalidDuration("a unit is missing");
const BAD_UNIT: InvalidDuration = InvalidDuration("the unit is not ns, us, ms, s, m, h, d, w, months or y");
const TOO_LONG: InvalidDuration = InvalidDuration("the number is too large");
const TOO_PRECISE: InvalidDuration = InvalidDuration("the precision is limited to nanoseconds");

impl fmt::Display for InvalidDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl std::error::Error for InvalidDuration {}

/// Parses a duration. Only `0` needs no unit.
pub fn parse(text: &str) -> Result<Duration, InvalidDuration> {
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let mut rest = text;
    let mut total = Duration::ZERO;
    loop {
        let number = take_while(&mut rest, |c| c.is_ascii_digit() || c == '.' || c.is_whitespace());
        let unit = take_while(&mut rest, char::is_alphabetic);
        total = total.checked_add(term(number, unit)?).ok_or(TOO_LONG)?;
        if rest.trim().is_empty() {
            return Ok(total);
        }
    }
}

fn take_while<'a>(rest: &mut &'a str, matches: fn(char) -> bool) -> &'a str {
    let (taken, after) = rest.split_at(rest.find(|c| !matches(c)).unwrap_or(rest.len()));
    *rest = after;
    taken
}

fn term(number: &str, unit: &str) -> Result<Duration, InvalidDuration> {
    let number = number.replace(char::is_whitespace, "");
    let (whole, fraction) = number.split_once('.').unwrap_or((&number, "0"));
    if whole.is_empty() || fraction.is_empty() || fraction.contains('.') {
        return Err(BAD_NUMBER);
    }
    if unit.is_empty() {
        return Err(NO_UNIT);
    }
    let unit = UNITS
        .iter()
        .find(|known| known.names.contains(&unit))
        .ok_or(BAD_UNIT)?;
    let whole: u64 = whole.parse().map_err(|_| TOO_LONG)?;
    let fraction = fraction_of(unit, fraction).ok_or(TOO_PRECISE)?;
    let nanos = u128::from(whole) * unit.nanos + fraction;
    let seconds = u64::try_from(nanos / SECOND).map_err(|_| TOO_LONG)?;
    Ok(Duration::new(seconds, (nanos % SECOND) as u32))
}

/// The nanoseconds of the digits after a decimal point, if they are a whole number.
fn fraction_of(unit: &Unit, digits: &str) -> Option<u128> {
    let scaled = u128::from(digits.parse::<u64>().ok()?) * unit.nanos;
    let scale = 10u128.checked_pow(digits.len().try_into().ok()?)?;
    scaled.is_multiple_of(scale).then_some(scaled / scale)
}

/// Formats a duration without rounding, such as `9days 4h 30s`.
pub fn format(duration: Duration) -> String {
    let mut rest = duration.as_nanos();
    let mut terms = Vec::new();
    for unit in UNITS.iter().filter(|unit| unit.names[0] != "week") {
        let count = rest / unit.nanos;
        rest %= unit.nanos;
        if count > 0 {
            let plural = if count > 1 && unit.nanos >= DAY { "s" } else { "" };
            terms.push(format!("{count}{}{plural}", unit.names[0]));
        }
    }
    if terms.is_empty() {
        "0s".to_string()
    } else {
        terms.join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_has_its_value() {
        let seconds = Duration::from_secs;
        for (texts, expected) in [
            ("0|0s|0.0h", Duration::ZERO),
            ("7ns|7nsec|7nanos|0.007us", Duration::from_nanos(7)),
            ("7us|7µs|7usec", Duration::from_micros(7)),
            ("500ms|500msec|500millis|0.5s|0.500s", Duration::from_millis(500)),
            (
                "10s|10sec|10secs|10second|10 seconds|010s| 10s |1 0s|5s5s",
                seconds(10),
            ),
            ("2m|2min|2mins|2minute|2minutes", seconds(120)),
            ("1h|1hr|1hrs|1hour|1hours", seconds(3_600)),
            ("1h30m|1h 30m|30m1h|1.5h|0.5h60m|90m", seconds(5_400)),
            ("2d|2day|2days|1.5d 12h", seconds(172_800)),
            ("1w|1wk|1wks|1week|1weeks", seconds(604_800)),
            ("1M|1month|1months|30.44d", seconds(2_630_016)),
            ("1y|1yr|1yrs|1year|1years|365.25d", seconds(31_557_600)),
            ("18446744073709551615s 999999999ns", Duration::MAX),
        ] {
            for text in texts.split('|') {
                assert_eq!(parse(text), Ok(expected), "{text:?}");
            }
        }
    }

    #[test]
    fn invalid_durations_are_rejected_with_their_cause() {
        for (texts, expected) in [
            (
                "| |s|.5s|1.s|1.2.3s|-1s|+1s|1h,30m|1h ago|1m s|PT1H|2026-01-02T03:04:05Z",
                None,
            ),
            ("5|00|0 |1h30|1.5|01:30:00|1_000s", Some(NO_UNIT)),
            ("1S|1H|1mo|1μs|1e3s", Some(BAD_UNIT)),
            (
                "18446744073709551616s|600000000000y|18446744073709551615s1s",
                Some(TOO_LONG),
            ),
            ("1.5ns|0.0000000001s", Some(TOO_PRECISE)),
        ] {
            for text in texts.split('|') {
                let error = parse(text).expect_err(text);
                assert!(
                    expected.as_ref().is_none_or(|expected| *expected == error),
                    "{text:?}: {error}"
                );
            }
        }
    }

    #[test]
    fn formatted_durations_parse_to_the_same_value() {
        for text in [
            "0s",
            "1m 30s",
            "1day",
            "9days 4h",
            "1year 2months",
            "2years 1month 1ms 2us 3ns",
        ] {
            assert_eq!(format(parse(text).unwrap()), text);
        }
    }
}
