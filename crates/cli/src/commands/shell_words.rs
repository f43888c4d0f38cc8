//! Splits a line into words like etcdctl's interactive modes. Whitespace separates words, Go's escapes apply
//! inside double quotes, and single quotes preserve everything literally.
//!
//! ```text
//! put "a b" 'c "d' e\f "\x00\n"   →   put | a b | c "d | e\f | NUL LF
//! ```

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

/// Returns `None` if a quote is not closed, or an escape is invalid.
pub fn split(line: &[u8]) -> Option<Vec<OsString>> {
    let mut words = Vec::new();
    let mut rest = line;
    while !rest.trim_ascii().is_empty() {
        let (word, after) = split_first_word(rest, b"")?;
        words.push(OsString::from_vec(word));
        rest = after;
    }
    Some(words)
}

/// The first word and the rest of the line. An unquoted word ends at whitespace or before one of `ends`.
pub fn split_first_word<'a>(line: &'a [u8], ends: &[u8]) -> Option<(Vec<u8>, &'a [u8])> {
    let line = line.trim_ascii_start();
    match line.first()? {
        b'"' => double_quoted(&line[1..]),
        b'\'' => {
            let end = line[1..].iter().position(|byte| *byte == b'\'')? + 1;
            Some((line[1..end].to_vec(), &line[end + 1..]))
        }
        _ => {
            let is_end = |byte: &u8| byte.is_ascii_whitespace() || ends.contains(byte);
            let end = line.iter().position(is_end).unwrap_or(line.len());
            (end > 0).then(|| (line[..end].to_vec(), &line[end..]))
        }
    }
}

fn double_quoted(mut rest: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let mut word = Vec::new();
    loop {
        match rest {
            [b'"', after @ ..] => return Some((word, after)),
            [b'\\', after @ ..] => rest = escape(after, &mut word)?,
            [byte, after @ ..] => {
                word.push(*byte);
                rest = after;
            }
            [] => return None,
        }
    }
}

/// Appends the character of an escape sequence; `None` if the sequence is invalid.
fn escape<'a>(rest: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    let simple = match rest.first()? {
        b'a' => 7,
        b'b' => 8,
        b't' => 9,
        b'n' => 10,
        b'v' => 11,
        b'f' => 12,
        b'r' => 13,
        quoted @ (b'\\' | b'"' | b'\'') => *quoted,
        b'x' => return number(&rest[1..], 2, 16, word),
        b'u' => return number(&rest[1..], 4, 16, word),
        b'U' => return number(&rest[1..], 8, 16, word),
        b'0'..=b'7' => return number(rest, 3, 8, word),
        _ => return None,
    };
    word.push(simple);
    Some(&rest[1..])
}

fn number<'a>(rest: &'a [u8], digits: usize, base: u32, word: &mut Vec<u8>) -> Option<&'a [u8]> {
    let text = std::str::from_utf8(rest.get(..digits)?).ok()?;
    let number = u32::from_str_radix(text, base).ok()?;
    match digits {
        // A byte.
        2 | 3 => word.push(u8::try_from(number).ok()?),
        // A character.
        _ => word.extend_from_slice(char::from_u32(number)?.encode_utf8(&mut [0; 4]).as_bytes()),
    }
    Some(&rest[digits..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_keep_words_together() {
        let words = split(br#" put "a b" 'c "d' e\f "" "#).unwrap();
        assert_eq!(words, ["put", "a b", "c \"d", "e\\f", ""]);
    }

    #[test]
    fn go_escapes_are_decoded() {
        let words = split(br#""\x00\n\"\\\101\u00e9""#).unwrap();
        assert_eq!(words, ["\0\n\"\\A\u{e9}"]);
        for wrong in [&br#""open"#[..], br#""\q""#, br#""\x0""#, br#""\777""#, b"'open"] {
            assert!(
                split(&[b"del a ", wrong].concat()).is_none(),
                "{}",
                String::from_utf8_lossy(wrong)
            );
        }
    }

    #[test]
    fn unquoted_word_ends_at_whitespace_or_delimiter() {
        assert_eq!(
            split_first_word(b"key) = 1", b")"),
            Some((b"key".to_vec(), &b") = 1"[..]))
        );
        assert_eq!(split_first_word(b"  ", b""), None);
    }
}
