//! The history with one line per label and author.

use pontoon_proto::pb::pontoon::client::Stamp;
use serde_json::{Value, json};

use super::history::{aligned, json_stamp, stamp_cells, stamp_table, with_heading};
use super::{Printable, json_object_omitempty};

const HEAD: [&str; 7] = ["REVISIONS", "TIME", "USER", "CLIENT", "LABEL", "PUTS", "DELETES"];

/// The changes that one author made with one label.
#[derive(Default)]
pub struct LabelGroup {
    pub first_revision: i64,
    pub last_revision: i64,
    /// The stamp of the first revision.
    pub stamp: Stamp,
    pub author_hidden: bool,
    pub puts: i64,
    pub deletes: i64,
}

pub struct LabelGroups(pub Vec<LabelGroup>);

impl LabelGroups {
    /// The `simple` format.
    pub fn lines(&self) -> String {
        aligned(with_heading(&HEAD, self.0.iter().map(row)))
    }
}

fn row(group: &LabelGroup) -> Vec<String> {
    let mut cells = vec![format!("{}-{}", group.first_revision, group.last_revision)];
    cells.extend(stamp_cells(&group.stamp, group.author_hidden));
    cells.extend([group.puts, group.deletes].map(|count| count.to_string()));
    cells
}

fn json_group(group: &LabelGroup) -> Value {
    json_object_omitempty(vec![
        ("first_revision", json!(group.first_revision)),
        ("last_revision", json!(group.last_revision)),
        ("stamp", json_stamp(&group.stamp)),
        ("author_hidden", json!(group.author_hidden)),
        ("puts", json!(group.puts)),
        ("deletes", json!(group.deletes)),
    ])
}

impl Printable for LabelGroups {
    fn json(&self) -> Value {
        json!({"labels": Value::from_iter(self.0.iter().map(json_group))})
    }

    fn table(&self) -> Option<String> {
        Some(stamp_table(&HEAD, self.0.iter().map(row)))
    }
}
