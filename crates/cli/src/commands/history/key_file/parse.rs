//! Parses a key file. YAML includes JSON, so one parser reads both.
//!
//! It works on the parser's events, which have each scalar as it was typed. A loaded document would have turned
//! `1.10` into a number, and dropped a duplicate key. Anchors, aliases and unknown tags are refused, because they are
//! usually a password that begins with `&`, `*` or `!`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use saphyr_parser::{Event, Parser, ScalarStyle, StrInput, Tag};
use serde::de::IgnoredAny;

use super::{BINARY_MARKER, KeyFile};
use crate::terminal::format::quote;

const LAYOUT: &str =
    "a file has `prefix: app/`, and then `keys:` with an indented `app/name: value` for each key";
const QUOTE_IT: &str = "put it in quotes";

/// An error begins with its line, if it has one.
pub fn parse(text: &str) -> Result<KeyFile, String> {
    let text = join_surrogates(text);
    let mut events = Events {
        parser: Parser::new_from_str(&text),
        line: 1,
        is_json: text.trim_start().starts_with('{'),
    };
    let fields = events.document()?;
    let prefix = fields
        .prefix
        .ok_or_else(|| format!("`prefix` is missing; {LAYOUT}"))?;
    let entries = fields
        .keys
        .ok_or_else(|| format!("`keys` is missing; {LAYOUT}"))?;
    if let Some((key, entry)) = entries.iter().find(|(key, _)| !key.starts_with(&prefix)) {
        return Err(format!(
            "line {}: the key {} is outside the prefix {}; write each key in full",
            entry.line,
            quote(key),
            quote(&prefix)
        ));
    }
    let pairs = entries
        .into_iter()
        .map(|(key, entry)| (key, entry.value))
        .collect();
    Ok(KeyFile { prefix, pairs })
}

/// Unescapes the UTF-16 surrogate pairs of JSON, such as `\ud83d\ude00`. They are its only syntax that YAML lacks.
fn join_surrogates(text: &str) -> Cow<'_, str> {
    const PAIR_BYTES: usize = 12;
    if serde_json::from_str::<IgnoredAny>(text).is_err() {
        return text.into();
    }
    let mut joined = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('\\') {
        joined += &rest[..at];
        rest = &rest[at..];
        let pair = rest
            .get(..PAIR_BYTES)
            .filter(|pair| pair.starts_with("\\ud") || pair.starts_with("\\uD"));
        match pair.and_then(|pair| serde_json::from_str::<char>(&format!("\"{pair}\"")).ok()) {
            Some(c) => {
                joined.push(c);
                rest = &rest[PAIR_BYTES..];
            }
            // The escaped character may be another backslash.
            None => {
                joined += &rest[..2];
                rest = &rest[2..];
            }
        }
    }
    (joined + rest).into()
}

#[derive(Default)]
struct Fields {
    prefix: Option<Bytes>,
    keys: Option<BTreeMap<Bytes, Entry>>,
}

struct Entry {
    value: Bytes,
    line: usize,
}

struct Events<'a> {
    parser: Parser<'a, StrInput<'a>>,
    /// The line of the latest event.
    line: usize,
    is_json: bool,
}

impl<'a> Events<'a> {
    /// Returns the next event within a document, or the end of the file.
    fn next(&mut self) -> Result<Event<'a>, String> {
        for result in &mut self.parser {
            let (event, span) = result.map_err(|error| {
                let (line, cause) = (error.marker().line(), error.info());
                format!("line {line}: invalid YAML or JSON: {cause}; if a value has special characters, {QUOTE_IT}")
            })?;
            self.line = span.start.line();
            // YAML would make such a comment a part of the number before it.
            if self.is_json
                && let Event::Scalar(text, ScalarStyle::Plain, ..) = &event
                && (text.contains("//") || text.contains("/*"))
            {
                return Err(self.error(format!("JSON has no comments; if this is text, {QUOTE_IT}")));
            }
            if !matches!(
                event,
                Event::StreamStart | Event::DocumentStart(_) | Event::DocumentEnd
            ) {
                return Ok(event);
            }
        }
        Ok(Event::StreamEnd)
    }

    fn error(&self, problem: impl std::fmt::Display) -> String {
        format!("line {}: {problem}", self.line)
    }

    fn document(&mut self) -> Result<Fields, String> {
        let fields = match self.next()? {
            Event::MappingStart(..) => self.fields()?,
            event if event == Event::StreamEnd || is_blank(&event) => {
                return Err(format!("the file is empty; {LAYOUT}"));
            }
            _ => return Err(self.error(LAYOUT)),
        };
        loop {
            match self.next()? {
                Event::StreamEnd => return Ok(fields),
                // A final `---` begins a document without content.
                event if is_blank(&event) => {}
                _ => return Err(self.error("a second document begins; use one file for each prefix")),
            }
        }
    }

    fn fields(&mut self) -> Result<Fields, String> {
        let mut fields = Fields::default();
        while let Some(name) = self.key()? {
            match &name[..] {
                b"prefix" if fields.prefix.is_none() => fields.prefix = Some(self.value(&name)?),
                b"keys" if fields.keys.is_none() => fields.keys = Some(self.entries()?),
                b"prefix" | b"keys" => return Err(self.error(format!("{} appears twice", quote(&name)))),
                _ => return Err(self.error(format!("unknown field {}; {LAYOUT}", quote(&name)))),
            }
        }
        Ok(fields)
    }

    fn entries(&mut self) -> Result<BTreeMap<Bytes, Entry>, String> {
        let mut entries = BTreeMap::new();
        match self.next()? {
            Event::MappingStart(..) => {}
            event if is_blank(&event) => return Ok(entries),
            _ => return Err(self.error(format!("`keys` is not a mapping; {LAYOUT}"))),
        }
        while let Some(key) = self.key()? {
            let line = self.line;
            if key.is_empty() {
                return Err(self.error("a key is empty"));
            }
            let value = self.value(&key)?;
            if let Some(first) = entries.insert(key.clone(), Entry { value, line }) {
                let key = quote(&key);
                return Err(format!(
                    "line {line}: duplicate key {key}, which is also on line {}",
                    first.line
                ));
            }
        }
        Ok(entries)
    }

    /// Returns `None` at the end of the mapping.
    fn key(&mut self) -> Result<Option<Bytes>, String> {
        match self.next()? {
            Event::MappingEnd => Ok(None),
            event => bytes_of(event)
                .map(Some)
                .map_err(|problem| self.error(format!("a key {problem}"))),
        }
    }

    fn value(&mut self, key: &[u8]) -> Result<Bytes, String> {
        let line = self.line;
        bytes_of(self.next()?)
            .map_err(|problem| format!("line {line}: the value of {} {problem}", quote(key)))
    }
}

/// Whether nothing was typed, as after `name:`, or in `colour: #fff`.
fn is_blank(event: &Event<'_>) -> bool {
    matches!(event, Event::Scalar(text, ScalarStyle::Plain, 0, None) if text.is_empty())
}

/// The bytes of a scalar. An error is a predicate, such as "is missing".
fn bytes_of(event: Event<'_>) -> Result<Bytes, String> {
    if is_blank(&event) {
        return Err(format!(
            "is missing; write \"\" if it is empty, and if it begins with #, {QUOTE_IT}"
        ));
    }
    let is = |tag: &Tag, name: &str| tag.is_yaml_core_schema() && tag.suffix == name;
    match event {
        Event::Scalar(text, _, 0, None) => match text.strip_prefix(BINARY_MARKER) {
            Some(encoded) => from_base64(encoded),
            None => Ok(text.into_owned().into()),
        },
        Event::Scalar(text, _, 0, Some(tag)) if is(&tag, "str") => Ok(text.into_owned().into()),
        Event::Scalar(text, _, 0, Some(tag)) if is(&tag, "binary") => from_base64(&text),
        Event::MappingStart(..) | Event::SequenceStart(..) => Err(format!(
            "is a mapping or a list, not text; write nested keys in full, as in app/db/host, or {QUOTE_IT}"
        )),
        _ => Err(format!(
            "begins with &, * or !, which have a meaning in YAML; {QUOTE_IT}"
        )),
    }
}

/// Other tools wrap base64 in lines.
fn from_base64(text: &str) -> Result<Bytes, String> {
    let decoded = STANDARD.decode(String::from_iter(text.split_ascii_whitespace()));
    decoded
        .map(Bytes::from)
        .map_err(|error| format!("is marked as binary, but is not valid base64: {error}"))
}
