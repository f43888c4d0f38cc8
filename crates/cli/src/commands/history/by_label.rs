//! Groups the history by label and author, for `history --by-label`.

use std::cmp::Reverse;
use std::collections::HashMap;

use pontoon_proto::pb::pontoon::client::{Change, RevisionSummary};

use crate::terminal::format::{LabelGroup, LabelGroups};

/// Receives changes newest first, and ignores those without a label.
#[derive(Default)]
pub struct Grouping(HashMap<[String; 3], LabelGroup>);

impl Grouping {
    pub fn add_summary(&mut self, summary: RevisionSummary) {
        let Some(stamp) = summary.stamp.filter(|stamp| !stamp.label.is_empty()) else {
            return;
        };
        let writer = [&stamp.label, &stamp.user, &stamp.client].map(String::clone);
        let group = self.0.entry(writer).or_default();
        *group = LabelGroup {
            first_revision: summary.revision,
            last_revision: group.last_revision.max(summary.revision),
            stamp,
            author_hidden: summary.author_hidden,
            puts: group.puts + summary.puts,
            deletes: group.deletes + summary.deletes,
        };
    }

    pub fn add_change(&mut self, change: Change) {
        self.add_summary(RevisionSummary {
            revision: change.kv.map_or(0, |pair| pair.mod_revision),
            stamp: change.stamp,
            puts: (!change.deleted).into(),
            deletes: change.deleted.into(),
            ..RevisionSummary::default()
        });
    }

    /// The groups, in the order of their last changes, newest first.
    pub fn finish(self) -> LabelGroups {
        let mut groups = Vec::from_iter(self.0.into_values());
        groups.sort_by_key(|group| Reverse(group.last_revision));
        LabelGroups(groups)
    }
}
