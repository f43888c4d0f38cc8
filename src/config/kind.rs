//! The types of settings, and a parser for each.
//!
//! A value of the wrong type is an error, never a guess: `1m` is a minute for a duration, a megabyte for a
//! size, and invalid for a count. Errors describe what was expected; the caller adds the setting's name,
//! value and source.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use pontoon_proto::go;
use pontoon_transport::address::socket_path;

/// As in etcd. Much longer durations overflow when added to a time.
const MAX_DURATION: Duration = Duration::from_nanos(i64::MAX as u64);
const MILLISECOND: Duration = Duration::from_millis(1);

/// The type of a setting.
#[derive(Debug, Clone, Copy)]
pub enum Kind {
    /// A name or a path.
    Text,
    /// Text that is never printed.
    Secret,
    /// Comma-separated text.
    List,
    /// Comma-separated URLs.
    Urls,
    Bool,
    /// One of these words.
    Choice(&'static [&'static str]),
    /// An integer in this inclusive range.
    Integer(i64, i64),
    /// A number of bytes, with an optional unit such as `MiB`.
    Size,
    /// A size, or a negative number for no limit.
    SizeLimit,
    /// A duration. A bare number is milliseconds.
    Millis,
    /// A duration. A bare number is seconds.
    Seconds,
    /// A `time.Duration` in etcd. Like [`Kind::Millis`], except that a negative value means zero, and that a
    /// bare number in YAML or JSON is nanoseconds.
    GoDuration,
    /// A custom format, which is parsed where the setting is used.
    Custom,
}

/// A parsed value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    Text(String),
    List(Vec<String>),
    Bool(bool),
    Integer(i64),
    Duration(Duration),
}

impl Value {
    /// Whether this is the zero value of its type: empty, `false`, `0` or `0s`.
    pub fn is_zero(&self) -> bool {
        match self {
            Value::Text(text) => text.is_empty(),
            Value::List(items) => items.is_empty(),
            Value::Bool(value) => !value,
            Value::Integer(number) => *number == 0,
            Value::Duration(duration) => duration.is_zero(),
        }
    }
}

impl Kind {
    /// Whether a configuration file may give a list for a setting of this type.
    pub fn accepts_list(self) -> bool {
        matches!(self, Kind::List | Kind::Urls | Kind::Custom)
    }

    pub fn parse(self, text: &str) -> anyhow::Result<Value> {
        let trimmed = text.trim();
        Ok(match self {
            Kind::Text => Value::Text(printable(text)?),
            Kind::Secret => Value::Text(text.to_string()),
            Kind::Custom => Value::Text(trimmed.to_string()),
            Kind::List => Value::List(items(text).map(printable).collect::<Result<_, _>>()?),
            Kind::Urls => Value::List(urls(text)?),
            Kind::Bool => Value::Bool(boolean(trimmed)?),
            Kind::Choice(words) => {
                ensure!(words.contains(&trimmed), "expected {}", words.join(" or "));
                Value::Text(trimmed.to_string())
            }
            Kind::Integer(min, max) => match integer(trimmed) {
                Some(number) if (min..=max).contains(&number) => Value::Integer(number),
                _ if min == i64::MIN => bail!("expected an integer"),
                _ if max == i64::MAX => bail!("expected an integer, {min} or more"),
                _ => bail!("expected an integer from {min} to {max}"),
            },
            Kind::Size => Value::Integer(size(trimmed)?),
            Kind::SizeLimit => Value::Integer(integer(trimmed).map_or_else(|| size(trimmed), Ok)?),
            Kind::Millis => Value::Duration(duration(trimmed, MILLISECOND, "milliseconds")?),
            Kind::Seconds => Value::Duration(duration(trimmed, Duration::from_secs(1), "seconds")?),
            Kind::GoDuration => {
                let negated = trimmed.strip_prefix('-');
                let parsed = duration(negated.unwrap_or(trimmed), MILLISECOND, "milliseconds")?;
                Value::Duration(if negated.is_some() { Duration::ZERO } else { parsed })
            }
        })
    }
}

/// The non-empty items of a comma-separated list.
pub fn items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

fn printable(text: &str) -> anyhow::Result<String> {
    ensure!(
        !text.contains(char::is_control),
        "must not contain control characters"
    );
    Ok(text.to_string())
}

/// Accepts the spellings of Go's flags and of YAML.
fn boolean(text: &str) -> anyhow::Result<bool> {
    match text.to_ascii_lowercase().as_str() {
        "yes" | "on" => Ok(true),
        "no" | "off" => Ok(false),
        other => go::boolean(other).map_err(anyhow::Error::msg),
    }
}

/// Accepts `1_000` and `0x10`, as Go's flags and TOML do. A leading zero alone does not select octal.
pub fn integer(text: &str) -> Option<i64> {
    text.parse().ok().or_else(|| go::integer(text)?.try_into().ok())
}

fn size(text: &str) -> anyhow::Result<i64> {
    // Without a unit, `1.500` would be read as one byte.
    let has_unit = text.ends_with(char::is_alphabetic);
    let with_unit = || {
        let size: bytesize::ByteSize = text.parse().ok().filter(|_| has_unit)?;
        i64::try_from(size.as_u64()).ok()
    };
    let bytes = integer(text).or_else(with_unit).filter(|bytes| *bytes >= 0);
    bytes.context("expected a number of bytes, or a size such as 64MiB")
}

/// Parses a duration with units, or a bare number of `unit`s.
pub fn duration(text: &str, unit: Duration, unit_name: &str) -> anyhow::Result<Duration> {
    let duration = match integer(text) {
        Some(count) => u64::try_from(count).ok().map(|count| {
            let millis = u64::try_from(unit.as_millis()).unwrap_or(u64::MAX);
            Duration::from_millis(millis.saturating_mul(count))
        }),
        None => duration_with_unit(text),
    };
    let duration =
        duration.with_context(|| format!("expected {unit_name}, or a duration such as 500ms, 2s or 30m"))?;
    ensure!(duration <= MAX_DURATION, "must be at most 292 years");
    Ok(duration)
}

/// Parses a duration such as `1h30m`.
pub fn duration_with_unit(text: &str) -> Option<Duration> {
    // `5M` would mean five months.
    let is_allowed = !text.contains('M') && !text.starts_with('-');
    go::duration(text).ok().filter(|_| is_allowed)
}

fn urls(text: &str) -> anyhow::Result<Vec<String>> {
    let mut urls = Vec::new();
    for item in items(text) {
        let url = url(item)?;
        // Templates write the same URL twice where two addresses are equal.
        if !urls.contains(&url) {
            urls.push(url);
        }
    }
    Ok(urls)
}

/// Validates a URL, and returns it without a trailing slash.
pub fn url(text: &str) -> anyhow::Result<String> {
    let url = text.trim().trim_end_matches('/');
    let address = url
        .strip_prefix("http://")
        .or_else(|| url.strip_prefix("https://"));
    let is_valid = |(host, port): (&str, &str)| {
        !host.is_empty() && !host.contains(['/', ' ', '\n']) && port.parse::<u16>().is_ok()
    };
    ensure!(
        socket_path(url).is_some()
            || address
                .and_then(|address| address.rsplit_once(':'))
                .is_some_and(is_valid),
        "{url:?} is not http://host:port, https://host:port or unix://path"
    );
    Ok(url.to_string())
}
