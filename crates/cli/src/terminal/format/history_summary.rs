//! The history with one line per revision.

use pontoon_proto::pb::pontoon::client::stamp::Cause;
use pontoon_proto::pb::pontoon::client::{RevisionSummary, SummarizeResponse};
use prost::Message;
use serde_json::{Value, json};

use super::history::{aligned, json_stamp, key_label, stamp_cells, stamp_table, with_heading};
use super::{Printable, Style, base64, json_object_omitempty, json_response};

const HEAD: [&str; 6] = ["REVISION", "TIME", "USER", "CLIENT", "LABEL", "CHANGE"];

/// The `simple` format: aligned columns under a heading, or nothing if there are no revisions. `incident` may
/// replace the description of a row.
pub fn summary_lines(
    summaries: &[RevisionSummary],
    incident: impl Fn(&RevisionSummary) -> Option<String>,
    style: Style,
) -> String {
    let rows = summaries.iter().map(|it| row(it, incident(it), style));
    aligned(with_heading(&HEAD, rows))
}

fn row(summary: &RevisionSummary, incident: Option<String>, style: Style) -> Vec<String> {
    let stamp = summary.stamp.clone().unwrap_or_default();
    let [time, user, client, label] = stamp_cells(&stamp, summary.author_hidden);
    let cause = match stamp.cause() {
        Cause::Request => "",
        Cause::LeaseRevoked => " (lease revoked)",
        Cause::LeaseExpired => " (lease expired)",
    };
    vec![
        summary.revision.to_string(),
        time,
        user,
        client,
        label,
        incident.unwrap_or_else(|| describe(summary, style) + cause),
    ]
}

fn describe(summary: &RevisionSummary, style: Style) -> String {
    let key = key_label(&summary.first_key, style);
    let under = if summary.prefix.is_empty() {
        String::new()
    } else {
        format!(" under {}", key_label(&summary.prefix, style))
    };
    match (summary.puts, summary.deletes) {
        (1, 0) => format!("{key} written"),
        (0, 1) => format!("{key} deleted"),
        (puts, 0) => format!("{puts} keys written{under}"),
        (0, deletes) => format!("{deletes} keys deleted{under}"),
        (1, deletes) => format!("1 key written and {deletes} deleted{under}"),
        (puts, deletes) => format!("{puts} keys written and {deletes} deleted{under}"),
    }
}

fn json_summary(summary: &RevisionSummary) -> Value {
    json_object_omitempty(vec![
        ("revision", json!(summary.revision)),
        ("stamp", json!(summary.stamp.as_ref().map(json_stamp))),
        ("author_hidden", json!(summary.author_hidden)),
        ("puts", json!(summary.puts)),
        ("deletes", json!(summary.deletes)),
        ("first_key", base64(&summary.first_key)),
        ("last_key", base64(&summary.last_key)),
        ("prefix", base64(&summary.prefix)),
    ])
}

impl Printable for SummarizeResponse {
    fn json(&self) -> Value {
        let fields = vec![
            ("summaries", self.summaries.iter().map(json_summary).collect()),
            ("next_before_revision", json!(self.next_before_revision)),
            ("compact_revision", json!(self.compact_revision)),
        ];
        json_response(self.header, fields)
    }

    fn table(&self) -> Option<String> {
        let rows = self
            .summaries
            .iter()
            .map(|summary| row(summary, None, Style::default()));
        Some(stamp_table(&HEAD, rows))
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}
