//! Collects the changes of the selected keys, as input for the [`rule`].
//!
//! The keys come from the history. A comparison of two states would miss a key that one author created and another
//! deleted. One pass reads all changes without their values. Only a key that an earlier undo has written needs a
//! second look, with values.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_proto::pb::pontoon::client::Change;

use super::bounds::Revisions;
use super::history::{History, key_of, keys_request, revision_of};
use super::rule::{self, Entry, Outcome, Role};
use super::selection::{Matches, Selection};
use crate::commands::KeyRange;
use crate::commands::history::search::list_request;
use crate::commands::history::{compacted_error, key_span};
use crate::terminal::error::CommandError;

/// The changes of one key after the target.
#[derive(Default)]
pub struct Trace {
    /// The revision of the latest change.
    pub latest: i64,
    is_deleted: bool,
    /// Newest first. Undos count as other changes, and changes in a row with the same role as one.
    changes: Vec<(i64, Role)>,
    has_selected: bool,
    /// The lowest revision that an undo of this key may have restored.
    undone_after: Option<i64>,
    /// Whether an undo precedes a selected change.
    pub follows_undo: bool,
}

impl Trace {
    fn add_older(&mut self, change: &Change, mut role: Role) {
        let revision = revision_of(change);
        if self.changes.is_empty() {
            (self.latest, self.is_deleted) = (revision, change.deleted);
        }
        if let Role::Undo { after } = role {
            self.undone_after = Some(after.min(self.undone_after.unwrap_or(after)));
            self.follows_undo |= self.has_selected;
            role = Role::Other;
        }
        self.has_selected |= role == Role::Selected;
        // The rule uses the start of a selected run, and the end of any other.
        match self.changes.last_mut() {
            Some(run @ (_, Role::Selected)) if role == Role::Selected => run.0 = revision,
            Some((_, Role::Other)) if role == Role::Other => {}
            _ => self.changes.push((revision, role)),
        }
    }

    /// Whether the latest change has produced this state.
    pub fn ends_with(&self, now: Option<&KeyValue>) -> bool {
        now.map_or(self.is_deleted, |pair| pair.mod_revision == self.latest)
    }

    /// The outcome if earlier undos count as ordinary writes.
    pub fn outcome(&self, target: i64) -> Outcome {
        let changes = [(target, Role::Other)]
            .into_iter()
            .chain(self.changes.iter().rev().copied());
        let entry = |(revision, role)| Entry {
            revision,
            role,
            state: None,
        };
        rule::resolve(&Vec::from_iter(changes.map(entry))).expect("a trace has a selected change")
    }
}

/// Applies a selection to a history.
#[derive(Clone, Copy)]
pub struct Tracer<'a> {
    pub history: History<'a>,
    pub selection: &'a Selection,
    pub revisions: Revisions,
}

/// The keys that have a selected change.
pub struct Traces {
    pub keys: BTreeMap<Bytes, Trace>,
    pub matches: Matches,
    /// The history is complete after this revision.
    pub complete_after: i64,
}

impl Tracer<'_> {
    pub async fn traces(self, range: &KeyRange) -> Result<Traces, CommandError> {
        let Revisions { target, now, .. } = self.revisions;
        let mut keys = BTreeMap::<Bytes, Trace>::new();
        let mut matches = Matches::default();
        let add = |change: &Change| {
            let role = self.selection.role_of(change, self.revisions);
            matches.add(self.selection, change, self.revisions, role);
            // Copies, because a slice would keep its whole page in memory.
            keys.entry(Bytes::copy_from_slice(key_of(change)))
                .or_default()
                .add_older(change, role);
        };
        let complete_after = self
            .history
            .for_each(keys_request(range, target + 1..now + 1), add)
            .await?;
        if complete_after > target {
            return Err(compacted_error(target));
        }
        keys.retain(|_, trace| trace.has_selected);
        Ok(Traces {
            keys,
            matches,
            complete_after,
        })
    }

    /// The outcome if earlier undos count as the changes that they restored, or `None` if the key has no undos.
    pub async fn outcome_with_undos(
        self,
        key: &Bytes,
        trace: &Trace,
        at_target: Option<&KeyValue>,
        complete_after: i64,
    ) -> Result<Option<Outcome>, CommandError> {
        let Some(undone_after) = trace.undone_after else {
            return Ok(None);
        };
        let Revisions { target, now, .. } = self.revisions;
        let start = undone_after.max(complete_after).max(1).min(target);
        let hasher = RandomState::new();
        // An undo replaces a lease that has ended.
        let state =
            |pair: Option<&KeyValue>| pair.map(|pair| hasher.hash_one((&pair.value, pair.lease != 0)));
        let mut entries = Vec::new();
        let add = |change: &Change| {
            entries.push(Entry {
                revision: revision_of(change),
                role: match self.selection.role_of(change, self.revisions) {
                    // Its source may be a change that is not retained.
                    Role::Undo { after } if after < start => Role::Other,
                    role => role,
                },
                state: state(change.kv.as_ref().filter(|_| !change.deleted)),
            });
        };
        let request = list_request(&key_span(key, key), start + 1..now + 1);
        if self.history.for_each(request, add).await? > start {
            return Err(compacted_error(start));
        }
        entries.push(Entry {
            revision: start,
            role: Role::Other,
            state: if start == target {
                state(at_target)
            } else {
                state(self.history.pair_at(key, start).await?.as_ref())
            },
        });
        entries.reverse();
        Ok(rule::resolve(&entries))
    }
}
