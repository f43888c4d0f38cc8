//! Prints a key file, with one key on each line, so that Git shows a change as one line.
//!
//! Text is left unquoted only if every YAML parser reads it as that string. A text of several lines becomes a block,
//! unless an editor that trims lines or converts their endings would change it.

use std::fmt::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::BINARY_MARKER;
use crate::terminal::format::as_text;
use crate::terminal::shown::needs_escape;

/// YAML limits a key on the line of its value to 1,024 characters.
const MAX_INLINE_KEY_BYTES: usize = 1000;
/// The words that YAML 1.1 does not read as strings, in any case.
const KEYWORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Syntax {
    Yaml,
    Json,
}

pub struct Printer {
    syntax: Syntax,
    text: String,
    keys: usize,
}

impl Printer {
    pub fn new(syntax: Syntax, prefix: &[u8]) -> Printer {
        let mut printer = Printer {
            syntax,
            text: String::new(),
            keys: 0,
        };
        let (before, after) = match syntax {
            Syntax::Yaml => ("prefix: ", "\nkeys:\n"),
            Syntax::Json => ("{\n  \"prefix\": ", ",\n  \"keys\": {"),
        };
        printer.text += before;
        printer.scalar(prefix);
        printer.text += after;
        printer
    }

    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        match self.syntax {
            Syntax::Yaml => self.yaml_entry(key, value),
            Syntax::Json => {
                self.text += if self.keys == 0 { "\n    " } else { ",\n    " };
                self.scalar(key);
                self.text += ": ";
                self.scalar(value);
            }
        }
        self.keys += 1;
    }

    pub fn keys(&self) -> usize {
        self.keys
    }

    pub fn bytes(&self) -> usize {
        self.text.len()
    }

    pub fn finish(mut self) -> String {
        if self.syntax == Syntax::Json {
            self.text += "\n  }\n}\n";
        }
        self.text
    }

    fn yaml_entry(&mut self, key: &[u8], value: &[u8]) {
        self.text += "  ";
        let start = self.text.len();
        self.scalar(key);
        if self.text.len() - start > MAX_INLINE_KEY_BYTES {
            self.text.insert_str(start, "? ");
            self.text += "\n  ";
        }
        self.text += ": ";
        match text_of(value).filter(|text| fits_a_block(text)) {
            Some(text) => self.block(text),
            None => self.scalar(value),
        }
        self.text += "\n";
    }

    fn block(&mut self, text: &str) {
        self.text += if text.ends_with('\n') { "|" } else { "|-" };
        for line in text.lines() {
            self.text += if line.is_empty() { "\n" } else { "\n    " };
            self.text += line;
        }
    }

    /// Prints bytes on one line.
    fn scalar(&mut self, bytes: &[u8]) {
        let out = &mut self.text;
        match (text_of(bytes), self.syntax) {
            (None, Syntax::Yaml) => *out += &format!("{BINARY_MARKER}{}", STANDARD.encode(bytes)),
            (None, Syntax::Json) => *out += &format!("\"{BINARY_MARKER}{}\"", STANDARD.encode(bytes)),
            (Some(text), Syntax::Yaml) if is_plain(text) => *out += text,
            // Single quotes keep JSON and regular expressions readable.
            (Some(text), Syntax::Yaml) if text.contains(['"', '\\']) && !text.contains(is_invisible) => {
                *out += &format!("'{}'", text.replace('\'', "''"));
            }
            (Some(text), _) => double_quoted(out, text),
        }
    }
}

/// Returns `None` for bytes that need base64.
fn text_of(bytes: &[u8]) -> Option<&str> {
    as_text(bytes).filter(|text| !text.starts_with(BINARY_MARKER))
}

/// Whether a character must be escaped: YAML forbids it, or a terminal would interpret it.
fn is_invisible(c: char) -> bool {
    needs_escape(c) || matches!(c, '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

fn is_plain(text: &str) -> bool {
    let is_ordinary = |c: char| c.is_alphanumeric() || " _-./:@+=,~%?&()".contains(c);
    // Numbers and dates begin with a digit, a sign or a dot.
    text.starts_with(|c: char| c.is_alphabetic() || c == '/')
        && text.chars().all(is_ordinary)
        && !text.ends_with([' ', ':'])
        && !text.contains(": ")
        && !KEYWORDS.iter().any(|keyword| text.eq_ignore_ascii_case(keyword))
}

fn fits_a_block(text: &str) -> bool {
    let is_safe = |line: &str| {
        !line.ends_with(char::is_whitespace) && line.chars().all(|c| c == '\t' || !is_invisible(c))
    };
    // The first line sets the indentation of a block, and only one final newline is kept.
    text.contains('\n')
        && !text.starts_with(char::is_whitespace)
        && !text.ends_with("\n\n")
        && text.split('\n').all(is_safe)
}

/// These escapes are valid in both YAML and JSON.
fn double_quoted(out: &mut String, text: &str) {
    out.push('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            c if is_invisible(c) => {
                write!(out, "\\u{:04x}", u32::from(c)).expect("a string accepts all writes")
            }
            c => out.push(c),
        }
    }
    out.push('"');
}
