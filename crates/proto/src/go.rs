//! Booleans, integers and durations as Go's flag packages parse them, for the arguments and settings of etcd.

use std::time::Duration;

use crate::duration::{self, InvalidDuration};

/// Accepts the spellings of `strconv.ParseBool`.
pub fn boolean(text: &str) -> Result<bool, &'static str> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err("expected true or false"),
    }
}

/// Accepts Go's literals, such as `0x1f`, `017` and `1_000`. The result holds any `int64` or `uint64`.
pub fn integer(text: &str) -> Option<i128> {
    let digits = text.trim_start_matches(['+', '-']);
    let sign = &text[..text.len() - digits.len()];
    let digits = digits.replace('_', "").to_ascii_lowercase();
    let (radix, digits) = match digits.split_at_checked(2) {
        Some(("0x", digits)) => (16, digits),
        Some(("0o", digits)) => (8, digits),
        Some(("0b", digits)) => (2, digits),
        _ if digits.starts_with('0') => (8, &digits[..]),
        _ => (10, &digits[..]),
    };
    i128::from_str_radix(&format!("{sign}{digits}"), radix).ok()
}

/// Like [`duration::parse`], but also accepts Go's `.5s`, and its negative durations, which mean zero.
pub fn duration(text: &str) -> Result<Duration, InvalidDuration> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let zero = if unsigned.starts_with('.') { "0" } else { "" };
    let parsed = duration::parse(&format!("{zero}{unsigned}"))?;
    Ok(if text.starts_with('-') {
        Duration::ZERO
    } else {
        parsed
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_have_the_radix_of_their_prefix() {
        for text in ["15", "+15", "1_5", "0xf", "0XF", "017", "0o17", "0b1111"] {
            assert_eq!(integer(text), Some(15), "{text}");
        }
        assert_eq!(integer("-0x10"), Some(-16));
        for text in ["", "08", "0x", "--1", "1.0"] {
            assert_eq!(integer(text), None, "{text}");
        }
    }

    #[test]
    fn negative_duration_is_zero_but_must_be_valid() {
        assert_eq!(duration("+.5s"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("-1h"), Ok(Duration::ZERO));
        assert!(duration("-1").is_err());
    }
}
