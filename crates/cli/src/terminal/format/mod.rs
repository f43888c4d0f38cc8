//! The output formats of `-w`. They match etcdctl's exactly wherever scripts depend on them.
//!
//! A [`Printable`] response implements the machine-readable formats that etcdctl supports for it: `json`,
//! `fields`, `table` and `protobuf`. The human-readable format, `simple`, often includes parts of the
//! request, so each command builds it.

mod auth;
mod cluster;
mod endpoint;
mod history;
mod history_labels;
mod history_summary;
mod kv;
mod lease;
mod watch;

pub use auth::{range_name, role_lines};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
pub use cluster::{HexMembers, alarm_lines, alarm_name, member_lines};
pub use endpoint::{EndpointHealth, EndpointResponse, PerEndpoint, size};
pub use history::{as_text, change_preview, history_lines, key_label, value_preview};
pub use history_labels::{LabelGroup, LabelGroups};
pub use history_summary::summary_lines;
pub(crate) use kv::json_kv;
pub use kv::{Style, delete_lines, pair_lines, put_lines, txn_lines};
use pontoon_proto::pb::etcdserverpb::ResponseHeader;
use serde_json::{Map, Value, json};
pub use watch::{event_lines, type_name};

use super::error::CommandError;
use super::shown::{for_terminal, needs_escape, shown};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputFormat {
    Simple,
    Json,
    Fields,
    Table,
    Protobuf,
}

impl OutputFormat {
    pub fn parse(text: &str) -> Result<OutputFormat, CommandError> {
        match text {
            "simple" => Ok(OutputFormat::Simple),
            "json" => Ok(OutputFormat::Json),
            "fields" => Ok(OutputFormat::Fields),
            "table" => Ok(OutputFormat::Table),
            "protobuf" => Ok(OutputFormat::Protobuf),
            _ => Err(CommandError::unsupported(format!(
                "--write-out {text:?}: expected simple, json, fields, table or protobuf"
            ))),
        }
    }

    /// The error of a command that does not support this format.
    pub fn unsupported(self) -> CommandError {
        CommandError::unsupported(format!("{} not supported as output format", self.name()))
    }

    pub fn name(self) -> &'static str {
        match self {
            OutputFormat::Simple => "simple",
            OutputFormat::Json => "json",
            OutputFormat::Fields => "fields",
            OutputFormat::Table => "table",
            OutputFormat::Protobuf => "protobuf",
        }
    }
}

/// A response with machine-readable formats.
pub trait Printable {
    /// Field names and omitted fields match Go's JSON encoding of etcd's types.
    fn json(&self) -> Value;
    fn fields(&self) -> Option<Fields> {
        None
    }
    fn table(&self) -> Option<String> {
        None
    }
    fn protobuf(&self) -> Option<Vec<u8>> {
        None
    }
}

/// Returns `None` if the response does not support this format.
pub fn render(format: OutputFormat, simple: Vec<u8>, response: &impl Printable) -> Option<Vec<u8>> {
    match format {
        OutputFormat::Simple => Some(simple),
        OutputFormat::Json => Some(json_line(&response.json()).into_bytes()),
        OutputFormat::Fields => response.fields().map(|fields| fields.0.into_bytes()),
        OutputFormat::Table => response.table().map(String::into_bytes),
        OutputFormat::Protobuf => response.protobuf(),
    }
}

/// Escapes HTML-sensitive characters, as Go's encoder does, and terminal control characters. In JSON, they
/// only occur inside strings.
fn json_line(value: &Value) -> String {
    let mut line = String::new();
    for c in value.to_string().chars() {
        if matches!(c, '<' | '>' | '&') || needs_escape(c) {
            line.push_str(&format!("\\u{:04x}", u32::from(c)));
        } else {
            line.push(c);
        }
    }
    line + "\n"
}

/// The lines of `-w fields`: `"Name" : value`.
#[derive(Debug, Default)]
pub struct Fields(String);

impl Fields {
    pub fn with_header(header: Option<&ResponseHeader>) -> Fields {
        Fields::default().header(header)
    }

    fn header(self, header: Option<&ResponseHeader>) -> Fields {
        let header = header.copied().unwrap_or_default();
        self.value("ClusterID", header.cluster_id)
            .value("MemberID", header.member_id)
            .value("Revision", header.revision)
            .value("RaftTerm", header.raft_term)
    }

    fn value(mut self, name: &str, value: impl std::fmt::Display) -> Fields {
        self.0.push_str(&format!("\"{name}\" : {value}\n"));
        self
    }

    fn text(self, name: &str, text: impl AsRef<[u8]>) -> Fields {
        let quoted = quote(text.as_ref());
        self.value(name, quoted)
    }

    /// etcdctl prints an empty line after each item of a list.
    fn blank(mut self) -> Fields {
        self.0.push('\n');
        self
    }

    fn each<T>(self, items: &[T], add: impl Fn(Fields, &T) -> Fields) -> Fields {
        items.iter().fold(self, add)
    }
}

/// Quotes like Go's `%q`: unprintable characters are escaped.
pub fn quote(bytes: &[u8]) -> String {
    let mut out = String::from("\"");
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '"' | '\\' => out.extend(['\\', c]),
                '\n' => out.push_str("\\n"),
                '\t' => out.push_str("\\t"),
                '\r' => out.push_str("\\r"),
                '\x07' => out.push_str("\\a"),
                '\x08' => out.push_str("\\b"),
                '\x0b' => out.push_str("\\v"),
                '\x0c' => out.push_str("\\f"),
                c if u32::from(c) < 0x20 || c == '\x7f' => out.push_str(&format!("\\x{:02x}", u32::from(c))),
                c if needs_escape(c) => out.push_str(&format!("\\u{:04x}", u32::from(c))),
                c => out.push(c),
            }
        }
        for byte in chunk.invalid() {
            out.push_str(&format!("\\x{byte:02x}"));
        }
    }
    out + "\""
}

fn quote_all(texts: &[String]) -> String {
    Vec::from_iter(texts.iter().map(|text| quote(text.as_bytes()))).join(" ")
}

/// A JSON object without its empty fields, like Go's `omitempty`, which etcdctl's types use.
fn json_object_omitempty(fields: Vec<(&str, Value)>) -> Value {
    let empty = |value: &Value| match value {
        Value::Null => true,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(values) => values.is_empty(),
        Value::Bool(value) => !value,
        Value::Object(_) => false,
    };
    json_object(fields.into_iter().filter(|(_, value)| !empty(value)))
}

fn json_object<'a>(fields: impl IntoIterator<Item = (&'a str, Value)>) -> Value {
    let fields = fields.into_iter().map(|(name, value)| (name.to_string(), value));
    Value::Object(fields.collect::<Map<_, _>>())
}

fn base64(bytes: &[u8]) -> Value {
    Value::String(STANDARD.encode(bytes))
}

/// A response's header, followed by its other fields. Empty fields are omitted.
fn json_response(header: Option<ResponseHeader>, mut fields: Vec<(&str, Value)>) -> Value {
    fields.insert(0, ("header", json_header(header.as_ref())));
    json_object_omitempty(fields)
}

fn json_header(header: Option<&ResponseHeader>) -> Value {
    header.map_or(Value::Null, |header| json_object_omitempty(header_values(header)))
}

/// The fields that etcdctl 3.5 prints, which exclude the leader's ID.
fn header_values(header: &ResponseHeader) -> Vec<(&'static str, Value)> {
    vec![
        ("cluster_id", json!(header.cluster_id)),
        ("member_id", json!(header.member_id)),
        ("revision", json!(header.revision)),
        ("raft_term", json!(header.raft_term)),
    ]
}

/// Implements [`Printable`] for responses that have only a header.
macro_rules! only_header {
    ($($response:ty),* $(,)?) => {
        $(
            impl crate::terminal::format::Printable for $response {
                fn json(&self) -> serde_json::Value {
                    crate::terminal::format::json_response(self.header, Vec::new())
                }
                fn fields(&self) -> Option<crate::terminal::format::Fields> {
                    Some(crate::terminal::format::Fields::with_header(self.header.as_ref()))
                }
                fn protobuf(&self) -> Option<Vec<u8>> {
                    Some(prost::Message::encode_to_vec(self))
                }
            }
        )*
    };
}
use only_header;

/// A table as etcdctl draws it: headings centred, cells aligned right.
pub fn table(head: &[&str], rows: Vec<Vec<String>>) -> String {
    let rows = rows
        .iter()
        .map(|row| row.iter().map(|cell| shown(cell)).collect());
    let rows: Vec<Vec<String>> = rows.collect();
    let head: Vec<String> = head.iter().map(|cell| cell.to_uppercase()).collect();
    let length = |cell: &String| cell.chars().count();
    let widths: Vec<usize> = (0..head.len())
        .map(|column| {
            let cells = rows.iter().filter_map(|row| row.get(column));
            cells.chain([&head[column]]).map(length).max().unwrap_or(0)
        })
        .collect();
    let border: String = widths
        .iter()
        .map(|width| format!("+{}", "-".repeat(width + 2)))
        .collect();
    let border = border + "+\n";
    let line = |row: &[String], cell: fn(&str, usize) -> String| {
        let cells = row
            .iter()
            .zip(&widths)
            .map(|(text, width)| format!("| {} ", cell(text, *width)));
        cells.collect::<String>() + "|\n"
    };
    let rows: String = rows
        .iter()
        .map(|row| line(row, |text, width| format!("{text:>width$}")))
        .collect();
    let head = line(&head, |text, width| format!("{text:^width$}"));
    format!("{border}{head}{border}{rows}{border}")
}

fn comma_lines(rows: Vec<Vec<String>>) -> Vec<u8> {
    let line = |row: Vec<String>| [for_terminal(row.join(", ").as_bytes()), b"\n".to_vec()].concat();
    rows.into_iter().flat_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoting_matches_go() {
        assert_eq!(quote(b"a\"b\\c\n"), r#""a\"b\\c\n""#);
        assert_eq!(quote(b"\0\x7f\xff\xc3\xa9"), "\"\\x00\\x7f\\xff\u{e9}\"");
        assert_eq!(quote("\u{85}".as_bytes()), "\"\\u0085\"");
    }

    #[test]
    fn table_layout_matches_etcdctl() {
        let rows = vec![
            vec!["1".to_string(), "started".to_string()],
            vec!["22".to_string(), String::new()],
        ];
        let drawn = "\
+----+---------+
| ID | STATUS  |
+----+---------+
|  1 | started |
| 22 |         |
+----+---------+
";
        assert_eq!(table(&["Id", "Status"], rows), drawn);
    }

    #[test]
    fn json_escaping_matches_go() {
        assert_eq!(
            json_line(&json!({"a": "<&>\u{9b}"})),
            "{\"a\":\"\\u003c\\u0026\\u003e\\u009b\"}\n"
        );
    }
}
