//! Parses `KEY=value` lines, as in `/etc/default/etcd`. The keys are environment variable names.
//!
//! Shells, systemd and Docker each read such files differently. Shell-only syntax, namely `$NAME` expansion
//! and line continuation, is rejected.

use super::tree::{Entry, Node};
use crate::config::settings::name_of_variable;

/// Whether the first key is in upper case, which is true of no other format.
pub fn is_recognized(text: &str) -> bool {
    let first = assignments(text)
        .next()
        .and_then(|(_, line)| line.split_once('='));
    let is_capital = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_';
    first.is_some_and(|(key, _)| key.trim().chars().all(is_capital))
}

pub fn entries(text: &str) -> Result<Vec<Entry>, String> {
    assignments(text)
        .map(|(line, text)| entry(line, text).map_err(|cause| format!("line {line}: {cause}")))
        .collect()
}

/// The non-comment lines, with their line numbers.
fn assignments(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let line_end = if text.contains('\n') { '\n' } else { '\r' };
    (1..)
        .zip(text.split(line_end).map(str::trim))
        .filter(|(_, line)| !line.is_empty() && !line.starts_with(['#', ';']))
        .map(|(number, line)| (number, line.strip_prefix("export ").unwrap_or(line)))
}

fn entry(line: usize, text: &str) -> Result<Entry, &'static str> {
    let (key, rest) = text.split_once('=').ok_or("expected KEY=value")?;
    Ok(Entry {
        key: name_of_variable(key.trim()).ok_or("a key must begin with PONTOON_ or ETCD_")?,
        line,
        node: match value(rest)? {
            "" => Node::Nothing,
            value => Node::Text(value.to_string()),
        },
    })
}

/// The text after `=`, without quotes or a trailing comment.
fn value(text: &str) -> Result<&str, &'static str> {
    let quote = text
        .trim_start()
        .chars()
        .next()
        .filter(|first| ['"', '\''].contains(first));
    let (value, rest) = match quote {
        Some(quote) => text.trim_start()[1..]
            .split_once(quote)
            .ok_or("missing closing quote")?,
        None => (without_comment(text), ""),
    };
    if quote != Some('\'') && value.contains(['$', '\\']) {
        return Err("$ and \\ are not expanded: write the literal value, or put it in single quotes");
    }
    match without_comment(rest) {
        "" => Ok(value),
        _ => Err("unexpected text after the closing quote"),
    }
}

fn without_comment(text: &str) -> &str {
    let mut prefixes = text.match_indices('#').map(|(at, _)| &text[..at]);
    prefixes
        .find(|before| before.ends_with(char::is_whitespace))
        .unwrap_or(text)
        .trim()
}
