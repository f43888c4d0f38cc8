//! Parsers for argument values, and key ranges.
//!
//! IDs, durations and some numbers reach a subcommand as text and are parsed here rather than by clap, so
//! that an invalid value gives etcdctl's exit code.

use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use bytes::Bytes;
use clap::builder::{OsStringValueParser, TypedValueParser};
use pontoon_proto::{go, prefix_end};

use super::error::CommandError;

/// Accepts any bytes: keys and values need not be UTF-8.
pub fn bytes_parser() -> impl TypedValueParser<Value = Bytes> {
    OsStringValueParser::new().map(|value| Bytes::from(value.into_vec()))
}

pub fn parse_decimal(what: &str, text: &str) -> Result<i64, CommandError> {
    let parsed = text.parse();
    parsed.map_err(|error| CommandError::bad_arguments(format!("bad {what} {text:?}: {error}")))
}

pub fn parse_lease_id(text: &str) -> Result<i64, CommandError> {
    let parsed = i64::from_str_radix(text, 16);
    parsed.map_err(|error| {
        CommandError::bad_arguments(format!("bad lease ID {text:?} ({error}), expected hexadecimal"))
    })
}

pub fn parse_duration(name: &str, text: &str) -> Result<Duration, CommandError> {
    let parsed = pontoon_proto::duration::parse(text);
    parsed.map_err(|error| {
        CommandError::bad_arguments(format!(
            "--{name} {text:?}: {error}; expected a duration such as 5s or 500ms"
        ))
    })
}

pub fn parse_go_duration(text: &str) -> Result<Duration, String> {
    go::duration(text).map_err(|error| format!("{error}; expected a duration such as 5s or 500ms"))
}

/// Parses `--consistency`.
pub fn is_serializable(consistency: &str) -> Result<bool, CommandError> {
    match consistency {
        "l" => Ok(false),
        "s" => Ok(true),
        other => Err(CommandError::unsupported(format!(
            "unknown consistency {other:?}: expected l or s"
        ))),
    }
}

/// The `range_end` of a range that has no upper end.
pub const OPEN_END: Bytes = Bytes::from_static(b"\0");

fn or_first_key(key: Bytes) -> Bytes {
    if key.is_empty() {
        Bytes::from_static(b"\0")
    } else {
        key
    }
}

/// The range of all keys that begin with `prefix`.
pub fn prefix_range(prefix: Bytes) -> (Bytes, Bytes) {
    let end = prefix_end(&prefix);
    (or_first_key(prefix), end)
}
