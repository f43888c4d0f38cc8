//! Escapes control characters in untrusted text, so that a key or a name cannot send commands to a terminal.
//!
//! [`output`](super::output) does that for everything that reaches a terminal. A command needs these functions only
//! for layout: to keep a name on one line, or to measure a column.

use std::io::IsTerminal;

/// Escapes control characters and bidirectional formatting characters.
pub fn shown(text: &str) -> String {
    shown_key(text.as_bytes())
}

/// Like [`shown`], and also escapes invalid UTF-8.
pub fn shown_key(key: &[u8]) -> String {
    String::from_utf8_lossy(&escaped(key)).into_owned()
}

/// Like [`shown`] for bytes, but only if stdout is a terminal. Piped output is unchanged.
pub fn for_terminal(bytes: &[u8]) -> Vec<u8> {
    if std::io::stdout().is_terminal() {
        escaped(bytes)
    } else {
        bytes.to_vec()
    }
}

/// Like [`shown_key`], but keeps the newlines and tabs that lay out a text.
pub fn shown_lines(text: &[u8]) -> String {
    let line = |line: &[u8]| Vec::from_iter(line.split(|byte| *byte == b'\t').map(shown_key)).join("\t");
    Vec::from_iter(text.split(|byte| *byte == b'\n').map(line)).join("\n")
}

/// Whether a terminal would interpret this character instead of displaying it.
pub fn needs_escape(c: char) -> bool {
    c.is_control() || is_directional(c)
}

fn escaped(bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                c if c.is_ascii_control() => out.extend(format!("\\x{:02x}", u32::from(c)).into_bytes()),
                c if needs_escape(c) => {
                    out.extend(format!("\\u{{{:x}}}", u32::from(c)).into_bytes());
                }
                c => out.extend(c.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        for byte in chunk.invalid() {
            out.extend(format!("\\x{byte:02x}").into_bytes());
        }
    }
    out
}

/// Unicode's bidirectional marks, embeddings, overrides and isolates, and its line and paragraph separators.
fn is_directional(c: char) -> bool {
    matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        for (text, expected) in [
            ("node1 · Zürich", "node1 · Zürich"),
            ("a\u{1b}[31m\nb", "a\\x1b[31m\\x0ab"),
            ("a\u{202e}b\u{9b}c", "a\\u{202e}b\\u{9b}c"),
        ] {
            assert_eq!(shown(text), expected);
        }
        assert_eq!(escaped(b"a\xffb"), b"a\\xffb");
        assert_eq!(shown_lines(b"a\tb\r\n\x1b\n"), "a\tb\\x0d\n\\x1b\n");
    }
}
