//! The history of keys, and short forms of keys and values that fit on one line.

use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_proto::pb::pontoon::client::stamp::Cause;
use pontoon_proto::pb::pontoon::client::{Change, ListHistoryResponse, Stamp};
use prost::Message;
use serde_json::{Value, json};

use super::kv::{json_kv, kv_fields};
use super::{Fields, Printable, Style, json_object_omitempty, json_response, quote, table};
use crate::kubernetes;
use crate::terminal::shown::{needs_escape, shown};
use crate::terminal::time::format_time;

const HEAD: [&str; 7] = ["REVISION", "TIME", "USER", "CLIENT", "LABEL", "KEY", "CHANGE"];
const LABEL_COLUMN: usize = 4;
const KEY_COLUMN: usize = 5;
/// A preview shows at most this many characters of a value.
const PREVIEW_CHARS: usize = 48;

/// Returns a value as text, unless it is binary: invalid UTF-8, or with unusual control characters.
pub fn as_text(value: &[u8]) -> Option<&str> {
    let is_binary = |c: char| c.is_control() && !matches!(c, '\n' | '\r' | '\t');
    std::str::from_utf8(value)
        .ok()
        .filter(|text| !text.contains(is_binary))
}

/// Returns a whole key, quoted if it could otherwise be misread or break the line.
pub fn key_label(key: &[u8], style: Style) -> String {
    if style.hex {
        return key.iter().map(|byte| format!("\\x{byte:02x}")).collect();
    }
    match std::str::from_utf8(key) {
        Ok(text) if !text.is_empty() && text.trim() == text && !text.contains(needs_escape) => {
            text.to_string()
        }
        _ => quote(key),
    }
}

/// Returns the beginning of a value, with its size if that is not all of it, or the name of a Kubernetes object.
pub fn value_preview(pair: &KeyValue, style: Style) -> String {
    let value = &pair.value;
    if let Some(object) = kubernetes::describe(&pair.key, value) {
        return object;
    }
    let end = match as_text(value) {
        _ if style.hex => value.len().min(PREVIEW_CHARS / 4),
        Some(text) => text
            .char_indices()
            .nth(PREVIEW_CHARS)
            .map_or(text.len(), |(index, _)| index),
        None => return format!("(binary, {} bytes)", value.len()),
    };
    let start = key_label(&value[..end], style);
    if end < value.len() {
        format!("{start}... ({} bytes)", value.len())
    } else {
        start
    }
}

/// Such as "old -> new". Texts that differ only after their previews are shown from just before the difference.
pub fn change_preview(old: &KeyValue, new: &KeyValue, style: Style) -> String {
    let is_object = |pair: &KeyValue| kubernetes::describe(&pair.key, &pair.value).is_some();
    if let Some((a, b)) = as_text(&old.value).zip(as_text(&new.value))
        && let common @ PREVIEW_CHARS.. = a.chars().zip(b.chars()).take_while(|(a, b)| a == b).count()
        && a != b
        && !(style.hex || is_object(old) || is_object(new))
    {
        let excerpt = |text: &str| {
            let mut chars = text.chars().skip(common - PREVIEW_CHARS / 3);
            let shown = String::from_iter(chars.by_ref().take(PREVIEW_CHARS));
            let end = if chars.next().is_some() { "..." } else { "" };
            format!("...{}{end}", key_label(shown.as_bytes(), style))
        };
        return format!("{} -> {}", excerpt(a), excerpt(b));
    }
    format!("{} -> {}", value_preview(old, style), value_preview(new, style))
}

/// The `simple` format: aligned columns under a heading, or nothing if there are no changes.
pub fn history_lines(changes: &[Change], with_keys: bool, style: Style) -> String {
    let mut rows = with_heading(&HEAD, changes.iter().map(|change| row(change, style)));
    if !with_keys {
        for row in &mut rows {
            row.remove(KEY_COLUMN);
        }
    }
    aligned(rows)
}

pub(super) fn with_heading(head: &[&str], body: impl Iterator<Item = Vec<String>>) -> Vec<Vec<String>> {
    let head = Vec::from_iter(head.iter().map(ToString::to_string));
    std::iter::once(head).chain(body).collect()
}

/// Removes the column of labels if it is empty below the heading.
fn omit_unused_labels(rows: &mut [Vec<String>]) {
    if rows[1..].iter().all(|row| row[LABEL_COLUMN].is_empty()) {
        for row in rows {
            row.remove(LABEL_COLUMN);
        }
    }
}

/// The `table` format, for rows that begin with a revision and the [`stamp_cells`].
pub(super) fn stamp_table(head: &[&str], body: impl Iterator<Item = Vec<String>>) -> String {
    let mut rows = with_heading(head, body);
    omit_unused_labels(&mut rows);
    let head = rows.remove(0);
    table(&Vec::from_iter(head.iter().map(String::as_str)), rows)
}

/// Aligns the columns of a heading and its rows. A heading without rows is omitted.
pub(super) fn aligned(mut rows: Vec<Vec<String>>) -> String {
    omit_unused_labels(&mut rows);
    let [heading, _, ..] = &rows[..] else {
        return String::new();
    };
    let last = heading.len() - 1;
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let widths: Vec<usize> = (0..last).filter_map(width).collect();
    let mut out = String::new();
    for row in &rows {
        for (cell, width) in row.iter().zip(&widths) {
            out += cell;
            out += &" ".repeat(width - cell.chars().count() + 2);
        }
        out += &row[last];
        out.push('\n');
    }
    out
}

/// The cells for the time, the user, the client and the label.
pub(super) fn stamp_cells(stamp: &Stamp, author_hidden: bool) -> [String; 4] {
    let author = |name: &str| match name {
        _ if author_hidden => "(hidden)".to_string(),
        "" => "-".to_string(),
        name => shown(name),
    };
    let time = match stamp.time_ms {
        0 => "-".to_string(),
        time_ms => format_time(time_ms),
    };
    [
        time,
        author(&stamp.user),
        author(&stamp.origin()),
        shown(&stamp.label),
    ]
}

fn row(change: &Change, style: Style) -> Vec<String> {
    let kv = change.kv.clone().unwrap_or_default();
    let stamp = change.stamp.clone().unwrap_or_default();
    let [time, user, client, label] = stamp_cells(&stamp, change.author_hidden);
    let what = match (change.deleted, stamp.cause()) {
        (true, Cause::Request) => "delete".to_string(),
        (true, Cause::LeaseRevoked) => "delete (lease revoked)".to_string(),
        (true, Cause::LeaseExpired) => "delete (lease expired)".to_string(),
        (false, _) if kv.lease == 0 => format!("put {}", value_preview(&kv, style)),
        (false, _) => format!("put {} (lease {:016x})", value_preview(&kv, style), kv.lease),
    };
    vec![
        kv.mod_revision.to_string(),
        time,
        user,
        client,
        label,
        key_label(&kv.key, style),
        what,
    ]
}

pub(super) fn json_stamp(stamp: &Stamp) -> Value {
    json_object_omitempty(vec![
        ("time", json!(format_time(stamp.time_ms))),
        ("time_ms", json!(stamp.time_ms)),
        ("user", json!(stamp.user)),
        ("client", json!(stamp.client)),
        ("address", json!(stamp.address)),
        ("label", json!(stamp.label)),
        ("cause", json!(stamp.cause().as_str_name())),
    ])
}

fn json_change(change: &Change) -> Value {
    json_object_omitempty(vec![
        ("kv", json!(change.kv.as_ref().map(json_kv))),
        ("deleted", json!(change.deleted)),
        ("sub_revision", json!(change.sub_revision)),
        ("stamp", json!(change.stamp.as_ref().map(json_stamp))),
        ("author_hidden", json!(change.author_hidden)),
    ])
}

fn add_change(fields: Fields, change: &Change) -> Fields {
    let add_stamp = |fields: Fields, stamp: &Stamp| {
        fields
            .text("Time", format_time(stamp.time_ms))
            .text("User", &stamp.user)
            .text("Client", &stamp.client)
            .text("Cause", stamp.cause().as_str_name())
            .text("Label", &stamp.label)
    };
    fields
        .each(change.kv.as_slice(), |fields, kv| kv_fields(fields, "", kv))
        .value("Deleted", change.deleted)
        .each(change.stamp.as_slice(), add_stamp)
        .value("AuthorHidden", change.author_hidden)
        .blank()
}

impl Printable for ListHistoryResponse {
    fn json(&self) -> Value {
        let fields = vec![
            ("changes", self.changes.iter().map(json_change).collect()),
            ("more", json!(self.more)),
            ("compact_revision", json!(self.compact_revision)),
        ];
        json_response(self.header, fields)
    }

    fn fields(&self) -> Option<Fields> {
        let fields = Fields::with_header(self.header.as_ref()).each(&self.changes, add_change);
        Some(
            fields
                .value("More", self.more)
                .value("CompactRevision", self.compact_revision),
        )
    }

    fn table(&self) -> Option<String> {
        let rows = self.changes.iter().map(|it| row(it, Style::default()));
        Some(stamp_table(&HEAD, rows))
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preview_of_a_change_shows_the_difference() {
        let [old, new] = ["prod-1", "test-9"].map(|host| KeyValue {
            value: format!("{}host=db-{host}", "é".repeat(60)).into(),
            ..KeyValue::default()
        });
        assert_eq!(
            change_preview(&old, &new, Style::default()),
            "...ééééééééhost=db-prod-1 -> ...ééééééééhost=db-test-9"
        );
    }

    #[test]
    fn version_without_a_stamp_shows_dashes() {
        let change = Change {
            kv: Some(KeyValue {
                key: "a".into(),
                value: "1".into(),
                mod_revision: 2,
                ..KeyValue::default()
            }),
            ..Change::default()
        };
        assert_eq!(
            history_lines(&[change], false, Style::default()),
            "REVISION  TIME  USER  CLIENT  CHANGE\n2         -     -     -       put 1\n"
        );
    }
}
